//! The operator's command of a cycle, and its place before or after the decision.

use crate::commands::reinitialize::{ReinitDecision, reinitialize};
use crate::commands::{refuse, refuse_during, reply_now, restart, schedule_restart};
use crate::context::Cycle;
use crate::cycle::decide::{Findings, decide, first_situation};
use crate::cycle::operation::Part;
use crate::cycle::perform::{Outcome, perform};
use crate::cycle::situation::Situation;
use crate::loop_state::small_parts::RestartWait;
use hathi_model::command::{CommandReply, MemberCommand, OperatorReply};
use hathi_model::rule::Rule;
use hathi_model::task::Task;

/// Decides, and carries out the operator's command if there is one.
pub async fn decide_with_command(
    cycle: &mut Cycle<'_>,
    findings: &Findings,
) -> (Situation, Outcome, Option<CommandReply>) {
    if findings.is_name_taken || findings.part.is_some() {
        let (situation, outcome) = decide(cycle, findings).await;
        let reply = match findings.part {
            None => refuse(cycle, &outcome.line),
            Some(Part::Restore(_)) => refuse_during(cycle, "restore"),
            Some(Part::Upgrade(_)) => refuse_during(cycle, "upgrade"),
        };
        return (situation, outcome, reply);
    }
    let command = cycle.loop_state.command.take();
    let mut reply = match &command {
        None | Some(MemberCommand::Restart(_)) => None,
        Some(MemberCommand::ScheduleRestart { at, conditions, request }) => {
            schedule_restart(cycle, at, conditions, request)
        }
        Some(MemberCommand::CancelRestart) => match cycle.loop_state.scheduled_restart.take() {
            Some(_) => reply_now(200, "scheduled restart deleted"),
            None => reply_now(404, "no restarts are scheduled"),
        },
        Some(MemberCommand::Reinitialize { force, from_leader, full }) => {
            match reinitialize(cycle, *force, *from_leader, *full).await {
                ReinitDecision::Started(decision, loss) => {
                    let outcome = perform(cycle, decision).await;
                    if outcome.start.is_some() {
                        let reply = OperatorReply::new(200, "reinitialize started");
                        let reply = Some(CommandReply::Now(reply.with_reasons(loss)));
                        return (first_situation(cycle, findings), outcome, reply);
                    }
                    reply_now(503, outcome.line)
                }
                ReinitDecision::Refused(why) => reply_now(503, why),
                ReinitDecision::NeedsConsent(why) => reply_now(409, why),
                ReinitDecision::AfterTask => Some(CommandReply::Again),
            }
        }
    };
    let was_waiting = cycle.loop_state.restart_wait.is_some();
    let (situation, mut outcome) = decide(cycle, findings).await;
    if let Some(MemberCommand::Restart(conditions)) = command {
        let restart = RestartWait::new(conditions, cycle.now());
        let refusal = restart_after(cycle, restart, &mut outcome).await.err();
        reply = Some(refusal.map_or(CommandReply::WhenDone, CommandReply::Now));
    }
    if let Some(restart) = cycle.loop_state.restart_wait.take_if(|_| was_waiting)
        && let Err(refusal) = restart_after(cycle, restart, &mut outcome).await
    {
        let why = refusal.reasons.first().unwrap_or(&refusal.text);
        cycle.add_warning(Rule::RestartWaits, format!("the restart is given up: {why}"));
        outcome.restart_refusal = Some(refusal);
    }
    (situation, outcome, reply)
}

/// Starts a restart or lets it wait, unless the cycle's own outcome goes first.
async fn restart_after(
    cycle: &mut Cycle<'_>,
    restart: RestartWait,
    outcome: &mut Outcome,
) -> Result<(), OperatorReply> {
    if outcome.exit.is_some() {
        return Err(restart::failure_reply("the agent ends"));
    }
    let decision = restart::start_now(cycle, restart, outcome.start.as_ref().map(Task::name));
    let Some(decision) = decision.await? else { return Ok(()) };
    let started = perform(cycle, decision).await;
    if started.start.is_none() {
        return Err(restart::failure_reply(started.line));
    }
    *outcome = started;
    Ok(())
}
