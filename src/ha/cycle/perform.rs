//! Performs the action of a decision. No situation demotes, releases the leader lock or starts a task by itself.
//!
//! ```text
//!  Decision ─► may a pause allow it? ─► is the observation fresh? ─► what goes with the action ─► Outcome
//!                    │ no: "not done in pause"   │ no: "looking again"
//! ```
//! An action that is refused leaves the loop state as it was, so the next cycle can come to the same decision.
//! docs/internals/cycle.md shows the tables of the demotions and of the releases, and a test holds the page to them.

use crate::context::Cycle;
use crate::decision::{Action, Decision, DemotionCause, ReleaseCause};
use crate::freshness;
use crate::loop_state::leader::PromotionCheckpoint;
use crate::loop_state::rewind::RewindState;
use hathi_dcs::{Millis, Role};
use hathi_model::command::OperatorReply;
use hathi_model::event::LoopExit;
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// What remains of a decision for the HA loop, after its action was performed.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The status line.
    pub line: String,
    /// The status line says no more than that nothing was to be done.
    pub is_idle: bool,
    /// The long work that the HA loop starts now.
    pub start: Option<Task>,
    /// Ends the HA loop, and with it the agent.
    pub exit: Option<LoopExit>,
    /// Start of the next cycle, if `loop_wait` would start it later.
    pub again_at: Option<Millis>,
    /// The answer for the client of a restart that has waited in vain.
    pub restart_refusal: Option<OperatorReply>,
}

/// The observation that an action needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// The action cannot be undone, so an old observation is repeated first.
    Fresh,
    /// The action is harmless, or it keeps two primaries apart and must wait for nothing.
    Any,
}

/// What a pause does to an action. (INV-27)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InPause {
    /// An operator has asked for the action, or it leaves PostgreSQL alone.
    Allowed,
    Forbidden,
    /// It is allowed only for a server that a requested failover has stopped.
    AfterFailover,
}

/// Returns how PostgreSQL stops for this cause, and what the demotion needs.
fn demotion_rule(cause: DemotionCause) -> (Demotion, Age, InPause) {
    use {Age::*, DemotionCause as Cause, InPause::*};
    match cause {
        Cause::Requested(_) => (Demotion::Graceful, Fresh, Allowed),
        Cause::StandbyCluster => (Demotion::Cluster, Fresh, Forbidden),
        Cause::StartTimedOut
        | Cause::PromotionTimedOut
        | Cause::Hung
        | Cause::FailedGate
        | Cause::NoData { holds_lock: true } => (Demotion::Immediate, Fresh, Forbidden),
        Cause::NoData { holds_lock: false } => (Demotion::LostLock, Fresh, Forbidden),
        Cause::Restore => (Demotion::LostLock, Fresh, Allowed),
        Cause::Superseded | Cause::CannotFence => (Demotion::Immediate, Any, Forbidden),
        Cause::DiskUnresponsive | Cause::NoLock => (Demotion::LostLock, Any, Forbidden),
        Cause::LeaseEnds { until } => (Demotion::Offline { until }, Any, Forbidden),
    }
}

/// Returns what a task needs.
fn task_rule(task: &Task) -> (Age, InPause) {
    use {Age::*, InPause::*};
    match task {
        // In a pause only a failover to this member by name leads to a promotion.
        Task::Promote
        | Task::Restart { .. }
        | Task::Reinitialize { why: ReinitReason::Asked { .. }, .. }
        | Task::DeltaCopy { why: ReinitReason::Asked { .. }, .. }
        | Task::StopForRestore
        | Task::Restore(_)
        | Task::Upgrade { .. } => (Fresh, Allowed),
        Task::Rewind { .. } | Task::Reinitialize { .. } | Task::DeltaCopy { .. } => {
            (Fresh, AfterFailover)
        }
        Task::Follow { .. } => (Any, AfterFailover),
        Task::Bootstrap
        | Task::BootstrapStandbyLeader { .. }
        | Task::Clone { .. }
        | Task::CloneWithoutLeader
        | Task::StartAsPrimary { .. } => (Fresh, Forbidden),
        Task::SingleUser | Task::CopySlots { .. } | Task::Demote(_) => (Any, Forbidden),
    }
}

/// What goes with a release of the leader lock. Every release needs a fresh observation, and a pause allows each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterRelease {
    /// This member takes part in the next election like any other.
    Races,
    /// The same, and a stopped server counts as demoted: it is not started as a primary again.
    IsDemoted,
    /// This member stays out of elections for a ttl, because it would only win the lock back.
    Abstains,
    /// Both of these.
    IsDemotedAndAbstains,
}

fn release_rule(cause: ReleaseCause) -> AfterRelease {
    use ReleaseCause as Cause;
    match cause {
        Cause::Crashed | Cause::StartFailed | Cause::FailedGate => AfterRelease::IsDemoted,
        Cause::DiskUnresponsive => AfterRelease::IsDemotedAndAbstains,
        Cause::UnfinishedRewind
        | Cause::Diverged
        | Cause::CannotFence
        | Cause::UnknownConfiguration => AfterRelease::Abstains,
        Cause::NoData
        | Cause::Promised
        | Cause::Superseded
        | Cause::VotersChanged
        | Cause::OutdatedLock
        | Cause::Restore
        | Cause::Paused => AfterRelease::Races,
    }
}

/// Performs the action of the decision, unless a pause forbids it or the observation has become outdated.
pub async fn perform(cycle: &mut Cycle<'_>, decision: Decision) -> Outcome {
    let Decision { line, is_idle, action, again_at } =
        find_refusal(cycle, &decision).await.unwrap_or(decision);
    let mut outcome = Outcome { line, is_idle, again_at, ..Outcome::default() };
    match action {
        Action::Wait => {}
        Action::Release(cause) => release(cycle, cause, &mut outcome.line).await,
        Action::Demote(cause) => outcome.start = Some(demote(cycle, cause)),
        Action::Start(task) => outcome.start = Some(start(cycle, task)),
        Action::Exit(exit) => outcome.exit = Some(exit),
    }
    outcome
}

/// Returns the status line that replaces a decision whose action must not be performed now.
async fn find_refusal(cycle: &mut Cycle<'_>, decision: &Decision) -> Option<Decision> {
    let (name, (age, in_pause)) = match &decision.action {
        Action::Wait | Action::Exit(_) => return None,
        Action::Release(_) => {
            // However long the release is delayed, it is no reason to reset a machine that accepts no writes.
            if !(cycle.pg.alive && cycle.pg.may_become_primary()) {
                cycle.ports.watchdog.disable();
            }
            return freshness::ensure_fresh(cycle).await;
        }
        Action::Demote(cause) => {
            let (how, age, in_pause) = demotion_rule(*cause);
            (Task::Demote(how).name(), (age, in_pause))
        }
        Action::Start(task) => (task.name(), task_rule(task)),
    };
    let is_allowed_in_pause = match in_pause {
        InPause::Allowed => true,
        InPause::Forbidden => is_mutated(Mutation::PauseDemotes),
        InPause::AfterFailover => {
            cycle.loop_state.pause.owes_restart || is_mutated(Mutation::PauseStarts)
        }
    };
    if cycle.settings.pause && !is_allowed_in_pause {
        cycle.add_reason(Rule::Paused, format!("in pause not done: {name}"));
        return Some(Decision::line(format!("not done in pause: {}", decision.line)));
    }
    match age {
        Age::Fresh => freshness::ensure_fresh(cycle).await,
        Age::Any => None,
    }
}

/// Releases the leader lock. If the DCS does not receive the release, the lock expires: the lease is given up already.
async fn release(cycle: &mut Cycle<'_>, cause: ReleaseCause, line: &mut String) {
    use AfterRelease::{Abstains, IsDemoted, IsDemotedAndAbstains};
    let (ports, after) = (cycle.ports, release_rule(cause));
    if !cycle.pg.alive && matches!(after, IsDemoted | IsDemotedAndAbstains) {
        ports.postgres.set_role(Role::Demoted);
        ports.postgres.report_demotion();
    }
    // The successors of a crashed primary are compared with the position that it published last.
    let status = (cause == ReleaseCause::Crashed).then(|| cycle.view.status.clone());
    let by = cycle.begin_write();
    let released = cycle.lease.release(ports, status.as_ref(), by).await;
    // The next cycle decides what this member does without the lock.
    let now = cycle.now();
    cycle.wake_at(now);
    let state = &mut *cycle.loop_state;
    if matches!(after, Abstains | IsDemotedAndAbstains) {
        state.election.abstain_from(now);
    }
    match cause {
        ReleaseCause::Crashed => {
            state.recovery.on_lock_released(now);
            if let Err(error) = released {
                *line = format!("the leader lock was not released: {error}");
            }
        }
        ReleaseCause::StartFailed => state.recovery.is_start_pending = false,
        ReleaseCause::Diverged => state.leader.has_handed_over_lock = true,
        ReleaseCause::Superseded => state.election.race_view = None,
        _ => {}
    }
}

/// Notes a demotion in the loop state, and returns its task.
fn demote(cycle: &mut Cycle<'_>, cause: DemotionCause) -> Task {
    match cause {
        DemotionCause::Requested(version) => {
            cycle.loop_state.switchover.demoted_for = Some(version);
            cycle.loop_state.pause.owes_restart = cycle.settings.pause;
        }
        DemotionCause::StandbyCluster => {
            cycle.lease.disable_fencing(cycle.ports, false);
            cycle.loop_state.leader.is_standby_leader = false;
        }
        DemotionCause::PromotionTimedOut => {
            cycle.loop_state.election.abstain_from(cycle.now());
            cycle.loop_state.progress.has_abandoned_promotion = true;
        }
        // The processes may not even die, so the lock is not released but expires.
        DemotionCause::DiskUnresponsive => cycle.lease.end_locally(),
        _ => {}
    }
    Task::Demote(demotion_rule(cause).0)
}

/// Notes in the loop state what the next cycles need to judge the task, and returns it.
fn start(cycle: &mut Cycle<'_>, task: Task) -> Task {
    let (now, state) = (cycle.now(), &mut *cycle.loop_state);
    match &task {
        Task::Promote => state.leader.checkpoint = PromotionCheckpoint::Due,
        Task::Follow { restart: false, .. } => state.recovery.is_start_pending = true,
        Task::StartAsPrimary { .. } => {
            state.recovery.is_start_pending = true;
            if cycle.settings.primary_restart_limit > 0 {
                state.recovery.record_crash(now);
            }
        }
        Task::Restart { timeout_ms, .. } => {
            state.recovery.is_start_pending = true;
            state.recovery.start_timeout_ms = Some(*timeout_ms);
        }
        Task::SingleUser => state.recovery.ran_single_user = true,
        // The data belong to this cluster, even if the cluster has no identifier yet.
        Task::CloneWithoutLeader => state.has_joined = true,
        Task::Reinitialize { why: ReinitReason::WalIsGone, .. } => {
            state.follower.forget_missing_wal();
        }
        // Half rewound data stay failed until they are replaced.
        Task::Reinitialize { why: ReinitReason::RewindFailed, .. }
            if cycle.pg.unfinished_rewind.is_none() =>
        {
            state.rewind = RewindState::Unchecked;
        }
        _ => {}
    }
    task
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::page::{rows, variants};
    use hathi_dcs::Version;

    fn cell(value: impl std::fmt::Debug) -> String {
        let text = format!("{value:?}");
        text.split(['(', ' ']).next().unwrap_or_default().to_owned()
    }

    /// Says which demotion waits for a fresh observation, and which one a pause allows. (INV-27)
    #[test]
    fn the_page_shows_every_demotion() {
        use DemotionCause::*;
        let causes = [
            Requested(Version(1)),
            StandbyCluster,
            StartTimedOut,
            PromotionTimedOut,
            Hung,
            FailedGate,
            NoData { holds_lock: true },
            Restore,
            Superseded,
            CannotFence,
            DiskUnresponsive,
            NoLock,
            LeaseEnds { until: None },
        ];
        assert_eq!(causes.map(cell).to_vec(), variants("DemotionCause"));
        let table = causes.map(|cause| {
            let (how, age, in_pause) = demotion_rule(cause);
            vec![cell(cause), cell(how), cell(age), cell(in_pause)]
        });
        assert_eq!(table.to_vec(), rows("Cause of a demotion", 4));
    }

    /// Says after which releases a member abstains.
    #[test]
    fn the_page_shows_every_release() {
        use ReleaseCause::*;
        let causes = [
            Crashed,
            StartFailed,
            FailedGate,
            DiskUnresponsive,
            NoData,
            UnfinishedRewind,
            Diverged,
            CannotFence,
            UnknownConfiguration,
            Promised,
            Superseded,
            VotersChanged,
            OutdatedLock,
            Restore,
            Paused,
        ];
        assert_eq!(causes.map(cell).to_vec(), variants("ReleaseCause"));
        let table = causes.map(|cause| vec![cell(cause), cell(release_rule(cause))]);
        assert_eq!(table.to_vec(), rows("Cause of a release", 2));
    }
}
