//! Who may lead when an operator has asked for a switchover or a failover.
//!
//! The request binds the other members for a ttl. It cancels no failsafe promise.

use super::comparison::compare_with_peers;
use super::is_leaderless_for_ttl;
use super::votes::{check_switchover_votes, is_named_in_sync, sync_constraint};
use crate::context::Cycle;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::eligibility;
use crate::rules::schedule::ScheduleState;
use crate::switchover::request::{self, CandidateCriteria};
use crate::{failsafe, peers};
use futures::stream::StreamExt;
use hathi_dcs::{Failover, Lsn, MemberName};
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;

/// Checks whether this member may lead when an operator has requested a switchover or a failover.
pub async fn check_request(
    cycle: &mut Cycle<'_>,
    request: &Failover,
) -> Result<(), ElectionRefusal> {
    // Too early or too late: the request decides nothing.
    if request.scheduled_at.is_some_and(|at| cycle.schedule_state(&at) != ScheduleState::Now) {
        return compare_with_peers(cycle, None).await;
    }
    if request.leader.is_some() && !is_named_in_sync(cycle) {
        if !cycle.settings.pause && is_leaderless_for_ttl(cycle) {
            // The synchronous members have had their time, so the request excludes no member any more.
            return compare_with_peers(cycle, None).await;
        }
        return Err(ElectionRefusal::SwitchoverOutsideSync);
    }
    if let Some(candidate) = &request.candidate {
        if candidate == cycle.my_name() {
            return check_as_candidate(cycle, request).await;
        }
        if can_candidate_lead(cycle, request, candidate).await {
            if !is_leaderless_for_ttl(cycle) {
                return Err(ElectionRefusal::CandidateIsHealthy(candidate.clone()));
            }
            let why = format!("{candidate} did not take over within a ttl");
            cycle.add_reason(Rule::RequestedCandidate, why);
            return compare_with_peers(cycle, None).await;
        }
    }
    if request.leader.as_ref() == Some(cycle.my_name()) {
        return check_as_former_leader(cycle).await;
    }
    compare_with_peers(cycle, Some(request)).await
}

/// Checks the member that the request names. Its position is compared only by the votes of a switchover.
async fn check_as_candidate(
    cycle: &mut Cycle<'_>,
    request: &Failover,
) -> Result<(), ElectionRefusal> {
    let mine = match &cycle.pg.server {
        ServerStatus::Standby(standby) => standby.timeline,
        ServerStatus::Primary { .. } => return Ok(()),
        // In a pause this has not been checked before.
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
            return Err(ElectionRefusal::NotRunning);
        }
    };
    // A promotion from an old timeline creates a second timeline with the same number. (INV-17)
    let required = eligibility::required_timeline(&cycle.settings, &cycle.view);
    if let Some(cluster) = required.filter(|cluster| mine < *cluster) {
        withdraw_candidacy(cycle).await;
        return Err(ElectionRefusal::OldTimeline { mine, cluster });
    }
    if !cycle.settings.pause || request.leader.is_some() {
        check_last_leader_demoted(cycle).await?;
    }
    // A switchover promises that no commit is lost, also in a pause.
    if request.leader.is_some() {
        check_switchover_votes(cycle).await?;
    }
    check_failsafe_primaries(cycle).await
}

/// True if the other member that the request names answers, and may lead. Its position does not count.
async fn can_candidate_lead(
    cycle: &mut Cycle<'_>,
    request: &Failover,
    candidate: &MemberName,
) -> bool {
    let criteria = CandidateCriteria {
        candidate: Some(candidate),
        site: None,
        lsn: Lsn(0),
        maximum_lag: u64::MAX,
        timeline: eligibility::required_timeline(&cycle.settings, &cycle.view),
        record: None,
        quorum: None,
        overrules_gate: request.leader.is_none(),
        accepts_unnamed: false,
    };
    // In a switchover the others do not wait for a candidate that `/sync` excludes.
    let may_race = request.leader.is_none()
        || sync_constraint(cycle).is_none_or(|constraint| constraint.record.names(candidate));
    let view = failsafe::eligible_members(cycle);
    if !may_race {
        return false;
    }
    let by = cycle.probe_deadline();
    request::find_candidate(cycle.ports, &view, None, criteria, by).await.candidate.is_some()
}

/// Checks the leader that the switchover has stopped. It leads again only if no other member does.
async fn check_as_former_leader(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    if is_leaderless_for_ttl(cycle) {
        cycle.add_reason(Rule::RequestedCandidate, "no other member took over within a ttl");
        return compare_with_peers(cycle, None).await;
    }
    let criteria = request::candidate_criteria(&cycle.settings, &cycle.view, None, Lsn(0));
    let criteria = CandidateCriteria { maximum_lag: u64::MAX, ..criteria };
    let view = failsafe::eligible_members(cycle);
    let (me, by) = (Some(cycle.my_name()), cycle.probe_deadline());
    if request::find_candidate(cycle.ports, &view, me, criteria, by).await.candidate.is_some() {
        return Err(ElectionRefusal::AskedToStop);
    }
    check_failsafe_primaries(cycle).await
}

/// Deletes a request that names this member, because a rule keeps it from leading that no waiting will change. Patroni
/// members would wait for a named candidate that answers, whatever its timeline; without the request they elect another
/// leader. In a pause they would not, so the request stays.
pub async fn withdraw_candidacy(cycle: &mut Cycle<'_>) {
    let me = cycle.my_name().clone();
    let names_me = cycle.view.pending_failover().is_some_and(|request| {
        request.value.candidate.as_ref() == Some(&me) && request.value.scheduled_at.is_none()
    });
    if !names_me || cycle.settings.pause {
        return;
    }
    let why = "the request that names me is withdrawn: I may not lead";
    cycle.add_reason(Rule::RequestedCandidate, why);
    let by = cycle.begin_write();
    if let Err(error) = request::clear(cycle.ports, &cycle.view, by).await {
        cycle.add_reason(Rule::RequestedCandidate, format!("/failover was not cleaned: {error}"));
    }
}

/// Asks the last leader whether it still runs as a primary, because a DCS can take the lock from a living primary. A
/// candidate that an operator chose asks as well. For a failover in a pause the operator is responsible. (INV-2)
async fn check_last_leader_demoted(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    let Some(view) = cycle.loop_state.last_leader_view.clone() else { return Ok(()) };
    let last = view.leader_name().filter(|name| *name != cycle.my_name());
    let url = last.and_then(|name| {
        let member = cycle.view.member(name).or_else(|| view.member(name));
        Some((name.clone(), member?.data.api_url.clone()?))
    });
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, url, by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)?;
    }
    Ok(())
}

/// Asks all members of `/failsafe` whether they are primaries, after a restart of this agent. The agent may have given
/// a promise before the restart, and an operator's request does not cancel that. Until the longest possible promise has
/// expired, every one of these members must answer that it is no primary.
async fn check_failsafe_primaries(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    if !failsafe::may_have_promised(cycle) {
        return Ok(());
    }
    let by = cycle.probe_deadline();
    let mut answers =
        peers::probe_members(cycle.ports, &cycle.view, failsafe::failsafe_members(cycle), by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)?;
        if let Err(why) = probe.running() {
            return Err(ElectionRefusal::MayHavePromised { peer, why: why.to_owned() });
        }
    }
    Ok(())
}
