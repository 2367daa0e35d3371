//! Connection limit with eviction. The connection that has been idle longest goes first, then the
//! oldest reader, then one that listens or pings with a login. A connection that executes a command is never evicted,
//! and the number of commands is limited. So clients that send nothing, half a request, or very many requests never
//! keep a load balancer out.

use crate::metrics::http_metrics::HttpMetrics;
use hathi_dcs::boottime;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use tokio::sync::Notify;

/// The open connections and their limit.
#[derive(Debug)]
pub struct ConnectionLimit {
    max_connections: usize,
    http_metrics: Arc<HttpMetrics>,
    next: AtomicU64,
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
}

/// One open connection.
#[derive(Debug)]
pub struct ConnectionState {
    activity: AtomicU8,
    /// Time at which it began to wait for its client, in milliseconds of [`boottime`].
    idle_since: AtomicU64,
    /// Notified when this connection is evicted.
    dropped: Notify,
}

/// The connection waits for its client: no request or half of one has arrived, or the client is
/// reading the response.
const WAITING_FOR_CLIENT: u8 = 0;
/// A request that reads is being answered.
const ANSWERING_READ: u8 = 1;
/// A client that has passed the access checks receives events, or will send its next ping.
const KEPT: u8 = 2;
/// A command is being executed, and its client has to learn the outcome.
const EXECUTING_COMMAND: u8 = 3;

impl ConnectionState {
    /// Call this when a request that reads has arrived.
    pub fn begin_read(&self) {
        self.activity.store(ANSWERING_READ, Ordering::Relaxed);
    }

    /// Call this when a command has arrived completely and has passed the access checks.
    pub fn begin_write(&self) {
        self.activity.store(EXECUTING_COMMAND, Ordering::Relaxed);
    }

    /// Call this when the response is ready, and the connection waits for its client again.
    pub fn set_idle(&self) {
        self.idle_since.store(boottime().0, Ordering::Relaxed);
        self.activity.store(WAITING_FOR_CLIENT, Ordering::Relaxed);
    }

    /// Call this instead of [`Self::set_idle`] if strangers must not take the place of this connection.
    pub fn keep(&self) {
        self.idle_since.store(boottime().0, Ordering::Relaxed);
        self.activity.store(KEPT, Ordering::Relaxed);
    }

    /// Rank for the eviction, the lowest goes first; `None`: never evicted.
    fn rank(&self) -> Option<(u8, u64)> {
        let activity = self.activity.load(Ordering::Relaxed);
        (activity < EXECUTING_COMMAND).then(|| (activity, self.idle_since.load(Ordering::Relaxed)))
    }

    /// Completes when this connection must be closed to make room for another.
    pub async fn evicted(&self) {
        self.dropped.notified().await;
    }
}

/// One slot of the limit, released when dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    connections: Arc<ConnectionLimit>,
    id: u64,
    pub state: Arc<ConnectionState>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = self.connections.open.lock();
        open.remove(&self.id);
        self.connections.http_metrics.open.store(open.len() as u64, Ordering::Relaxed);
    }
}

impl ConnectionLimit {
    pub fn new(max_connections: usize, http_metrics: Arc<HttpMetrics>) -> Arc<Self> {
        Arc::new(Self {
            max_connections,
            http_metrics,
            next: AtomicU64::new(0),
            open: Mutex::default(),
        })
    }

    pub fn max_connections(&self) -> usize {
        self.max_connections
    }

    pub fn is_full(&self) -> bool {
        self.open.lock().len() >= self.max_connections
    }

    /// Returns a slot for a new connection, and evicts another one if the limit is reached. `None`:
    /// all connections execute commands.
    pub fn admit(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let mut open = self.open.lock();
        if open.len() >= self.max_connections {
            let oldest = open
                .iter()
                .filter_map(|(id, state)| Some((state.rank()?, *id)))
                .min()
                .map(|(_, id)| id)?;
            if let Some(state) = open.remove(&oldest) {
                state.dropped.notify_one();
                self.http_metrics.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnectionState {
            activity: AtomicU8::new(WAITING_FOR_CLIENT),
            idle_since: AtomicU64::new(boottime().0),
            dropped: Notify::new(),
        });
        open.insert(id, Arc::clone(&state));
        self.http_metrics.open.store(open.len() as u64, Ordering::Relaxed);
        Some(ConnectionSlot { connections: Arc::clone(self), id, state })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn the_longest_idle_connection_is_evicted() {
        let connections = ConnectionLimit::new(2, Arc::new(crate::routes::http_metrics()));
        let goes = |slot: &ConnectionSlot| slot.state.evicted().now_or_never().is_some();
        let first = connections.admit().expect("room");
        let second = connections.admit().expect("room");
        first.state.begin_read();
        let third = connections.admit().expect("room is made");
        assert!(goes(&second) && !goes(&first), "the idle one");
        third.state.begin_write();
        let fourth = connections.admit().expect("room is made");
        assert!(goes(&first) && !goes(&third), "the reader");
        fourth.state.begin_write();
        assert!(connections.admit().is_none(), "orders keep their places");
        fourth.state.set_idle();
        assert!(connections.admit().is_some());
        assert!(goes(&fourth) && !goes(&third));
    }
}
