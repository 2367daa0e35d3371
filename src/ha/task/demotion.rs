//! Demotes the primary: stops PostgreSQL, and releases the leader lock when nothing can be written
//! here any more.

use crate::rules::sync::{active_record, is_same_name};
use crate::switchover::request;
use crate::task::announcement::{self, HandoverReason};
use crate::task::cluster_demotion;
use crate::task::context::{TaskContext, dcs_deadline, start_deadline, start_server};
use crate::task::receiver_watch::{
    ReceiverWatch, Succession, wait_for_any_successor, watch_members,
};
use crate::task::stop::{
    ON_STOP_DELAY_MS, disarm_watchdog, fast_stop_within_lease, immediate_stop, stop_limit,
    stop_or_report,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use futures::stream::StreamExt;
use hathi_dcs::{DcsError, Deadline, Lsn, Millis, Role, Status};
use hathi_model::effects::{StartMode, StopMode, StopProgress, StopRequest};
use hathi_model::handover::HandoverStep;
use hathi_model::observation::ControlState;
use hathi_model::ports::Ports;
use hathi_model::task::{Demotion, TaskOutcome};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time in milliseconds that an operator's failover gives to the checkpoint, and again to the fast stop.
pub const FAILOVER_STEP_MS: u64 = 10_000;

/// Returns the end of a step that begins `now`. A failover must not depend on the server that it replaces.
fn bound_failover_step(
    reason: HandoverReason,
    limit: Option<Millis>,
    now: Millis,
) -> Option<Millis> {
    if reason != HandoverReason::Failover || is_mutated(Mutation::FailoverWaitsForServer) {
        return limit;
    }
    let latest = now.plus(FAILOVER_STEP_MS);
    Some(limit.map_or(latest, |limit| limit.min(latest)))
}

pub async fn demote(context: &TaskContext, how: Demotion) -> TaskOutcome {
    let ports = &context.ports;
    match how {
        Demotion::Graceful => {
            let failover = context.view.pending_failover().map(|request| &request.value);
            let reason = if failover.is_some_and(request::is_manual_failover) {
                HandoverReason::Failover
            } else {
                HandoverReason::Switchover
            };
            let bounded = |limit| bound_failover_step(reason, limit, ports.clock.now());
            let configured = stop_limit(ports);
            let limit = match announcement::prepare(context, reason, bounded(configured)).await {
                // The time that the checkpoint took is not the stop's.
                Ok(_) if reason == HandoverReason::Failover => bounded(configured),
                Ok(limit) => limit,
                Err(why) => return TaskOutcome::Failed(why),
            };
            let handed_over = stop_and_release(context, true, limit).await;
            ports.postgres.set_role(Role::Demoted);
            handed_over.map_or_else(TaskOutcome::Failed, |()| TaskOutcome::Done)
        }
        Demotion::Immediate | Demotion::LostLock => {
            let stopped = stop_or_report(ports, immediate_stop()).await;
            ports.postgres.set_role(Role::Demoted);
            // The lock is not released, because PostgreSQL may still be writable. It expires. (INV-23)
            if let Err(why) = stopped {
                return TaskOutcome::Failed(why);
            }
            ports.fence.disarm();
            let has_lock = how == Demotion::Immediate;
            if has_lock { release_lock(context, None).await } else { TaskOutcome::Done }
        }
        Demotion::Cluster => cluster_demotion::demote_cluster(context).await,
        Demotion::Offline { until } => {
            let until = until.unwrap_or_else(|| ports.clock.now());
            let how = fast_stop_within_lease(ports.configuration.settings().timing, until);
            let stopped = stop_or_report(ports, how).await;
            context.lease.end_locally();
            ports.postgres.set_role(Role::Demoted);
            if let Err(why) = stopped {
                return TaskOutcome::Failed(why);
            }
            // The server that starts now cannot write, and the guard would kill it when the lease
            // ends.
            ports.fence.disarm();
            // The server serves reads during the outage of the DCS.
            ports.postgres.set_role(Role::Replica);
            start_server(context, StartMode::AsStandby(None), start_deadline(context)).await
        }
    }
}

async fn release_lock(context: &TaskContext, status: Option<&Status>) -> TaskOutcome {
    match context.lease.release(&context.ports, status, dcs_deadline(context)).await {
        // The lock is gone, which was the aim.
        Ok(()) | Err(DcsError::NotOwner { .. }) => TaskOutcome::Done,
        Err(error) => TaskOutcome::Failed(format!("the leader lock was not released: {error}")),
    }
}

/// An event while a leader stops.
enum HandoverEvent {
    Step(Option<StopProgress>),
    /// Another member has the shutdown checkpoint.
    SuccessorCaughtUp,
    /// The lock was released, and the server is still not gone.
    StopOverdue,
}

/// Stops PostgreSQL fast, and releases the leader lock as soon as nothing can be written here any
/// more. If another member has the shutdown checkpoint, that is at once, whatever the server still
/// waits for (an archiver, a receiver that makes no progress). Otherwise it is when the postmaster
/// is gone. `prepared`: [`announcement::prepare`] ran for an operator's request, so this server starts again.
///
/// # Errors
/// The lock is not released: the stop or the DCS has failed, or every successor fell silent.
pub async fn stop_and_release(
    context: &TaskContext,
    prepared: bool,
    immediate_at: Option<Millis>,
) -> Result<(), String> {
    let ports = &context.ports;
    if is_mutated(Mutation::ReleaseBeforeStopped) {
        let _ = release_lock(context, None).await;
    }
    let receivers = request::successors(&ports.configuration.settings(), &context.view);
    let how = StopRequest {
        mode: StopMode::Fast,
        checkpoint: prepared,
        prepared,
        immediate_at,
        wait_for: receivers,
    };
    let end_step = |step| context.handover.on_step_ended(step, ports.clock.now());
    let mut steps = ports.postgres.stop(how);
    let (mut final_lsn, mut awaited_lsn) = (None, None);
    let mut any_successor: Fuse<BoxFuture<'_, ()>> = Fuse::terminated();
    let mut succession = Succession::Open;
    // Waits until a successor has the shutdown checkpoint, and afterwards until the callbacks must run.
    let mut side_event: Fuse<BoxFuture<'_, HandoverEvent>> = Fuse::terminated();
    let (mut rounds, mut watch) =
        (watch_members(context).fuse(), ReceiverWatch::new(context, prepared));
    if is_mutated(Mutation::WatchdogOffTooEarly) {
        ports.watchdog.disable();
    }
    loop {
        let next = futures::select_biased! {
            step = steps.next().fuse() => HandoverEvent::Step(step),
            other = side_event => other,
            () = any_successor => {
                succession = succession.max(Succession::Assured);
                continue;
            }
            silent = rounds.select_next_some() => {
                if let Some(lsn) = awaited_lsn.take_if(|_| !silent.is_empty()) {
                    any_successor = wait_for_any_successor(context, lsn).boxed().fuse();
                }
                watch.on_round(silent, succession);
                continue;
            }
        };
        let step = match next {
            HandoverEvent::Step(Some(step)) => step,
            HandoverEvent::Step(None) => return Err("the stop was given up".into()),
            HandoverEvent::SuccessorCaughtUp => {
                succession = Succession::Released;
                end_step(HandoverStep::CheckpointReceived);
                ports.postgres.set_role(Role::Demoted);
                release_lock_at(context, final_lsn).await?;
                let at = ports.clock.now().plus(ON_STOP_DELAY_MS);
                let overdue = ports.clock.sleep_until(at).map(|()| HandoverEvent::StopOverdue);
                side_event = overdue.boxed().fuse();
                continue;
            }
            HandoverEvent::StopOverdue => {
                ports.postgres.report_demotion(); // A script may hold an address that the successor needs.
                succession = Succession::Overdue;
                continue;
            }
        };
        disarm_watchdog(ports, &step);
        match step {
            StopProgress::SafePoint => end_step(HandoverStep::WritesStopped),
            StopProgress::ShutDown { checkpoint, previous } => {
                (final_lsn, awaited_lsn) = (Some(previous), Some(checkpoint));
                let wait = request::wait_for_caught_up_member(ports, &context.view, checkpoint);
                side_event = wait.map(|()| HandoverEvent::SuccessorCaughtUp).boxed().fuse();
            }
            StopProgress::Killed | StopProgress::Stopped if succession >= Succession::Released => {
                return Ok(());
            }
            // The next cycles start this server again, and promote it.
            StopProgress::Stopped if watch.has_lost_all_successors(succession) => {
                return Err("the member that should take over fell silent during the stop".into());
            }
            StopProgress::Killed | StopProgress::Stopped => {
                end_step(HandoverStep::WritesStopped);
                end_step(HandoverStep::CheckpointReceived);
                let at = match final_lsn {
                    Some(lsn) => Some(lsn),
                    None => read_final_lsn(ports).await,
                };
                ports.postgres.set_role(Role::Demoted);
                return release_lock_at(context, at).await;
            }
            // The stop failed: the lock is not released but expires, and the guard stays armed.
            StopProgress::Failed(why) => return Err(why),
        }
    }
}

/// Returns the last position of the cluster, which only the clean shutdown of a primary shows. (INV-29)
async fn read_final_lsn(ports: &Ports) -> Option<Lsn> {
    let control = ports.postgres.control(Deadline(ports.clock.now().plus(1_000))).await?;
    (control.state == ControlState::ShutDown).then_some(control.checkpoint)
}

async fn release_lock_at(context: &TaskContext, optime: Option<Lsn>) -> Result<(), String> {
    // A renewal may have taken the lock back after a successor has left. `/status` is then that of the successor, which would
    // seem to have lost WAL. (INV-29)
    let settings = context.ports.configuration.settings();
    let leader = active_record(&settings, &context.view).and_then(|it| it.value.leader.as_ref());
    let optime = optime.filter(|_| leader.is_none_or(|leader| is_same_name(leader, &settings.me)));
    // The successor needs the reason before this member can publish its record.
    let stopped_at = optime.filter(|_| context.handover.is_for(HandoverReason::Shutdown.as_str()));
    let status = optime.map(|optime| Status { optime, stopped_at, ..context.view.status.clone() });
    if let Some(why) = release_lock(context, status.as_ref()).await.failure() {
        return Err(why.to_owned());
    }
    context.handover.on_lock_released(optime, context.ports.clock.now());
    Ok(())
}
