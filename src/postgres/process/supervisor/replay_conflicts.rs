//! Ends the sessions that delay the replay of a standby which is being promoted, or follows a new leader. (PG-546, PG-654)
//!
//! PostgreSQL replays all WAL that it has before it accepts writes. If a query still sees what a record
//! removes, the replay waits for `max_standby_streaming_delay`: for ever, with -1. Until then the cluster has
//! no primary.

use crate::process::stop_watcher::{TOLERATED_DELAY_MS, client_text};
use crate::process::supervisor::Supervisor;
use hathi_dcs::{Deadline, boottime};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

/// Interval between two checks. Most promotions end before the first one.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit in milliseconds for one query.
const QUERY_LIMIT_MS: u64 = 2_000;

/// Returns the sessions that delay the replay. The startup process reports what it waits for; waiting for
/// more WAL or for an archive does not count. A lock has known holders, but `pg_blocking_pids` returns
/// nothing for this process. Any other conflict is with all sessions whose snapshot is old enough, so the
/// oldest one is among them; the next check finds the next one.
const BLOCKING_SESSIONS_QUERY: &str = "\
WITH startup AS (
 SELECT pid, wait_event_type = 'Lock' AS by_lock FROM pg_stat_activity WHERE backend_type = 'startup'
 AND (wait_event LIKE 'RecoveryConflict%' OR wait_event_type = 'Lock' OR wait_event IN ('BufferPin', 'BufferCleanup'))
), client AS (
 SELECT *, age(backend_xmin) AS snapshot FROM pg_stat_activity
 WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
)
SELECT c.pid, c.application_name, c.usename, c.datname, c.client_port, host(c.client_addr) AS address
FROM startup s, client c WHERE CASE WHEN s.by_lock THEN EXISTS (
  SELECT FROM pg_locks w JOIN pg_locks h USING (locktype, database, relation)
  WHERE w.pid = s.pid AND NOT w.granted AND h.pid = c.pid AND h.granted)
 ELSE c.snapshot = (SELECT max(snapshot) FROM client) END";

impl Supervisor {
    /// Names the sessions that delay `what`, and ends them after two seconds. Continues until it is dropped.
    pub(crate) async fn end_replay_conflicts(&self, what: &str) -> Infallible {
        let (mut session, mut logged_pids) = (None, BTreeSet::new());
        // One limit counts for all sessions: a later one has had its two seconds while the promotion waited
        // for others. A conflict that is gone at the next check does not count.
        let (mut since, mut checks) = (None, 0_u32);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let by = Deadline::in_ms(QUERY_LIMIT_MS);
            if session.is_none() {
                session = self.connect(QUERY_LIMIT_MS, by).await.ok();
            }
            let Some(open) = &session else { continue };
            let Ok(rows) = open.rows(BLOCKING_SESSIONS_QUERY, by).await else {
                session = None;
                continue;
            };
            if rows.is_empty() {
                checks = 0;
                continue;
            }
            checks = checks.saturating_add(1);
            let waited_ms = boottime().since(*since.get_or_insert_with(boottime));
            if waited_ms < TOLERATED_DELAY_MS || checks < 2 {
                continue;
            }
            for row in &rows {
                let Some(pid) = row.try_get("pid").ok().flatten() else { continue };
                if logged_pids.insert(pid.to_owned()) {
                    tracing::warn!(
                        target: "hathi::postgres",
                        "{what} waits for the client {} (pid {pid}), which holds back the replay: \
                         ended", client_text(row)
                    );
                }
                // A session that exists at the next check gets the signal again.
                let _ = open.run(&format!("SELECT pg_terminate_backend({pid})"), by).await;
            }
        }
    }
}
