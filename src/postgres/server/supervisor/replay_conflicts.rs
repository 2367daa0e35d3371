//! Ends the sessions that hold the replay of a standby, while clients wait for that standby.
//!
//! PostgreSQL replays all WAL that it has before it accepts writes, or connects to a new leader. If a query still sees what
//! a record removes, the replay waits for `max_standby_streaming_delay`: for ever, with -1.

use crate::stop_watcher::TOLERATED_DELAY_MS;
use crate::supervisor::Supervisor;
use crate::supervisor::replay::{ReplayWait, column, shows_conflict, wake};
use hathi_dcs::{Deadline, Lsn, Millis, boottime};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_process::ProcessId;
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::SimpleQueryRow;

/// Pause after the first check, and after one that has ended a session. Each further pause is a little longer.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);
/// Time between two looks at a wait whose cause PostgreSQL does not name. [`SESSIONS_QUERY`] has the same.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit in milliseconds for one check of a series.
const CHECK_LIMIT_MS: u64 = 10_000;
/// Time in milliseconds that ended sessions get to exit, before the startup process is woken.
const EXIT_LIMIT_MS: u64 = 50;

/// Returns the processes that may be ended: those with a database, and WAL senders. The sessions of agents are left out.
/// It reads no table and no view, and so no names of users or databases. `pg_blocking_pids` returns nothing for the startup
/// process.
const SESSIONS_QUERY: &str = "\
WITH activity AS (SELECT * FROM pg_stat_get_activity(NULL)), locks AS (SELECT * FROM pg_lock_status())
SELECT a.pid, a.application_name, a.wait_event_type, a.wait_event, a.state = 'active' AS is_active,
 a.datid IS NOT NULL AND a.xact_start IS NOT NULL AS in_transaction,
 a.datid IS NOT NULL AND a.backend_xmin IS NOT NULL AS has_snapshot,
 age(a.backend_xmin) > age(me.backend_xmin) AS is_older,
 a.xact_start > now() - 20 * interval '1 ms' AS is_new,
 a.pid IN (SELECT h.pid FROM locks w JOIN locks h USING (locktype, database, relation)
  JOIN activity s ON s.pid = w.pid AND s.backend_type = 'startup' WHERE NOT w.granted AND h.granted) AS has_lock
FROM activity a JOIN activity me ON me.pid = pg_backend_pid()
WHERE (a.datid IS NOT NULL OR a.backend_type = 'walsender') AND a.pid <> me.pid
 AND NOT (a.application_name = 'hathi' AND a.usesysid = me.usesysid)";

/// What a process of the standby has and does.
#[derive(Clone, Debug, Default)]
struct Activity {
    pid: i32,
    application: String,
    /// It has the lock that the startup process waits for.
    has_lock: bool,
    has_snapshot: bool,
    /// Its snapshot is older than one that is taken now.
    is_older: bool,
    in_transaction: bool,
    /// Its transaction began after the wait of the startup process.
    is_new: bool,
    /// It waits for its client in the middle of a command.
    waits_for_client: bool,
    /// It runs a command, and is in no sleep that a signal would end.
    is_busy: bool,
}

impl Activity {
    fn of(row: &SimpleQueryRow) -> Option<Self> {
        let is = |name: &str| column(row, name) == "t";
        let (kind, event) = (column(row, "wait_event_type"), column(row, "wait_event"));
        let sleeps = matches!(kind, "Timeout" | "Lock" | "IPC" | "Activity" | "Client");
        Some(Self {
            pid: column(row, "pid").parse().ok()?,
            application: column(row, "application_name").to_owned(),
            has_lock: is("has_lock"),
            has_snapshot: is("has_snapshot"),
            is_older: is("is_older"),
            in_transaction: is("in_transaction"),
            is_new: is("is_new"),
            waits_for_client: event == "ClientWrite" || (event == "ClientRead" && is("is_active")),
            is_busy: is("is_active") && !sleeps,
        })
    }
}

/// Selects the processes that hold a replay which has had this wait for `held_ms`. PostgreSQL names only the holders of
/// a lock. For the other waits this is the smallest group that can be told apart.
fn select_holders(wait: ReplayWait, held_ms: u64, mut all: Vec<Activity>) -> Vec<Activity> {
    // A current snapshot conflicts only while a transaction in another database of the primary is older than the record.
    let has_older = all.iter().any(|it| it.has_snapshot && it.is_older && !it.is_new);
    all.retain(|it| match wait {
        ReplayWait::Work | ReplayWait::Rest => false,
        ReplayWait::Lock => it.has_lock,
        ReplayWait::Snapshot => !it.is_new && it.has_snapshot && (it.is_older || !has_older),
        ReplayWait::Transactions => !it.is_new && (it.in_transaction || it.has_snapshot),
        ReplayWait::Answer => {
            let is_overdue = held_ms >= TOLERATED_DELAY_MS && it.in_transaction && it.is_busy;
            !it.is_new && (it.waits_for_client || is_overdue)
        }
    });
    all
}

/// True for the title of a client in a transaction. One that waits for a lock may be the agent's own session.
fn shows_transaction(title: &str) -> bool {
    let is_client = title.contains(" [local] ") || title.contains(") ");
    let state = title.split_whitespace().next_back().unwrap_or_default();
    is_client
        && !hathi_process::is_auxiliary(title)
        && !["idle", "(aborted)", "waiting", "authentication", "startup"].contains(&state)
}

/// Selects the holders on a server that answers no query. Blocks: it reads `/proc`.
fn select_by_titles(postmaster: ProcessId) -> Vec<Activity> {
    if !hathi_process::startup_process(postmaster).is_some_and(shows_conflict) {
        return Vec::new();
    }
    let pids = hathi_process::children(postmaster.pid).into_iter().map(|child| child.pid);
    pids.filter(|pid| shows_transaction(&hathi_process::title(*pid)))
        .map(|pid| Activity { pid, ..Activity::default() })
        .collect()
}

/// Does what `pg_terminate_backend` does, which would read a catalog. Returns the process and its description; `None` if it
/// has ended already. Blocks: it reads `/proc`.
fn terminate(postmaster: ProcessId, holder: &Activity) -> Option<(ProcessId, String)> {
    let id = ProcessId::of(holder.pid)?;
    let title = hathi_process::title(id.pid);
    id.alive().filter(|stat| stat.parent == postmaster.pid)?;
    // Each session leads a group, with the programs that it has started.
    kill_process_group(Pid::from_raw(id.pid)?, Signal::TERM).ok()?;
    let title = title.strip_prefix("postgres: ").unwrap_or(&title).trim_end();
    Some((id, format!("\"{}\" ({title}, pid {})", holder.application, id.pid)))
}

/// What a series of checks keeps from one check to the next.
#[derive(Default)]
struct ConflictMemory {
    logged: HashSet<ProcessId>,
    /// The position at which the replay was held last, and since when.
    held: Option<(Option<Lsn>, Millis)>,
}

impl Supervisor {
    /// Ends every session that holds the replay now, logs that it delays `what`, and returns their number.
    pub async fn end_blocking_sessions(&self, what: &str, by: Deadline) -> usize {
        self.end_holders(what, &mut ConflictMemory::default(), by).await
    }

    /// Ends the sessions that delay `what`. Continues until it is dropped; a session that outlives its signal gets another.
    pub async fn end_replay_conflicts(&self, what: &str) -> Infallible {
        let (mut memory, mut pause) = (ConflictMemory::default(), SHORTEST_PAUSE);
        loop {
            if self.end_holders(what, &mut memory, Deadline::in_ms(CHECK_LIMIT_MS)).await > 0 {
                pause = SHORTEST_PAUSE;
            }
            tokio::time::sleep(pause).await;
            pause = (pause + Duration::from_millis(1)).min(LONGEST_PAUSE);
        }
    }

    /// Ends the sessions that delay `what` beside the caller, until the standby has replayed what it has received.
    pub fn spawn_end_of_conflicts(self: &Arc<Self>, what: &'static str) {
        let supervisor = self.clone();
        hathi_tasks::spawn(async move {
            tokio::select! {
                () = supervisor.await_replay_end() => {}
                never = supervisor.end_replay_conflicts(what) => match never {},
            }
        });
    }

    async fn end_holders(&self, what: &str, memory: &mut ConflictMemory, by: Deadline) -> usize {
        let Some(postmaster) = self.postmaster().map(|it| it.id) else { return 0 };
        let holders = match self.find_holders(memory, by).await {
            Some(holders) => holders,
            None if by.left().is_zero() => return 0,
            None => run_blocking(move || select_by_titles(postmaster)).await.unwrap_or_default(),
        };
        if holders.is_empty() {
            return 0;
        }
        let end_all = move || -> Vec<(ProcessId, String)> {
            holders.iter().filter_map(|holder| terminate(postmaster, holder)).collect()
        };
        let ended = run_blocking(end_all).await.unwrap_or_default();
        for (id, client) in &ended {
            if memory.logged.insert(*id) {
                tracing::warn!(
                    "{what} waits for the client {client}, which holds back the replay: ended"
                );
            }
        }
        let exit_by = by.earlier(Deadline::in_ms(EXIT_LIMIT_MS));
        while ended.iter().any(|(id, _)| id.alive().is_some()) && !exit_by.left().is_zero() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        // The startup process sleeps for up to a second between two looks at a snapshot. This signal only ends that sleep.
        self.signal_startup(Signal::USR1).await;
        ended.len()
    }

    /// `None`: the server does not tell.
    async fn find_holders(
        &self,
        memory: &mut ConflictMemory,
        by: Deadline,
    ) -> Option<Vec<Activity>> {
        let first = self.read_replay(by).await?;
        // A wait that is over in a moment costs no session. Every process needs some time to answer a signal.
        let looks = match first.wait {
            ReplayWait::Work | ReplayWait::Rest => return Some(Vec::new()),
            ReplayWait::Lock => 0,
            ReplayWait::Snapshot | ReplayWait::Transactions => 1,
            ReplayWait::Answer => 5,
        };
        let since = match memory.held {
            Some((position, since)) if position == first.replayed => since,
            Some(_) | None => boottime(),
        };
        memory.held = Some((first.replayed, since));
        for _ in 0..looks {
            tokio::time::sleep(LOOK_INTERVAL).await;
            // The process may still sleep for a session that has ended.
            let is_current = wake(first.startup, Signal::USR1).await;
            let again = self.read_replay(by).await?;
            if !is_current || (again.wait, again.replayed) != (first.wait, first.replayed) {
                return Some(Vec::new());
            }
        }
        let rows = self.query_standby(SESSIONS_QUERY, by).await?;
        let all = rows.iter().filter_map(Activity::of).collect();
        Some(select_holders(first.wait, boottime().since(since), all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_possible_holders_are_ended() {
        let idle = |pid| Activity { pid, ..Activity::default() };
        let open = |pid| Activity { in_transaction: true, ..idle(pid) };
        let query = |pid| Activity { has_snapshot: true, ..open(pid) };
        let all = [
            idle(1),
            Activity { has_lock: true, ..open(2) },
            Activity { is_new: true, is_busy: true, ..query(3) },
            Activity { is_busy: true, ..query(4) },
            Activity { waits_for_client: true, ..idle(5) },
            Activity { is_older: true, ..query(6) },
            Activity { is_older: true, ..query(7) },
        ];
        for (wait, held_ms, count, expected) in [
            (ReplayWait::Work, 9_000, 7, vec![]),
            (ReplayWait::Rest, 9_000, 7, vec![]),
            (ReplayWait::Lock, 0, 7, vec![2]),
            (ReplayWait::Snapshot, 0, 7, vec![6, 7]),
            (ReplayWait::Snapshot, 0, 5, vec![4]),
            (ReplayWait::Transactions, 0, 7, vec![2, 4, 6, 7]),
            (ReplayWait::Answer, 1_999, 7, vec![5]),
            (ReplayWait::Answer, 2_000, 7, vec![4, 5]),
        ] {
            let holders = select_holders(wait, held_ms, all[..count].to_vec());
            let pids: Vec<i32> = holders.iter().map(|it| it.pid).collect();
            assert_eq!(pids, expected, "{wait:?} for {held_ms} ms, {count} processes");
        }
    }

    #[test]
    fn titles_show_the_clients_in_a_transaction() {
        for (title, expected) in [
            ("joe shop 10.0.0.7(4711) SELECT", true),
            ("joe shop [local] idle in transaction", true),
            ("joe shop [local] idle in transaction (aborted)", false),
            ("joe shop 10.0.0.7(4711) idle", false),
            ("joe shop 10.0.0.7(4711) authentication", false),
            ("postgres postgres [local] SELECT waiting", false),
            ("walsender replicator 10.0.0.2(4711) streaming 0/5000000", false),
            ("startup recovering 000000010000000000000004", false),
            ("pg_cron launcher", false),
        ] {
            assert_eq!(shows_transaction(&format!("postgres: demo: {title}")), expected, "{title}");
        }
    }
}
