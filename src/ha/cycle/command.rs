//! The operator's command of a cycle, and its place before or after the decision.

use crate::commands::reinitialize::{ReinitDecision, reinitialize};
use crate::commands::{reply_now, restart, schedule_restart};
use crate::context::Cycle;
use hathi_model::command::{CommandReply, MemberCommand};
use hathi_model::decision::Decision;

/// Decides, and carries out the operator's command if there is one.
pub async fn decide_with_command(cycle: &mut Cycle<'_>) -> (Decision, Option<CommandReply>) {
    let command = cycle.loop_state.command.take();
    match &command {
        None => (cycle.decide().await, None),
        Some(MemberCommand::Restart(conditions)) => {
            let decision = cycle.decide().await;
            match restart::start_now(cycle, conditions, decision).await {
                Ok(decision) => (decision, Some(CommandReply::WhenDone)),
                Err((decision, answer)) => (decision, Some(CommandReply::Now(answer))),
            }
        }
        Some(MemberCommand::ScheduleRestart { at, conditions, request }) => {
            let reply = schedule_restart(cycle, at, conditions, request);
            (cycle.decide().await, reply)
        }
        Some(MemberCommand::CancelRestart) => {
            let reply = match cycle.loop_state.scheduled_restart.take() {
                Some(_) => reply_now(200, "scheduled restart deleted"),
                None => reply_now(404, "no restarts are scheduled"),
            };
            (cycle.decide().await, reply)
        }
        Some(MemberCommand::Reinitialize { force, from_leader, full }) => {
            match reinitialize(cycle, *force, *from_leader, *full).await {
                ReinitDecision::Started(decision) => {
                    (decision, reply_now(200, "reinitialize started"))
                }
                ReinitDecision::Refused(why) => (cycle.decide().await, reply_now(503, why)),
                ReinitDecision::AfterTask => (cycle.decide().await, Some(CommandReply::Again)),
            }
        }
    }
}
