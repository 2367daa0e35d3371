//! Logs in to another member as this one would have to after the promotion of that member. An open stream proves nothing of
//! that: it outlasts a changed password, rule or certificate.

use crate::assembly::LocalPostgres;
use hathi_dcs::Deadline;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;

/// Time limit in milliseconds for both logins.
const LIMIT_MS: u64 = 8_000;

/// A login that has failed.
pub struct LoginFailure {
    /// True for the login of replication, false for that of pg_rewind.
    pub prevents_streaming: bool,
    /// The user and the reason.
    pub why: String,
}

impl LocalPostgres {
    /// Tries the logins for replication and for pg_rewind at the server with this URL.
    ///
    /// # Errors
    /// The first one that fails. A server that starts or stops is no failure, and neither is a slow leader.
    pub async fn try_member_logins(&self, url: &str, is_leader: bool) -> Result<(), LoginFailure> {
        let (settings, by) = (self.server.settings(), Deadline::in_ms(LIMIT_MS));
        // A standby gets other rules with its promotion.
        let has_other_rules =
            !is_leader && settings.by_role.values().any(|it| !it.pg_hba.is_empty());
        let address = ServerAddress::from_url(url).filter(|_| !has_other_rules);
        let target = |login| ConnectTarget::remote(address.as_ref()?, login, LIMIT_MS).pop();
        let failure = |target: &ConnectTarget, why: SqlError, prevents_streaming| {
            let user = target.login.username.as_deref().unwrap_or_default();
            Err(LoginFailure { prevents_streaming, why: format!("as {user}: {why}") })
        };
        if let Some(target) = target(&settings.replication) {
            let exchange = async {
                ReplicationConnection::open(&target, by).await?.exchange_full_packets(by).await
            };
            match exchange.await {
                Ok(()) | Err(SqlError::Rejecting(_)) => {}
                // A copy or a backup may have taken the last WAL sender.
                Err(why) if why.code() == Some("53300") => {}
                // Its stream shows that the path carries full packets.
                Err(SqlError::TimedOut { .. }) if is_leader => {}
                Err(why) => return failure(&target, why, true),
            }
        }
        let Some(target) = target(settings.rewind_login()).filter(|_| settings.use_pg_rewind)
        else {
            return Ok(());
        };
        match Session::open(&target, by).await {
            Ok(session) => session.close(by).await,
            // Only a refusal of the login counts. A server that is full has its own problem.
            Err(why) if why.code().is_some_and(|code| code.starts_with("28")) => {
                return failure(&target, why, false);
            }
            Err(_) => {}
        }
        Ok(())
    }
}
