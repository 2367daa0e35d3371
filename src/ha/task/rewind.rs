//! Rewinds diverged data to the history of another member.

use crate::task::context::{TaskContext, start_deadline, start_server};
use crate::task::delta_copy;
use crate::task::stop::{fast_stop_without_successor, stop_server};
use hathi_dcs::{Deadline, Role};
use hathi_model::effects::StartMode;
use hathi_model::ports::Ports;
use hathi_model::task::TaskOutcome;
use hathi_model::upstream::Upstream;

/// Time limit for the checkpoint of a source that was promoted meanwhile, before a rewind.
const SOURCE_CHECKPOINT_LIMIT_MS: u64 = 60_000;

/// Waits for the first checkpoint of the source, which may have been promoted again while the local server stopped. Until
/// that checkpoint its control file names the old timeline, which pg_rewind relies on. Fails if the checkpoint is
/// still missing, and at once if the source does not answer: the next cycle may have to elect a leader.
/// (INV-30)
async fn wait_for_source_checkpoint(ports: &Ports, source: &Upstream) -> Result<(), String> {
    let name = &source.name;
    let end = ports.clock.now().plus(SOURCE_CHECKPOINT_LIMIT_MS);
    while ports.clock.now() < end {
        let by = Deadline(ports.clock.now().plus(3_000));
        let history = ports.postgres.source_history(source, by).await;
        let history =
            history.map_err(|why| format!("the checkpoint of {name} is not known: {why}"))?;
        let is_pending =
            history.checkpoint_timeline.is_some_and(|timeline| timeline < history.timeline);
        if !is_pending {
            return Ok(());
        }
        ports.clock.sleep_until(ports.clock.now().plus(500)).await;
    }
    Err(format!("{name} has not finished its checkpoint"))
}

pub async fn rewind(
    context: &TaskContext,
    source: &Upstream,
    stop_first: bool,
    tries_delta_copy: bool,
) -> TaskOutcome {
    let ports = &context.ports;
    if stop_first {
        let how = fast_stop_without_successor();
        if let Err(why) = stop_server(ports, how).await {
            return TaskOutcome::Failed(why);
        }
        if let Err(why) = wait_for_source_checkpoint(ports, source).await {
            return TaskOutcome::DataKept(why);
        }
    }
    ports.postgres.report_demotion(); // The callbacks must not wait for the rewind.
    ports.postgres.keep_diverged_wal(source).await;
    if let Err(error) = ports.postgres.rewind(source).await {
        return TaskOutcome::Failed(error.to_string());
    }
    if tries_delta_copy {
        delta_copy::after_rewind(context, source).await;
        // The rewind is done in any case. The next cycle repeats a copy or a start that failed.
        return TaskOutcome::Done;
    }
    let is_leader = source.remote && context.lease.until(ports.clock.now()).is_some();
    ports.postgres.set_role(if is_leader { Role::StandbyLeader } else { Role::Replica });
    match start_server(context, StartMode::AsStandby(Some(source.clone())), start_deadline(context))
        .await
    {
        // The rewind itself succeeded; the next cycle finds a server that does not run, and starts
        // it.
        TaskOutcome::Failed(_)
        | TaskOutcome::DataKept(_)
        | TaskOutcome::StillStarting
        | TaskOutcome::FellBack(_)
        | TaskOutcome::Done => TaskOutcome::Done,
        other @ (TaskOutcome::PromotionRefused(_) | TaskOutcome::Fatal(_)) => other,
    }
}
