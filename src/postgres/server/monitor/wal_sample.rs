//! The small queries by which the heartbeats see whether commits pass.

use crate::monitor::Monitor;
use hathi_dcs::{Deadline, Lsn};
use hathi_model::heartbeat::{StallCause, WalSample};
use hathi_pgclient::ping::knock_at;
use hathi_pgclient::session::SqlError;
use hathi_process::{sleep_count, stat};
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

/// Whether a process waits for standbys, whether one waits for the WAL, and a transaction that writes and waits for another
/// file. PostgreSQL 17 has changed the case of the names.
const WAITS: &str = "\
SELECT bool_or(wait_event = 'SyncRep'),
 bool_or(lower(wait_event) IN ('walwrite', 'walsync', 'walinsert', 'walbufmapping')),
 min(pid) FILTER (WHERE wait_event_type = 'IO' AND backend_xid IS NOT NULL)
FROM pg_stat_get_activity(NULL)";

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

/// False if no process waits, or the one of the last call has run since. Many short waits may be the only work of a server
/// that is well.
fn is_same_wait(last: &mut Option<(i32, u64)>, waiter: Option<i32>) -> bool {
    let asleep = |pid| {
        let count = sleep_count(pid)?;
        (stat(pid)?.state != 'R').then_some((pid, count))
    };
    *last = waiter.and_then(|waiter| match *last {
        Some(last) => asleep(last.0).filter(|now| *now == last),
        None => asleep(waiter),
    });
    last.is_some()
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
        let row = rows.first()?;
        if text(row, 0) == Some("t") {
            return Some(StallCause::Standbys);
        }
        if text(row, 1) == Some("t") {
            return Some(StallCause::Disk);
        }
        // New clients wait for the postmaster, and no session shows that.
        let is_held = |pid: &i32| stat(*pid).is_some_and(|it| matches!(it.state, 'D' | 'T' | 't'));
        let postmaster = self.supervisor.postmaster().map(|it| it.id.pid).filter(is_held);
        let writer = text(row, 2).and_then(|pid| pid.parse().ok());
        let cause = if writer.is_some() { StallCause::Disk } else { StallCause::Hang };
        is_same_wait(&mut self.waiter.lock(), writer.or(postmaster)).then_some(cause)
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    #[test]
    fn a_wait_lasts_until_its_process_runs() {
        let mut cat =
            Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut last) = (cat.id().cast_signed(), None);
        let mut run_once = || {
            cat.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            cat.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            // The kernel names the place of the sleep only when the process has left the processor.
            while std::fs::read_to_string(format!("/proc/{pid}/syscall"))
                .unwrap()
                .starts_with("running")
            {
                std::thread::yield_now();
            }
        };
        run_once();
        assert!(is_same_wait(&mut last, Some(pid)) && is_same_wait(&mut last, Some(pid)));
        run_once();
        assert!(!is_same_wait(&mut last, Some(pid)));
        assert!(!is_same_wait(&mut last, None));
        cat.wait().unwrap();
    }
}
