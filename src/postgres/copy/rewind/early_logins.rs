//! Logs in to the probable next leader during its election.
//!
//! A login takes seven round trips, and the first commit there waits until this standby has compared the histories. Each
//! question is still asked afterwards, so a wrong guess costs only the logins.

use crate::rewind::Rewinder;
use hathi_dcs::Deadline;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use hathi_postgres_settings::PostgresSettings;
use tokio::sync::oneshot;

/// Time in milliseconds in which the logins must end and be used.
const LIMIT_MS: u64 = 3_000;

/// The two logins of a comparison, which may still be under way.
pub struct EarlyLogins {
    pub(super) conn_url: String,
    pub(super) link: oneshot::Receiver<ReplicationConnection>,
    pub(super) session: oneshot::Receiver<Session>,
}

/// Returns for each host of a source the target of the user for pg_rewind, and that of replication.
pub(super) fn targets(
    settings: &PostgresSettings,
    address: &ServerAddress,
) -> Vec<(ConnectTarget, ConnectTarget)> {
    let logins = ConnectTarget::remote(address, settings.rewind_login(), 2000);
    logins.into_iter().zip(ConnectTarget::remote(address, &settings.replication, 0)).collect()
}

/// Returns the result of the early login if that succeeds, and otherwise that of a new one.
pub(super) async fn early_or<T>(
    early: Option<oneshot::Receiver<T>>,
    new: impl Future<Output = Result<T, SqlError>>,
    by: Deadline,
) -> Result<T, SqlError> {
    if let Some(early) = early
        && let Ok(Ok(opened)) = tokio::time::timeout(by.left(), early).await
    {
        return Ok(opened);
    }
    new.await
}

impl Rewinder {
    /// Logs in for the next question about this member's history. Returns when it is too late for that question.
    pub async fn log_in_early(&self, conn_url: &str) {
        let Some(address) = ServerAddress::from_url(conn_url) else { return };
        let [(login, replication)] = &targets(&self.server.settings(), &address)[..] else {
            return;
        };
        let ((to_link, link), (to_session, session)) = (oneshot::channel(), oneshot::channel());
        *self.early_logins.lock() = Some(EarlyLogins { conn_url: conn_url.into(), link, session });
        let by = Deadline::in_ms(LIMIT_MS);
        let link =
            async { to_link.send(ReplicationConnection::open(replication, by).await.ok()?).ok() };
        let session = async { to_session.send(Session::open(login, by).await.ok()?).ok() };
        tokio::join!(link, session, tokio::time::sleep(by.left()));
        *self.early_logins.lock() = None;
    }
}
