//! The watch over progress: a member leads, or it streams, or after a while it says what it waits for.
//!
//! The watch knows no single cause. It sees only that the member does not do its work and gets no closer to it, so it also
//! covers the causes that are not known yet.

use hathi_dcs::{Lsn, Millis};
use hathi_model::decision::Lock;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde::{Deserialize, Serialize};

/// The shortest wait that is reported, in milliseconds. With a short `ttl` an ordinary failover takes longer than that.
const MIN_REPORT_DELAY_MS: u64 = 20_000;
/// A standby that is further behind its leader than this many bytes may need long to replay what it has.
const BACKLOG_BYTES: u64 = 64 << 20;

/// What a member that does not do its work is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum WaitTarget {
    Leader,
    Promotion,
    Wal,
}

/// The state of the watch. All times are on the member's own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressMonitor {
    /// Time without progress, not counting long work that has not failed.
    waited_ms: u64,
    /// Time of the last cycle, unless such work was under way.
    counted_until: Option<Millis>,
    /// The furthest that the replay and a copy have come. Work that is repeated is no progress.
    furthest: (Option<Lsn>, u64),
    /// Time of the last progress.
    moved_at: Millis,
    /// Time at which this member began the promotion under its present lock.
    promotes_since: Option<Millis>,
    /// This member has left the lock to another one since it last did its work.
    pub has_abandoned_promotion: bool,
    /// It has restarted without its archive since then, to be promoted.
    pub has_skipped_archive: bool,
    /// The last reason for which an attempt failed.
    failure: Option<String>,
    /// A task has failed during this wait, so the next one gets no grace period.
    has_failed_task: bool,
    /// The last cycle has seen this member at work.
    was_at_work: bool,
    /// The wait that has lasted too long, and the words for it.
    overdue: Option<(WaitTarget, String)>,
    /// What to do about it, if that is not the usual advice of the problem.
    advice: Option<String>,
}

impl ProgressMonitor {
    /// Notes why an attempt has failed. It is reported if the wait goes on.
    pub fn record_failure(&mut self, why: &str) {
        self.failure = Some(why.lines().collect::<Vec<_>>().join("; "));
    }

    /// Does the same for a task.
    pub fn record_failed_task(&mut self, why: &str) {
        self.record_failure(why);
        self.has_failed_task = true;
    }

    /// Notes that the data were rewound or replaced, so that earlier positions mean nothing.
    pub fn forget_positions(&mut self) {
        (self.furthest, self.failure, self.has_failed_task) = ((None, 0), None, false);
    }

    /// Notes an attempt of the promotion. Returns for how many milliseconds the promotion has made no progress.
    pub fn promotion_stall_ms(&mut self, now: Millis) -> u64 {
        let since = *self.promotes_since.get_or_insert(now);
        self.standstill_ms(since, now)
    }

    /// Gives the promotion its whole time again.
    pub fn restart_promotion(&mut self) {
        self.promotes_since = None;
    }

    /// Returns for how many milliseconds a task that began `since` has made no progress.
    pub fn standstill_ms(&self, since: Millis, now: Millis) -> u64 {
        now.since(since.max(self.moved_at))
    }

    pub fn furthest_replay(&self) -> Option<Lsn> {
        self.furthest.0
    }

    /// True if this standby reports that it gets no WAL.
    pub fn lacks_wal(&self) -> bool {
        matches!(self.overdue, Some((WaitTarget::Wal, _)))
    }

    /// The problem to report, if a wait has lasted too long.
    pub fn problem(&self) -> Option<Problem> {
        let (target, what) = self.overdue.as_ref()?;
        let kind = match target {
            WaitTarget::Leader => ProblemKind::Election,
            WaitTarget::Promotion => ProblemKind::Promotion,
            WaitTarget::Wal => ProblemKind::Replication,
        };
        let advice = self.advice.as_ref().map_or_else(|| kind.advice(), Into::into);
        Some(Problem::with_advice(kind, what, advice))
    }

    /// Takes over the positions of an observation. True if one is further than any before.
    fn has_moved(&mut self, pg: &Observation, counts_replay: bool) -> bool {
        let replayed = match &pg.server {
            ServerStatus::Standby(standby) => standby.replayed,
            ServerStatus::Primary { .. }
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => None,
        };
        let copied = pg.copy_progress.map_or(0, |progress| progress.copied_bytes);
        let (replayed_before, copied_before) = self.furthest;
        self.furthest = (replayed.max(replayed_before), copied.max(copied_before));
        copied > copied_before
            || counts_replay && replayed_before.is_some() && replayed > replayed_before
    }
}

/// What a cycle knows at its end.
pub struct CycleEnd<'a> {
    pub settings: &'a HaSettings,
    pub pg: &'a Observation,
    pub lock: &'a Lock,
    /// The last position that a leader has published.
    pub optime: Lsn,
    /// The kind of the running task, and its start.
    pub task: Option<(TaskKind, Millis)>,
    pub now: Millis,
    /// PostgreSQL is not set to follow the intended upstream, so a stream comes from elsewhere.
    pub has_other_upstream: bool,
    /// The data have diverged, or the upstream has removed WAL that they need. No delay explains that.
    pub cannot_follow: bool,
    /// What a new copy of the data would discard.
    pub copy_loss: Option<&'static str>,
}

/// The time after which a wait is reported, in milliseconds.
pub(super) fn report_delay_ms(settings: &HaSettings) -> u64 {
    settings.timing.ttl_ms().max(MIN_REPORT_DELAY_MS)
}

/// Returns what this member waits for; `None`: it does its work, or an operator has taken charge of it.
fn wait_target(end: &CycleEnd<'_>) -> Option<WaitTarget> {
    let CycleEnd { settings, pg, lock, .. } = *end;
    let is_delayed = pg.awaited_delay().is_some() && !end.cannot_follow; // The operator wants this wait.
    let holds_lock = matches!(lock, Lock::Mine { .. });
    let receives_wal = matches!(&pg.server, ServerStatus::Standby(standby) if (standby.streaming || is_delayed) && !end.has_other_upstream
        || settings.nostream
        || settings.standby_cluster.as_ref().is_some_and(|it| holds_lock && !it.remote().has_address()));
    let accepts_writes = pg.is_primary && pg.server != ServerStatus::Starting && pg.alive;
    match lock {
        _ if settings.pause || accepts_writes => None,
        Lock::Mine { .. } if settings.standby_cluster.is_none() => Some(WaitTarget::Promotion),
        Lock::Free | Lock::Lost { holder: None } => Some(WaitTarget::Leader),
        Lock::Mine { .. } | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => {
            (!receives_wal).then_some(WaitTarget::Wal)
        }
    }
}

/// Brings the watch up to date at the end of a cycle that has read the DCS.
/// `line`: its status line, unless that says no more than that nothing was to be done.
pub fn update(monitor: &mut ProgressMonitor, end: CycleEnd<'_>, line: Option<&str>) {
    let CycleEnd { settings, pg, lock, optime, task, now, .. } = end;
    let Some(target) = wait_target(&end).filter(|_| !is_mutated(Mutation::WaitsInSilence)) else {
        // A WAL receiver shows as streaming for a moment even if its request is refused, so one look proves nothing.
        monitor.counted_until = None;
        if std::mem::replace(&mut monitor.was_at_work, true) || pg.is_primary {
            *monitor = ProgressMonitor::default();
        }
        return;
    };
    let grace_period_ms = report_delay_ms(settings);
    monitor.was_at_work = false;
    if target != WaitTarget::Promotion {
        monitor.promotes_since = None;
    }
    // A standby that only keeps up through the archive should stream.
    let backlog = optime.0.saturating_sub(monitor.furthest.0.unwrap_or_default().0);
    if monitor.has_moved(pg, target == WaitTarget::Promotion || backlog > BACKLOG_BYTES) {
        (monitor.waited_ms, monitor.moved_at, monitor.overdue) = (0, now, None);
    } else if let Some(until) = monitor.counted_until {
        monitor.waited_ms += now.since(until);
    }
    // Not every copy and no rewind shows its progress, so they get the time that a start gets.
    let work_limit_ms = grace_period_ms.max(u64::from(settings.primary_start_timeout) * 1000);
    let work_ms = task
        .filter(|(kind, _)| *kind != TaskKind::Promote)
        .map(|(_, since)| monitor.standstill_ms(since, now));
    let is_recovering = pg.server == ServerStatus::Starting && pg.start_stalls_ms == 0;
    let is_working = !monitor.has_failed_task && (work_ms.is_some() || is_recovering);
    monitor.counted_until = (!is_working).then_some(now);
    let waited_ms = monitor.waited_ms.max(work_ms.filter(|ms| *ms >= work_limit_ms).unwrap_or(0));
    monitor.overdue = (waited_ms >= grace_period_ms).then(|| {
        let what = match target {
            WaitTarget::Leader => "the cluster has had no leader",
            WaitTarget::Promotion => {
                "this member owns the leader lock now, and has accepted no writes"
            }
            WaitTarget::Wal => "this member has not streamed",
        };
        let mut text = format!("{what} for {} s", waited_ms / 1000);
        if let Some(line) = line {
            text += &format!("; {}", line.lines().next().unwrap_or_default());
        }
        if let Some(why) = monitor.failure.as_ref().filter(|why| !text.contains(why.as_str())) {
            text += &format!("; the last failure: {why}");
        }
        (target, text)
    });
    monitor.advice = monitor.lacks_wal().then(|| advice_on_stream(lock, end.copy_loss)).flatten();
}

/// Returns the advice for a member that does not stream, if it must not be the usual one, which names a new copy.
fn advice_on_stream(lock: &Lock, copy_loss: Option<&str>) -> Option<String> {
    if matches!(lock, Lock::Mine { .. }) {
        let advice = "correct standby_cluster, or remove the cause on the remote server; the agent tries again. If the \
                      histories have parted, save the data and rebuild this member first, and then the others";
        return Some(advice.to_owned());
    }
    let loss = copy_loss?;
    Some(format!(
        "remove the cause, the agent tries again; a new copy would discard {loss}, so save the data before you rebuild \
         this member"
    ))
}
