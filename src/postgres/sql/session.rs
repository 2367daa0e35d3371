//! The long-lived connection to the local server.

use hathi_dcs::Deadline;
use hathi_pgclient::session::Session;
use tokio::sync::MutexGuard;
use tokio::time::error::Elapsed;

/// The connection of the monitoring query, which other short queries share. `None` inside: it is not open.
#[derive(Default)]
pub(crate) struct MonitoringSession(tokio::sync::Mutex<Option<Session>>);

impl MonitoringSession {
    /// Waits for the connection until `by`.
    pub async fn lock(&self, by: Deadline) -> Result<MutexGuard<'_, Option<Session>>, Elapsed> {
        tokio::time::timeout(by.left(), self.0.lock()).await
    }

    /// Drops the connection, unless a query runs on it. That query notices the end by itself, and this call must not
    /// wait for it.
    pub fn close(&self) {
        if let Ok(mut session) = self.0.try_lock() {
            *session = None;
        }
    }
}
