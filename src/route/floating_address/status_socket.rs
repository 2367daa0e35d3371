//! Tells the agent of this machine what the router has found.

use hathi_rest::floating_address::{RouterStatus, socket_name};
use rustix::net::{SendFlags, send};
use std::collections::VecDeque;
use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Any local user may connect. The oldest connection makes room, and an agent then connects again.
const MAX_CLIENTS: usize = 8;

/// The socket, its clients, and what they were told last.
#[derive(Debug)]
pub struct StatusSocket {
    /// `None`: another process has the name. The address must not depend on that.
    listener: Option<UnixListener>,
    clients: VecDeque<UnixStream>,
    status: RouterStatus,
}

impl StatusSocket {
    pub fn open(address: IpAddr) -> Self {
        let listener = UnixListener::bind(socket_name(address)).inspect_err(|why| {
            tracing::warn!(
                "the agent cannot be told about {address}: {why}; is a second router running?"
            );
        });
        Self { listener: listener.ok(), clients: VecDeque::new(), status: RouterStatus::default() }
    }

    /// Waits for one client, and tells it the status. The future may be dropped.
    pub async fn accept(&mut self) {
        let Some(listener) = &self.listener else { return pending().await };
        match listener.accept().await {
            Ok((client, _)) => {
                self.clients.truncate(MAX_CLIENTS - 1);
                tell(&client, &self.status);
                self.clients.push_front(client);
            }
            // A lack of file descriptors must not keep the processor busy.
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }

    /// Tells all clients, and the log, what has changed.
    pub fn publish(&mut self, status: RouterStatus) {
        if status == self.status {
            return;
        }
        if let Some(error) = status.error.as_ref().filter(|_| status.error != self.status.error) {
            tracing::warn!("{error}");
        }
        if let (Some(stranger), None) = (&status.stranger, &self.status.stranger) {
            tracing::warn!("another machine, {stranger}, answers for the floating address");
        }
        self.clients.retain(|client| tell(client, &status));
        self.status = status;
    }
}

/// Never waits. Returns false if the client is gone or does not read.
fn tell(client: &UnixStream, status: &RouterStatus) -> bool {
    let line = format!("{}\n", serde_json::json!(status));
    send(client, line.as_bytes(), SendFlags::NOSIGNAL | SendFlags::DONTWAIT) == Ok(line.len())
}
