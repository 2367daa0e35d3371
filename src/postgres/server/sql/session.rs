//! The long-lived connection to the local server.

use hathi_dcs::Deadline;
use hathi_pgclient::session::{Session, SqlError};
use hathi_pgclient::wire::within;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

/// The connection of the monitoring query, which other short queries share.
#[derive(Default)]
pub struct MonitoringSession {
    session: Mutex<Option<Session>>,
    /// The login that an earlier caller could not wait for.
    login: Mutex<Option<JoinHandle<Result<Session, SqlError>>>>,
}

impl MonitoringSession {
    /// Waits for the connection until `by`. `None` inside: it is not open.
    pub async fn lock(&self, by: Deadline) -> Result<MutexGuard<'_, Option<Session>>, SqlError> {
        let mut session = within(by, async { Ok(self.session.lock().await) }).await?;
        session.take_if(|session| session.is_closed());
        Ok(session)
    }

    /// Waits until `by` for the login that is under way, or else for `login`, which goes on after that and so needs a
    /// time limit of its own.
    pub async fn log_in(
        &self,
        login: impl Future<Output = Result<Session, SqlError>> + Send + 'static,
        by: Deadline,
    ) -> Result<Session, SqlError> {
        let wait = async {
            let mut pending = self.login.lock().await;
            // An earlier failure says nothing about the present server.
            if let Some(earlier) = pending.as_mut()
                && let Ok(Ok(session)) = earlier.await
                && !session.is_closed()
            {
                *pending = None;
                return Ok(session);
            }
            let result = pending.insert(hathi_tasks::spawn(login)).await;
            *pending = None;
            result.map_err(|why| SqlError::Other(why.to_string()))?
        };
        within(by, wait).await
    }

    /// Drops the connection, unless a query runs on it. That query notices the end by itself, and this call must not
    /// wait for it.
    pub fn close(&self) {
        if let Ok(mut session) = self.session.try_lock() {
            *session = None;
        }
        if let Some(login) = self.login.try_lock().ok().and_then(|mut login| login.take()) {
            login.abort();
        }
    }
}
