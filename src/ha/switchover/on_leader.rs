//! Switchover and failover on the leader: checks the operator's request, and starts the demotion.

use crate::automatic_config;
use crate::context::Cycle;
use crate::decision::{Decision, DemotionCause};
use crate::member_record;
use crate::rules::schedule::ScheduleState;
use crate::switchover::preparation::Readiness;
use crate::switchover::request::CandidateSearch;
use crate::switchover::{failback, preparation, request};
use hathi_dcs::Failover;
use hathi_model::rule::Rule;

/// Why a switchover is refused. It promises that no commit is lost, which needs a clean stop.
const NO_CLEAN_STOP: &str =
    "PostgreSQL does not answer, so it cannot stop cleanly; a failover does not need that";

/// Handles an operator's request on the owner of the leader lock. `None`: there is nothing to do.
pub async fn handle_request(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let stored = cycle.view.pending_failover()?.clone();
    let (request, version) = (stored.value.clone(), stored.version);
    if cycle.settings.pause && !cycle.pg.is_primary {
        return None;
    }
    if let Some(why) = failback::find_withdrawal(cycle, &request) {
        return reject_request(cycle, Rule::FailbackWithdrawn, &why).await;
    }
    let (now, ttl_ms) = (cycle.now(), cycle.settings.timing.ttl_ms());
    let is_waiting = cycle.loop_state.switchover.on_request(&stored, now, ttl_ms);
    if let Some(at) = request.scheduled_at.filter(|_| !is_waiting) {
        match cycle.schedule_state(&at) {
            ScheduleState::Now => {}
            ScheduleState::Later(_) | ScheduleState::Paused => {
                cycle.add_reason(Rule::Schedule, "the scheduled switchover is not due");
                return None;
            }
            ScheduleState::Stale => {
                return reject_request(
                    cycle,
                    Rule::Schedule,
                    "the scheduled switchover is too old",
                )
                .await;
            }
        }
    }
    if request.leader.as_ref().is_some_and(|leader| leader != cycle.my_name()) {
        return reject_request(cycle, Rule::Switchover, "the request names another leader").await;
    }
    if request.candidate.as_ref() == Some(cycle.my_name()) {
        return reject_request(cycle, Rule::Switchover, "I am the leader already").await;
    }
    if cycle.loop_state.switchover.demoted_for == Some(version) {
        // The request is still there only because its deletion was lost. A second demotion would not help. (INV-24)
        return reject_request(
            cycle,
            Rule::Switchover,
            "I was demoted for it, and no member took over",
        )
        .await;
    }
    if cycle.settings.pause && request.candidate.is_none() {
        return reject_request(cycle, Rule::Switchover, "in pause only to a named candidate").await;
    }
    if cycle.pg.hang.ignores_logins && !request::is_manual_failover(&request) {
        return reject_request(cycle, Rule::NoCleanStop, NO_CLEAN_STOP).await;
    }
    let search = find_requested_candidate(cycle, &request).await;
    if let Some(target) = &search.candidate {
        match preparation::check(cycle, &stored, target).await {
            Readiness::Begin => {}
            Readiness::Wait => return None,
            Readiness::Refuse(rule, why) => return reject_request(cycle, rule, &why).await,
        }
        automatic_config::forget_dropped_slots(cycle).await;
        cycle.add_reason(Rule::Switchover, format!("{target} can take over"));
        let line = match request.leader {
            Some(_) => "switchover: demoting myself",
            None => "manual failover: demoting myself",
        };
        return Some(Decision::demote(line, DemotionCause::Requested(version)));
    }
    if preparation::outlasts_want_of_candidate(cycle) {
        return None;
    }
    let why = format!("no member can take over ({})", search.reasons());
    reject_request(cycle, Rule::Switchover, &why).await
}

/// Asks the members that the request allows whether one of them could take over now.
pub async fn find_requested_candidate(
    cycle: &mut Cycle<'_>,
    request: &Failover,
) -> CandidateSearch {
    let criteria =
        request::requested_criteria(&cycle.settings, &cycle.view, request, cycle.my_lsn());
    let me = cycle.my_name().clone();
    request::find_candidate(cycle.ports, &cycle.view, Some(&me), criteria, cycle.probe_deadline())
        .await
}

/// Deletes the request, and lets the cycle go on.
async fn reject_request(cycle: &mut Cycle<'_>, rule: Rule, why: &str) -> Option<Decision> {
    cycle.add_reason(rule, why);
    // The member that answers the operator reads the record as soon as the request is gone.
    if cycle.loop_state.switchover.refusal.is_some() {
        let (settings, by) = (cycle.settings.clone(), cycle.dcs_deadline());
        member_record::publish(cycle.ports, cycle.loop_state, &settings, &cycle.pg, true, by).await;
    }
    let by = cycle.begin_write();
    match request::clear(cycle.ports, &cycle.view, by).await {
        Ok(()) => cycle.loop_state.switchover.wait = None,
        Err(error) => cycle.add_reason(rule, format!("/failover was not emptied: {error}")),
    }
    None
}

/// Asks the other members whether one of them could take over now.
pub async fn can_any_member_take_over(cycle: &mut Cycle<'_>) -> bool {
    let me = cycle.my_name().clone();
    let criteria = request::candidate_criteria(&cycle.settings, &cycle.view, None, cycle.my_lsn());
    let criteria = request::CandidateCriteria { accepts_unnamed: true, ..criteria };
    let search = request::find_candidate(
        cycle.ports,
        &cycle.view,
        Some(&me),
        criteria,
        cycle.probe_deadline(),
    )
    .await;
    if search.candidate.is_none() {
        let why = format!("no member can take over ({})", search.reasons());
        cycle.add_reason(Rule::NoSuccessor, why);
    }
    search.candidate.is_some()
}
