//! Demotes the primary of a cluster that becomes a standby cluster.

use crate::switchover::request;
use crate::task::context::{TaskContext, dcs_deadline};
use crate::task::receiver_watch::abandon_silent_during;
use crate::task::stop::{disarm_watchdog, immediate_stop};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use futures::stream::StreamExt;
use hathi_dcs::{Deadline, Lsn, Role, Status};
use hathi_model::effects::{StopMode, StopProgress, StopRequest};
use hathi_model::task::TaskOutcome;

/// Demotes a primary whose cluster follows another one from now on. What it wrote must reach the
/// servers that followed it so far, among them the former standby cluster. So its shutdown
/// checkpoint goes to the archive, or to a replica that then becomes the standby leader. Otherwise
/// the leader lock stays here, and the next cycle starts this server as the standby leader.
pub async fn demote_cluster(context: &TaskContext) -> TaskOutcome {
    let ports = &context.ports;
    let archives = ports.postgres.archives(Deadline(ports.clock.now().plus(5_000))).await;
    let how = StopRequest { mode: StopMode::Fast, ..immediate_stop() };
    let mut steps = ports.postgres.stop(how);
    // Ends when a replica has the shutdown checkpoint.
    let mut successor: Fuse<BoxFuture<'_, ()>> = Fuse::terminated();
    let mut shutdown_checkpoint = None;
    let stop = async {
        loop {
            let step = futures::select_biased! {
                step = steps.next().fuse() => step,
                () = successor => {
                    release_lock(context, shutdown_checkpoint.take()).await;
                    continue;
                }
            };
            let Some(step) = step else { break Err("the stop was given up".to_owned()) };
            disarm_watchdog(ports, &step);
            match step {
                StopProgress::ShutDown { checkpoint, .. } if !archives => {
                    shutdown_checkpoint = Some(checkpoint);
                    let wait = request::wait_for_caught_up_member(ports, &context.view, checkpoint);
                    successor = wait.boxed().fuse();
                }
                StopProgress::SafePoint | StopProgress::ShutDown { .. } | StopProgress::Killed => {}
                StopProgress::Stopped => break Ok(()),
                // The lock stays until it expires, and the guard stays armed. (INV-23)
                StopProgress::Failed(why) => break Err(why),
            }
        }
    };
    if let Err(why) = abandon_silent_during(context, stop).await {
        return TaskOutcome::Failed(why);
    }
    // The last receiver may have got it only at the end.
    if let Some(checkpoint) = shutdown_checkpoint
        && request::has_caught_up_member(ports, &context.view, checkpoint).await
    {
        release_lock(context, shutdown_checkpoint).await;
    }
    ports.postgres.set_role(Role::Demoted);
    ports.fence.disarm();
    if archives {
        // The archive command is the operator's, and may take long, within reason.
        let by = Deadline(ports.clock.now().plus(600_000));
        if let Err(error) = ports.postgres.archive_shutdown_checkpoint(by).await {
            return TaskOutcome::Failed(error.to_string());
        }
    }
    TaskOutcome::Done
}

/// Releases the leader lock and publishes the shutdown checkpoint as the position in `/status`,
/// because the next standby leader must have it.
async fn release_lock(context: &TaskContext, checkpoint: Option<Lsn>) {
    let Some(checkpoint) = checkpoint else { return };
    let ports = &context.ports;
    ports.postgres.set_role(Role::Demoted);
    let status = Status { optime: checkpoint, ..context.view.status.clone() };
    // If the release fails, this member keeps the lock.
    let _ = context.lease.release(ports, Some(&status), dcs_deadline(context)).await;
}
