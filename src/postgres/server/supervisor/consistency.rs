//! Shortens the time until a standby answers queries.
//!
//! A standby answers queries after the first record behind the point from which it is consistent. After
//! pg_rewind, or after a restart behind a primary that has just switched segments, that point is the very
//! end of the source's WAL. Then the standby would wait until the source happens to write.

use crate::supervisor::Supervisor;
use hathi_dcs::{Deadline, State};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::PostgresSettings;
use hathi_process::wal_receiver;
use std::sync::Arc;
use std::time::Duration;

/// Assigns a transaction ID, which writes a WAL record and changes no data.
const WRITE_RECORD_QUERY: &str = "SELECT pg_current_xact_id()";
/// Time before the first attempt for a standby that does not open. Each wait is twice the last one.
const FIRST_WAIT: Duration = Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(30);

impl Supervisor {
    /// Runs beside a start until the server is open or has ended.
    pub fn hasten_consistency(self: &Arc<Self>, source: Upstream) {
        let supervisor = self.clone();
        hathi_tasks::spawn(async move {
            let mut wait = FIRST_WAIT;
            loop {
                tokio::time::sleep(wait).await;
                wait = (2 * wait).min(LONGEST_WAIT);
                if !matches!(supervisor.server.state(), State::Starting | State::Restarting) {
                    return;
                }
                let Some(postmaster) = supervisor.postmaster() else { continue };
                let pid = postmaster.id.pid;
                if run_blocking(move || wal_receiver(pid)).await.flatten().is_some() {
                    request_wal_record(
                        &supervisor.server.settings(),
                        &source,
                        Deadline::in_ms(3000),
                    )
                    .await;
                }
            }
        });
    }
}

/// Makes the source write one small record. False: it is in recovery, or has refused. A standby then opens with the next
/// record that the source writes by itself.
pub async fn request_wal_record(
    settings: &PostgresSettings,
    source: &Upstream,
    by: Deadline,
) -> bool {
    let Some(address) = ServerAddress::from_url(&source.conn_url) else { return false };

    for target in ConnectTarget::remote(&address, settings.rewind_login(), 2000) {
        let written: Result<(), SqlError> =
            async { Session::open(&target, by).await?.run(WRITE_RECORD_QUERY, by).await }.await;
        match written {
            Ok(()) => return true,
            Err(why) => {
                tracing::debug!("no record on {}: {why}", source.name);
            }
        }
    }
    by.left().is_zero()
}
