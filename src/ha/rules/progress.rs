//! The watch over progress: a member leads, or it streams, or after a while it says what it waits for. (HA-385)
//!
//! The watch knows no single cause. It sees only that the member does not do its work and gets no closer to it, so it also
//! covers the causes that are not known yet.

use crate::cycle::context::Cycle;
use hathi_dcs::{Lsn, Millis};
use hathi_model::decision::{Decision, Lock};
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::settings::HaSettings;
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde::{Deserialize, Serialize};

/// The shortest wait that is reported, in milliseconds. With a short `ttl` an ordinary failover takes longer than that.
const LEAST_PATIENCE_MS: u64 = 20_000;
/// A standby that is further behind its leader than this many bytes may need long to replay what it has.
const BACKLOG_BYTES: u64 = 64 << 20;

/// What a member that does not do its work is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Awaited {
    Leader,
    Promotion,
    Wal,
}

/// The state of the watch. All times are on the member's own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressWatch {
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
    /// This member has left the lock to another one since it last did its work. (HA-387)
    pub has_given_way: bool,
    /// The last reason for which an attempt failed.
    failure: Option<String>,
    /// A task has failed during this wait, so the next one is no reason for patience.
    has_failed_task: bool,
    /// The last cycle has seen this member at work.
    was_at_work: bool,
    /// The wait that has lasted too long, and the words for it.
    overdue: Option<(Awaited, String)>,
}

impl ProgressWatch {
    /// Notes why an attempt has failed. It is reported if the wait goes on.
    pub fn note_failure(&mut self, why: &str) {
        self.failure = Some(why.lines().collect::<Vec<_>>().join("; "));
    }

    /// Does the same for a task.
    pub fn note_failed_task(&mut self, why: &str) {
        self.note_failure(why);
        self.has_failed_task = true;
    }

    /// Notes that the data were rewound or replaced, so that earlier positions mean nothing.
    pub fn note_new_data(&mut self) {
        (self.furthest, self.failure, self.has_failed_task) = ((None, 0), None, false);
    }

    /// Notes an attempt of the promotion. Returns for how many milliseconds the promotion has made no progress.
    pub fn note_promotion(&mut self, now: Millis) -> u64 {
        let since = *self.promotes_since.get_or_insert(now);
        now.since(since.max(self.moved_at))
    }

    /// Gives the promotion its whole time again.
    pub fn restart_promotion(&mut self) {
        self.promotes_since = None;
    }

    /// True if this standby reports that it gets no WAL.
    pub fn lacks_wal(&self) -> bool {
        matches!(self.overdue, Some((Awaited::Wal, _)))
    }

    /// The problem to report, if a wait has lasted too long.
    pub fn problem(&self) -> Option<Problem> {
        let (awaited, what) = self.overdue.as_ref()?;
        let kind = match awaited {
            Awaited::Leader => ProblemKind::Election,
            Awaited::Promotion => ProblemKind::Promotion,
            Awaited::Wal => ProblemKind::Replication,
        };
        Some(Problem::new(kind, what))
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

/// The time after which a wait is reported, in milliseconds.
fn patience_ms(settings: &HaSettings) -> u64 {
    settings.timing.ttl_ms().max(LEAST_PATIENCE_MS)
}

/// Returns what this member waits for; `None`: it does its work, or an operator has taken charge of it.
fn awaited(cycle: &Cycle<'_>) -> Option<Awaited> {
    let (settings, pg) = (&cycle.settings, &cycle.pg);
    let is_fed = matches!(&pg.server, ServerStatus::Standby(standby) if standby.streaming
        || settings.nostream
        || settings.standby_cluster.as_ref().is_some_and(|it| cycle.holds_lock() && !it.remote().has_address()));
    let serves = pg.is_primary && pg.server != ServerStatus::Starting && pg.alive;
    match cycle.lock {
        _ if settings.pause || serves => None,
        Lock::Mine { .. } if settings.standby_cluster.is_none() => Some(Awaited::Promotion),
        Lock::Free | Lock::Lost { holder: None } => Some(Awaited::Leader),
        Lock::Mine { .. } | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => {
            (!is_fed).then_some(Awaited::Wal)
        }
    }
}

/// Brings the watch up to date at the end of a cycle that has read the DCS.
pub fn update(cycle: &mut Cycle<'_>, decision: &Decision) {
    let now = cycle.now();
    let Some(awaited) = awaited(cycle).filter(|_| !is_mutated(Mutation::WaitsInSilence)) else {
        // A WAL receiver shows as streaming for a moment even if its request is refused, so one look proves nothing.
        let watch = &mut cycle.loop_state.progress;
        watch.counted_until = None;
        if std::mem::replace(&mut watch.was_at_work, true) || cycle.pg.is_primary {
            *watch = ProgressWatch::default();
        }
        return;
    };
    let (pg, task) = (&cycle.pg, cycle.loop_state.task);
    let patience_ms = patience_ms(&cycle.settings);
    let watch = &mut cycle.loop_state.progress;
    watch.was_at_work = false;
    if awaited != Awaited::Promotion {
        watch.promotes_since = None;
    }
    // A standby that only keeps up through the archive should stream.
    let backlog = cycle.view.status.optime.0.saturating_sub(watch.furthest.0.unwrap_or_default().0);
    if watch.has_moved(pg, awaited == Awaited::Promotion || backlog > BACKLOG_BYTES) {
        (watch.waited_ms, watch.moved_at, watch.overdue) = (0, now, None);
    } else if let Some(until) = watch.counted_until {
        watch.waited_ms += now.since(until);
    }
    // Not every copy and no rewind shows its progress, so they get the time that a start gets.
    let work_limit_ms = patience_ms.max(u64::from(cycle.settings.primary_start_timeout) * 1000);
    let work_ms = task
        .filter(|task| task.kind != TaskKind::Promote)
        .map(|task| now.since(task.since.max(watch.moved_at)));
    let recovers = pg.server == ServerStatus::Starting && pg.start_stalls_ms == 0;
    let works = !watch.has_failed_task && (work_ms.is_some() || recovers);
    watch.counted_until = (!works).then_some(now);
    let waited_ms = watch.waited_ms.max(work_ms.filter(|ms| *ms >= work_limit_ms).unwrap_or(0));
    watch.overdue = (waited_ms >= patience_ms).then(|| {
        let what = match awaited {
            Awaited::Leader => "the cluster has had no leader",
            Awaited::Promotion => "this member owns the leader lock, and has accepted no writes",
            Awaited::Wal => "this member has not streamed",
        };
        let mut text = format!("{what} for {} s", waited_ms / 1000);
        if !decision.line.starts_with("no action") {
            text += &format!("; {}", decision.line.lines().next().unwrap_or_default());
        }
        if let Some(why) = watch.failure.as_ref().filter(|why| !text.contains(why.as_str())) {
            text += &format!("; the last failure: {why}");
        }
        (awaited, text)
    });
}
