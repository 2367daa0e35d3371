//! Pause: the operator controls PostgreSQL, and the agent does not. (section 14 of
//! docs/spec/ha-loop.md)
//!
//! The steps are those of a normal cycle; each function here has what remains of one step. Nothing
//! is started, stopped, demoted or promoted, except for a failover to a candidate that an operator
//! named. (INV-27)

use crate::context::Cycle;
use crate::cycle::{dcs_outage, election, follower, leader, recovery, standby_cluster};
use crate::failsafe;
use crate::freshness;
use crate::loop_state::rewind::RewindState;
use crate::loop_state::small_parts::PauseState;
use crate::switchover::request;
use hathi_dcs::{Role, State, Timeline};
use hathi_model::decision::{Decision, Lock};
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::task::{Demotion, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Runs one cycle in a pause.
pub async fn run_paused(cycle: &mut Cycle<'_>) -> Decision {
    cycle.loop_state.pause.was_paused = true;
    // HA-004, HA-130: the operator is responsible for PostgreSQL.
    cycle.ports.fence.disarm();
    cycle.ports.watchdog.disable();
    let decision = decide(cycle).await;
    // A renewal during the cycle may have armed them again.
    cycle.ports.fence.disarm();
    cycle.ports.watchdog.disable();
    Decision { line: format!("PAUSE: {}", decision.line), ..decision }
}

/// Runs first in the first cycle after a pause. What the operator did meanwhile is unknown, so all
/// earlier conclusions are checked again, and a renewal of the lease arms the guard. (HA-005,
/// HA-138)
pub async fn on_pause_ended(cycle: &mut Cycle<'_>) {
    cycle.loop_state.pause = PauseState::default();
    cycle.loop_state.rewind = RewindState::Check;
    cycle.loop_state.slot_maintenance.judged_postmaster = None; // PG-267
    cycle.loop_state.follower.forget_leader_timeline();
    cycle.loop_state.leader.checked_timeline = Timeline(0);
    cycle.loop_state.recovery.ran_single_user = false;
    cycle.loop_state.needs_latest_view = true;
    if cycle.holds_lock() {
        cycle.add_reason(
            "HA-138",
            "the pause is over; the lock is confirmed before anything is done",
        );
        cycle.confirm_lock().await;
    }
    detect_unobserved_promotion(cycle).await;
}

/// Takes the role of a server that does not answer from its data directory. An operator may have
/// promoted the server since its last answer, or started it as a primary, and no guard is armed for
/// it. (HA-138, INV-2; the simulator, seeds 81, 4987)
async fn detect_unobserved_promotion(cycle: &mut Cycle<'_>) {
    let is_silent =
        matches!(cycle.pg.server, ServerStatus::Starting | ServerStatus::Unresponsive(_));
    if !is_silent || cycle.pg.is_primary || cycle.loop_state.task.is_some() {
        return;
    }
    let by = cycle.deadline(1_000);
    let Some(control) = cycle.ports.postgres.control(by).await else { return };
    // A server that starts without a signal file accepts writes as soon as its recovery has ended.
    let is_primary = matches!(
        control.state,
        ControlState::InProduction
            | ControlState::InCrashRecovery
            | ControlState::StartingUp
            | ControlState::ShutDown
    );
    if is_primary && !control.has_standby_signal {
        cycle.add_reason("HA-138", "PostgreSQL does not answer, and pg_control shows a primary");
        cycle.ports.postgres.set_role(Role::Primary);
        cycle.pg.role = Role::Primary;
        cycle.pg.is_primary = true;
    }
}

async fn decide(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(task) = cycle.loop_state.task {
        return Decision::line(format!("{} in progress", task.name)); // HA-009, HA-162
    }
    if let Lock::Unseen { .. } = cycle.lock {
        return dcs_outage::on_dcs_unreachable(cycle).await;
    }
    cycle.restore_missing_keys().await; // HA-007, HA-008
    if let Some(decision) = on_missing_data(cycle).await {
        return decision;
    }
    if let Some(decision) = on_foreign_data(cycle).await {
        return decision;
    }
    if !cycle.pg.alive {
        return on_server_down(cycle).await;
    }
    cycle.loop_state.pause.owes_restart = false;
    cycle.loop_state.recovery.is_start_pending = false;
    if let ServerStatus::Starting = cycle.pg.server {
        return Decision::line("PostgreSQL is starting"); // HA-056
    }
    let me = cycle.my_name().clone();
    match cycle.lock.clone() {
        Lock::Mine { .. } if cycle.pg.is_primary => run_as_leader(cycle).await,
        Lock::Mine { .. } => on_standby_with_lock(cycle).await,
        Lock::Free => match check_may_lead(cycle).await {
            Ok(()) => take_lock_in_pause(cycle).await,
            Err((rule, why)) => {
                cycle.add_reason(rule, why);
                Decision::line(format!("no action. I am ({me})"))
            }
        },
        // Whatever the DCS answers, the primary goes on. (HA-063, HA-132)
        Lock::Lost { .. } if cycle.pg.is_primary && is_mutated(Mutation::PauseDemotes) => {
            leader::on_lock_lost(cycle, None)
        }
        Lock::Lost { .. } if cycle.pg.is_primary => {
            cycle.add_reason("HA-063", "in pause a primary goes on without the lock");
            Decision::line("continue to run as primary after failing to update leader lock in DCS")
        }
        Lock::Lost { .. } | Lock::Unseen { .. } => {
            Decision::line(format!("no action. I am ({me})"))
        }
        Lock::Other { holder } if cycle.pg.is_primary => on_second_primary(cycle, &holder).await,
        Lock::Other { holder } => {
            let decision = follower::follow(cycle, &holder).await;
            suppress_restart(cycle, decision)
        }
    }
}

/// Takes the leader lock, because an operator named this member or it led before. A requested
/// promotion is done. If a standby leader would have to be stopped for a change, the change waits.
/// (HA-133, HA-134; the simulator, seeds 637, 1051)
async fn take_lock_in_pause(cycle: &mut Cycle<'_>) -> Decision {
    let decision = election::acquire_lock(cycle).await;
    match &decision.start {
        Some(Task::Promote) | None => decision,
        Some(_) => suppress_restart(cycle, decision),
    }
}

/// Allows a change of the upstream by a reload, and drops a task that would restart PostgreSQL.
/// (HA-134)
fn suppress_restart(cycle: &mut Cycle<'_>, decision: Decision) -> Decision {
    match decision {
        Decision { start: Some(task), line, .. } => {
            cycle.add_reason("HA-134", format!("in pause not done: {}", task.name()));
            Decision::line(format!("not done in pause: {line}"))
        }
        decision @ Decision { start: None, .. } => decision,
    }
}

/// Releases the leader lock if there is no usable data directory; creates none. (HA-013, HA-135)
async fn on_missing_data(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let what = match &cycle.pg.data_dir {
        DataDirContent::Present => return None,
        DataDirContent::Empty => "running with an empty data directory".to_owned(),
        DataDirContent::Inaccessible(why) => format!("the data directory cannot be read: {why}"),
    };
    if cycle.pg.role != Role::Uninitialized {
        cycle.ports.postgres.set_role(Role::Uninitialized);
        cycle.pg.role = Role::Uninitialized;
    }
    if cycle.holds_lock() {
        return Some(
            release_lock(cycle, "HA-013", "released leader key: there is no data here").await,
        );
    }
    Some(Decision::line(what))
}

/// Releases the leader lock if the data directory belongs to another cluster. (HA-035, HA-037)
async fn on_foreign_data(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let Some(mine) = cycle.pg.system_id.clone() else {
        cycle.add_reason("HA-035", "the system identifier of the data directory cannot be read");
        return Some(Decision::line("system ID is invalid: consider doing reinitialize"));
    };
    let theirs = cycle.view.system_id().filter(|theirs| *theirs != mine)?;
    cycle.add_reason("HA-037", format!("my system identifier is {mine}, the cluster's {theirs}"));
    if cycle.holds_lock() {
        return Some(
            release_lock(cycle, "HA-037", "released leader key: another cluster's data").await,
        );
    }
    None
}

/// Leaves a stopped PostgreSQL alone, because the operator who stopped it will start it. One
/// exception: a server that a requested failover stopped is started as a standby. (HA-040)
async fn on_server_down(cycle: &mut Cycle<'_>) -> Decision {
    if cycle.pg.state.implies_crash() {
        cycle.ports.postgres.set_state(State::Stopped);
        cycle.pg.state = State::Stopped;
    }
    cycle.ports.postgres.report_demotion(); // PG-089
    if cycle.holds_lock() {
        let line = "removed leader lock because postgres is not running";
        return release_lock(cycle, "HA-040", line).await;
    }
    let led_by_another = match cycle.lock {
        Lock::Other { .. } => true,
        Lock::Free | Lock::Mine { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => false,
    };
    if led_by_another && (cycle.loop_state.pause.owes_restart || is_mutated(Mutation::PauseStarts))
    {
        cycle.add_reason("HA-040", "a requested failover stopped it; it comes back as a replica");
        return recovery::start_as_standby(cycle).await;
    }
    cycle.loop_state.recovery.is_start_pending = false;
    Decision::line("postgres is not running")
}

/// Runs the steps of the leader. Only a failover to a named candidate stops this primary in a
/// pause. (HA-062)
async fn run_as_leader(cycle: &mut Cycle<'_>) -> Decision {
    let decision = leader::run_as_leader(cycle).await;
    match decision.start {
        Some(Task::Demote(Demotion::Graceful)) => {
            cycle.loop_state.pause.owes_restart = true;
            decision
        }
        Some(_) | None => suppress_restart(cycle, decision),
    }
}

/// Handles a standby that owns the leader lock: finishes a promotion that an operator asked for,
/// goes on as a standby leader, or releases the lock. (HA-061, HA-131)
async fn on_standby_with_lock(cycle: &mut Cycle<'_>) -> Decision {
    if let ServerStatus::Unresponsive(why) = &cycle.pg.server {
        // PostgreSQL may be a primary in a moment: it may have stopped answering during a
        // promotion. If the lock were released now, another member could be promoted beside it.
        // (INV-23)
        let why = format!("PostgreSQL does not answer: {why}");
        cycle.add_reason("HA-017", why);
        return Decision::line("postgres communication error");
    }
    let is_requested = cycle
        .view
        .pending_failover()
        .is_some_and(|request| request.value.candidate.as_ref() == Some(cycle.my_name()));
    if is_requested && !cycle.is_standby_cluster() {
        cycle.add_reason("HA-061", "an operator asked for me; the promotion is not finished");
        return leader::enforce_primary(cycle).await;
    }
    if cycle.settings.standby_cluster.is_some() {
        // It keeps the lock, and may follow another remote primary. (HA-134)
        leader::write_status(cycle).await;
        failsafe::write_map(cycle).await;
        let me = cycle.my_name().clone();
        return match &cycle.pg.server {
            ServerStatus::Standby(_) => {
                let decision = standby_cluster::run_standby_leader(cycle).await;
                suppress_restart(cycle, decision)
            }
            ServerStatus::Primary { .. }
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => {
                Decision::line(format!("no action. I am ({me}), the standby leader with the lock"))
            }
        };
    }
    release_lock(cycle, "HA-131", "released leader key voluntarily").await
}

/// Leaves a second primary alone while another member owns the leader lock. (HA-134)
async fn on_second_primary(cycle: &mut Cycle<'_>, holder: &hathi_dcs::MemberName) -> Decision {
    if is_mutated(Mutation::PauseDemotes) {
        return follower::follow(cycle, holder).await;
    }
    if cycle.pg.role != Role::Primary {
        cycle.ports.postgres.set_role(Role::Primary);
        cycle.pg.role = Role::Primary;
    }
    leader::detect_missing_promotion_checkpoint(cycle).await;
    cycle.add_reason("HA-134", format!("a primary beside {holder} is left alone in pause"));
    Decision::line(format!("no action. I am ({}), a primary without the lock", cycle.my_name()))
}

/// Checks whether this member may take the leader lock in a pause. (section 8.2; HA-083 … HA-088)
async fn check_may_lead(cycle: &mut Cycle<'_>) -> Result<(), election::RaceRefusal> {
    let ttl = cycle.settings.timing.ttl_ms();
    if cycle.loop_state.election.is_abstaining(cycle.now(), ttl) {
        return Err(("HA-083", "I released the leader lock a moment ago".into()));
    }
    let request = cycle.view.pending_failover().map(|stored| stored.value.clone());
    if let Some(request) = request.filter(|request| request.scheduled_at.is_none())
        && !cycle.settings.nofailover
    {
        match &request.candidate {
            Some(candidate) if candidate == cycle.my_name() => {
                return election::check_manual_race(cycle, &request).await; // HA-084, HA-075
            }
            Some(candidate) if cycle.pg.is_primary && cycle.view.member(candidate).is_none() => {
                cycle.add_reason("HA-075", format!("{candidate} is not there any more"));
                let by = cycle.dcs_deadline();
                // The next cycle repeats it.
                let _ = request::clear(cycle.ports, &cycle.view, by).await;
            }
            Some(candidate) => return Err(("HA-075", format!("left to {candidate}"))),
            None => return Err(("HA-075", "in pause only to a named candidate".into())),
        }
    }
    let was_leader = match &cycle.pg.server {
        ServerStatus::Primary { .. } => true,
        // A standby leader that lost the lock in a pause takes it again. (HA-131)
        ServerStatus::Standby(_) => {
            cycle.settings.standby_cluster.is_some() && cycle.pg.role == Role::StandbyLeader
        }
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
            return Err(("HA-085", "PostgreSQL does not answer here".into()));
        }
    };
    if !was_leader {
        return Err(("HA-088", "in a pause only an operator can have a member promoted".into()));
    }
    match cycle.view.system_id() {
        None => Ok(()),
        Some(theirs) if Some(&theirs) == cycle.pg.system_id.as_ref() => Ok(()),
        Some(theirs) => Err(("HA-086", format!("the cluster's system identifier is {theirs}"))),
    }
}

async fn release_lock(cycle: &mut Cycle<'_>, rule: &'static str, line: &str) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    cycle.add_reason(rule, line);
    cycle.release_lock().await;
    Decision::line(line)
}
