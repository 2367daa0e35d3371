//! Election: no member owns the leader lock, and this member decides whether to acquire it.
//!
//! ```text
//!  who may lead       candidacy   the member's own state, and the right of a running primary
//!                     requested   an operator has asked for a switchover or a failover
//!                     votes       the proof that it has every confirmed commit
//!  who is preferred   comparison  the answers of the others: timeline, position, fitness, site, priority
//!  the race           race        the request for the lock, and the first steps of the winner
//! ```
//! Each member decides for itself, and several may ask for the lock: the DCS gives it to one. [`ElectionRefusal`] has
//! every reason not to ask. `rules/eligibility.rs` judges a single answer, for the forecasts too, and
//! `rules/standing.rs` says which refusals the members that run Patroni have to be told.

mod candidacy;
mod comparison;
mod race;
mod requested;
mod votes;

pub use race::acquire_lock;
pub use requested::check_request;

use crate::context::Cycle;
use crate::cycle::{follower, promotion_checks, remedies, restore_undo, standby_cluster};
use crate::decision::{Decision, DemotionCause};
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::schedule::ScheduleState;
use crate::rules::{race_backoff, standing};
use crate::sync::detachment;
use hathi_dcs::Millis;
use hathi_model::advice::RACE_REFUSED;
use hathi_model::effects::PgError;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::Standing;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Acquires the leader lock if this member is the healthiest. PostgreSQL runs here, and no member owns the lock.
pub async fn run_election(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) =
        restore_undo::postpone_election(cycle).await.or_else(|| postpone_race(cycle))
    {
        return decision;
    }
    match detachment::detach(cycle).await {
        Some(Ok(decision)) => return decision,
        Some(Err(PgError::Hung)) => return remedies::kill_standby(cycle),
        Some(Err(_)) | None => {}
    }
    let verdict = candidacy::check(cycle).await;
    cycle.loop_state.election.standing = standing_after(cycle, &verdict);
    if let Err(refusal) = verdict {
        return on_refusal(cycle, &refusal).await;
    }
    let is_detachment_waived =
        promotion_checks::is_overruled(cycle) || is_leaderless_for_ttl(cycle);
    if let Err(why) = detachment::check_before_race(cycle, is_detachment_waived).await {
        cycle.add_failure(Rule::NotDetached, why);
        let at = next_attempt_at(cycle);
        return Decision::line("postponing the leader race until the standbys have detached")
            .again_at(at);
    }
    if !race::is_view_unchanged(cycle).await {
        cycle.add_reason(Rule::Race, "the cluster went on while I asked the others");
        let at = cycle.now();
        return Decision::line("looking again before the leader race").again_at(at);
    }
    acquire_lock(cycle).await
}

/// Returns what the members that run Patroni are to make of this one. A refusal in the first `loop_wait` without a leader
/// does not count: it may end, and the winner would then lack this member's WAL for nothing.
fn standing_after(cycle: &Cycle<'_>, verdict: &Result<(), ElectionRefusal>) -> Standing {
    let is_overdue = (cycle.loop_state.switchover.unlocked_at)
        .is_some_and(|at| cycle.now().since(at) >= cycle.settings.timing.loop_wait_ms());
    let (Err(why), ServerStatus::Standby(standby), true) = (verdict, &cycle.pg.server, is_overdue)
    else {
        return Standing::Candidate;
    };
    let (me, constraint) = (cycle.my_name(), votes::sync_constraint(cycle));
    let is_vote_needed = constraint.is_some_and(|it| it.record.quorum > 0 && it.record.names(me));
    standing::after_refusal(why, me, standby, &cycle.view, is_vote_needed)
}

/// Postpones the election on a standby. An operator's request is not postponed, with or without a candidate, because
/// the former leader was asked to stop. A primary does not wait either.
fn postpone_race(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let backoff_ms = u64::from(cycle.settings.primary_race_backoff) * 1000;
    let ServerStatus::Standby(standby) = cycle.pg.server.clone() else { return None };
    let request = cycle.view.pending_failover().map(|request| request.value.clone());
    let is_requested = request.is_some_and(|request| {
        let due = |at| match cycle.schedule_state(at) {
            ScheduleState::Now => true,
            ScheduleState::Later(_) | ScheduleState::Stale | ScheduleState::Paused => false,
        };
        request.candidate.is_some() || request.scheduled_at.as_ref().is_none_or(due)
    });
    if backoff_ms == 0 || is_requested || cycle.settings.standby_cluster.is_some() {
        return None;
    }
    let now = cycle.now();
    let leaderless = cycle.loop_state.election.observe_leaderless(&standby, now);
    let wait_ms = race_backoff::remaining_backoff_ms(
        leaderless,
        backoff_ms,
        cycle.settings.timing.loop_wait_ms(),
    )?;
    cycle.add_reason(Rule::RaceBackoff, format!("the race waits for {wait_ms} ms"));
    let line = "postponing the leader race: primary_race_backoff";
    Some(Decision::line(line).again_at(now.plus(wait_ms)))
}

/// Demotes a primary that may not lead. A standby keeps its upstream unless it has detached, because the former leader
/// may live and take its lock back.
async fn on_refusal(cycle: &mut Cycle<'_>, why: &ElectionRefusal) -> Decision {
    cycle.add_reason(why.rule(), why.to_string());
    if cycle.pg.may_become_primary() && !is_mutated(Mutation::KeepAfterLoss) {
        let line = format!("demoting self: {why}");
        return Decision::demote(line, DemotionCause::NoLock);
    }
    let at = next_attempt_at(cycle);
    if cycle.settings.standby_cluster.is_some() && !cycle.pg.is_primary {
        return standby_cluster::follow_without_leader(cycle).await.again_at(at);
    }
    let line = format!("{RACE_REFUSED} i am not the healthiest node: {why}");
    if cycle.loop_state.follower.may_follow_remote && !cycle.pg.is_primary {
        // What the remote primary writes from now on is not part of this cluster's history.
        let reason = (Rule::ClusterPromoted, "the cluster does not follow another one any more");
        return follower::stop_streaming(cycle, reason, Decision::line(line)).await.again_at(at);
    }
    Decision::line(line).again_at(at)
}

/// Returns when a member that may not lead asks again. Positions still move while the standbys detach, so the first
/// attempts after that come soon.
fn next_attempt_at(cycle: &Cycle<'_>) -> Millis {
    let now = cycle.now();
    now.plus(cycle.loop_state.detach.detached_at.map_or(1_000, |at| (now.since(at) / 4).min(1_000)))
}

/// True if there has been no leader for more than a ttl. A requested or preferred member has had that long, and
/// something that only it can see prevents it. No operator has asked for a cluster without a leader.
fn is_leaderless_for_ttl(cycle: &mut Cycle<'_>) -> bool {
    let ttl_ms = cycle.settings.timing.ttl_ms();
    is_leaderless_for(cycle, ttl_ms)
}

fn is_leaderless_for(cycle: &mut Cycle<'_>, limit_ms: u64) -> bool {
    let ServerStatus::Standby(standby) = cycle.pg.server.clone() else { return false };
    let leaderless = cycle.loop_state.election.observe_leaderless(&standby, cycle.now());
    leaderless.for_ms > limit_ms
}
