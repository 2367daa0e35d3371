//! Restarts PostgreSQL for an operator.

use crate::member_record;
use crate::task::announcement::wait_for_coordinator;
use crate::task::context::TaskContext;
use crate::task::preparation::shorten_recovery;
use crate::task::stop::{fast_stop_without_successor, stop_server};
use hathi_dcs::{Deadline, State};
use hathi_model::effects::{StartMode, StartOutcome, StopRequest};
use hathi_model::task::TaskOutcome;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time limit for a start if the operator gave none.
const DEFAULT_START_LIMIT_MS: u64 = 60_000;

/// Time limit for the checkpoint before a restart.
const CHECKPOINT_LIMIT_MS: u64 = 3_600_000;

/// Stops PostgreSQL and starts it again.
pub async fn run(context: &TaskContext, how: StartMode, timeout_ms: u64) -> TaskOutcome {
    let ports = &context.ports;
    let primary = how == StartMode::AsPrimary;
    if !primary {
        member_record::withdraw_from_sync(ports).await;
        shorten_recovery(ports, ports.configuration.settings().catch_up_timeout_ms).await;
    }
    // PostgreSQL serves clients until the stop begins. A checkpoint before that makes the stop short.
    let by = Deadline(ports.clock.now().plus(CHECKPOINT_LIMIT_MS));
    // If the checkpoint fails, PostgreSQL is restarted all the same.
    let _ = ports.postgres.checkpoint(by).await;
    if primary {
        wait_for_coordinator(context).await;
    }
    ports.postgres.set_state(State::Restarting);
    let stop = StopRequest { checkpoint: true, ..fast_stop_without_successor() };
    if let Err(why) = stop_server(ports, stop).await {
        ports.postgres.set_state(State::RestartFailed);
        return TaskOutcome::Failed(why);
    }
    if primary && let Err(why) = ensure_may_write(context) {
        ports.postgres.set_state(State::RestartFailed);
        return TaskOutcome::Failed(why);
    }
    if !primary {
        ports.watchdog.disable(); // A standby needs no fence.
    }
    let wait_ms = if timeout_ms == 0 { DEFAULT_START_LIMIT_MS } else { timeout_ms };
    let by = Deadline(ports.clock.now().plus(wait_ms));
    match ports.postgres.start(how, by).await {
        Ok(StartOutcome::Ready) => TaskOutcome::Done,
        Ok(StartOutcome::FellBack(names)) => TaskOutcome::FellBack(format!(
            "PostgreSQL runs again, but only with earlier values for {names}; the agent's log says why \
             it did not start as configured"
        )),
        Ok(StartOutcome::StillStarting) => TaskOutcome::StillStarting,
        Err(error) => {
            ports.postgres.set_state(State::RestartFailed);
            TaskOutcome::Failed(error.to_string())
        }
    }
}

/// Checks that PostgreSQL may start as a primary again, and arms the watchdog. The stop may have taken longer than the
/// lease (INV-19), and the watchdog was disarmed when nothing could be written any more.
pub fn ensure_may_write(context: &TaskContext) -> Result<(), String> {
    let ports = &context.ports;
    if ports.configuration.settings().pause {
        return Ok(());
    }
    let now = ports.clock.now();
    let until = match context.lease.until(now) {
        Some(until) => until,
        None if is_mutated(Mutation::RestartOutlivesTheLease) => now,
        None => return Err("lost the lease during the restart".into()),
    };
    let armed = ports.watchdog.activate(until);
    armed.map_err(|why| format!("the watchdog is required and does not work: {why}"))
}
