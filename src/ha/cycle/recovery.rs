//! Recovery: PostgreSQL is down.

use crate::context::Cycle;
use crate::cycle::rewind::{is_earlier_state_of_leader, rewind_if_needed};
use crate::cycle::{leader, promotion_checks, restore_undo, standby_cluster, unfinished_rewind};
use crate::decision::{Action, Decision, ReleaseCause};
use crate::loop_state::rewind::RewindState;
use crate::rules::timeline_origin;
use crate::switchover::on_leader;
use hathi_dcs::{Role, State, Timeline};
use hathi_model::decision::Lock;
use hathi_model::delta_copy::PendingStep;
use hathi_model::observation::{ControlData, ControlState};
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task};

/// Judges a start in the first cycle after it. `None`: PostgreSQL runs, or has to be rewound first.
pub fn judge_start(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if cycle.pg.alive || cycle.loop_state.rewind == RewindState::Needed {
        cycle.loop_state.recovery.is_start_pending = false;
        cycle.loop_state.recovery.ran_single_user = false;
        if cycle.loop_state.rewind == RewindState::Succeeded {
            cycle.loop_state.rewind = RewindState::Unchecked;
        }
        return None;
    }
    cycle.add_reason(Rule::StartFailed, "PostgreSQL does not run after it was started");
    if cycle.holds_lock() {
        let line = "removed leader key after trying and failing to start postgres";
        return Some(Decision::release(line, ReleaseCause::StartFailed));
    }
    cycle.loop_state.recovery.is_start_pending = false;
    cycle.ports.watchdog.disable();
    cycle.ports.postgres.report_demotion();
    Some(Decision::line("failed to start postgres").again_at(cycle.now()))
}

/// Decides what to do while PostgreSQL does not run.
pub async fn on_server_down(cycle: &mut Cycle<'_>) -> Decision {
    let decision = recover_server(cycle).await;
    let will_start = matches!(decision.action, Action::Start(Task::Follow { .. }));
    match cycle.lock {
        // Another member leads, or may in a moment, and no start follows that would run the callbacks.
        Lock::Free | Lock::Other { .. } | Lock::Lost { .. } if !will_start => {
            cycle.ports.postgres.report_demotion();
        }
        Lock::Free
        | Lock::Other { .. }
        | Lock::Lost { .. }
        | Lock::Mine { .. }
        | Lock::Unseen { .. } => {}
    }
    decision
}

async fn recover_server(cycle: &mut Cycle<'_>) -> Decision {
    let crashed = cycle.pg.state.implies_crash();
    if crashed && cycle.pg.state != State::Crashed {
        cycle.add_reason(Rule::Crashed, "the postmaster is gone");
        cycle.ports.postgres.set_state(State::Crashed);
        cycle.pg.state = State::Crashed;
    }
    if crashed {
        cycle.loop_state.gate.on_server_ended();
    }
    if cycle.loop_state.recovery.must_release_lock && cycle.holds_lock() {
        return Decision::release("stopped the crash recovery to fail over", ReleaseCause::Crashed);
    }
    cycle.loop_state.recovery.must_release_lock = false;
    let by = cycle.deadline(2_000);
    let control = cycle.ports.postgres.control(by).await;
    if let Some(control) = &control {
        record_origin(cycle, control).await;
    }
    let resumes = restore_undo::may_resume(cycle, control.as_ref());
    let first = if resumes {
        restore_undo::take_lock(cycle).await
    } else if cycle.holds_lock() {
        fail_over(cycle, crashed).await
    } else {
        cycle.ports.watchdog.disable();
        yield_to_others(cycle)
    };
    if let Some(decision) = first {
        return decision;
    }
    if let Some(decision) = promotion_checks::check_before_start(cycle, control.as_ref()).await {
        return decision;
    }
    if cycle.holds_lock() {
        if let Some(decision) = start_in_place(cycle, control.as_ref(), crashed, resumes).await {
            return decision;
        }
        cycle.ports.watchdog.disable(); // The server starts as a standby from here on.
    }
    if let Some(decision) = start_single_user_recovery(cycle, control.as_ref()).await {
        return decision;
    }
    if let Lock::Mine { .. } = cycle.lock
        && cycle.settings.standby_cluster.is_none()
    {
        let why = "I own the lock; the promotion comes after the start";
        cycle.add_reason(Rule::StartWithLock, why);
        cycle.loop_state.rewind = RewindState::Unchecked;
        let task = Task::Follow { upstream: None, restart: false };
        return Decision::task("starting as readonly because i had the session lock", task);
    }
    start_as_standby(cycle).await
}

/// Releases the leader lock of a primary that is down, if the configuration prefers another member.
async fn fail_over(cycle: &mut Cycle<'_>, crashed: bool) -> Option<Decision> {
    let settings = cycle.settings.clone();
    // A PostgreSQL that was stopped to demote it to a standby leader did not crash.
    let may_fail_over = crashed || settings.standby_cluster.is_none();
    // After the crash recovery only the start is left, which is quicker than a failover.
    let has_recovered = cycle.loop_state.recovery.ran_single_user;
    if settings.primary_start_timeout == 0
        && may_fail_over
        && !has_recovered
        && on_leader::can_any_member_take_over(cycle).await
    {
        let why = "primary_start_timeout is 0 and another member can take over";
        cycle.add_reason(Rule::FailoverAfterCrash, why);
        let line = "stopped PostgreSQL to fail over after a crash";
        return Some(Decision::release(line, ReleaseCause::Crashed));
    }
    if has_crashed_too_often(cycle) && on_leader::can_any_member_take_over(cycle).await {
        let why = "it crashed too often, and another member can take over";
        cycle.add_reason(Rule::CrashedTooOften, why);
        let line = "stopped PostgreSQL to fail over after several crashes";
        return Some(Decision::release(line, ReleaseCause::Crashed));
    }
    None
}

/// Restarts a crashed primary that owns the leader lock, or one that `resumes` after a restore.
async fn start_in_place(
    cycle: &mut Cycle<'_>,
    control: Option<&ControlData>,
    crashed: bool,
    resumes: bool,
) -> Option<Decision> {
    let (settings, control) = (cycle.settings.clone(), control?);
    let was_primary = matches!(cycle.pg.role, Role::Primary | Role::Promoted);
    let restartable = matches!(
        control.state,
        ControlState::InProduction
            | ControlState::InCrashRecovery
            | ControlState::ShuttingDown
            | ControlState::ShutDown
    );
    let may_restart = settings.primary_start_timeout > 0 && crashed && was_primary;
    // In a standby cluster the server never starts as a primary. (INV-19)
    if !(may_restart || resumes)
        || settings.standby_cluster.is_some()
        || control.has_standby_signal
        || !restartable
    {
        return None;
    }
    if !standby_cluster::rearm_fence(cycle).await
        || !cycle.confirm_lock().await
        || !cycle.ports.promises.suspend_promises(cycle.now())
    {
        return None;
    }
    if let Err(why) = leader::arm_watchdog(cycle) {
        let why = format!("the watchdog is required and does not work: {why}");
        cycle.add_reason(Rule::WatchdogFailed, why);
        return None;
    }
    let start_ms = u64::from(settings.primary_start_timeout) * 1000;
    let (rule, why, limit_ms) = if resumes {
        let why = "the leader that a restore has stopped starts in place";
        (Rule::StartAfterRestore, why, start_ms.max(settings.timing.ttl_ms()))
    } else {
        (Rule::StartInPlace, "a crashed primary with the lock starts in place", start_ms)
    };
    cycle.add_reason(rule, why);
    let by = cycle.now().plus(limit_ms);
    Some(Decision::task("starting primary after failure", Task::StartAsPrimary { by }))
}

/// True if the primary crashed as often within `primary_start_timeout` as the operator allows.
fn has_crashed_too_often(cycle: &mut Cycle<'_>) -> bool {
    let limit = cycle.settings.primary_restart_limit as usize;
    let window = u64::from(cycle.settings.primary_start_timeout) * 1000;
    let now = cycle.now();
    cycle.loop_state.recovery.count_crashes(now, window) >= limit && limit > 0
}

/// Keeps PostgreSQL down after this member released the lock for another one. Crash recovery and a start write WAL,
/// which could make this member win the election that it is meant to lose. A new leader ends the wait at once.
fn yield_to_others(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let until = cycle.loop_state.recovery.yield_until(cycle.view.is_unlocked(), cycle.now())?;
    cycle.add_reason(Rule::YieldsToOthers, "the leader lock was released for another member");
    Some(Decision::line("waiting for another member to take over").again_at(until))
}

/// Starts a crash recovery in single-user mode for a server that was not shut down cleanly, once per outage. An
/// election needs the end of its WAL, and pg_rewind a clean shutdown. A restored backup has to recover as a standby.
async fn start_single_user_recovery(
    cycle: &mut Cycle<'_>,
    control: Option<&ControlData>,
) -> Option<Decision> {
    let control = control?;
    let dirty = matches!(
        control.state,
        ControlState::InProduction | ControlState::ShuttingDown | ControlState::InCrashRecovery
    );
    let is_useful = cycle.view.is_unlocked() || cycle.pg.can_rewind;
    if !dirty || control.has_backup_label || cycle.loop_state.recovery.ran_single_user || !is_useful
    {
        return None;
    }
    match is_earlier_state_of_leader(cycle).await {
        Some(false) => {}
        Some(true) => return None,
        None => {
            let line = "waiting for the leader: my WAL may be an earlier state of its own";
            return Some(Decision::line(line).again_at(cycle.now().plus(500)));
        }
    }
    cycle.add_reason(Rule::CrashRecovery, "the server was not shut down cleanly");
    Some(Decision::task("doing crash recovery in a single user mode", Task::SingleUser))
}

/// Starts PostgreSQL as a standby, after a rewind if its data diverged.
pub async fn start_as_standby(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = unfinished_rewind::repair(cycle).await {
        return decision;
    }
    let leader = match cycle.lock.clone() {
        Lock::Other { holder } => Some(holder),
        Lock::Lost { holder } => holder,
        Lock::Free | Lock::Mine { .. } | Lock::Unseen { .. } => None,
    };
    if !cycle.loop_state.rewind.was_executed() {
        cycle.loop_state.rewind.request_check();
    }
    let sources = standby_cluster::rewind_sources(cycle, leader.as_ref());
    if let Some(decision) = rewind_if_needed(cycle, &sources, false).await {
        return decision;
    }
    if leader.is_none()
        && cycle.settings.standby_cluster.is_none()
        && cycle.loop_state.rewind.was_executed()
    {
        // Without the WAL of its rewind source it would never finish its recovery.
        let why = "after a rewind it starts only when there is a leader";
        cycle.add_reason(Rule::AwaitsLeader, why);
        return Decision::line("waiting for a leader after a rewind");
    }
    let (upstream, line) = match standby_cluster::start_upstream(cycle) {
        Some(start) => start,
        None => {
            let upstream = leader.as_ref().and_then(|name| cycle.upstream(name));
            if leader.is_some() && upstream.is_none() {
                return Decision::line(
                    "waiting for the leader to publish the address of its PostgreSQL",
                );
            }
            (upstream, "starting as a secondary")
        }
    };
    // It is not yet known whether the leader has all WAL of this member. Until then PostgreSQL runs without an
    // upstream.
    let is_checked = cycle.loop_state.rewind != RewindState::Check || sources.is_empty();
    if cycle.pg.pending_step == Some(PendingStep::CheckWal)
        && cycle.pg.tries_delta_copy
        && !cycle.settings.pause
        && let Some(leader) = upstream.clone().filter(|upstream| !upstream.remote)
    {
        cycle.add_reason(
            Rule::DeltaCopy,
            "rewound data start only with the WAL since the divergence",
        );
        if !is_checked {
            return Decision::line(format!("waiting for {} after a rewind", leader.name))
                .again_at(cycle.now().plus(1_000));
        }
        let fallback = cycle.settings.reinitialize_without_wal.then(|| leader.clone());
        return Decision::task(
            "looking for the WAL that I need after a rewind",
            Task::DeltaCopy { leader, fallback, why: ReinitReason::WalIsGone },
        );
    }
    let upstream = upstream.filter(|_| is_checked);
    cycle.add_reason(Rule::StartAsStandby, "starting as a standby");
    Decision::task(line, Task::Follow { upstream, restart: false })
}

/// Notes which member began the timeline of the stopped server. A promotion first writes the next history file. If
/// there is none, a former primary began the timeline of its last checkpoint.
async fn record_origin(cycle: &mut Cycle<'_>, control: &ControlData) {
    let origin = &mut cycle.loop_state.origin;
    let Some(timeline) = timeline_origin::record_origin_when_stopped(origin, &cycle.view, control)
    else {
        return;
    };
    let by = cycle.deadline(1_000);
    if cycle.ports.postgres.local_history(Timeline(timeline.0 + 1), by).await.is_none() {
        cycle.loop_state.origin.set_own(timeline, &cycle.settings.me);
    }
}
