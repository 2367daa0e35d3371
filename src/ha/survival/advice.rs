//! What the failover that the problem `election` advises would lose.

use crate::rules::election_votes::Proof;
use crate::survival::cluster::{Cluster, Standby};
use crate::survival::election::as_candidate;
use hathi_dcs::{ClusterView, Lsn, MemberName};
use hathi_model::advice::{Part, best_candidate};
use hathi_model::problem::{Problem, ProblemKind};

/// Puts what the view tells about lost commits into the advice of the problem `election`.
pub fn state_loss(problems: &mut [Problem], view: &ClusterView) {
    // An old `/sync` vouches for no member.
    if problems.iter().any(|it| it.kind == ProblemKind::DcsOutdated) || !view.is_unlocked() {
        return;
    }
    for problem in problems.iter_mut().filter(|it| it.kind == ProblemKind::Election) {
        if let Some(loss) = best_candidate(view).and_then(|name| describe_loss(view, name)) {
            problem.fill_advice(|part| (*part == Part::UnknownLoss).then(|| loss.clone()));
        }
    }
}

/// Returns what the promotion of this member loses, as a predicate. `None`: the records do not tell.
fn describe_loss(view: &ClusterView, name: &MemberName) -> Option<String> {
    let cluster = Cluster::of(view);
    let data = &view.member(name)?.data;
    let lsn = data.lsn()?;
    let standby = cluster.standbys.iter().find(|it| it.name == name);
    if standby.is_some_and(|it| has_every_commit(&cluster, it, lsn)) {
        return Some("loses no confirmed commit".to_owned());
    }
    let peers = view.members.iter().filter(|it| it.data.timeline == data.timeline);
    let end = peers.filter_map(|it| it.data.lsn()).fold(view.status.optime, Lsn::max);
    let missing = end.0.checked_sub(lsn.0).filter(|bytes| *bytes > 0)?;
    Some(format!("loses the commits in at least {missing} bytes of WAL that {name} lacks"))
}

/// Counts the votes for a standby at this position, whatever else keeps it from being elected.
fn has_every_commit(cluster: &Cluster<'_>, standby: &Standby<'_>, lsn: Lsn) -> bool {
    let Some(constraint) = &cluster.criteria.constraint else { return false };
    if !cluster.criteria.do_votes_decide || standby.status.ineligible.is_some() {
        return false;
    }
    let me = as_candidate(cluster, standby, lsn);
    let mut count = constraint.count(standby.name, &me, cluster.view);
    for peer in cluster.standbys.iter().filter(|it| it.name != standby.name) {
        // A record that shows a stream may be older than the last commit.
        if !peer.data.is_streaming() {
            constraint.add(&mut count, &me, peer.name, &peer.probe);
        }
    }
    match constraint.verdict(&count) {
        Ok(Proof::Voters) => true,
        Ok(Proof::Leader) => lsn >= cluster.view.status.optime,
        Err(_) => false,
    }
}
