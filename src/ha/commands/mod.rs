//! Commands of an operator for this member: restart, reinitialize, and scheduled restarts.
//!
//! ```text
//! REST API ─► Events::submit ─► HA loop: one command per cycle ─► decide_with_command ─► CommandReply
//!                                 └─ the answer, at once or when the task has ended
//! ```

pub mod reinitialize;
pub mod restart;

use crate::context::Cycle;
use chrono::{DateTime, FixedOffset};
use hathi_model::command::{CommandReply, OperatorReply, RestartConditions, ScheduledRestart};
use hathi_model::rule::Rule;
use serde_json::{Map, Value};

/// Returns an answer that does not wait for a task.
pub fn reply_now(status: u16, text: impl Into<String>) -> Option<CommandReply> {
    Some(CommandReply::Now(OperatorReply::new(status, text)))
}

/// Ends the wait of a restart. The HA loop answers its client.
fn give_up_restart(cycle: &mut Cycle<'_>, why: &str) {
    if cycle.loop_state.restart_wait.take().is_some() {
        cycle.add_warning(Rule::RestartWaits, format!("the restart is given up: {why}"));
    }
}

/// Refuses a command, and a restart that waits, during a DCS outage, because their conditions cannot be checked.
pub fn refuse_without_dcs(cycle: &mut Cycle<'_>) -> Option<CommandReply> {
    give_up_restart(cycle, "the store does not answer");
    cycle.loop_state.command.take()?;
    match cycle.loop_state.task {
        Some(task) => reply_now(503, format!("{} already in progress", task.name)),
        None => reply_now(503, "the store does not answer"),
    }
}

/// Refuses a command while a restore or an upgrade of the cluster, as `work` says, controls PostgreSQL.
pub fn refuse_during(cycle: &mut Cycle<'_>, work: &str) -> Option<CommandReply> {
    refuse(
        cycle,
        &format!("this member waits for the {work} of the cluster: see `hathi ctl {work}`"),
    )
}

/// Refuses the command of this cycle, if there is one, and a restart that waits.
pub fn refuse(cycle: &mut Cycle<'_>, why: &str) -> Option<CommandReply> {
    give_up_restart(cycle, why);
    cycle.loop_state.command.take()?;
    reply_now(503, why.to_owned())
}

/// Schedules a restart, or refuses to.
pub fn schedule_restart(
    cycle: &mut Cycle<'_>,
    at: &DateTime<FixedOffset>,
    conditions: &RestartConditions,
    request: &Map<String, Value>,
) -> Option<CommandReply> {
    if cycle.settings.pause {
        return reply_now(500, "Can't schedule restart in the paused state");
    }
    if cycle.loop_state.scheduled_restart.is_some() {
        return reply_now(409, "Another restart is already scheduled");
    }
    let started = cycle.pg.details.as_ref().map(|details| details.postmaster_start_time.clone());
    cycle.loop_state.scheduled_restart = Some(ScheduledRestart {
        at: *at,
        conditions: conditions.clone(),
        request: request.clone(),
        postmaster_start_time: started,
    });
    reply_now(202, "Restart scheduled")
}
