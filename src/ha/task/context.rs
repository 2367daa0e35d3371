//! The environment of a task, and what several tasks need.

use crate::lease::Lease;
use crate::switchover::handover_progress::HandoverProgress;
use hathi_dcs::{ClusterView, Deadline};
use hathi_model::effects::{PgError, StartMode, StartOutcome};
use hathi_model::ports::Ports;
use hathi_model::task::TaskOutcome;
use std::sync::Arc;

/// The environment of a task.
#[derive(Clone)]
pub struct TaskContext {
    pub ports: Ports,
    pub lease: Arc<Lease>,
    /// The cluster as the cycle saw it that asked for the task.
    pub view: Arc<ClusterView>,
    /// What this member measures of a handover.
    pub handover: HandoverProgress,
}

pub fn task_outcome(result: Result<(), PgError>) -> TaskOutcome {
    match result {
        Ok(()) => TaskOutcome::Done,
        Err(error) => TaskOutcome::Failed(error.to_string()),
    }
}

/// The deadline for an operation on the DCS when nothing else limits it.
pub fn dcs_deadline(context: &TaskContext) -> Deadline {
    let timing = context.ports.configuration.settings().timing;
    Deadline(context.ports.clock.now().plus(timing.retry_timeout_ms()))
}

/// The deadline for a start. Afterwards the cycles continue to observe the server.
pub fn start_deadline(context: &TaskContext) -> Deadline {
    Deadline(context.ports.clock.now().plus(60_000))
}

pub async fn start_server(context: &TaskContext, how: StartMode, by: Deadline) -> TaskOutcome {
    match how {
        StartMode::AsPrimary => {}
        StartMode::AsStandby(_) => context.ports.watchdog.disable(), // A standby needs no fence.
    }
    match context.ports.postgres.start(how, by).await {
        Ok(StartOutcome::Ready | StartOutcome::FellBack(_) | StartOutcome::StillStarting) => {
            TaskOutcome::Done
        }
        Err(error) => TaskOutcome::Failed(error.to_string()),
    }
}
