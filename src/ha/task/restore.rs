//! The tasks of a restore of the whole cluster.

use crate::task::context::{TaskContext, dcs_deadline, task_outcome};
use crate::task::demotion::stop_and_release;
use crate::task::stop::{fast_stop_without_successor, stop_limit, stop_server};
use hathi_dcs::{DcsError, Deadline, Expect, Failover, Failsafe, History, Role, Status, SystemId};
use hathi_model::task::{RestoreWork, TaskOutcome};

/// Stops PostgreSQL cleanly, so that a primary archives its last WAL, and releases the leader lock.
pub async fn stop(context: &TaskContext) -> TaskOutcome {
    let ports = &context.ports;
    let stopped = if context.lease.until(ports.clock.now()).is_some() {
        let stopped = stop_and_release(context, false, stop_limit(ports)).await;
        ports.postgres.set_role(Role::Demoted);
        stopped
    } else {
        stop_server(ports, fast_stop_without_successor()).await
    };
    stopped.map_or_else(TaskOutcome::Failed, |()| TaskOutcome::Done)
}

pub async fn run(context: &TaskContext, work: &RestoreWork) -> TaskOutcome {
    let ports = &context.ports;
    // The guard may still have the deadline of the old server.
    ports.fence.disarm();
    if *work == RestoreWork::Finish {
        let pg = ports.postgres.observe(Deadline(ports.clock.now().plus(2_000))).await;
        let Some(system_id) = pg.system_id else {
            return TaskOutcome::Failed("the restored data have no system identifier".into());
        };
        if let Err(error) = reset_records(context, &system_id).await {
            return TaskOutcome::Failed(error.to_string());
        }
    }
    task_outcome(ports.postgres.restore(work).await)
}

/// Acquires the leader lock, and resets the records that describe the old data. They would keep the restored server from
/// leading, because it is behind them.
async fn reset_records(context: &TaskContext, system_id: &SystemId) -> Result<(), DcsError> {
    let (ports, view) = (&context.ports, &context.view);
    let (dcs, by) = (&ports.dcs, || dcs_deadline(context));
    context.lease.acquire(ports, by()).await?;
    dcs.write_initialize(system_id.as_str(), Expect::Anything, by()).await?;
    dcs.write_status(&Status::default(), Expect::Anything, by()).await?;
    dcs.write_history(&History { entries: Vec::new().into(), readable: true }, by()).await?;
    if let Some(sync) = &view.sync {
        // A task that was held up must not delete the record of a later leader. (INV-25)
        dcs.delete_sync(Expect::Version(sync.version), by()).await?;
    }
    if view.pending_failover().is_some() {
        dcs.write_failover(&Failover::default(), Expect::Anything, by()).await?;
    }
    if view.failsafe.is_some() {
        let settings = ports.configuration.settings();
        let alone = [(settings.me.to_string(), settings.api_url.clone())];
        dcs.write_failsafe(&Failsafe(alone.into()), by()).await?;
    }
    Ok(())
}
