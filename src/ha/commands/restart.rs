//! Restarts that an operator asked for, now or at a scheduled time.

use crate::context::Cycle;
use crate::decision::{Action, Decision};
use crate::freshness;
use crate::loop_state::small_parts::RestartWait;
use crate::rules::preparation::{self, Occasion};
use crate::rules::schedule::ScheduleState;
use crate::switchover::preparation::{QUERY_LIMIT_MS, update_backlogs};
use crate::upstream::{choose_upstream, remote_primary};
use hathi_model::command::{OperatorReply, RestartConditions};
use hathi_model::decision::Lock;
use hathi_model::effects::StartMode;
use hathi_model::observation::ControlState;
use hathi_model::rule::Rule;
use hathi_model::task::{Task, TaskOutcome};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The condition that does not hold; `None`: all hold. An unknown value does not satisfy a condition.
fn unsatisfied_condition(
    cycle: &Cycle<'_>,
    conditions: &RestartConditions,
) -> Option<&'static str> {
    let version = cycle.pg.details.as_ref().map(|details| details.server_version);
    if conditions.role.is_some_and(|role| role != cycle.pg.role) {
        Some("the role is different")
    } else if conditions
        .older_than
        .is_some_and(|wanted| version.is_none_or(|version| version >= wanted))
    {
        Some("the server is not older than that")
    } else if conditions.pending && cycle.pg.pending_restart.is_empty() {
        Some("no setting waits for a restart")
    } else {
        None
    }
}

/// Asks for a restart now. `next_task`: the name of the task that this cycle has started, which goes first.
/// `None`: the restart waits, and the next cycle asks again.
///
/// # Errors
/// The refusal for the operator.
pub async fn start_now(
    cycle: &mut Cycle<'_>,
    restart: RestartWait,
    next_task: Option<&'static str>,
) -> Result<Option<Decision>, OperatorReply> {
    if let Some(why) = unsatisfied_condition(cycle, &restart.conditions) {
        cycle.add_reason(Rule::RestartRefused, why);
        let refusal = OperatorReply::new(503, "restart conditions are not satisfied");
        return Err(refusal.with_reasons([why.to_owned()]));
    }
    if let Some(name) = next_task.or(cycle.loop_state.work_in_progress()) {
        return Err(OperatorReply::new(503, format!("{name} already in progress")));
    }
    let task = prepare_task(cycle, restart).await.map_err(failure_reply)?;
    Ok(task.map(|task| Decision::task("restart in progress", task)))
}

/// Starts a scheduled restart that is due. It needs a cluster with a leader, and a cycle without
/// another task.
pub async fn start_if_due(cycle: &mut Cycle<'_>, decision: Decision) -> Decision {
    if !matches!(decision.action, Action::Wait) || cycle.loop_state.restart_wait.is_some() {
        return decision;
    }
    let Some(scheduled) = cycle.loop_state.scheduled_restart.clone() else { return decision };
    let started = cycle.pg.details.as_ref().map(|details| details.postmaster_start_time.clone());
    let restarted = match (&started, &scheduled.postmaster_start_time) {
        (Some(now), Some(then)) => now != then,
        (Some(_), None) => {
            // The start time was unknown when the restart was scheduled: it is meant for this
            // server.
            if let Some(scheduled) = &mut cycle.loop_state.scheduled_restart {
                scheduled.postmaster_start_time = started;
            }
            false
        }
        (None, Some(_) | None) => false,
    };
    if restarted && !is_mutated(Mutation::ScheduleOutlivesItsServer) {
        let why = "the server was restarted since; the schedule is dropped";
        cycle.add_reason(Rule::ScheduledRestart, why);
        cycle.loop_state.scheduled_restart = None;
        return decision;
    }
    match cycle.schedule_state(&scheduled.at) {
        ScheduleState::Later(_) | ScheduleState::Paused => return decision,
        ScheduleState::Stale => {
            cycle.add_reason(Rule::Schedule, "the scheduled restart is too old");
            cycle.loop_state.scheduled_restart = None;
            return decision;
        }
        ScheduleState::Now => {}
    }
    if let Some(Decision { again_at: Some(at), .. }) = freshness::ensure_fresh(cycle).await {
        return decision.again_at(at);
    }
    // Whatever the result is, it is attempted only once. (INV-24)
    cycle.loop_state.scheduled_restart = None;
    if let Some(why) = unsatisfied_condition(cycle, &scheduled.conditions) {
        cycle.add_reason(Rule::ScheduledRestart, why);
        return decision;
    }
    let restart = RestartWait::new(scheduled.conditions, cycle.now());
    match prepare_task(cycle, restart).await {
        Ok(None) => decision,
        Ok(Some(task)) => {
            cycle.add_reason(Rule::ScheduledRestart, "the scheduled restart is due");
            Decision::task("restart initiated", task)
        }
        Err(why) => {
            cycle.add_reason(Rule::ScheduledRestart, why);
            decision
        }
    }
}

/// True if something is behind this primary that would prolong its restart. The wait takes place in the cycles, which go on
/// replacing synchronous standbys.
///
/// # Errors
/// What is still behind at the limit.
async fn has_to_wait(cycle: &mut Cycle<'_>, restart: &mut RestartWait) -> Result<bool, String> {
    let (settings, view) = (cycle.settings.clone(), cycle.view.clone());
    if settings.catch_up_timeout_ms == 0 || !cycle.pg.is_primary {
        return Ok(false);
    }
    let by = cycle.deadline(QUERY_LIMIT_MS);
    update_backlogs(cycle.ports, &mut restart.backlogs, &view, &cycle.pg, by).await;
    let now = cycle.now();
    let waited_ms = now.since(restart.since);
    let left_ms = settings.catch_up_timeout_ms.saturating_sub(waited_ms);
    let awaited = restart.backlogs.awaited(Occasion::Restart, None, &settings, &view, left_ms);
    if awaited.is_empty() {
        return Ok(false);
    }
    if left_ms == 0 {
        return Err(preparation::describe_refusal(&awaited));
    }
    restart.shown = preparation::describe_wait(&awaited);
    let why = format!("the restart waits: {}", restart.shown.behind.join("; "));
    cycle.add_reason(Rule::RestartWaits, why);
    cycle.wake_at(now.plus(preparation::recheck_interval_ms(waited_ms).min(left_ms)));
    Ok(true)
}

/// Decides whether PostgreSQL may be restarted, and in which role. `None`: the restart waits in the loop state.
async fn prepare_task(
    cycle: &mut Cycle<'_>,
    mut restart: RestartWait,
) -> Result<Option<Task>, String> {
    if let (Some(mine), Some(theirs)) = (&cycle.pg.system_id, cycle.view.system_id())
        && *mine != theirs
    {
        // In a pause such a server may run, but this cluster must not restart it. (INV-21)
        return Err(format!(
            "its data directory belongs to another cluster: its system identifier is {mine}, the \
             cluster's is {theirs}"
        ));
    }
    if has_to_wait(cycle, &mut restart).await? {
        cycle.loop_state.restart_wait = Some(restart);
        return Ok(None);
    }
    let how = choose_start_mode(cycle).await?;
    let timeout = restart.conditions.timeout.unwrap_or(cycle.settings.primary_start_timeout);
    Ok(Some(Task::Restart { how, timeout_ms: u64::from(timeout) * 1000 }))
}

async fn choose_start_mode(cycle: &mut Cycle<'_>) -> Result<StartMode, String> {
    if !cycle.pg.alive {
        return start_in_pause(cycle).await;
    }
    let paused = cycle.settings.pause;
    if cycle.settings.standby_cluster.is_some() && cycle.pg.is_primary {
        // It has to be demoted, and must not start as a primary again.
        return Err("a primary in a standby cluster".into());
    }
    match (cycle.lock.clone(), cycle.pg.is_primary) {
        (Lock::Mine { .. }, true) => {
            if paused || cycle.confirm_lock().await {
                Ok(StartMode::AsPrimary)
            } else {
                Err("the leader lock could not be confirmed".into())
            }
        }
        (Lock::Free | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. }, true) => {
            if paused {
                Ok(StartMode::AsPrimary)
            } else {
                Err("a primary without the lock".into())
            }
        }
        (Lock::Other { holder }, false) => {
            // The standby streams again only if it is known to be able to follow that leader.
            let may_follow = cycle.loop_state.rewind.may_follow();
            let upstream = choose_upstream(cycle, &holder).filter(|_| may_follow);
            Ok(StartMode::AsStandby(upstream))
        }
        (Lock::Mine { .. }, false) => Ok(StartMode::AsStandby(remote_primary(cycle))),
        (Lock::Free | Lock::Lost { .. } | Lock::Unseen { .. }, false) => {
            Ok(StartMode::AsStandby(None))
        }
    }
}

/// Starts a stopped PostgreSQL in a pause, in which only the operator starts it. As a primary only if no other member
/// leads and its timeline is the cluster's. (INV-17, INV-19)
async fn start_in_pause(cycle: &mut Cycle<'_>) -> Result<StartMode, String> {
    if !cycle.settings.pause {
        return Err("PostgreSQL does not run; it is started as soon as that is possible".into());
    }
    if let Some(rewind) = &cycle.pg.unfinished_rewind {
        let why = format!("a rewind to {} did not finish here: end the pause", rewind.source);
        return Err(why);
    }
    let by = cycle.deadline(2_000);
    let Some(control) = cycle.ports.postgres.control(by).await else {
        return Err("pg_control cannot be read".into());
    };
    let upstream = match cycle.lock.clone() {
        Lock::Other { holder } => Some(holder),
        Lock::Mine { .. } | Lock::Free => None,
        Lock::Lost { .. } | Lock::Unseen { .. } => {
            return Err("the leader is not known now".into());
        }
    };
    if control.has_standby_signal {
        let upstream = upstream.and_then(|holder| choose_upstream(cycle, &holder));
        return Ok(StartMode::AsStandby(upstream));
    }
    if let Some(holder) = upstream {
        return Err(format!("it was a primary, and {holder} leads now"));
    }
    if cycle.settings.standby_cluster.is_some() {
        return Err("it was a primary, and the cluster follows another one".into());
    }
    if Some(control.checkpoint_timeline) < cycle.view.history.cluster_timeline() {
        return Err("it was a primary of an older timeline".into());
    }
    match control.state {
        ControlState::ShutDown
        | ControlState::InProduction
        | ControlState::ShuttingDown
        | ControlState::InCrashRecovery => Ok(StartMode::AsPrimary),
        ControlState::StartingUp
        | ControlState::ShutDownInRecovery
        | ControlState::InArchiveRecovery
        | ControlState::Unknown => Err("pg_control does not say that it was a primary".into()),
    }
}

/// Returns the answer to a restart that has failed, or has not begun, for this reason.
pub fn failure_reply(why: impl Into<String>) -> OperatorReply {
    OperatorReply::new(503, "restart failed").with_reasons([why.into()])
}

/// The answer for the client that waits for the end of the restart.
pub fn reply_for(outcome: &TaskOutcome) -> OperatorReply {
    match outcome {
        TaskOutcome::Done => OperatorReply::new(200, "restarted successfully"),
        TaskOutcome::StillStarting => OperatorReply::new(503, "postgres is still starting"),
        TaskOutcome::Failed(why)
        | TaskOutcome::FellBack(why)
        | TaskOutcome::DataKept(why)
        | TaskOutcome::PromotionRefused(why)
        | TaskOutcome::Fatal(why) => failure_reply(why),
    }
}
