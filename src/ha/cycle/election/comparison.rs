//! Who is preferred: the comparison of this standby with the answers of the other members.

use super::votes::{check_votes, local_candidate, may_be_own_status};
use super::{is_leaderless_for, is_leaderless_for_ttl};
use crate::context::Cycle;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::election_votes::{Proof, SyncConstraint, VoteCount};
use crate::rules::eligibility::{LocalCandidate, RaceCriteria};
use crate::rules::sites::SitePreference;
use crate::rules::{backlog, eligibility};
use crate::{failsafe, peers};
use futures::stream::StreamExt;
use hathi_dcs::{Failover, Lsn, MemberName};
use hathi_model::observation::ServerStatus;
use hathi_model::peers::Probe;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::{BTreeMap, BTreeSet};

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

/// Compares this member with all others. `request`: one that is due, and names no candidate that can lead.
pub async fn compare_with_peers(
    cycle: &mut Cycle<'_>,
    request: Option<&Failover>,
) -> Result<(), ElectionRefusal> {
    // Every automatic election comes here, also one beside a request that is not due or has failed.
    if request.is_none() && cycle.settings.pause_is_unclear {
        return Err(ElectionRefusal::UnclearPause);
    }
    let mut criteria = RaceCriteria::of(&cycle.settings, &cycle.view);
    let lag_limit = criteria.leader_lsn_and_lag.filter(|_| request.is_none());
    criteria.leader_lsn_and_lag = lag_limit.filter(|_| !criteria.do_votes_decide);
    let mut me = local_candidate(cycle)?;
    set_preferences(cycle, request, &mut me, &mut criteria);
    // The better member may be cut off from the DCS, or may run Patroni and refuse.
    let is_overdue = criteria.do_votes_decide && is_leaderless_for_ttl(cycle);
    let yielded_races = std::mem::take(&mut cycle.loop_state.election.yielded_races);
    eligibility::check_self(&me, &criteria)?;
    if is_mutated(Mutation::RaceAsksNoMember) {
        return Ok(());
    }
    let (count, passed_over) = ask_peers(cycle, request, &me, &criteria, is_overdue).await?;
    if let (Some(constraint), Some(count)) = (&criteria.constraint, &count) {
        match (check_votes(cycle, constraint, count).await?, passed_over) {
            (Proof::Voters, None) => {}
            // Yield a few more rounds: the preferred member may just have become eligible.
            (Proof::Voters, Some(why)) if yielded_races < RACES_TO_YIELD => {
                cycle.loop_state.election.yielded_races = yielded_races + 1;
                return Err(why);
            }
            (Proof::Voters, Some(why)) => {
                let why = format!("{why}, but no member has led for a ttl");
                cycle.add_reason(Rule::PreferenceExpired, why);
            }
            (Proof::Leader, Some(why @ ElectionRefusal::Behind { .. })) => return Err(why),
            (Proof::Leader, Some(_) | None) => {
                criteria.leader_lsn_and_lag = lag_limit.filter(|_| may_be_own_status(cycle, &me));
                eligibility::check_self(&me, &criteria)?;
            }
        }
    }
    cycle.add_reason(Rule::Healthiest, format!("I am the healthiest at {}", me.lsn));
    Ok(())
}

/// Asks all members at once. The first answer that forbids this member to lead decides. Returns the votes if `/sync`
/// binds the election, and a preference that was passed over because the election `is_overdue`.
async fn ask_peers(
    cycle: &mut Cycle<'_>,
    request: Option<&Failover>,
    me: &LocalCandidate,
    criteria: &RaceCriteria,
    is_overdue: bool,
) -> Result<(Option<VoteCount>, Option<ElectionRefusal>), ElectionRefusal> {
    let constraint = criteria.constraint.as_ref();
    let failsafe_map = failsafe::failsafe_members(cycle);
    let may_have_promised = failsafe::may_have_promised(cycle);
    let must_answer = |name: &MemberName| may_have_promised && failsafe_map.contains_key(name);
    let AskedPeers { members, compared, mut awaited } =
        choose_peers(cycle, request, constraint, must_answer);
    let has_votes = |count: Option<&VoteCount>| {
        constraint.zip(count).is_some_and(|(it, count)| it.verdict(count) == Ok(Proof::Voters))
    };
    let report_wait_ms =
        constraint.filter(|_| request.is_none()).and_then(|_| report_wait_ms(cycle));
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, members, by);
    let mut count = constraint.map(|it| it.count(cycle.my_name(), me, &cycle.view));
    let mut passed_over = None;
    while !(awaited.is_empty() && has_votes(count.as_ref()))
        && let Some((peer, probe)) = answers.next().await
    {
        awaited.remove(&peer);
        if compared.contains(&peer) {
            match check_candidate(cycle, me, criteria, &peer, &probe).await {
                Err(why) if is_overdue && why.is_preference() => passed_over = Some(why),
                checked => checked?,
            }
        } else {
            eligibility::check_no_newer_leader(me.timeline, &peer, &probe)?;
        }
        if let Some(wait_ms) = report_wait_ms
            && let Ok(status) = probe.running()
            && !status.is_diverged
            && status.timeline == Some(me.timeline)
            && status.lsn > me.lsn
        {
            return Err(ElectionRefusal::AwaitsReport { peer, wait_ms });
        }
        // The peer's position counts as a vote whether or not the peer may win.
        if let (Some(constraint), Some(count)) = (constraint, &mut count)
            && (constraint.record.names(&peer) || failsafe_map.contains_key(&peer))
        {
            constraint.add(count, me, &peer, &probe);
        }
        if let Err(why) = probe.running()
            && must_answer(&peer)
        {
            return Err(ElectionRefusal::MayHavePromised { peer, why: why.to_owned() });
        }
    }
    Ok((count, passed_over))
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
) -> Result<(), ElectionRefusal> {
    let checked = match eligibility::check_peer(me, criteria, peer, probe) {
        Err(ElectionRefusal::Behind { lsn, .. }) if criteria.constraint.is_none() => {
            let me = refresh_own_position(cycle, me, lsn).await;
            eligibility::check_peer(&me, criteria, peer, probe)
        }
        Err(ElectionRefusal::LessReplayed { .. }) => {
            let me = refresh_own_position(cycle, me, me.lsn).await;
            eligibility::check_peer(&me, criteria, peer, probe)
        }
        checked => checked,
    };
    checked?;
    eligibility::check_last_resort(cycle.my_name(), &cycle.view, criteria, peer, probe)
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
