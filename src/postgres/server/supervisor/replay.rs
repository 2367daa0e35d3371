//! Observes the replay of a standby: how far it is, and what its startup process waits for.

use crate::supervisor::{Supervisor, await_sleep};
use hathi_dcs::{Deadline, Lsn, Role};
use hathi_postgres_data_dir::blocking::{run_blocking, run_blocking_until};
use hathi_process::ProcessId;
use rustix::process::Signal;
use std::time::Duration;
use tokio_postgres::SimpleQueryRow;

/// Time limit in milliseconds for one query. It is above the `statement_timeout` of the long-lived connection, so that
/// queries which wait for a lock do not pile up there.
const QUERY_LIMIT_MS: u64 = 2_500;
/// Time in milliseconds that the startup process gets to handle a signal.
const SIGNAL_LIMIT_MS: u64 = 50;
/// Time limit in milliseconds for finding out whether a promotion was requested.
const REQUEST_LIMIT_MS: u64 = 500;
/// Longest time in milliseconds for which a replay is given its way.
const REPLAY_LIMIT_MS: u64 = 300_000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads no table and no view, so it waits for no lock of a dead primary.
const REPLAY_QUERY: &str = "\
SELECT pid, wait_event_type, wait_event, pg_last_wal_replay_lsn() AS replayed, pg_last_wal_receive_lsn() AS received
FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup'";
/// Changes nothing, and fails once the startup process has taken a request for a promotion. It may then replay for long, and
/// has removed the file of the request.
const NO_PROMOTION_QUERY: &str =
    "SELECT pg_wal_replay_resume() WHERE NOT pg_is_wal_replay_paused()";

/// What the startup process waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayWait {
    /// Nothing but the disk, a command, or another process of the server itself.
    Work,
    /// More WAL, or the end of a pause or a delay.
    Rest,
    Lock,
    /// The end of snapshots, or of a scan that has one.
    Snapshot,
    /// The end of all transactions.
    Transactions,
    /// Anything else, such as the answer of every process to a signal.
    Answer,
}

impl ReplayWait {
    /// Names the waits in which no session has a part, so that a wait of a future version counts as one for sessions.
    fn of(kind: &str, event: &str) -> Self {
        let is_own = event.ends_with("Command")
            || ["Checkpoint", "WalReceiver", "WalSummar"].iter().any(|it| event.starts_with(*it));
        match (kind, event) {
            (
                _,
                "RecoveryWalStream"
                | "RecoveryRetrieveRetryInterval"
                | "RecoveryPause"
                | "RecoveryApplyDelay",
            ) => Self::Rest,
            ("Lock", _) => Self::Lock,
            (_, "RecoveryConflictSnapshot" | "BufferPin" | "BufferCleanup") => Self::Snapshot,
            (_, "RecoveryConflictTablespace") => Self::Transactions,
            ("" | "IO" | "LWLock" | "Timeout" | "Activity", _) | (_, "BufferIO" | "BufferIo") => {
                Self::Work
            }
            _ if is_own => Self::Work,
            _ => Self::Answer,
        }
    }
}

/// The replay at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replay {
    pub startup: ProcessId,
    pub wait: ReplayWait,
    pub replayed: Option<Lsn>,
    received: Option<Lsn>,
}

/// Returns the text of a column; empty for NULL.
pub(super) fn column<'a>(row: &'a SimpleQueryRow, name: &str) -> &'a str {
    row.try_get(name).ok().flatten().unwrap_or_default()
}

/// True if the title of this startup process shows a wait for sessions. It does so after half a second.
pub(super) fn shows_conflict(startup: ProcessId) -> bool {
    hathi_process::title(startup.pid).trim_end().ends_with(" waiting")
}

/// Signals the startup process, and waits until it sleeps again. False: it has not done so in time.
pub(super) async fn wake(startup: ProcessId, signal: Signal) -> bool {
    hathi_process::kill(startup, signal);
    await_sleep(startup, Deadline::in_ms(SIGNAL_LIMIT_MS)).await
}

impl Supervisor {
    /// Runs a query over the long-lived connection, if that is open: clients may have taken all other connections, and
    /// a lock on a catalog may block every login. `None`: there is no answer.
    pub async fn query_standby(&self, sql: &str, by: Deadline) -> Option<Vec<SimpleQueryRow>> {
        let limit = by.earlier(Deadline::in_ms(QUERY_LIMIT_MS));
        let work = async {
            let shared = self.session.lock(limit).await.ok()?;
            if let Some(session) = shared.as_ref().filter(|session| !session.is_closed()) {
                // This deadline is never reached. Its cancel request could hit the next monitoring query.
                return session.rows(sql, Deadline::in_ms(2 * QUERY_LIMIT_MS)).await.ok();
            }
            drop(shared);
            let own = self.connect(QUERY_LIMIT_MS, limit).await.ok()?;
            own.rows(sql, limit).await.ok()
        };
        tokio::time::timeout(limit.left(), work).await.ok()?
    }

    /// `None`: the server does not answer, or replays nothing any more.
    pub(super) async fn read_replay(&self, by: Deadline) -> Option<Replay> {
        let rows = self.query_standby(REPLAY_QUERY, by).await?;
        let row = rows.first()?;
        let startup = ProcessId::of(column(row, "pid").parse().ok()?)?;
        let kind = column(row, "wait_event_type");
        let mut replay = Replay {
            startup,
            wait: ReplayWait::of(kind, column(row, "wait_event")),
            replayed: Lsn::parse(column(row, "replayed")),
            received: Lsn::parse(column(row, "received")),
        };
        // No event reports the wait for a session that PostgreSQL has cancelled itself. Before 15 none reports a command.
        if kind.is_empty() && startup.alive()?.state == 'S' {
            let is_alone = move || hathi_process::children(startup.pid).is_empty();
            if run_blocking_until(by, is_alone).await? {
                replay.wait = ReplayWait::Answer;
            }
        }
        Some(replay)
    }

    /// True if the replay waits for sessions, which the agent ends when it needs this standby; `None`: the server does not
    /// answer.
    pub async fn has_replay_conflict(&self) -> Option<bool> {
        let replay = self.read_replay(Deadline::in_ms(QUERY_LIMIT_MS)).await?;
        Some(!matches!(replay.wait, ReplayWait::Work | ReplayWait::Rest))
    }

    /// Waits until the standby has replayed what it has received, or can replay no more. Also returns if the server does
    /// not answer, and after five minutes.
    pub(crate) async fn await_replay_end(&self) {
        let by = Deadline::in_ms(REPLAY_LIMIT_MS);
        let mut end: Option<Lsn> = None;
        let mut rested_at = None;
        while !by.left().is_zero() {
            let Some(replay) = self.read_replay(by).await else { return };
            // After a start, the received position says nothing until the stream has passed the replay.
            end = end.or(replay.received.filter(|received| Some(*received) >= replay.replayed));
            let rests = replay.wait == ReplayWait::Rest;
            let has_arrived = end.is_some() && replay.replayed >= end;
            // The last record may be incomplete.
            if has_arrived || (rests && rested_at == Some(replay.replayed)) {
                return;
            }
            // The process also sleeps after the end of its stream, with WAL left in `pg_wal`. Then it goes on after a signal.
            let is_woken = rests && wake(replay.startup, Signal::HUP).await;
            rested_at = is_woken.then_some(replay.replayed);
            if !is_woken {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Signals the startup process, and returns it; `None` if there is none.
    pub async fn signal_startup(&self, signal: Signal) -> Option<ProcessId> {
        let postmaster = self.postmaster()?.id;
        let startup = run_blocking(move || hathi_process::startup_process(postmaster)).await??;
        hathi_process::kill(startup, signal);
        Some(startup)
    }

    /// Waits until the startup process has read the configuration files: it has gone to sleep after a signal, and not in a
    /// wait for sessions. The caller limits the time.
    pub(crate) async fn reload_startup(&self) {
        let Some(startup) = self.signal_startup(Signal::HUP).await else { return };
        while startup.alive().is_some() {
            if await_sleep(startup, Deadline::in_ms(SIGNAL_LIMIT_MS)).await
                && run_blocking(move || shows_conflict(startup)).await != Some(true)
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// True if the recovery may end at any moment, also at the request of an earlier agent, or if that is not known.
    pub async fn may_be_promoting(&self) -> bool {
        let request = self.server.settings().data_dir.join("promote");
        let is_absent = move || matches!(request.try_exists(), Ok(false));
        let by = Deadline::in_ms(REQUEST_LIMIT_MS);
        self.server.role() == Role::Promoted
            || run_blocking_until(by, is_absent).await != Some(true)
            || self.query_standby(NO_PROMOTION_QUERY, by).await.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_that_is_not_the_servers_own_is_one_for_sessions() {
        for (kind, event, expected) in [
            ("", "", ReplayWait::Work),
            ("IO", "DataFileRead", ReplayWait::Work),
            ("IPC", "RestoreCommand", ReplayWait::Work),
            ("IPC", "CheckpointDone", ReplayWait::Work),
            ("IPC", "WalReceiverExit", ReplayWait::Work),
            ("Activity", "RecoveryWalStream", ReplayWait::Rest),
            ("Timeout", "RecoveryApplyDelay", ReplayWait::Rest),
            ("IPC", "RecoveryPause", ReplayWait::Rest),
            ("Lock", "relation", ReplayWait::Lock),
            ("IPC", "RecoveryConflictSnapshot", ReplayWait::Snapshot),
            ("BufferPin", "BufferPin", ReplayWait::Snapshot),
            ("Buffer", "BufferCleanup", ReplayWait::Snapshot),
            ("IPC", "RecoveryConflictTablespace", ReplayWait::Transactions),
            ("IPC", "ProcSignalBarrier", ReplayWait::Answer),
            ("IPC", "ReplicationSlotDrop", ReplayWait::Answer),
            ("IPC", "OfAFutureVersion", ReplayWait::Answer),
        ] {
            assert_eq!(ReplayWait::of(kind, event), expected, "{kind} {event}");
        }
    }
}
