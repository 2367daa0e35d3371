//! The small queries by which the heartbeats see whether commits pass.

use crate::monitor::Monitor;
use hathi_dcs::{Deadline, Lsn};
use hathi_model::heartbeat::{StallCause, WalSample};
use hathi_pgclient::ping::knock_at;
use hathi_pgclient::session::SqlError;
use std::time::Duration;
use tokio_postgres::SimpleQueryRow;

/// Reads only shared memory, and nothing that grows with the number of sessions.
pub(super) const PREPARE: &str = "\
PREPARE hathi_sample AS SELECT
 CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_insert_lsn() END,
 CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
  ELSE pg_current_wal_flush_lsn() END,
 current_setting('synchronous_standby_names'),
 (SELECT string_agg(flush_lsn::text, ' ') FROM pg_stat_get_wal_senders() WHERE sync_state IN ('sync', 'quorum'))";

/// Has a row for each kind of wait, that for standbys first. PostgreSQL 17 has changed the case of the names. A wait for
/// another file does not count, because a long one may be the only work of a server that is well.
const WAITS: &str = "\
SELECT DISTINCT wait_event = 'SyncRep' FROM pg_stat_get_activity(NULL)
WHERE lower(wait_event) IN ('syncrep', 'walwrite', 'walsync', 'walinsert', 'walbufmapping') ORDER BY 1 DESC";

/// Time after which a query is so late that the server is asked in another way too.
const SECOND_OPINION_DELAY: Duration = Duration::from_millis(150);

fn text(row: &SimpleQueryRow, column: usize) -> Option<&str> {
    row.try_get(column).ok().flatten()
}

fn parse(row: &SimpleQueryRow) -> Option<WalSample> {
    let flushed = Lsn::parse(text(row, 1)?)?;
    let Some(inserted) = text(row, 0).and_then(Lsn::parse) else {
        return Some(WalSample::Standby { received: flushed });
    };
    let confirmed = text(row, 3).unwrap_or_default().split(' ').filter_map(Lsn::parse).collect();
    Some(WalSample::Primary { inserted, flushed, names: text(row, 2)?.to_owned(), confirmed })
}

impl Monitor {
    pub async fn sample_wal(&self, by: Deadline) -> WalSample {
        if self.supervisor.postmaster().is_none() {
            return WalSample::Down;
        }
        match self.ask_or_knock("EXECUTE hathi_sample", by).await {
            Ok(rows) => rows.first().and_then(parse).unwrap_or(WalSample::Unknown),
            Err(SqlError::Rejecting(_)) => WalSample::Down,
            Err(SqlError::TimedOut { .. }) => WalSample::Silent,
            // The socket of a server that runs may have been deleted.
            Err(_)
                if self.server.state() == hathi_dcs::State::Running
                    && self.supervisor.postmaster().is_some() =>
            {
                WalSample::Unknown
            }
            Err(_) => WalSample::Down,
        }
    }

    pub async fn find_wal_wait(&self, by: Deadline) -> Option<StallCause> {
        let rows = self.ask_or_knock(WAITS, by).await.ok()?;
        Some(if text(rows.first()?, 0)? == "t" { StallCause::Standbys } else { StallCause::Disk })
    }

    /// Runs a query over the long-lived connection. It has no rows if the server takes a new connection sooner: a
    /// session that waits for a lock or for a processor does not show that commits have stopped.
    async fn ask_or_knock(&self, sql: &str, by: Deadline) -> Result<Vec<SimpleQueryRow>, SqlError> {
        let reaction = async {
            tokio::time::sleep(SECOND_OPINION_DELAY).await;
            knock_at(&self.supervisor.reachable_settings().replication_target()).await
        };
        tokio::select! {
            biased;
            rows = self.query(sql, by) => rows,
            Ok(()) = reaction => Ok(Vec::new()),
        }
    }
}
