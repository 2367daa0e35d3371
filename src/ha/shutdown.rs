//! Shutdown of the agent: stops PostgreSQL and releases the leader lock.
//!
//! The keeper continues to renew the lease while PostgreSQL shuts down, so a slow shutdown does not
//! lose the lock. The lock is released only when nothing can be written here any more.

use crate::context::bounded_deadline;
use crate::cycle::hang;
use crate::lease::Lease;
use crate::loop_state::LoopState;
use crate::member_record;
use crate::switchover::handover_progress::HandoverProgress;
use crate::sync::succession;
use crate::task::announcement::{self, HandoverReason};
use crate::task::context::TaskContext;
use crate::task::demotion::stop_and_release;
use crate::task::preparation::{SHUTDOWN_LIMIT_MS, shorten_recovery};
use crate::task::stop::{fast_stop_without_successor, stop_limit, stop_server};
use futures::FutureExt;
use futures::channel::oneshot;
use hathi_dcs::{Deadline, Freshness};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event::LoopExit;
use hathi_model::ports::Ports;
use hathi_model::task::TaskReport;
use std::sync::Arc;

/// The time that a cancelled task has to end.
const CANCEL_LIMIT_MS: u64 = 12_000;
/// Time limit in milliseconds for the last read of the DCS.
const READ_LIMIT_MS: u64 = 2_000;

/// The orderly end after SIGTERM.
pub async fn stop(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    task: Option<oneshot::Receiver<TaskReport>>,
) -> LoopExit {
    if let Some(task) = task {
        ports.postgres.cancel();
        let at = ports.clock.now().plus(CANCEL_LIMIT_MS);
        run_reporting_progress(ports, lease, async {
            let mut late = ports.clock.sleep_until(at).fuse();
            let mut task = task.fuse();
            futures::select_biased! { _ = task => {}, () = late => {} }
        })
        .await;
        // The task stays cancelled. A restart whose stop took longer than the wait above would
        // otherwise start a primary again after the lock was released. (INV-2)
    }
    if is_paused(ports, lease).await {
        ports.fence.disarm();
        ports.watchdog.disable();
        lease.close();
        return LoopExit::Stopped;
    }
    let exit = match stop_postgres(ports, lease, loop_state, true).await {
        Ok(()) => LoopExit::Stopped,
        Err(why) => LoopExit::Fatal(format!("PostgreSQL could not be stopped: {why}")),
    };
    lease.close();
    exit
}

/// True if the cluster is paused. An operator may have begun or ended the pause since the last cycle, so the DCS
/// decides if it answers. A primary that is left running after the end of a pause would not be fenced.
async fn is_paused(ports: &Ports, lease: &Lease) -> bool {
    let settings = ports.configuration.settings();
    let by = bounded_deadline(lease, &settings, ports.clock.now(), READ_LIMIT_MS);
    let config = ports.dcs.load(Freshness::Latest, by).await.ok().and_then(|view| view.config);
    let stored = config.filter(|config| !config.value.is_empty());
    stored.map_or(settings.pause, |config| ClusterSettings::of(&config.value).pause)
}

/// The end after an error that an operator must resolve.
pub async fn stop_after_fatal_error(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    exit: LoopExit,
) -> LoopExit {
    match &exit {
        LoopExit::Left(_) => {}
        LoopExit::Fatal(_) | LoopExit::Stopped => {
            // The operator must read the first error; a failed stop is in the log.
            let _ = stop_postgres(ports, lease, loop_state, false).await;
        }
    }
    lease.close();
    exit
}

/// `planned`: there is time for the routers and for a successor.
async fn stop_postgres(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    planned: bool,
) -> Result<(), String> {
    let now = ports.clock.now();
    let pg = ports.postgres.observe(Deadline(now.plus(2_000))).await;
    let owner = lease.until(now).is_some();
    (loop_state.switchover.wait, loop_state.restart_wait) = (None, None);
    if pg.alive && owner {
        let view = loop_state.view.as_ref().map(|(view, _)| view.clone()).unwrap_or_default();
        let handover = HandoverProgress::default();
        let context = TaskContext { ports: ports.clone(), lease: lease.clone(), view, handover };
        let announced = planned && pg.is_primary;
        let work = async {
            futures::select_biased! {
                result = hand_over(&context, announced).fuse() => result,
                never = hang::supervise_shutdown(ports).fuse() => never,
            }
        };
        let handed_over = run_reporting_progress(ports, lease, work).await;
        loop_state.switchover.handover =
            context.handover.take_update().or(loop_state.switchover.handover.take());
        if let Err(why) = handed_over {
            // If PostgreSQL is down and only the release failed, the end is orderly: the lock
            // expires.
            let now = ports.clock.now();
            if ports.postgres.observe(Deadline(now.plus(1_000))).await.alive {
                return Err(why);
            }
        }
    } else if pg.alive {
        loop_state.is_withdrawn_from_sync = true;
        if loop_state.name.may_publish() {
            // Otherwise commits would wait for this standby until the leader notices its stop.
            member_record::withdraw_from_sync(ports).await;
            let limit_ms = ports.configuration.settings().catch_up_timeout_ms;
            shorten_recovery(ports, if planned { limit_ms.min(SHUTDOWN_LIMIT_MS) } else { 0 })
                .await;
        }
        stop_server(ports, fast_stop_without_successor()).await?;
    } else if owner {
        let timing = ports.configuration.settings().timing;
        let by = Deadline(now.plus(timing.retry_timeout_ms()));
        let _ = lease.release(ports, None, by).await;
    }
    ports.postgres.report_demotion();
    ports.fence.disarm();
    ports.watchdog.disable();
    let now = ports.clock.now();
    let pg = ports.postgres.observe(Deadline(now.plus(1_000))).await;
    let settings = ports.configuration.settings();
    loop_state.published_record = None;
    let by = Deadline(now.plus(settings.timing.retry_timeout_ms()));
    member_record::publish(ports, loop_state, &settings, &pg, false, by).await;
    if let (true, Some((view, _)), Some(end)) = (planned, &loop_state.view, pg.wal_end()) {
        succession::wait_for_successor(ports, (**view).clone(), end).await;
    }
    Ok(())
}

/// Stops PostgreSQL, and releases the leader lock. `announced`: tells the routers before, if another member may take
/// over.
async fn hand_over(context: &TaskContext, announced: bool) -> Result<(), String> {
    let mut limit = stop_limit(&context.ports);
    let settings = context.ports.configuration.settings();
    let is_alone = context.view.members.iter().all(|member| member.name == settings.me);
    if announced && !is_alone {
        limit = announcement::prepare(context, HandoverReason::Shutdown, limit).await?;
    }
    stop_and_release(context, false, limit).await
}

/// Runs `work`, and reports progress to the keeper, which renews the lease only while there is
/// some.
async fn run_reporting_progress<T>(
    ports: &Ports,
    lease: &Lease,
    work: impl std::future::Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work.fuse());
    loop {
        lease.cycle_done(ports.clock.now());
        let mut tick = ports.clock.sleep_until(ports.clock.now().plus(1_000)).fuse();
        futures::select_biased! {
            done = work => return done,
            () = tick => {}
        }
    }
}
