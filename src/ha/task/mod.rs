//! Tasks: the long work, one at a time, beside the cycles.
//!
//! A cycle asks for a task and never waits for it. A task works through the ports, as a cycle does,
//! and hands a report to the next cycle. Only the HA loop and its cycles write
//! [`crate::loop_state::LoopState`].

pub mod announcement;
mod bootstrap;
mod cluster_demotion;
pub mod context;
mod delta_copy;
pub mod demotion;
pub mod preparation;
mod prewarm;
mod receiver_watch;
mod reinitialize;
mod restart;
mod restore;
mod rewind;
pub mod stop;
pub mod takeover;
mod upgrade;

use crate::member_record;
use crate::rules::lineage;
use crate::task::context::{TaskContext, start_deadline, start_server, task_outcome};
use crate::task::stop::{fast_stop_without_successor, stop_server};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StopRequest};
use hathi_model::task::{Task, TaskOutcome, TaskReport};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::Upstream;

/// Runs one task to its end.
pub async fn run(task: Task, context: TaskContext) -> TaskReport {
    let kind = task.kind();
    let outcome = match task {
        Task::Bootstrap => bootstrap::bootstrap(&context).await,
        Task::BootstrapStandbyLeader { remote } => {
            bootstrap::bootstrap_standby_leader(&context, &remote).await
        }
        Task::Clone { source, follow } => {
            reinitialize::clone(&context, &source, Some(&follow), CloneMethod::ConfiguredMethods)
                .await
        }
        Task::CloneWithoutLeader => {
            let no_source = Upstream {
                name: "nobody".into(),
                conn_url: String::new(),
                remote: false,
                alias: false,
                lacks_slot: false,
            };
            reinitialize::clone(&context, &no_source, None, CloneMethod::WithoutLeader).await
        }
        Task::Reinitialize { source, follow, why } => {
            reinitialize::reinitialize(&context, &source, &follow, why).await
        }
        Task::DeltaCopy { leader, fallback, why } => {
            delta_copy::replace_data(&context, &leader, fallback.as_ref(), why).await
        }
        Task::StartAsPrimary { by } => {
            let ports = &context.ports;
            // The agent may have been frozen since the cycle that asked for this. (INV-19)
            if context.lease.until(ports.clock.now()).is_none() {
                TaskOutcome::Failed("lost the lease before the start".into())
            } else {
                ports.postgres.set_role(Role::Primary);
                start_server(&context, StartMode::AsPrimary, Deadline(by)).await
            }
        }
        Task::Follow { upstream, restart } => follow(&context, upstream, restart).await,
        Task::Promote => promote(&context).await,
        Task::Demote(how) => demotion::demote(&context, how).await,
        Task::Rewind { source, stop_first, delta_copy } => {
            rewind::rewind(&context, &source, stop_first, delta_copy).await
        }
        Task::SingleUser => {
            task_outcome(context.ports.postgres.recover_in_single_user_mode().await)
        }
        Task::CopySlots { source, names } => copy_slots(&context, &source, &names).await,
        Task::Restart { how, timeout_ms } => restart::run(&context, how, timeout_ms).await,
        Task::StopForRestore => restore::stop(&context).await,
        Task::Restore(work) => restore::run(&context, &work).await,
        Task::Upgrade { work, .. } => upgrade::run(&context, &work).await,
    };
    TaskReport { kind, outcome }
}

/// Copies logical slots from the leader. The standby restarts for that, so commits must not wait for it meanwhile. It
/// does not restart unless there is something to copy.
async fn copy_slots(context: &TaskContext, source: &Upstream, names: &[String]) -> TaskOutcome {
    let postgres = &context.ports.postgres;
    let files = match postgres.read_logical_slots(source, names).await {
        Ok(files) => files,
        Err(error) => return TaskOutcome::Failed(error.to_string()),
    };
    member_record::withdraw_to_copy_slots(&context.ports).await;
    task_outcome(postgres.write_logical_slots(&files).await)
}

async fn follow(context: &TaskContext, upstream: Option<Upstream>, restart: bool) -> TaskOutcome {
    let ports = &context.ports;
    if restart {
        member_record::withdraw_from_sync(ports).await;
        ports.postgres.set_state(State::Restarting);
        let how = StopRequest { checkpoint: true, ..fast_stop_without_successor() };
        if let Err(why) = stop_server(ports, how).await {
            ports.postgres.set_state(State::RestartFailed);
            return TaskOutcome::Failed(why);
        }
    }
    // The owner of the lock that follows the remote primary is the standby leader.
    let is_leader = upstream.as_ref().is_some_and(|upstream| upstream.remote)
        && context.lease.until(ports.clock.now()).is_some();
    ports.postgres.set_role(if is_leader { Role::StandbyLeader } else { Role::Replica });
    start_server(context, StartMode::AsStandby(upstream), start_deadline(context)).await
}

/// Promotes the standby. This member owns the leader lock, and the renewal of the lease has armed
/// the guard.
async fn promote(context: &TaskContext) -> TaskOutcome {
    let ports = &context.ports;
    if let Err(error) = ports.postgres.pre_promote().await {
        return TaskOutcome::PromotionRefused(error.to_string());
    }
    // The script may have taken longer than the lease.
    if context.lease.until(ports.clock.now()).is_none() && !is_mutated(Mutation::PromoteWithoutLock)
    {
        return TaskOutcome::Failed("lost the lease before the promotion".into());
    }
    // The cluster may have been configured to follow another one again.
    let standby = ports.configuration.settings().standby_cluster.is_some();
    if standby && !is_mutated(Mutation::StandbyClusterPromotes) {
        return TaskOutcome::Failed("this is a standby cluster now".into());
    }
    let by = Deadline(
        ports.clock.now().plus(ports.configuration.settings().timing.loop_wait_ms().max(10_000)),
    );
    let skipped = lineage::skipped_timelines(&context.view);
    let promoted = ports.postgres.promote(&skipped, by).await;
    if promoted.is_ok() {
        // The HA loop gets the report only after its cycle, which may be waiting for the DCS.
        ports.routers.show_server().await;
    }
    task_outcome(promoted)
}
