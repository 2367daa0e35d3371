//! What a cluster survives: the rules of the election, run on the records for a loss that has not happened.
//!
//! ```text
//!  view ─► cluster: the answer that each standby would give ─► for one loss: the leader stays, or an election ─► Forecast
//!                                                              for growing losses, until one is an outage ─► Survival
//! ```
//! Everything follows from the view alone, so that agents and operators' tools come to the same result.
//! The records do not show which standby would be ahead, so a forecast promises only what holds in every order.

mod advice;
mod cluster;
mod election;
mod outcome;
#[cfg(test)]
mod tests;
mod write_stop;

pub use advice::state_loss;
pub use outcome::{Cause, Forecast, Limit, Survival};
pub use write_stop::{WriteStop, write_stop};

use crate::rules::election_refusal::Subject;
use cluster::{Cluster, nodes, store_voters};
use hathi_dcs::{ClusterView, MemberName};
use std::collections::{BTreeMap, VecDeque};

/// The number of losses that [`survival`] examines at most. That is enough for any cluster of nine machines, and for a
/// large one whose standbys are mostly alike.
const MAX_CASES: usize = 1_000;

/// Returns what happens if these [`machines`] are lost at the same moment. Unknown names are ignored.
pub fn forecast(view: &ClusterView, lost: &[MemberName]) -> Forecast {
    Cluster::of(view).forecast(lost)
}

/// Returns everything that can be lost: the members with a record and the machines of the store, sorted, each once.
pub fn machines(view: &ClusterView) -> Vec<MemberName> {
    let mut names = nodes(view);
    names.extend(store_voters(view).iter().map(|voter| MemberName::from(voter.machine)));
    names.into_iter().collect()
}

/// False if the forecasts only assume that the store keeps working, because its voters are unknown.
pub fn is_store_counted(view: &ClusterView) -> bool {
    !store_voters(view).is_empty()
}

/// Returns the number of failures that the cluster survives, and the reason why it is not higher.
pub fn survival(view: &ClusterView) -> Survival {
    let cluster = Cluster::of(view);
    let (limit, first_lossy_size) = find_limit(&cluster, &cluster.group(machines(view)));
    let failures = limit.lost.len().saturating_sub(1);
    let may_lose_commits = first_lossy_size.is_some_and(|size| size <= failures);
    // The operator of a single node knows that it has no substitute, and so does that of a store with a single server.
    // That server's machine is tried last, so it hides no other limit.
    let nodes = nodes(view);
    let is_single_server = store_voters(view).len() == 1
        && matches!(limit.lost.as_slice(), [machine] if !nodes.contains(machine));
    Survival {
        failures,
        may_lose_commits,
        is_at_risk: limit.lost.is_empty()
            || (failures == 0 && nodes.len() > 1 && !is_single_server),
        is_standby_cluster: cluster.is_standby_cluster(),
        limit,
        sites: forecast_sites(&cluster),
    }
}

/// Checks whether this member could be elected if the leader alone were lost, or now if there is no leader.
///
/// A standby that is not fit to take over fails this check, although it is elected if no other one can be.
///
/// # Errors
/// A clause that says why not.
pub fn can_take_over(view: &ClusterView, member: &MemberName) -> Result<(), String> {
    let cluster = Cluster::of(view);
    let Some(standby) = cluster.standbys.iter().find(|it| it.name == member) else {
        let why = if cluster.leader.is_some_and(|leader| leader.name == *member) {
            "it is the leader"
        } else if view.member(member).is_none() || cluster.is_gone(member) {
            "it is gone"
        } else {
            "its record shows no running standby"
        };
        return Err(why.to_owned());
    };
    let lost = Vec::from_iter(cluster.leader.map(|leader| leader.name.clone()));
    let describe = |cause: Cause| cause.describe(!lost.is_empty());
    cluster.check_election_is_held(&lost).map_err(describe)?;
    let is_fit = standby.status.fitness.to_take_over().map_err(election::unfit);
    is_fit
        .and_then(|()| election::judge(&cluster, standby, &cluster.survivors(&lost)))
        .map_err(|why| why.describe(Subject::It))
}

/// Tries the losses in the order of their size. Returns the first that is not survived, and the size of the first whose
/// failover may lose commits. Of each group of like machines only the first ones are taken.
fn find_limit(cluster: &Cluster<'_>, groups: &[Vec<MemberName>]) -> (Limit, Option<usize>) {
    let machines: Vec<(&MemberName, bool)> = groups
        .iter()
        .flat_map(|group| group.iter().enumerate().map(|(place, name)| (name, place == 0)))
        .collect();
    let mut limit = Limit { lost: Vec::new(), is_every_machine: false, cause: Cause::NotExamined };
    let mut first_lossy_size = None;
    // Each case holds ascending indexes into `machines`.
    let mut cases: VecDeque<Vec<usize>> = VecDeque::from([Vec::new()]);
    let mut examined = 0;
    while let Some(case) = cases.pop_front() {
        limit.lost = case.iter().map(|index| machines[*index].0.clone()).collect();
        if examined == MAX_CASES {
            break;
        }
        examined += 1;
        match cluster.forecast(&limit.lost) {
            Forecast::Outage(cause) => {
                limit.cause = cause;
                break;
            }
            Forecast::Failover { may_lose_commits: true, .. } => {
                first_lossy_size = first_lossy_size.or(Some(case.len()));
            }
            Forecast::Failover { .. } | Forecast::LeaderStays { .. } => {}
        }
        let next = case.last().map_or(0, |last| last + 1);
        for (index, (_, is_first_of_group)) in machines.iter().enumerate().skip(next) {
            if (index == next || *is_first_of_group) && cases.len() <= MAX_CASES {
                cases.push_back(case.iter().copied().chain([index]).collect());
            }
        }
    }
    limit.lost.sort();
    limit.is_every_machine = limit.lost.len() == machines.len();
    (limit, first_lossy_size)
}

/// A witness has no record, so it belongs to no site.
fn forecast_sites(cluster: &Cluster<'_>) -> Vec<(String, Forecast)> {
    let mut sites: BTreeMap<&str, Vec<MemberName>> = BTreeMap::new();
    for member in &cluster.view.members {
        if let Some(site) = member.data.site.as_deref() {
            sites.entry(site).or_default().push(member.name.clone());
        }
    }
    if sites.len() < 2 {
        return Vec::new();
    }
    sites.into_iter().map(|(site, lost)| (site.to_owned(), cluster.forecast(&lost))).collect()
}
