//! The one source of "do commits wait?": the leader judges the values in force on its server, and writes the result into
//! `/status` together with its position.
//!
//! A wrong `All` lifts `maximum_lag_on_failover` and promises a failover without loss. Any other mistake only applies that
//! limit where it is not needed. A setting that changes just before a death is not published, but neither is the WAL that
//! follows it, so the loss stays within that of an asynchronous cluster.

use crate::context::Cycle;
use crate::rules::sync::{is_requested, is_same_name};
use hathi_dcs::{MemberName, SynchronousCommits};
use hathi_model::observation::{ServerStatus, SynchronousCommit};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Returns the value for the observation of this cycle; `None` without synchronous replication.
pub fn value_to_publish(cycle: &mut Cycle<'_>) -> Option<SynchronousCommits> {
    let earlier = cycle.loop_state.leader.commits_wait_from.take();
    let ServerStatus::Primary { timeline, lsn } = cycle.pg.server else { return None };
    if !is_requested(&cycle.settings) {
        return None;
    }
    if is_mutated(Mutation::CommitsAlwaysWait) {
        return Some(SynchronousCommits::All);
    }
    let replication = &cycle.pg.replication;
    if replication.commit == SynchronousCommit::Local {
        return Some(SynchronousCommits::Off);
    }
    // The catalogs are replicated, so the last result also holds for a new agent or primary until its own check has run.
    let is_published = cycle.view.status.do_commits_wait();
    if replication.has_opt_outs.unwrap_or(!is_published) {
        return Some(SynchronousCommits::Partial);
    }
    let from = earlier.filter(|(of, _)| *of == timeline).map_or(lsn, |(_, from)| from);
    cycle.loop_state.leader.commits_wait_from = Some((timeline, from));
    // Commits that did not wait are safe only when the standbys have confirmed them like any other commit.
    let lacks_commits = |voter: &MemberName| {
        !replication.senders.iter().any(|it| is_same_name(&it.name, voter) && it.flushed >= from)
    };
    let is_behind =
        cycle.view.sync.as_ref().is_some_and(|sync| sync.value.is_blocking_set(lacks_commits));
    if is_behind && !is_published && !is_mutated(Mutation::RepairCountsAtOnce) {
        return Some(SynchronousCommits::Partial);
    }
    Some(SynchronousCommits::All)
}
