//! The HTTP server: binds, serves, changes its configuration while it runs, and ends within a
//! second whatever its clients do.
//!
//! When places run out, the connections that sent half a request, or do not read, are closed first.

pub mod connection;
pub mod secret_channel;
pub mod unix_socket;
pub mod write_timeout;

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response_cache::ResponseCache;
use crate::routes::routes;
use crate::server::connection::{ConnectionContext, PipeliningLimit, Routes, SHUTDOWN_GRACE};
use crate::server::secret_channel::SecretChannel;
use crate::server::unix_socket::LocalSocket;
use crate::snapshot::Snapshot;
use crate::transport::connection_limit::ConnectionLimit;
use crate::transport::error::ApiError;
use crate::transport::listen::ListenError;
use crate::transport::reloadable_config::ReloadableConfig;
use crate::transport::{inherited, listen, tls};
use hathi_config::RestConfig;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// A server that is bound and does not serve yet.
#[derive(Debug)]
pub struct ApiServer {
    listeners: Vec<TcpListener>,
    local: Option<LocalSocket>,
    config: RestConfig,
    current: ReloadableConfig,
    handle: ApiHandle,
    changes: mpsc::Receiver<ConfigChange>,
}

/// A new configuration, and the channel for the outcome.
type ConfigChange = (RestConfig, oneshot::Sender<Result<(), ApiError>>);

/// Handle of a running server.
#[derive(Clone, Debug)]
pub struct ApiHandle {
    changes: mpsc::Sender<ConfigChange>,
}

impl ApiHandle {
    /// Applies another configuration: addresses, certificate, passwords, lists, headers. On an
    /// error nothing changes, and the server continues as it was. `max_connections` stays as it was
    /// at the start; `request_queue_size` changes only together with the addresses.
    pub async fn reconfigure(&self, config: RestConfig) -> Result<(), ApiError> {
        let (reply, outcome) = oneshot::channel();
        self.changes.send((config, reply)).await.map_err(|_| ApiError::Ended)?;
        outcome.await.map_err(|_| ApiError::Ended)?
    }
}

/// Minimum length of the kernel's accept queue. A client that finds the queue full gets in a second
/// later, so the queue must hold a burst of load balancers.
const MIN_ACCEPT_QUEUE: u32 = 1024;

async fn bind_listeners(config: &RestConfig) -> Result<Vec<TcpListener>, ListenError> {
    listen::bind(&config.listen, config.request_queue_size.max(MIN_ACCEPT_QUEUE)).await
}

async fn bind_unix_socket(config: &RestConfig) -> Result<Option<LocalSocket>, ListenError> {
    match &config.unix_socket {
        Some(path) => LocalSocket::bind(path).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the floating address whose router may use a local socket. It may not where every reader needs a certificate.
fn router_address(config: &RestConfig) -> Option<std::net::IpAddr> {
    config.floating_address.filter(|_| config.verify_client != hathi_config::VerifyClient::Required)
}

impl ApiServer {
    /// Binds the addresses and reads the certificate, so that errors show at the start.
    pub async fn bind(config: RestConfig) -> Result<Self, ApiError> {
        let current = ReloadableConfig::of(&config)?;
        let listeners = bind_listeners(&config).await?;
        inherited::close_unused();
        let local = bind_unix_socket(&config).await?;
        let (sender, changes) = mpsc::channel(1);
        let handle = ApiHandle { changes: sender };
        Ok(Self { listeners, local, config, current, handle, changes })
    }

    /// Returns the addresses it listens on, with the port that the system chose for port 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect()
    }

    pub fn handle(&self) -> ApiHandle {
        self.handle.clone()
    }

    /// Serves. Dropping the future stops accepting at once and ends the connections within the
    /// grace.
    pub async fn run(
        self,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        commands: mpsc::Sender<AgentCommand>,
        shutdown: impl Future<Output = ()>,
    ) {
        let Self { listeners: bound, local, config, current, handle: _handle, mut changes } = self;
        let http_metrics = Arc::new(crate::routes::http_metrics());
        let (config_sender, current) = watch::channel(current);
        let (closing, closed) = watch::channel(false);
        let (alive, mut all_closed) = mpsc::channel::<()>(1);
        let keyring = snapshot.borrow().keyring.clone();
        let secret_channel = SecretChannel { keyring, commands: commands.clone() };
        let context = ApiContext {
            responses: ResponseCache::new(snapshot, commands),
            current: current.clone(),
            http_metrics: Arc::clone(&http_metrics),
            limits: Arc::default(),
            closing: closed.clone(),
        };
        let connection_context = Arc::new(ConnectionContext {
            service: warp::service(routes(&context)),
            connections: ConnectionLimit::new(
                config.max_connections.max(1),
                Arc::clone(&http_metrics),
            ),
            secret_channel,
            pipelining: PipeliningLimit::default(),
            current,
            http_metrics,
            closed,
            alive: alive.downgrade(),
        });
        let mut running = RunningServer {
            tcp: connection::spawn_tcp_acceptors(&connection_context, bound),
            local: connection::spawn_unix_acceptor(&connection_context, local),
            router: connection::spawn_router_acceptor(&connection_context, router_address(&config)),
            certificate: tls::file_stamps(&config),
            last_certificate_error: None,
            config,
            config_sender,
            connection_context,
        };
        let mut shutdown = pin!(shutdown);
        loop {
            tokio::select! {
                () = shutdown.as_mut() => break,
                Some((new_config, reply)) = changes.recv() => {
                    tokio::select! {
                        () = shutdown.as_mut() => break,
                        outcome = running.apply_config(new_config) => {
                            let _ = reply.send(outcome);
                        }
                    }
                }
                () = tokio::time::sleep(running.config.certificate_check),
                    if running.config.certfile.is_some() => running.reload_changed_certificate(),
            }
        }
        drop(alive);
        running.tcp.shutdown().await;
        running.local.shutdown().await;
        running.router.shutdown().await;
        let _ = closing.send(true);
        // Every connection ends itself within the grace period; this only waits for them.
        let _ =
            tokio::time::timeout(SHUTDOWN_GRACE + Duration::from_millis(100), all_closed.recv())
                .await;
    }
}

/// The configuration in force, and the tasks that accept connections.
struct RunningServer<S> {
    config: RestConfig,
    tcp: JoinSet<()>,
    local: JoinSet<()>,
    router: JoinSet<()>,
    /// Time of the last change of the certificate's files.
    certificate: Vec<tls::FileStamp>,
    /// The last error that was logged about them.
    last_certificate_error: Option<String>,
    config_sender: watch::Sender<ReloadableConfig>,
    connection_context: Arc<ConnectionContext<S>>,
}

impl<S: Routes> RunningServer<S> {
    /// Applies the new configuration completely or not at all: everything that can fail is done
    /// before any part of the old one is given up.
    async fn apply_config(&mut self, new_config: RestConfig) -> Result<(), ApiError> {
        let current = ReloadableConfig::of(&new_config)?;
        let local = if new_config.unix_socket != self.config.unix_socket {
            Some(bind_unix_socket(&new_config).await?)
        } else {
            None
        };
        if new_config.listen != self.config.listen {
            let bound = match bind_listeners(&new_config).await {
                Err(ListenError::InUse { address })
                    if address.port() == self.config.listen.port =>
                {
                    self.move_within_port(&new_config).await?
                }
                bound => bound?,
            };
            self.config_sender.send_replace(current);
            let acceptors = connection::spawn_tcp_acceptors(&self.connection_context, bound);
            std::mem::replace(&mut self.tcp, acceptors).shutdown().await;
        } else {
            self.config_sender.send_replace(current);
        }
        if let Some(local) = local {
            let acceptor = connection::spawn_unix_acceptor(&self.connection_context, local);
            std::mem::replace(&mut self.local, acceptor).shutdown().await;
        }
        self.router.shutdown().await;
        self.router = connection::spawn_router_acceptor(
            &self.connection_context,
            router_address(&new_config),
        );
        self.certificate = tls::file_stamps(&new_config);
        self.config = new_config;
        Ok(())
    }

    /// Moves from one address of a port to all addresses, or back. The two cannot be bound at the
    /// same time, so the port is released for a moment. If binding the new addresses fails for
    /// another reason, the old ones are bound again.
    async fn move_within_port(
        &mut self,
        new_config: &RestConfig,
    ) -> Result<Vec<TcpListener>, ListenError> {
        self.tcp.shutdown().await;
        match bind_listeners(new_config).await {
            Ok(bound) => Ok(bound),
            Err(why) => {
                let old = bind_listeners(&self.config).await?;
                self.tcp = connection::spawn_tcp_acceptors(&self.connection_context, old);
                Err(why)
            }
        }
    }

    /// Uses renewed certificate files for new connections. As long as the files do not match (only
    /// one of two is written so far), the old ones stay in use, and the new ones are tried again.
    fn reload_changed_certificate(&mut self) {
        let now = tls::file_stamps(&self.config);
        if now == self.certificate {
            return;
        }
        match tls::load(&self.config) {
            Ok(tls_config) => {
                tracing::info!("REST API: the certificate changed on disk and is in use now");
                self.config_sender.send_modify(|current| current.tls = tls_config);
                self.certificate = now;
                self.last_certificate_error = None;
            }
            Err(why) => {
                let why = why.to_string();
                if self.last_certificate_error.as_ref() != Some(&why) {
                    tracing::warn!(why, "REST API: the old certificate stays in use");
                    self.last_certificate_error = Some(why);
                }
            }
        }
    }
}
