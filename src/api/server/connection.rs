//! Accepts connections, serves their requests, and closes them in time.

use crate::STRANGERS;
use crate::metrics::http_metrics::HttpMetrics;
use crate::render::response::{self, ExemptFromEviction};
use crate::routes::heartbeat::PingChannel;
use crate::routes::read_request::is_readable;
use crate::server::secret_channel::SecretChannel;
use crate::server::unix_socket::LocalSocket;
use crate::server::write_timeout::{Transport, WriteTimeout};
use crate::transport::access::RequestOrigin;
use crate::transport::connection_limit::{ConnectionLimit, ConnectionSlot};
use crate::transport::reloadable_config::ReloadableConfig;
use futures::FutureExt;
use hathi_tls::HandshakeError;
use http::{StatusCode, Uri};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::fmt;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};
use tokio::task::JoinSet;
use tower_service::Service;
use warp::reply::Response;

/// Time limit for running requests after the shutdown began. A client that could delay the shutdown would keep a
/// primary writable while its lease runs out.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// The largest header block; more is answered with 431.
const HEADER_LIMIT: usize = 64 * 1024;
/// The longest query in bytes; more is answered with 414. A query needs no login, and each of its keys costs work.
const QUERY_LIMIT: usize = 8 * 1024;

/// Number of pipelined requests that are served at once, over all connections. They have a limit of
/// their own, so that clients which pipeline many requests do not delay clients that send one at a
/// time.
const MAX_PIPELINED: usize = 4;

/// Limit of the pipelined requests that are served at once.
pub struct PipeliningLimit(Semaphore);

impl Default for PipeliningLimit {
    fn default() -> Self {
        Self(Semaphore::new(MAX_PIPELINED))
    }
}

/// State that all connections share.
pub struct ConnectionContext<S> {
    pub service: S,
    pub secret_channel: SecretChannel,
    pub connections: Arc<ConnectionLimit>,
    pub pipelining: PipeliningLimit,
    pub current: watch::Receiver<ReloadableConfig>,
    pub http_metrics: Arc<HttpMetrics>,
    /// True as soon as the shutdown has begun.
    pub closed: watch::Receiver<bool>,
    /// Every open connection holds a sender, so that the shutdown can wait for all of them.
    pub alive: mpsc::WeakSender<()>,
}

/// All routes as one service.
pub trait Routes:
    Service<http::Request<Incoming>, Response = Response, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> Routes for S where
    S: Service<http::Request<Incoming>, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The client as the log names it.
#[derive(Clone, Copy, Debug)]
enum PeerLabel {
    Tcp(SocketAddr),
    SocketFile,
    /// Any local user, who may only read `/events`.
    RouterSocket,
}

impl fmt::Display for PeerLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.ip().to_canonical().fmt(f),
            Self::SocketFile => f.write_str("socket file"),
            Self::RouterSocket => f.write_str("router's socket"),
        }
    }
}

/// Accepts connections on all listeners until the returned set is shut down.
pub fn spawn_tcp_acceptors<S: Routes>(
    context: &Arc<ConnectionContext<S>>,
    listeners: Vec<TcpListener>,
) -> JoinSet<()> {
    let mut accepting = JoinSet::new();
    for listener in listeners {
        let context = Arc::clone(context);
        accepting.spawn(async move {
            let mut accepted = 0;
            loop {
                match listener.accept().await {
                    Ok((stream, address)) => {
                        context.spawn_connection(|context, slot| async move {
                            accept_tcp(stream, address, context, slot).await;
                        });
                        context.yield_when_full(&mut accepted).await;
                    }
                    Err(why) => backoff_after_accept_error(&why).await,
                }
            }
        });
    }
    accepting
}

/// As [`spawn_tcp_acceptors`], for the unix socket.
pub fn spawn_unix_acceptor<S: Routes>(
    context: &Arc<ConnectionContext<S>>,
    socket: Option<LocalSocket>,
) -> JoinSet<()> {
    let mut accepting = JoinSet::new();
    if let Some(socket) = socket {
        let context = Arc::clone(context);
        accepting.spawn(async move {
            // The file stays until the whole socket is dropped.
            let socket = socket;
            accept_unix(&context, &socket.listener, PeerLabel::SocketFile, None).await;
        });
    }
    accepting
}

/// As [`spawn_tcp_acceptors`], for the router of this floating address. If another process has the socket's name, the
/// router uses TCP.
pub fn spawn_router_acceptor<S: Routes>(
    context: &Arc<ConnectionContext<S>>,
    floating_address: Option<IpAddr>,
) -> JoinSet<()> {
    let mut accepting = JoinSet::new();
    let name = floating_address.map(hathi_rest::floating_address::agent_socket_name);
    if let Some(Ok(listener)) = name.map(UnixListener::bind) {
        // Unlike the socket file, this one vouches for no client.
        let (context, address) = (Arc::clone(context), Some(Ipv4Addr::UNSPECIFIED.into()));
        accepting.spawn(async move {
            accept_unix(&context, &listener, PeerLabel::RouterSocket, address).await
        });
    }
    accepting
}

async fn accept_unix<S: Routes>(
    context: &Arc<ConnectionContext<S>>,
    listener: &UnixListener,
    label: PeerLabel,
    address: Option<IpAddr>,
) {
    let mut accepted = 0;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let peer = RequestOrigin { address, is_local: true, certificate: None };
                context.spawn_connection(|context, slot| {
                    serve_connection(stream, label, peer, context, slot)
                });
                context.yield_when_full(&mut accepted).await;
            }
            Err(why) => backoff_after_accept_error(&why).await,
        }
    }
}

/// Waits after a failed accept: most likely the file descriptors are used up, and other connections
/// need time to end.
async fn backoff_after_accept_error(why: &std::io::Error) {
    tracing::debug!(%why, "REST API: a connection could not be accepted");
    tokio::time::sleep(Duration::from_millis(50)).await;
}

impl PipeliningLimit {
    /// Waits for a permit, then lets all other tasks run first. The semaphore is never closed.
    async fn acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.0.acquire().await.ok();
        tokio::task::yield_now().await;
        permit
    }
}

impl<S: Routes> ConnectionContext<S> {
    /// Yields after every `most / 8` accepts while the connection limit is reached. At the limit
    /// every accept evicts an older connection, and without the yield a burst would evict
    /// connections whose request has already arrived. It does not yield after every accept, because
    /// a client behind a burst has to wait until the burst is accepted.
    async fn yield_when_full(&self, accepted: &mut usize) {
        *accepted += 1;
        if *accepted >= self.connections.max_connections() / 8 && self.connections.is_full() {
            *accepted = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Serves a connection, if there is a free slot and the shutdown has not begun.
    fn spawn_connection<F>(self: &Arc<Self>, serve: impl FnOnce(Arc<Self>, ConnectionSlot) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (Some(slot), Some(alive)) = (self.connections.admit(), self.alive.upgrade()) else {
            return;
        };
        let connection = serve(Arc::clone(self), slot);
        hathi_tasks::spawn(async move {
            connection.await;
            drop(alive);
        });
    }
}

/// Gives a path to a request target without one, such as `GET primary` or `CONNECT host:1`: the
/// target is taken for the path, as by Patroni. warp needs a path.
fn ensure_path(uri: &mut Uri) {
    if uri.path_and_query().is_none() {
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        *uri = format!("/{authority}").parse().unwrap_or_default();
    }
}

/// Returns the beginning of a text that a client has chosen, for the log.
fn cut(text: &impl ToString) -> String {
    text.to_string().chars().take(120).collect()
}

/// Tells the protocols of the port apart by the first byte, and serves the connection.
async fn accept_tcp<S: Routes>(
    stream: TcpStream,
    address: SocketAddr,
    context: Arc<ConnectionContext<S>>,
    slot: ConnectionSlot,
) {
    let limit = {
        let current = context.current.borrow();
        current.tls.as_ref().map_or(current.request_timeout, |_| current.handshake_timeout)
    };
    let (mut first, mut closed) = ([0], context.closed.clone());
    let peeked = tokio::select! {
        biased;
        peeked = tokio::time::timeout(limit, stream.peek(&mut first)) => peeked,
        () = slot.state.evicted() => return,
        _ = closed.changed() => return,
    };
    match peeked {
        Ok(Ok(1)) if first == [hathi_secret::channel::PREAMBLE] => {
            context.secret_channel.serve(stream, address.ip().to_canonical(), &slot).await;
        }
        Ok(Ok(1)) => accept_tls(stream, address, context, slot).await,
        _ => {}
    }
}

/// Performs the TLS handshake, if TLS is configured, then serves the connection.
async fn accept_tls<S: Routes>(
    stream: TcpStream,
    address: SocketAddr,
    context: Arc<ConnectionContext<S>>,
    slot: ConnectionSlot,
) {
    let peer_label = PeerLabel::Tcp(address);
    let client = address.ip().to_canonical();
    // A machine connects to an address of its own from that same address.
    let is_local =
        client.is_loopback() || stream.local_addr().is_ok_and(|own| own.ip() == address.ip());
    let mut peer = RequestOrigin { address: Some(client), is_local, certificate: None };
    let mut closed = context.closed.clone();
    let (config, handshake_timeout) = {
        let current = context.current.borrow();
        (current.tls.clone(), current.handshake_timeout)
    };
    let Some(config) = config else {
        return serve_connection(stream, peer_label, peer, context, slot).await;
    };
    // OpenSSL writes each record by itself, and the second one must not wait for an acknowledgement.
    let _ = stream.set_nodelay(true);
    let handshake = config.accept(stream);
    tokio::select! {
        result = tokio::time::timeout(handshake_timeout, handshake) => match result {
            Ok(Ok(stream)) => {
                let certificate = stream.ssl().peer_certificate();
                peer.certificate = certificate.map(|its| hathi_tls::subject(&its).into());
                serve_connection(stream, peer_label, peer, context, slot).await;
            }
            // A refused certificate is logged. Every other failure is what strangers do to an open port.
            Ok(Err(HandshakeError::Certificate(why) | HandshakeError::OtherHost(why))) => {
                tracing::warn!(target: STRANGERS, "REST API: {peer_label} is refused: {why:.400}");
            }
            Ok(Err(why)) => tracing::debug!(peer = %peer_label, %why, "REST API: no TLS handshake"),
            Err(_) => tracing::debug!(peer = %peer_label, "REST API: the TLS handshake took too long"),
        },
        () = slot.state.evicted() => {}
        _ = closed.changed() => {}
    }
}

async fn serve_connection<S, IO>(
    io: IO,
    peer_label: PeerLabel,
    peer: RequestOrigin,
    context: Arc<ConnectionContext<S>>,
    slot: ConnectionSlot,
) where
    S: Routes,
    IO: Transport,
{
    let state = Arc::clone(&slot.state);
    let mut closed = context.closed.clone();
    let request_timeout = context.current.borrow().request_timeout;
    let io = WriteTimeout::new(io, request_timeout);
    let read_activity = io.read_activity();
    let channel = parking_lot::Mutex::new(None);
    let service = service_fn(|mut request: http::Request<Incoming>| {
        let began = Instant::now();
        ensure_path(request.uri_mut());
        let readable = is_readable(request.method());
        let endpoint = context.http_metrics.endpoint_index(readable, request.uri().path());
        // Requests are logged at debug level only: balancers send many each second.
        let logged = tracing::enabled!(tracing::Level::DEBUG)
            .then(|| (cut(request.method()), cut(request.uri())));
        request.extensions_mut().insert(peer.clone());
        if !readable {
            request.extensions_mut().insert(Arc::clone(&state));
        }
        // Requests that change something have limits of their own.
        let is_pipelined = !read_activity.take_activity() && readable;
        let (state, context, channel) = (&state, &context, &channel);
        async move {
            let _permit =
                if is_pipelined { context.pipelining.acquire_permit().await } else { None };
            if readable {
                state.begin_read();
            }
            // A panic in a handler is answered with 500 and affects no other client.
            let response_future = async {
                if request.uri().query().is_some_and(|query| query.len() > QUERY_LIMIT) {
                    return Ok(response::error_page(StatusCode::URI_TOO_LONG));
                }
                if matches!(peer_label, PeerLabel::RouterSocket)
                    && !(readable && request.uri() == hathi_rest::floating_address::ROUTER_TARGET)
                {
                    return Ok(response::error_page(StatusCode::FORBIDDEN));
                }
                context.service.clone().call(request).await
            };
            let mut response = match AssertUnwindSafe(response_future).catch_unwind().await {
                Ok(Ok(response)) => response,
                Err(_) => response::error_page(StatusCode::INTERNAL_SERVER_ERROR),
            };
            context.current.borrow().response_headers.apply(&mut response);
            let took = began.elapsed();
            context.http_metrics.record_response(endpoint, response.status(), took);
            if let Some((method, target)) = logged {
                let status = response.status().as_u16();
                let took_ms = took.as_millis();
                tracing::debug!(peer = %peer_label, %method, %target, status, took_ms, "request");
            }
            match response.extensions().get::<ExemptFromEviction>() {
                None => state.set_idle(),
                Some(ExemptFromEviction::Stranger) => {}
                Some(ExemptFromEviction::Trusted) => state.keep(),
            }
            *channel.lock() = response.extensions_mut().remove::<PingChannel>();
            Ok::<_, Infallible>(response)
        }
    });
    let mut connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(request_timeout)
        .max_buf_size(HEADER_LIMIT)
        .half_close(true)
        .serve_connection(TokioIo::new(io), service);
    let outcome = tokio::select! {
        // In this order: a request that has arrived is answered before its connection is evicted.
        biased;
        outcome = &mut connection => outcome,
        () = slot.state.evicted() => return,
        _ = closed.changed() => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            let _ = tokio::time::timeout(SHUTDOWN_GRACE, connection).await;
            return;
        }
    };
    if let Err(why) = outcome {
        return tracing::debug!(peer = %peer_label, %why, "REST API: a connection ended early");
    }
    let Some(channel) = channel.lock().take() else { return };
    let io = connection.into_parts().io.into_inner();
    tokio::select! {
        _ = channel.serve(io) => {}
        () = slot.state.evicted() => {}
        _ = closed.changed() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::Ready;
    use std::task::{Context, Poll};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[derive(Clone)]
    struct InvalidRequest;

    impl Service<http::Request<Incoming>> for InvalidRequest {
        type Response = Response;
        type Error = Infallible;
        type Future = Ready<Result<Response, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Incoming>) -> Self::Future {
            panic!("a fault of ours, made for this test")
        }
    }

    /// A server with this connection limit: its address, and what keeps it running.
    async fn opened(max_connections: usize) -> (SocketAddr, impl Sized) {
        let config = crate::tests::rest_config("127.0.0.1:0");
        let (config_sender, current) =
            watch::channel(ReloadableConfig::of(&config).expect("a configuration"));
        let (closing, closed) = watch::channel(false);
        let (alive, all_closed) = mpsc::channel(1);
        let http_metrics = Arc::new(crate::routes::http_metrics());
        let connections = ConnectionLimit::new(max_connections, Arc::clone(&http_metrics));
        let (service, pipelining, weak) =
            (InvalidRequest, PipeliningLimit::default(), alive.downgrade());
        let context = ConnectionContext {
            service,
            secret_channel: SecretChannel { keyring: Arc::default(), commands: mpsc::channel(1).0 },
            connections,
            pipelining,
            current,
            http_metrics,
            closed,
            alive: weak,
        };
        let listen = hathi_config::Listen::parse("127.0.0.1:0", None).expect("an address");
        let listeners = crate::transport::listen::bind(&listen, 64).await.expect("a free port");
        let address = listeners[0].local_addr().expect("bound");
        (
            address,
            (
                spawn_tcp_acceptors(&Arc::new(context), listeners),
                config_sender,
                closing,
                alive,
                all_closed,
            ),
        )
    }

    async fn asked(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await.expect("sent");
        stream
    }

    async fn is_answered(mut stream: TcpStream) {
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer);
        tokio::time::timeout(Duration::from_secs(60), read).await.expect("in time").expect("all");
        assert!(answer.starts_with("HTTP/1.1 500 "), "{answer}");
    }

    /// A panic is answered with 500, and the next request is served.
    #[tokio::test]
    async fn an_internal_error_is_answered() {
        let (address, _open) = opened(8).await;
        for _ in 0..2 {
            is_answered(asked(address).await).await;
        }
    }

    /// A client that sends its request at once is answered, even if many more clients connect at the same moment than
    /// the limit allows.
    #[tokio::test]
    async fn a_request_in_a_burst_is_answered() {
        let (address, _open) = opened(2).await;
        // From a thread of its own, so that all clients are connected before the first one is
        // accepted.
        let all = std::thread::spawn(move || {
            let ask = |_| {
                let mut stream = std::net::TcpStream::connect(address).expect("it listens");
                let question = b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n";
                std::io::Write::write_all(&mut stream, question).expect("sent");
                stream.set_nonblocking(true).expect("a socket");
                stream
            };
            (0..40).map(ask).collect::<Vec<_>>()
        });
        // Joining blocks the runtime, which has only this thread, until all are connected.
        for stream in all.join().expect("connected") {
            is_answered(TcpStream::from_std(stream).expect("a socket")).await;
        }
    }
}
