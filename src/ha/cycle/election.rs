//! Election: no member owns the leader lock, and this member decides whether to acquire it.

use crate::context::Cycle;
use crate::cycle::leader::{detect_missing_promotion_checkpoint, enforce_primary};
use crate::cycle::{promotion_checks, restore_undo, rewind, standby_cluster};
use crate::decision::{Decision, DemotionCause};
use crate::freshness;
use crate::rules::election_votes::{Proof, SyncConstraint, VoteCount};
use crate::rules::eligibility::{Ineligible, LocalCandidate, RaceCriteria};
use crate::rules::fencing::DemotionMargins;
use crate::rules::leader_trace::{LeaderTrace, find_leader_trace};
use crate::rules::schedule::ScheduleState;
use crate::rules::sites::SitePreference;
use crate::rules::sync::active_record;
use crate::rules::timeline_history::{SWITCHOVER, election_cause};
use crate::rules::{backlog, config_source, eligibility, lineage, race_backoff, timeline_origin};
use crate::switchover::request;
use crate::sync::detachment;
use crate::{failsafe, peers};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use hathi_dcs::{
    ClusterView, DcsError, Expect, Failover, Fitness, Lsn, MemberName, Millis, Timeline, Unfit,
};
use hathi_model::advice::RACE_REFUSED;
use hathi_model::decision::Lock;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::Probe;
use hathi_model::task::Task;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{FollowChange, Upstream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Time limit in milliseconds for a change of the upstream.
const FOLLOW_LIMIT_MS: u64 = 2_000;

/// Acquires the leader lock if this member is the healthiest. PostgreSQL runs here, and no member owns the lock.
pub async fn run_election(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) =
        restore_undo::postpone_election(cycle).await.or_else(|| postpone_race(cycle))
    {
        return decision;
    }
    if let Some(decision) = detachment::detach(cycle).await {
        return decision;
    }
    if let Err((rule, why)) = check_eligibility(cycle).await {
        cycle.add_reason(rule, why.clone());
        return on_race_refused(cycle, &why).await;
    }
    let is_detachment_waived =
        promotion_checks::is_overruled(cycle) || is_leaderless_for_ttl(cycle);
    if let Err(why) = detachment::check_before_race(cycle, is_detachment_waived).await {
        cycle.add_failure("HA-411", why);
        let at = next_attempt_at(cycle);
        return Decision::line("postponing the leader race until the standbys have detached")
            .again_at(at);
    }
    if !is_view_unchanged(cycle).await {
        cycle.add_reason("HA-080", "the cluster went on while I asked the others");
        let at = cycle.now();
        return Decision::line("looking again before the leader race").again_at(at);
    }
    acquire_lock(cycle).await
}

/// Returns when a member that may not lead asks again. Positions still move while the standbys detach, so the first
/// attempts after that come soon.
fn next_attempt_at(cycle: &Cycle<'_>) -> Millis {
    let now = cycle.now();
    now.plus(cycle.loop_state.detach.detached_at.map_or(1_000, |at| (now.since(at) / 4).min(1_000)))
}

/// Acquires the leader lock, and becomes the leader if that succeeds.
pub async fn acquire_lock(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    let margin_ms = DemotionMargins::of(cycle.settings.timing).immediate;
    let stop_at = cycle.lease.guarded_until(cycle.now()).map(|until| until.minus(margin_ms));
    if cycle.pg.is_primary && !cycle.settings.pause && stop_at.is_some_and(|at| cycle.now() >= at) {
        let why = "the lock did not come back before the end of my last lease";
        cycle.add_reason("HA-304", why);
        return on_race_refused(cycle, why).await;
    }
    // From here on this member gives no failsafe promise; one that it gave a moment ago is kept.
    if !cycle.ports.promises.suspend_promises(cycle.now()) {
        cycle.add_reason("HA-103", "I promised a primary without the DCS not to run for leader");
        let at = cycle.now().plus(1_000);
        return Decision::line("not racing: another member goes on as the leader").again_at(at);
    }
    let by = cycle.dcs_deadline();
    cycle.loop_state.election.race_view = Some(cycle.view.clone());
    let scheduled_at = cycle.view.pending_failover().and_then(|it| it.value.scheduled_at);
    let is_due = scheduled_at.is_some_and(|at| cycle.schedule_state(&at) == ScheduleState::Now);
    let cause =
        election_cause(&cycle.view, is_due, cycle.loop_state.detach.silent_primary.as_ref());
    cycle.loop_state.election.was_switchover = cause == SWITCHOVER;
    let read_at = cycle.observed_at.dcs_requested;
    let unlocked_at = cycle.loop_state.switchover.unlocked_at.map_or(read_at, |at| at.min(read_at));
    let takeover_start = (cycle.view.status.optime, unlocked_at);
    match cycle.lease.acquire(cycle.ports, by).await {
        Ok(()) => {
            let is_standby = cycle.is_standby_cluster();
            cycle.loop_state.switchover.on_lock_acquired((!is_standby).then_some(takeover_start));
            cycle.loop_state.leader.election_cause =
                (!is_standby && !cycle.pg.is_primary).then(|| cause.to_owned());
            on_lock_acquired(cycle).await
        }
        Err(_) if is_mutated(Mutation::PromoteWithoutLock) => {
            Decision::task("promoted without lock", Task::Promote)
        }
        Err(DcsError::NotOwner { holder }) => {
            let holder = holder.as_ref().map_or("another member", MemberName::as_str);
            cycle.add_reason("HA-081", format!("{holder} was faster"));
            let at = cycle.now();
            Decision::line("following the new leader, which acquired the lock first").again_at(at)
        }
        Err(error) => {
            // This member may own the lock now: the next cycle asks.
            cycle.add_reason("HA-080", format!("the race has no known outcome: {error}"));
            cycle.lock = Lock::Unseen { until: None };
            let at = cycle.now().plus(200);
            Decision::line("the leader race has no known outcome").again_at(at)
        }
    }
}

/// A view older than this is read again before the lock is acquired.
const MAX_VIEW_AGE_MS: u64 = 100;

/// Reads the DCS again if asking the members took long, which is up to two seconds. Checks that no member led
/// meanwhile, and that the request and the voters of this election are the same. (INV-8, INV-17)
async fn is_view_unchanged(cycle: &mut Cycle<'_>) -> bool {
    if cycle.now().since(cycle.observed_at.dcs_requested) <= MAX_VIEW_AGE_MS {
        return true;
    }
    let before = cycle.view.clone();
    cycle.reload_view().await
        && cycle.view.leader.is_none()
        && find_leader_trace(&before, &cycle.view).is_none()
        && cycle.view.failover == before.failover
        && cycle.view.sync == before.sync
}

/// Clears the request that led to this election, and makes PostgreSQL the primary.
async fn on_lock_acquired(cycle: &mut Cycle<'_>) -> Decision {
    cycle.add_reason("HA-080", "acquired the leader key");
    // In a standby cluster `/sync` bound no member; before a promotion it has to.
    let record = cycle.view.sync.as_ref().filter(|_| !cycle.is_standby_cluster());
    cycle.loop_state.sync.on_lock_acquired(record.map(|sync| sync.version));
    cycle.lock = cycle.confirmed_lock();
    cycle.loop_state.gate.is_admitted = true;
    // The answers of the members may be old, if this process or the DCS stood still.
    let is_view_old = cycle.now().since(cycle.observed_at.dcs_requested)
        > freshness::max_age_ms(cycle.settings.timing);
    let is_read = if cycle.pg.is_primary {
        !is_view_old || cycle.reload_view().await
    } else {
        // Both at once, because no member accepts writes meanwhile.
        let clearing = clear_request(cycle);
        futures::join!(cycle.reload_view(), clearing).0
    };
    if !is_read {
        let at = cycle.now();
        return Decision::line("acquired the leader lock, and the DCS cannot be read now")
            .again_at(at);
    }
    // A late write of `/status` may be this primary's own.
    let has_history_changed = |race_view: &Arc<ClusterView>| {
        find_leader_trace(race_view, &cycle.view) == Some(LeaderTrace::History)
    };
    if cycle.pg.is_primary
        && !cycle.settings.pause
        && cycle.loop_state.election.race_view.as_ref().is_some_and(has_history_changed)
    {
        cycle.add_reason("HA-325", "another member led while this primary waited for the lock");
        let line = "demoting self: the cluster went on without me";
        return Decision::demote(line, DemotionCause::Superseded);
    }
    if cycle.pg.is_primary {
        // A promotion confirms the lock first, and a running primary would write the records of its successor. (INV-12)
        if cycle.has_lock_ended() {
            cycle.add_reason("HA-305", "the lock has ended since it was acquired");
            cycle.lock = Lock::Unseen { until: None };
            return Decision::line("looking again: the leader lock has ended")
                .again_at(cycle.now());
        }
        clear_request(cycle).await;
    }
    if cycle.is_standby_cluster() {
        return standby_cluster::run_standby_leader(cycle).await;
    }
    detect_missing_promotion_checkpoint(cycle).await;
    enforce_primary(cycle).await
}

/// Clears the request by which this member was elected. A newer one stays: the next cycle handles it.
fn clear_request(cycle: &mut Cycle<'_>) -> BoxFuture<'static, ()> {
    let Some(stored) = cycle.view.pending_failover().cloned() else {
        return std::future::ready(()).boxed();
    };
    let (dcs, by) = (cycle.ports.dcs.clone(), cycle.begin_write());
    let request = stored.value;
    // In pause the candidate is remembered until it is a primary.
    let remainder =
        if cycle.settings.pause && request.leader.is_some() && request.candidate.is_some() {
            Failover { leader: None, ..request }
        } else {
            Failover::default()
        };
    async move {
        let _ = dcs.write_failover(&remainder, Expect::Version(stored.version), by).await;
    }
    .boxed()
}

/// Demotes a primary that may not lead. A standby keeps its upstream unless it has detached, because the former leader
/// may live and take its lock back.
async fn on_race_refused(cycle: &mut Cycle<'_>, why: &str) -> Decision {
    if cycle.pg.is_primary && !is_mutated(Mutation::KeepAfterLoss) {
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
        let reason = ("HA-113", "the cluster does not follow another one any more");
        return crate::cycle::follower::stop_streaming(cycle, reason, Decision::line(line))
            .await
            .again_at(at);
    }
    Decision::line(line).again_at(at)
}

/// The rule that keeps a member from leading, and the reason in words.
pub type RaceRefusal = (&'static str, String);

/// Checks whether this member may lead. The first rule that forbids it decides.
async fn check_eligibility(cycle: &mut Cycle<'_>) -> Result<(), RaceRefusal> {
    let now = cycle.now();
    let ttl = cycle.settings.timing.ttl_ms();
    if cycle.loop_state.election.is_abstaining(now, ttl) {
        return Err(("HA-083", "I released the leader lock a moment ago".into()));
    }
    // Only a fault of its machine keeps a running primary from the lock.
    let is_standby = matches!(cycle.pg.server, ServerStatus::Standby(_));
    let is_of_machine = |it| matches!(it, Unfit::Guard | Unfit::Watchdog | Unfit::DiskTimeout);
    check_fitness(cycle, |it| is_of_machine(it) || is_standby && it == Unfit::Configuration)
        .await?;
    let cluster_timeline = cycle.view.history.cluster_timeline();
    match &cycle.pg.server {
        ServerStatus::Primary { .. } if !is_named_in_sync(cycle) => {
            // The members that `/sync` names may have confirmed commits that this primary does not
            // have.
            let why = "a primary that /sync does not name".to_owned();
            return Err(("HA-094", why));
        }
        ServerStatus::Primary { timeline, .. } => {
            if is_mutated(Mutation::StalePrimaryRaces) {
                return Ok(());
            }
            let timeline = *timeline;
            let Some(cluster) = cluster_timeline.filter(|cluster| timeline < *cluster) else {
                // `/history` is not enough: an etcd leader that continues after a standstill ends every lease, also
                // that of a new leader whose row is still missing.
                return promotion_checks::check_running_server(cycle)
                    .await
                    .map_or(Ok(()), |why| Err(("HA-087", why)));
            };
            let why = format!("my timeline {timeline} is older than the cluster's {cluster}");
            return Err(("HA-087", why));
        }
        ServerStatus::Standby(_) => {}
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
            return Err(("HA-085", "PostgreSQL does not answer here".into()));
        }
    }
    promotion_checks::check_lineage(cycle).await;
    let is_overruled = promotion_checks::is_overruled(cycle);
    check_fitness(cycle, |it| !is_overruled || Fitness::from(it).overruled().has(it)).await?;
    if failsafe::is_self_outside_map(cycle) {
        withdraw_candidacy(cycle).await;
        return Err(("HA-092", "I am not in /failsafe".into()));
    }
    if let Some(verdict) = super::outdated_dcs::check_candidate(cycle).await {
        return verdict;
    }
    match cycle.view.pending_failover().map(|stored| stored.value.clone()) {
        Some(request) => check_manual_race(cycle, &request).await,
        None => compare_with_peers(cycle, None).await,
    }
}

/// Checks this member's own reasons against leading, as far as they count.
async fn check_fitness(
    cycle: &mut Cycle<'_>,
    counts: impl Fn(Unfit) -> bool,
) -> Result<(), RaceRefusal> {
    let mut exclusions = cycle.assess_fitness().exclusions.into_iter();
    let Some(exclusion) = exclusions.find(|it| counts(it.reason)) else { return Ok(()) };
    withdraw_candidacy(cycle).await;
    Err((exclusion.rule, exclusion.evidence))
}

/// True if `/sync` names this member, or there is no `/sync` that binds this election.
fn is_named_in_sync(cycle: &Cycle<'_>) -> bool {
    let record = match config_source::unknown_reason(&cycle.settings, &cycle.view) {
        // Without the configuration only `/sync` shows whether the cluster is synchronous.
        Some(_) => cycle.view.sync.as_ref().filter(|sync| sync.value.leader.is_some()),
        None => active_record(&cycle.settings, &cycle.view),
    };
    record.is_none_or(|sync| sync.value.names(cycle.my_name()))
}

/// The `/sync` that binds this election, if there is one.
fn sync_constraint(cycle: &Cycle<'_>) -> Option<SyncConstraint> {
    SyncConstraint::of(&cycle.settings, &cycle.view)
}

/// Checks whether this member may lead when an operator requested a switchover or failover and there is no leader.
pub async fn check_manual_race(
    cycle: &mut Cycle<'_>,
    request: &Failover,
) -> Result<(), RaceRefusal> {
    if let Some(at) = &request.scheduled_at {
        match cycle.schedule_state(at) {
            ScheduleState::Now => {}
            // Too early or too late: the request decides nothing.
            ScheduleState::Later(_) | ScheduleState::Stale | ScheduleState::Paused => {
                return compare_with_peers(cycle, None).await;
            }
        }
    }
    if request.leader.is_some() && !is_named_in_sync(cycle) {
        if !cycle.settings.pause && is_leaderless_for_ttl(cycle) {
            // The synchronous members have had their time, so the request excludes no member any more.
            return compare_with_peers(cycle, None).await;
        }
        return Err(("HA-090", "a switchover, and I am not among the synchronous members".into()));
    }
    // A promotion from an old timeline creates a second timeline with the same number. (INV-17)
    let timeline = eligibility::required_timeline(&cycle.settings, &cycle.view);
    if let Some(candidate) = &request.candidate {
        if candidate == cycle.my_name() {
            let standby = match &cycle.pg.server {
                ServerStatus::Standby(standby) => standby,
                ServerStatus::Primary { .. } => return Ok(()),
                // In a pause this has not been checked before.
                ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                    return Err(("HA-085", "PostgreSQL does not answer here".into()));
                }
            };
            if let Some(timeline) = timeline.filter(|it| standby.timeline < *it) {
                let mine = standby.timeline;
                let why = format!("my timeline {mine} is behind the cluster's {timeline}");
                withdraw_candidacy(cycle).await;
                return Err(("HA-075", why));
            }
            if !cycle.settings.pause || request.leader.is_some() {
                check_last_leader_demoted(cycle).await?;
            }
            // A switchover promises that no commit is lost, also in a pause.
            if request.leader.is_some() {
                check_switchover_votes(cycle).await?;
            }
            return check_failsafe_primaries(cycle).await;
        }
        let criteria = request::CandidateCriteria {
            candidate: Some(candidate),
            site: None,
            lsn: Lsn(0),
            maximum_lag: u64::MAX,
            timeline,
            record: None,
            quorum: None,
            overrules_gate: request.leader.is_none(),
            accepts_unnamed: false,
        };
        // In a switchover the others do not wait for a candidate that `/sync` excludes.
        let may_race = request.leader.is_none()
            || sync_constraint(cycle).is_none_or(|constraint| constraint.record.names(candidate));
        let view = failsafe::eligible_members(cycle);
        if may_race
            && request::find_candidate(cycle.ports, &view, None, criteria, cycle.probe_deadline())
                .await
                .candidate
                .is_some()
        {
            if !is_leaderless_for_ttl(cycle) {
                return Err(("HA-075", format!("{candidate} was asked to lead and is healthy")));
            }
            cycle.add_reason("HA-075", format!("{candidate} did not take over within a ttl"));
            return compare_with_peers(cycle, None).await;
        }
    }
    if request.leader.as_ref() == Some(cycle.my_name()) {
        let me = cycle.my_name().clone();
        if is_leaderless_for_ttl(cycle) {
            cycle.add_reason("HA-075", "no other member took over within a ttl");
            return compare_with_peers(cycle, None).await;
        }
        let criteria = request::CandidateCriteria {
            lsn: Lsn(0),
            maximum_lag: u64::MAX,
            timeline,
            ..request::candidate_criteria(&cycle.settings, &cycle.view, None, Lsn(0))
        };
        let view = failsafe::eligible_members(cycle);
        let search = request::find_candidate(
            cycle.ports,
            &view,
            Some(&me),
            criteria,
            cycle.probe_deadline(),
        )
        .await;
        if search.candidate.is_some() {
            return Err(("HA-075", "another member can lead, and I was asked to stop".into()));
        }
        return check_failsafe_primaries(cycle).await;
    }
    compare_with_peers(cycle, Some(request)).await
}

/// True if there has been no leader for more than a ttl. The requested candidate had that long, and something that only
/// the candidate can see prevented it. An operator did not ask for a cluster without a leader.
fn is_leaderless_for_ttl(cycle: &mut Cycle<'_>) -> bool {
    let ttl_ms = cycle.settings.timing.ttl_ms();
    is_leaderless_for(cycle, ttl_ms)
}

fn is_leaderless_for(cycle: &mut Cycle<'_>, limit_ms: u64) -> bool {
    let ServerStatus::Standby(standby) = cycle.pg.server.clone() else { return false };
    let leaderless = cycle.loop_state.election.observe_leaderless(&standby, cycle.now());
    leaderless.for_ms > limit_ms
}

/// Deletes a request that names this member, because a rule keeps it from leading that no waiting will change. Patroni
/// members would wait for a named candidate that answers, whatever its timeline; without the request they elect another
/// leader. In a pause they would not, so the request stays.
async fn withdraw_candidacy(cycle: &mut Cycle<'_>) {
    let me = cycle.my_name().clone();
    let names_me = cycle.view.pending_failover().is_some_and(|request| {
        request.value.candidate.as_ref() == Some(&me) && request.value.scheduled_at.is_none()
    });
    if !names_me || cycle.settings.pause {
        return;
    }
    cycle.add_reason("HA-075", "the request that names me is withdrawn: I may not lead");
    let by = cycle.begin_write();
    if let Err(error) = request::clear(cycle.ports, &cycle.view, by).await {
        cycle.add_reason("HA-075", format!("/failover was not cleaned: {error}"));
    }
}

/// Asks the last leader whether it still runs as a primary, because a DCS can take the lock from a living primary. A
/// candidate that an operator chose asks as well. For a failover in a pause the operator is responsible. (INV-2)
async fn check_last_leader_demoted(cycle: &mut Cycle<'_>) -> Result<(), RaceRefusal> {
    let Some(view) = cycle.loop_state.last_leader_view.clone() else { return Ok(()) };
    let last = view.leader_name().filter(|name| *name != cycle.my_name());
    let url = last.and_then(|name| {
        let member = cycle.view.member(name).or_else(|| view.member(name));
        Some((name.clone(), member?.data.api_url.clone()?))
    });
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, url, by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)
            .map_err(|ineligible| (ineligible.rule(), ineligible.to_string()))?;
    }
    Ok(())
}

/// Asks all members of `/failsafe` whether they are primaries, after a restart of this agent. The agent may have given
/// a promise before the restart, and an operator's request does not cancel that. Until the longest possible promise has
/// expired, every one of these members must answer that it is no primary.
async fn check_failsafe_primaries(cycle: &mut Cycle<'_>) -> Result<(), RaceRefusal> {
    if !failsafe::may_have_promised(cycle) {
        return Ok(());
    }
    let by = cycle.probe_deadline();
    let mut answers =
        peers::probe_members(cycle.ports, &cycle.view, failsafe::failsafe_members(cycle), by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)
            .map_err(|ineligible| (ineligible.rule(), ineligible.to_string()))?;
        if let Err(why) = probe.running() {
            return Err(unreachable_failsafe_member(&peer, why));
        }
    }
    Ok(())
}

fn unreachable_failsafe_member(peer: &MemberName, why: &str) -> RaceRefusal {
    ("HA-323", format!("{peer} may go on by a promise from before my restart: {why}"))
}

/// Returns this member at the position of a peer that is ahead, if it has that much WAL by now, and
/// otherwise as it was. Its own position is older than the peer's answer. If a former leader still
/// sends WAL, each of two members would find the other one ahead, and none would lead. What this member
/// has beyond the answer does not count, because the peer may have it, too.
///
/// A synchronous cluster waits until the WAL ends: after its answer the peer may confirm more commits.
///
/// The position of the replay is renewed for the same reason.
async fn refresh_own_position(
    cycle: &mut Cycle<'_>,
    me: &LocalCandidate,
    lsn: Lsn,
) -> LocalCandidate {
    let ServerStatus::Standby(before) = cycle.pg.server.clone() else { return me.clone() };
    cycle.observe_again().await;
    match &cycle.pg.server {
        ServerStatus::Standby(now) if now.timeline == before.timeline && now.lsn() >= lsn => {
            LocalCandidate { lsn, replayed: me.replayed.and(now.replayed), ..me.clone() }
        }
        ServerStatus::Standby(_)
        | ServerStatus::Primary { .. }
        | ServerStatus::Down
        | ServerStatus::Starting
        | ServerStatus::Unresponsive(_) => me.clone(),
    }
}

/// Number of races in a row, about a second apart, that a member with a proof still leaves to a better one after a ttl
/// without a leader.
const RACES_TO_YIELD: u32 = 5;
/// Time in milliseconds for which an updated member goes first. A longer wait would cost more than the second
/// switchover.
const UPDATED_FIRST_MS: u64 = 900;
/// Time in milliseconds for which a member that has replayed more goes first. It may need that long to detach, and it
/// may be unable to lead for a reason that its answer does not show.
const REPLAYED_FIRST_MS: u64 = 3_000;
/// Time in milliseconds for which a member that is fit to take over goes first. It may run Patroni, and wait for this
/// one because of a priority.
const FIT_FIRST_MS: u64 = 5_000;

/// Compares this member with all others, which are asked at the same time. The first answer that forbids this member to
/// lead decides.
async fn compare_with_peers(
    cycle: &mut Cycle<'_>,
    request: Option<&Failover>,
) -> Result<(), RaceRefusal> {
    // Every automatic election comes here, also one beside a request that is not due or has failed.
    if request.is_none() && cycle.settings.pause_is_unclear {
        let why =
            "pause in /config is neither on nor off: without an operator no member is promoted";
        return Err(("CFG-495", why.into()));
    }
    let mut criteria = RaceCriteria::of(&cycle.settings, &cycle.view);
    let lag_limit = criteria.leader_lsn_and_lag.filter(|_| request.is_none());
    criteria.leader_lsn_and_lag = lag_limit.filter(|_| !criteria.do_votes_decide);
    let constraint = criteria.constraint.clone();
    let mut me = local_candidate(cycle)?;
    set_preferences(cycle, request, &mut me, &mut criteria);
    // The better member may be cut off from the DCS, or may run Patroni and refuse.
    let is_overdue = criteria.do_votes_decide && is_leaderless_for_ttl(cycle);
    let yielded_races = std::mem::take(&mut cycle.loop_state.election.yielded_races);
    let refusal = |ineligible: Ineligible| (ineligible.rule(), ineligible.to_string());
    eligibility::check_self(&me, &criteria).map_err(refusal)?;
    if is_mutated(Mutation::RaceAsksNoMember) {
        return Ok(());
    }
    let failsafe_map = failsafe::failsafe_members(cycle);
    let may_have_promised = failsafe::may_have_promised(cycle);
    let must_answer = |name: &MemberName| may_have_promised && failsafe_map.contains_key(name);
    let AskedPeers { members, compared, mut awaited } =
        choose_peers(cycle, request, constraint.as_ref(), must_answer);
    let has_votes = |count: Option<&VoteCount>| {
        constraint
            .as_ref()
            .zip(count)
            .is_some_and(|(it, count)| it.verdict(count) == Ok(Proof::Voters))
    };
    let report_wait_ms =
        constraint.as_ref().filter(|_| request.is_none()).and_then(|_| report_wait_ms(cycle));
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, members, by);
    let mut count = constraint.as_ref().map(|it| it.count(cycle.my_name(), &me, &cycle.view));
    let mut passed_over = None;
    while !(awaited.is_empty() && has_votes(count.as_ref()))
        && let Some((peer, probe)) = answers.next().await
    {
        awaited.remove(&peer);
        if compared.contains(&peer) {
            match check_candidate(cycle, &me, &criteria, &peer, &probe).await {
                Err(why) if is_overdue && why.is_preference() => passed_over = Some(why),
                checked => checked.map_err(refusal)?,
            }
        } else {
            eligibility::check_no_newer_leader(me.timeline, &peer, &probe).map_err(refusal)?;
        }
        if let Some(wait_ms) = report_wait_ms
            && let Ok(status) = probe.running()
            && !status.is_diverged
            && status.timeline == Some(me.timeline)
            && status.lsn > me.lsn
        {
            let why = format!(
                "{peer} is ahead of me, and gets up to {} s to report that /sync is outdated",
                wait_ms / 1000
            );
            return Err(("HA-451", why));
        }
        // The peer's position counts as a vote whether or not the peer may win.
        if let (Some(constraint), Some(count)) = (&constraint, &mut count)
            && (constraint.record.names(&peer) || failsafe_map.contains_key(&peer))
        {
            constraint.add(count, &me, &peer, &probe);
        }
        if let Err(why) = probe.running()
            && must_answer(&peer)
        {
            return Err(unreachable_failsafe_member(&peer, why));
        }
    }
    if let (Some(constraint), Some(count)) = (&constraint, &count) {
        match (check_votes(cycle, constraint, count).await?, passed_over) {
            (Proof::Voters, None) => {}
            // Yield a few more rounds: the preferred member may just have become eligible.
            (Proof::Voters, Some(why)) if yielded_races < RACES_TO_YIELD => {
                cycle.loop_state.election.yielded_races = yielded_races + 1;
                return Err(refusal(why));
            }
            (Proof::Voters, Some(why)) => {
                cycle.add_reason("HA-466", format!("{why}, but no member has led for a ttl"));
            }
            (Proof::Leader, Some(why @ Ineligible::Behind { .. })) => return Err(refusal(why)),
            (Proof::Leader, Some(_) | None) => {
                let leader_lsn_and_lag = lag_limit.filter(|_| may_be_own_status(cycle, &me));
                let criteria = RaceCriteria { leader_lsn_and_lag, ..criteria };
                eligibility::check_self(&me, &criteria).map_err(refusal)?;
            }
        }
    }
    cycle.add_reason("HA-095", format!("I am the healthiest at {}", me.lsn));
    Ok(())
}

/// Returns for how many milliseconds from the start of the election an agent that was away passes no member with more
/// WAL. It cannot tell that `/sync` is from a backup, and the members that can may need one more cycle to reach the
/// DCS. `None`: it has watched the last leader go, or that time is over.
fn report_wait_ms(cycle: &mut Cycle<'_>) -> Option<u64> {
    let (timing, state) = (cycle.settings.timing, &cycle.loop_state);
    // An agent whose reads succeed has a new view within this time.
    let wait_ms = timing.retry_timeout_ms() + timing.loop_wait_ms();
    let was_away = state.last_leader_view.as_ref().is_none_or(|view| view.is_unlocked())
        || state.election.longest_gap_ms > wait_ms;
    (was_away && !is_leaderless_for(cycle, wait_ms)).then_some(wait_ms)
}

/// Sets who goes first among the members that may lead. No commit depends on that, and each preference here ends after
/// a while, because the preferred member may never take the lock.
fn set_preferences(
    cycle: &mut Cycle<'_>,
    request: Option<&Failover>,
    me: &mut LocalCandidate,
    criteria: &mut RaceCriteria,
) {
    let has_backlog = backlog::behind(me.replayed, Some(me.lsn)).is_some();
    if has_backlog && is_leaderless_for(cycle, REPLAYED_FIRST_MS) {
        me.replayed = None;
    }
    let backoff_ms = u64::from(cycle.settings.primary_race_backoff) * 1000;
    me.comes_last = me.comes_last && !is_leaderless_for(cycle, backoff_ms + FIT_FIRST_MS);
    criteria.sites = SitePreference::of(&cycle.view, request);
    // A member of the preferred site may answer, and yet be cut off from the DCS.
    if criteria.sites != SitePreference::default() && is_leaderless_for_ttl(cycle) {
        criteria.sites = SitePreference::default();
    }
    let Some(led) = cycle.loop_state.last_leader_view.clone() else { return };
    criteria.former_leader = criteria.former_leader.take().or_else(|| led.leader_name().cloned());
    let updated = eligibility::find_updated_members(cycle.my_name(), &led, &cycle.view);
    if !updated.is_empty() && !is_leaderless_for(cycle, UPDATED_FIRST_MS) {
        criteria.updated_members = updated;
    }
}

/// The members that an election asks.
struct AskedPeers {
    /// All of them, with the addresses of their REST API.
    members: BTreeMap<MemberName, String>,
    /// Those that may win.
    compared: BTreeSet<MemberName>,
    /// Those that are waited for even if the votes are complete.
    awaited: BTreeSet<MemberName>,
}

/// Chooses the members to ask. `must_answer`: that member may still be a primary by a promise of this one.
fn choose_peers(
    cycle: &Cycle<'_>,
    request: Option<&Failover>,
    constraint: Option<&SyncConstraint>,
    must_answer: impl Fn(&MemberName) -> bool,
) -> AskedPeers {
    let outgoing_leader = request.and_then(|request| request.leader.as_ref());
    let old_view = &cycle.loop_state.last_leader_view;
    let mut members = peers::known_members(cycle);
    // A silent primary would only be waited for. The detachment of its standbys makes its answer needless.
    if let Some(silent) = &cycle.loop_state.detach.silent_primary
        && constraint.is_some_and(|constraint| constraint.is_leader(silent))
        && !must_answer(silent)
    {
        members.remove(silent);
    }
    // The members whose position counts. Three kinds do not count: a leader that is to be replaced, members outside
    // `/sync`, and members outside `/failsafe`, which may not win and for which the others do not wait. All are asked
    // for their role and timeline: the DCS may have taken the lock from a leader before it began to stop.
    let has_record = |name: &MemberName| {
        old_view.iter().chain([&cycle.view]).any(|view| view.member(name).is_some())
    };
    let may_win = members.keys().filter(|name| {
        has_record(name)
            && constraint.is_none_or(|constraint| constraint.record.names(name))
            && !failsafe::is_outside_map(cycle, name)
            && outgoing_leader != Some(*name)
    });
    let compared: BTreeSet<MemberName> = may_win.cloned().collect();
    // A member that has fallen silent with the primary is asked, but waited for only if votes are missing. So is one
    // that the leader of a switchover has left out of `/sync`, as it does with a dead standby.
    let is_awaited = |name: &&MemberName| {
        let is_left_out = outgoing_leader.is_some_and(|leader| {
            constraint.is_some_and(|it| it.is_leader(leader) && !it.record.names(name))
        });
        !(is_left_out || cycle.loop_state.detach.silent_members.contains(*name))
            || must_answer(name)
    };
    let awaited: BTreeSet<MemberName> = members.keys().filter(is_awaited).cloned().collect();
    AskedPeers { members, compared, awaited }
}

/// Checks whether the answer of a member that may win excludes this one.
async fn check_candidate(
    cycle: &mut Cycle<'_>,
    me: &LocalCandidate,
    criteria: &RaceCriteria,
    peer: &MemberName,
    probe: &Probe,
) -> Result<(), Ineligible> {
    let checked = match eligibility::check_peer(me, criteria, peer, probe) {
        Err(Ineligible::Behind { lsn, .. }) if criteria.constraint.is_none() => {
            let me = refresh_own_position(cycle, me, lsn).await;
            eligibility::check_peer(&me, criteria, peer, probe)
        }
        Err(Ineligible::LessReplayed { .. }) => {
            let me = refresh_own_position(cycle, me, me.lsn).await;
            eligibility::check_peer(&me, criteria, peer, probe)
        }
        checked => checked,
    };
    checked?;
    eligibility::check_last_resort(cycle.my_name(), &cycle.view, criteria, peer, probe)
}

/// Returns this standby as a candidate.
fn local_candidate(cycle: &Cycle<'_>) -> Result<LocalCandidate, RaceRefusal> {
    let ServerStatus::Standby(standby) = &cycle.pg.server else {
        return Err(("HA-085", "PostgreSQL does not answer here".into()));
    };
    let abandoned =
        timeline_origin::abandoned_timeline(&cycle.loop_state.origin, &cycle.view, &cycle.pg);
    Ok(LocalCandidate {
        lsn: standby.lsn(),
        replayed: standby.replayed,
        timeline: timeline_origin::shared_timeline(standby.timeline, abandoned),
        failover_priority: cycle.settings.failover_priority,
        site: cycle.settings.site.clone(),
        comes_last: cycle.assess_fitness().published.to_take_over().is_err(),
    })
}

/// False if `/status` is known to be that of a predecessor of the leader of `/sync`. Otherwise a lag behind it shows
/// that this leader has lost WAL.
fn may_be_own_status(cycle: &Cycle<'_>, me: &LocalCandidate) -> bool {
    let history = &cycle.view.history;
    let last_promoted = history.entries.last().and_then(|row| row.new_leader.as_ref());
    let is_other = |name| sync_constraint(cycle).is_some_and(|it| !it.is_leader(name));
    me.timeline <= history.cluster_timeline().unwrap_or(Timeline(1))
        && !last_promoted.is_some_and(is_other)
}

/// Checks that the votes prove that this member has every confirmed commit. If they do not, it fetches the WAL that it
/// lacks.
async fn check_votes(
    cycle: &mut Cycle<'_>,
    constraint: &SyncConstraint,
    count: &VoteCount,
) -> Result<Proof, RaceRefusal> {
    if !constraint.record.names(cycle.my_name()) && may_be_on_remote_timeline(cycle) {
        let why = "I am not among the synchronous members, and my timeline may be that of the remote cluster";
        return Err(("HA-460", why.into()));
    }
    let why = match constraint.verdict(count) {
        Ok(proof) => return Ok(proof),
        Err(why) => why,
    };
    if let Some(source) = &count.wal_source {
        catch_up(cycle, source).await;
    }
    if constraint.record.names(cycle.my_name()) {
        Err(("HA-095", why))
    } else {
        Err(("HA-094", format!("I am not among the synchronous members, with {why}")))
    }
}

/// Streams from a standby that may have confirmed commits which this candidate lacks. That confirms nothing to a
/// primary, so a detachment still holds.
async fn catch_up(cycle: &mut Cycle<'_>, source: &MemberName) {
    let settings = &cycle.settings;
    let may_stream = !settings.pause && !settings.nostream && settings.standby_cluster.is_none();
    let Some(upstream) = cycle.upstream(source).filter(|_| may_stream) else { return };
    let upstream = Upstream { lacks_slot: true, ..upstream };
    let by = cycle.deadline(FOLLOW_LIMIT_MS);
    match cycle.ports.postgres.follow_change(Some(&upstream), by).await {
        FollowChange::Nothing | FollowChange::Restart => {}
        FollowChange::Reload if !rewind::shares_timeline(cycle, &upstream).await => {}
        FollowChange::Reload => {
            let by = cycle.deadline(FOLLOW_LIMIT_MS);
            let result = cycle.ports.postgres.follow_by_reload(Some(&upstream), by).await;
            let failure = result.err().map(|error| format!(": {error}")).unwrap_or_default();
            cycle.add_reason("HA-462", format!("fetching the last WAL from {source}{failure}"));
        }
    }
}

/// True if these data have followed no leader since this was a standby cluster, and yet have the number of the
/// cluster's own timeline. Their position then says nothing about its commits.
fn may_be_on_remote_timeline(cycle: &Cycle<'_>) -> bool {
    let led = cycle.loop_state.records.note.as_ref().and_then(|note| note.led_timeline);
    led == Some(lineage::ANY_TIMELINE)
        && cycle
            .pg
            .wal_end()
            .is_some_and(|end| Some(end.timeline) == cycle.view.history.cluster_timeline())
}

/// Checks that the candidate of a switchover has every confirmed commit. As one voter of a quorum it may lack some, if
/// its stream broke before the leader had stopped.
async fn check_switchover_votes(cycle: &mut Cycle<'_>) -> Result<(), RaceRefusal> {
    let Some(constraint) = sync_constraint(cycle) else { return Ok(()) };
    let me = local_candidate(cycle)?;
    let mut count = constraint.count(cycle.my_name(), &me, &cycle.view);
    if constraint.verdict(&count).is_ok() {
        return Ok(());
    }
    let named = peers::known_members(cycle).into_iter().filter(|it| constraint.record.names(&it.0));
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, named, by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)
            .map_err(|ineligible| (ineligible.rule(), ineligible.to_string()))?;
        constraint.add(&mut count, &me, &peer, &probe);
        if constraint.verdict(&count).is_ok() {
            return Ok(());
        }
    }
    check_votes(cycle, &constraint, &count).await.map(drop)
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
    cycle.add_reason("CFG-420", format!("the race waits for {wait_ms} ms"));
    let line = "postponing the leader race: primary_race_backoff";
    Some(Decision::line(line).again_at(now.plus(wait_ms)))
}
