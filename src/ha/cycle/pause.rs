//! Pause: the operator controls PostgreSQL, and the agent does not.
//!
//! The situations are those of a normal cycle; each function here has what remains of one. Nothing is started, stopped,
//! demoted or promoted, except for a failover to a candidate that an operator named. `perform` enforces that. (INV-27)

use crate::context::Cycle;
use crate::cycle::{election, follower, leader, recovery, standby_cluster};
use crate::decision::{Decision, ReleaseCause};
use crate::failsafe;
use crate::loop_state::rewind::RewindState;
use crate::loop_state::small_parts::PauseState;
use crate::rules::election_refusal::ElectionRefusal;
use crate::switchover::request;
use hathi_dcs::{Role, State};
use hathi_model::decision::Lock;
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Disarms the guard and the watchdog, because the operator is responsible for PostgreSQL.
pub fn disarm(cycle: &Cycle<'_>) {
    cycle.ports.fence.disarm();
    cycle.ports.watchdog.disable();
}

/// Runs first in the first cycle after a pause. What the operator did meanwhile is unknown, so all earlier conclusions
/// are checked again, and a renewal of the lease arms the guard.
pub async fn on_pause_ended(cycle: &mut Cycle<'_>) {
    cycle.loop_state.pause = PauseState::default();
    cycle.loop_state.rewind = RewindState::Check;
    // The slots that the operator has created meanwhile are judged again.
    cycle.loop_state.slot_maintenance.judged_postmaster = None;
    cycle.loop_state.follower.forget_leader_timeline();
    cycle.loop_state.leader.checked_timeline = None;
    cycle.loop_state.recovery.ran_single_user = false;
    cycle.distrust_cache();
    if cycle.holds_lock() {
        let why = "the pause is over; the lock is confirmed before anything is done";
        cycle.add_reason(Rule::PauseEnded, why);
        cycle.confirm_lock().await;
    }
    detect_unobserved_promotion(cycle).await;
}

/// Takes the role of a server that does not answer from its data directory. An operator may have promoted the server
/// since its last answer, or started it as a primary, and no guard is armed for it. (INV-2)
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
        let why = "PostgreSQL does not answer, and pg_control shows a primary";
        cycle.add_reason(Rule::PauseEnded, why);
        cycle.ports.postgres.set_role(Role::Primary);
        cycle.pg.role = Role::Primary;
        cycle.pg.is_primary = true;
    }
}

/// Decides while PostgreSQL runs.
pub async fn on_server_running(cycle: &mut Cycle<'_>) -> Decision {
    cycle.loop_state.pause.owes_restart = false;
    cycle.loop_state.recovery.is_start_pending = false;
    if let ServerStatus::Starting = cycle.pg.server {
        return Decision::line("PostgreSQL is starting");
    }
    let me = cycle.my_name().clone();
    match cycle.lock.clone() {
        Lock::Mine { .. } if cycle.pg.is_primary => leader::run_as_leader(cycle).await,
        Lock::Mine { .. } => on_standby_with_lock(cycle).await,
        Lock::Free => match check_may_lead(cycle).await {
            // An operator has named this member, or it led before.
            Ok(()) => election::acquire_lock(cycle).await,
            Err(refusal) => {
                if matches!(cycle.pg.server, ServerStatus::Primary { .. }) {
                    publish_as_primary(cycle).await;
                }
                cycle.add_reason(refusal.rule(), refusal.to_string());
                Decision::line(format!("no action. I am ({me})"))
            }
        },
        // Whatever the DCS answers, the primary goes on.
        Lock::Lost { .. } if cycle.pg.is_primary && is_mutated(Mutation::PauseDemotes) => {
            leader::on_lock_lost(cycle, None)
        }
        Lock::Lost { .. } if cycle.pg.is_primary => {
            cycle.add_reason(Rule::LockLost, "in pause a primary goes on without the lock");
            Decision::line("continue to run as primary after failing to update leader lock in DCS")
        }
        Lock::Lost { .. } | Lock::Unseen { .. } => {
            Decision::line(format!("no action. I am ({me})"))
        }
        Lock::Other { holder } if cycle.pg.is_primary => on_second_primary(cycle, &holder).await,
        Lock::Other { holder } => follower::follow(cycle, &holder).await,
    }
}

/// Releases the leader lock if there is no usable data directory; creates none.
pub fn on_missing_data(cycle: &mut Cycle<'_>) -> Option<Decision> {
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
        let line = "released leader key: there is no data here";
        return Some(give_up_lock(cycle, Rule::NoData, line, ReleaseCause::NoData));
    }
    Some(Decision::line(what))
}

/// Releases the leader lock if the data directory belongs to another cluster.
pub fn on_foreign_data(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let Some(mine) = cycle.pg.system_id.clone() else {
        let why = "the system identifier of the data directory cannot be read";
        cycle.add_reason(Rule::UnreadableSystemId, why);
        return Some(Decision::line(super::startup::UNREADABLE_SYSTEM_ID));
    };
    let theirs = cycle.view.system_id().filter(|theirs| *theirs != mine)?;
    let why = format!("my system identifier is {mine}, the cluster's {theirs}");
    cycle.add_reason(Rule::OtherCluster, why);
    if cycle.holds_lock() {
        let line = "released leader key: another cluster's data";
        return Some(give_up_lock(cycle, Rule::OtherCluster, line, ReleaseCause::NoData));
    }
    None
}

/// Leaves a stopped PostgreSQL alone, because the operator who stopped it will start it. One exception: a server that a
/// requested failover stopped is started as a standby.
pub async fn on_server_down(cycle: &mut Cycle<'_>) -> Decision {
    if cycle.pg.state.implies_crash() {
        cycle.ports.postgres.set_state(State::Stopped);
        cycle.pg.state = State::Stopped;
    }
    cycle.ports.postgres.report_demotion();
    if cycle.holds_lock() {
        let line = "removed leader lock because postgres is not running";
        return give_up_lock(cycle, Rule::DownInPause, line, ReleaseCause::Paused);
    }
    let led_by_another = match cycle.lock {
        Lock::Other { .. } => true,
        Lock::Free | Lock::Mine { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => false,
    };
    if led_by_another && (cycle.loop_state.pause.owes_restart || is_mutated(Mutation::PauseStarts))
    {
        let why = "a requested failover stopped it; it comes back as a standby";
        cycle.add_reason(Rule::DownInPause, why);
        return recovery::start_as_standby(cycle).await;
    }
    cycle.loop_state.recovery.is_start_pending = false;
    Decision::line("postgres is not running")
}

/// Handles a standby that owns the leader lock: finishes a promotion that an operator asked for, goes on as a standby
/// leader, or releases the lock.
async fn on_standby_with_lock(cycle: &mut Cycle<'_>) -> Decision {
    if let ServerStatus::Unresponsive(why) = &cycle.pg.server {
        // PostgreSQL may be a primary in a moment: it may have stopped answering during a
        // promotion. If the lock were released now, another member could be promoted beside it.
        // (INV-23)
        let why = format!("PostgreSQL does not answer: {why}");
        cycle.add_reason(Rule::Unresponsive, why);
        return Decision::line("postgres communication error");
    }
    let is_requested = cycle
        .view
        .pending_failover()
        .is_some_and(|request| request.value.candidate.as_ref() == Some(cycle.my_name()));
    if is_requested && !cycle.is_standby_cluster() {
        let why = "an operator asked for me; the promotion is not finished";
        cycle.add_reason(Rule::PromotionInPause, why);
        return leader::enforce_primary(cycle).await;
    }
    if cycle.settings.standby_cluster.is_some() {
        // A standby leader keeps the lock, and may follow another remote primary.
        leader::write_status(cycle).await;
        failsafe::write_map(cycle).await;
        let me = cycle.my_name().clone();
        return match &cycle.pg.server {
            ServerStatus::Standby(_) => standby_cluster::run_standby_leader(cycle).await,
            ServerStatus::Primary { .. }
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => {
                Decision::line(format!("no action. I am ({me}), the standby leader with the lock"))
            }
        };
    }
    give_up_lock(
        cycle,
        Rule::StandbyInPause,
        "released leader key voluntarily",
        ReleaseCause::Paused,
    )
}

/// Shows the role of a primary without the leader lock, which an operator may have promoted. (INV-30)
async fn publish_as_primary(cycle: &mut Cycle<'_>) {
    if cycle.pg.role != Role::Primary {
        cycle.ports.postgres.set_role(Role::Primary);
        cycle.pg.role = Role::Primary;
    }
    leader::detect_missing_promotion_checkpoint(cycle).await;
}

/// Leaves a second primary alone while another member owns the leader lock.
async fn on_second_primary(cycle: &mut Cycle<'_>, holder: &hathi_dcs::MemberName) -> Decision {
    if is_mutated(Mutation::PauseDemotes) {
        return follower::follow(cycle, holder).await;
    }
    publish_as_primary(cycle).await;
    cycle.add_reason(Rule::Paused, format!("a primary beside {holder} is left alone in pause"));
    Decision::line(format!("no action. I am ({}), a primary without the lock", cycle.my_name()))
}

/// Checks whether this member may take the leader lock in a pause.
async fn check_may_lead(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    let ttl = cycle.settings.timing.ttl_ms();
    if cycle.loop_state.election.is_abstaining(cycle.now(), ttl) {
        return Err(ElectionRefusal::Abstaining);
    }
    let request = cycle.view.pending_failover().map(|stored| stored.value.clone());
    if let Some(request) = request.filter(|request| request.scheduled_at.is_none())
        && !cycle.settings.nofailover
    {
        match &request.candidate {
            Some(candidate) if candidate == cycle.my_name() => {
                return election::check_request(cycle, &request).await;
            }
            Some(candidate) if cycle.pg.is_primary && cycle.view.member(candidate).is_none() => {
                let why = format!("{candidate} is not there any more");
                cycle.add_reason(Rule::RequestedCandidate, why);
                let by = cycle.begin_write();
                // The next cycle repeats it.
                let _ = request::clear(cycle.ports, &cycle.view, by).await;
            }
            Some(candidate) => return Err(ElectionRefusal::LeftTo(candidate.clone())),
            None => return Err(ElectionRefusal::NoCandidateInPause),
        }
    }
    let was_leader = match &cycle.pg.server {
        ServerStatus::Primary { .. } => true,
        // A standby leader that lost the lock in a pause takes it again.
        ServerStatus::Standby(_) => {
            cycle.settings.standby_cluster.is_some() && cycle.pg.role == Role::StandbyLeader
        }
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
            return Err(ElectionRefusal::NotRunning);
        }
    };
    if !was_leader {
        return Err(ElectionRefusal::Paused);
    }
    match cycle.view.system_id() {
        None => Ok(()),
        Some(theirs) if Some(&theirs) == cycle.pg.system_id.as_ref() => Ok(()),
        Some(theirs) => Err(ElectionRefusal::OtherCluster(theirs.to_string())),
    }
}

fn give_up_lock(cycle: &mut Cycle<'_>, rule: Rule, line: &str, cause: ReleaseCause) -> Decision {
    cycle.add_reason(rule, line);
    Decision::release(line, cause)
}
