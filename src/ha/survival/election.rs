//! An election among the standbys that are left, by the rules that `cycle/election` applies to real answers.
//!
//! The records do not show which of the level standbys would be ahead, so each one is judged as if it were. That finds
//! every possible winner. One of them does win in any order, because a standby that may not lead either excludes no
//! other one, or sends it the WAL that it lacks. `check_none_obstructs` has the exception.

use crate::rules::election_refusal::{ElectionRefusal, Subject};
use crate::rules::election_votes::Proof;
use crate::rules::eligibility::{self, LocalCandidate, RaceCriteria};
use crate::rules::sync::is_same_name;
use crate::survival::cluster::{Cluster, Standby};
use crate::survival::outcome::{Cause, enumerate};
use hathi_dcs::{Lsn, MemberName, Timeline, Unfit};

/// Returns the standbys of which one is elected; never none.
pub fn find_candidates<'s, 'a>(
    cluster: &Cluster<'_>,
    survivors: &[&'s Standby<'a>],
) -> Result<Vec<&'s Standby<'a>>, Cause> {
    let (mut candidates, mut refused) = (Vec::new(), Vec::new());
    for &standby in survivors {
        match judge(cluster, standby, survivors) {
            Ok(()) => candidates.push(standby),
            Err(why) => refused.push((standby, why.describe(Subject::It))),
        }
    }
    if candidates.is_empty() {
        let reasons = refused.into_iter().map(|(standby, why)| (standby.name.clone(), why));
        let no_candidate = || Cause::NoCandidate(reasons.collect());
        return Err(find_missing_votes(cluster, survivors).unwrap_or_else(no_candidate));
    }
    for (standby, why) in refused {
        check_none_obstructs(cluster, &candidates, standby, &why)?;
    }
    Ok(candidates)
}

/// Checks whether this standby can win.
pub fn judge(
    cluster: &Cluster<'_>,
    standby: &Standby<'_>,
    survivors: &[&Standby<'_>],
) -> Result<(), ElectionRefusal> {
    standby.status.fitness.to_lead().map_err(unfit)?;
    if let Some(what) = &standby.status.ineligible {
        return Err(ElectionRefusal::WaitsFor(what.clone()));
    }
    if standby.is_outside_map {
        return Err(ElectionRefusal::OutsideFailsafe);
    }
    let lead = u64::from(standby.status.lsn == cluster.level);
    let me = as_candidate(cluster, standby, Lsn(standby.status.lsn.0.saturating_add(lead)));
    let (name, view) = (standby.name, cluster.view);
    let leader_lsn_and_lag =
        cluster.criteria.leader_lsn_and_lag.filter(|_| !cluster.criteria.do_votes_decide);
    let criteria = RaceCriteria { leader_lsn_and_lag, ..cluster.criteria.clone() };
    eligibility::check_self(&me, &criteria)?;
    let peers = || survivors.iter().filter(|peer| peer.name != name);
    let answering = || peers().filter(|peer| standby.reaches(peer));
    for peer in answering() {
        if may_win(peer) {
            eligibility::check_peer(&me, &criteria, peer.name, &peer.probe)?;
            eligibility::check_last_resort(name, view, &criteria, peer.name, &peer.probe)?;
        } else {
            eligibility::check_no_newer_leader(me.timeline, peer.name, &peer.probe)?;
        }
    }
    let Some(constraint) = &criteria.constraint else { return Ok(()) };
    let mut count = constraint.count(name, &me, view);
    for peer in answering().filter(|peer| peer.is_named) {
        constraint.add(&mut count, &me, peer.name, &peer.probe);
    }
    match constraint.verdict(&count) {
        Ok(Proof::Voters) => Ok(()),
        Ok(Proof::Leader) => eligibility::check_self(&me, &cluster.criteria),
        Err(votes) => {
            let silent = peers().filter(|peer| peer.is_named && !standby.reaches(peer));
            let silent: Vec<MemberName> = silent.map(|peer| peer.name.clone()).collect();
            if silent.is_empty() {
                Err(ElectionRefusal::TooFewVotes(votes))
            } else {
                Err(ElectionRefusal::UnreachedVoters { peers: enumerate(&silent, "and"), votes })
            }
        }
    }
}

/// Returns the refusal for a reason that a record shows.
pub fn unfit(reason: Unfit) -> ElectionRefusal {
    ElectionRefusal::Unfit { reason, evidence: None }
}

/// True if the position of this standby counts for the others.
fn may_win(standby: &Standby<'_>) -> bool {
    standby.is_named && !standby.is_outside_map
}

pub fn as_candidate(cluster: &Cluster<'_>, standby: &Standby<'_>, lsn: Lsn) -> LocalCandidate {
    let timeline = standby.status.timeline.or(cluster.view.history.cluster_timeline());
    LocalCandidate {
        lsn,
        // Any standby may have a backlog by then, and none gives way for long because of it.
        replayed: None,
        timeline: timeline.unwrap_or(Timeline(1)),
        failover_priority: standby.status.failover_priority,
        site: standby.status.site.clone(),
        // A candidate gives way only for a while, so no forecast counts on that.
        comes_last: false,
    }
}

/// Checks that no candidate would wait for a standby that cannot win, if that one were ahead. Where the votes decide,
/// such a wait ends after a ttl.
fn check_none_obstructs(
    cluster: &Cluster<'_>,
    candidates: &[&Standby<'_>],
    refused: &Standby<'_>,
    why: &str,
) -> Result<(), Cause> {
    if cluster.criteria.do_votes_decide || !may_win(refused) || refused.status.lsn != cluster.level
    {
        return Ok(());
    }
    let behind = Lsn(cluster.level.0.saturating_sub(1));
    for &candidate in candidates {
        let me = as_candidate(cluster, candidate, behind);
        let checked = eligibility::check_peer(&me, &cluster.criteria, refused.name, &refused.probe);
        if checked.is_err() && candidate.reaches(refused) {
            return Err(Cause::NoCandidate(vec![
                (candidate.name.clone(), format!("{} may be ahead of it", refused.name)),
                (refused.name.clone(), why.to_owned()),
            ]));
        }
    }
    Ok(())
}

/// Returns the cause if a standby is willing to lead, and too few voters of `/sync` are left for any election.
fn find_missing_votes(cluster: &Cluster<'_>, survivors: &[&Standby<'_>]) -> Option<Cause> {
    let record = &cluster.criteria.constraint.as_ref()?.record;
    let is_left = |voter: &MemberName| survivors.iter().any(|it| is_same_name(it.name, voter));
    if record.is_blocking_set(is_left) || survivors.iter().all(|it| it.status.abstains()) {
        return None;
    }
    if !record.is_blocking_set(|_| true) {
        return Some(Cause::NoVoters);
    }
    let is_down =
        |voter: &&MemberName| !cluster.standbys.iter().any(|it| is_same_name(it.name, voter));
    Some(Cause::TooFewVotes {
        needed: record.quorum.saturating_add(1),
        voters: record.voters.clone(),
        down: record.voters.iter().filter(is_down).cloned().collect(),
    })
}
