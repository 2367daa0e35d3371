//! Standby cluster: its leader streams from the remote primary and is never promoted, and the other members cascade
//! behind it.

use crate::context::Cycle;
use crate::cycle::follower;
use crate::cycle::follower::FollowPlan;
use crate::decision::{Decision, DemotionCause};
use crate::rules::timeline_history::{self, HistorySource};
use crate::upstream::remote_primary;
use hathi_dcs::{Expect, MemberName, Role, Timeline};
use hathi_model::decision::Lock;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::upstream::{FollowChange, Upstream};

/// Notes whether PostgreSQL may still stream from the remote primary.
pub fn update(cycle: &mut Cycle<'_>) {
    let has_primary =
        cycle.view.leader_member().is_some_and(|leader| leader.data.role == Some(Role::Primary));
    let may_follow = &mut cycle.loop_state.follower.may_follow_remote;
    *may_follow = cycle.settings.standby_cluster.is_some() || *may_follow && !has_primary;
}

/// Arms the fence again before a promotion or the start of a primary. The lease of a standby leader had nothing to
/// fence. False: the leader lock could not be confirmed.
pub async fn rearm_fence(cycle: &mut Cycle<'_>) -> bool {
    if !std::mem::take(&mut cycle.loop_state.leader.is_standby_leader) {
        return true;
    }
    cycle.add_reason(Rule::ClusterPromoted, "the cluster does not follow another one any more");
    cycle.lease.disable_fencing(cycle.ports, false);
    let confirmed = cycle.confirm_lock().await;
    // If it failed, the next cycle repeats it.
    cycle.loop_state.leader.is_standby_leader = !confirmed;
    confirmed
}

/// Runs the steps of the standby leader: follows the remote primary, whatever PostgreSQL is now.
pub async fn run_standby_leader(cycle: &mut Cycle<'_>) -> Decision {
    let me = cycle.my_name().clone();
    match &cycle.pg.server {
        ServerStatus::Primary { .. } => {
            cycle.add_reason(Rule::ClusterDemoted, "a primary in a standby cluster");
            let line = "cannot be a real primary in standby cluster";
            Decision::demote(line, DemotionCause::StandbyCluster)
        }
        ServerStatus::Standby(_) => {
            cycle.lease.disable_fencing(cycle.ports, true);
            cycle.ports.watchdog.disable();
            cycle.loop_state.leader.is_standby_leader = true;
            clear_primary_records(cycle).await;
            let line = if cycle.pg.role == Role::StandbyLeader {
                format!("no action. I am ({me}), the standby leader with the lock")
            } else {
                "promoted self to a standby leader by acquiring session lock".to_owned()
            };
            let plan = remote_follow_plan(cycle, Role::StandbyLeader, line);
            follower::apply_follow_plan(cycle, plan).await
        }
        ServerStatus::Unresponsive(why) => {
            let why = why.clone();
            cycle.add_reason(Rule::Unresponsive, format!("PostgreSQL does not answer: {why}"));
            Decision::line(format!("postgres communication error; I am ({me}), the standby leader"))
        }
        ServerStatus::Down | ServerStatus::Starting => {
            Decision::line(format!("I am ({me}), the standby leader, and PostgreSQL is starting"))
        }
    }
}

/// Removes what `/history` and `/sync` still hold from the cluster's time as a primary cluster. It
/// does so only while this member streams, and so is on the remote primary's timeline.
///
/// The rows of `/history` describe timelines that have been rewound away. They would exclude every member from leading
/// after the next promotion, because its timeline would be behind them.
///
/// The commits confirmed under `/sync` have been handed over or rewound away. It would restrict which members the next
/// promotion may choose.
async fn clear_primary_records(cycle: &mut Cycle<'_>) {
    let ServerStatus::Standby(standby) = &cycle.pg.server else { return };
    let timeline = standby.timeline;
    let record = cycle.view.sync.clone().filter(|stored| stored.value.leader.is_some());
    let is_history_outdated = cycle.view.history.cluster_timeline() > Some(timeline);
    let is_following = standby.streaming
        && !cycle.settings.pause
        && (record.is_some() || is_history_outdated)
        && is_streaming_from_remote(cycle).await;
    if !is_following {
        return;
    }
    if let Some(stored) = record {
        let by = cycle.begin_write();
        match cycle.ports.dcs.delete_sync(Expect::Version(stored.version), by).await {
            Ok(()) => {
                let why = "/sync from the time as a primary cluster is deleted";
                cycle.add_reason(Rule::PrimaryRecords, why);
                cycle.set_sync_record(None);
            }
            // The next cycle repeats it.
            Err(error) => {
                cycle.add_reason(Rule::PrimaryRecords, format!("/sync was not deleted: {error}"))
            }
        }
    }
    if !is_history_outdated {
        return;
    }
    let by = cycle.deadline(1_000);
    let Some(local) = cycle.ports.postgres.local_history(timeline, by).await else { return };
    let max = cycle.settings.max_timelines_history;
    let name = &cycle.settings.me;
    let source = HistorySource { name, timeline, ends: &local, cause: None, is_trusted: false };
    let mut new = timeline_history::merge(&cycle.view.history, source, max);
    // No member began a timeline of the remote primary. A name would look like a second origin.
    let rows = std::sync::Arc::make_mut(&mut new.entries).iter_mut();
    for row in rows.filter(|row| !cycle.view.history.entries.contains(row)) {
        row.new_leader = None;
    }
    let why = format!("history ends before timeline {timeline} again");
    cycle.add_reason(Rule::PrimaryRecords, why);
    let by = cycle.dcs_deadline();
    // The next cycle repeats it.
    let _ = cycle.ports.dcs.write_history(&new, by).await;
}

/// True if this member streams from the remote primary, and not still from a member of its own
/// cluster, as before it became the standby leader.
async fn is_streaming_from_remote(cycle: &mut Cycle<'_>) -> bool {
    let may_follow = cycle.loop_state.rewind.may_follow();
    let Some(remote) = remote_primary(cycle).filter(|_| may_follow) else { return false };
    let by = cycle.deadline(1_000);
    cycle.ports.postgres.follow_change(Some(&remote), by).await == FollowChange::Nothing
}

/// Follows the remote primary while this cluster has no leader and this member may not become it.
pub async fn follow_without_leader(cycle: &mut Cycle<'_>) -> Decision {
    let me = cycle.my_name().clone();
    let line = format!("no action. I am ({me}), and following the remote member without a leader");
    let plan = remote_follow_plan(cycle, Role::Replica, line);
    follower::apply_follow_plan(cycle, plan).await
}

/// A plan to follow the remote primary.
fn remote_follow_plan(cycle: &Cycle<'_>, role: Role, line: String) -> FollowPlan {
    let remote = remote_primary(cycle);
    // With `nostream` only the archive feeds a standby leader.
    let nostream = cycle.settings.nostream;
    FollowPlan {
        upstream: remote.clone().filter(|_| !nostream),
        sources: remote.into_iter().filter(Upstream::has_address).collect(),
        role,
        leader: None,
        line,
    }
}

/// The servers that can tell whether this member's WAL is part of the leader's history, and to which it can be rewound:
/// the leader, or the remote primary. While the remote primary is away, a member behind a standby leader asks the
/// standby leader. Its answer is enough to follow it, never to rewind to it.
pub fn rewind_sources(cycle: &Cycle<'_>, leader: Option<&MemberName>) -> Vec<Upstream> {
    let member =
        leader.filter(|name| *name != cycle.my_name()).and_then(|name| cycle.upstream(name));
    let remote = remote_primary(cycle).filter(Upstream::has_address);
    remote.into_iter().chain(member).collect()
}

/// Requests a divergence check if there is a history file of the next timeline. The remote cluster was promoted without
/// this member, perhaps from a position before this member's.
pub async fn request_rewind_after_remote_promotion(cycle: &mut Cycle<'_>) {
    if cycle.settings.standby_cluster.is_none() {
        return;
    }
    let ServerStatus::Standby(standby) = &cycle.pg.server else { return };
    if standby.streaming {
        return;
    }
    let next = Timeline(standby.timeline.0 + 1);
    let by = cycle.deadline(1_000);
    if cycle.ports.postgres.local_history(next, by).await.is_some() {
        let why = format!("the remote member is on timeline {next} or later");
        cycle.add_reason(Rule::RemotePromoted, why);
        cycle.loop_state.rewind.request_check();
    }
}

/// The upstream of a server that is to be started, and the status line. `None`: this is no standby cluster, or another
/// member leads it.
pub fn start_upstream(cycle: &Cycle<'_>) -> Option<(Option<Upstream>, &'static str)> {
    let remote = remote_primary(cycle)?;
    let remote = (!cycle.settings.nostream).then_some(remote);
    match &cycle.lock {
        Lock::Mine { .. } => {
            Some((remote, "starting as a standby leader because i had the session lock"))
        }
        Lock::Free | Lock::Lost { holder: None } => {
            Some((remote, "trying to follow a remote member because standby cluster is unhealthy"))
        }
        Lock::Other { .. } | Lock::Lost { holder: Some(_) } | Lock::Unseen { .. } => None,
    }
}
