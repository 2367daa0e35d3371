//! Replaces a leader before the election timeout, when an agent has found its machine silent.
//!
//! ```text
//! agent ── report_silent ──► member ── Ping ──► ✕ leader ✕ ◄── Ping ──┐
//!                              ├── WouldReplace ───────────────► each other voter
//!                              └── stands, if a majority has had no answer
//! ```
//! Nothing here runs without a report, and a failed attempt leaves the election to the timeouts of `election`. No read
//! and no renewal relies on the time between two leaders, so a mistake costs only a needless election.

use crate::election;
use crate::node::{LeaderLoss, RaftNode};
use crate::rpc::PeerRequest;
use crate::types::LogId;
use crate::wire::WireError;
use hathi_dcs::{Millis, boottime};
use std::sync::Arc;
use std::time::Duration;

/// Time for which a check that had no answer is not repeated, milliseconds.
const LOSS_VALID_MS: u64 = 500;
/// Number of leaders that a member may find lost within [`LOSS_MEMORY_MS`]. More of them point to busy machines.
const MAX_LOSSES: usize = 2;
const LOSS_MEMORY_MS: u64 = 30_000;
/// Number of parts in which the time limit of a check is counted. A member that stands still loses only one of them.
const ROUNDS: u64 = 4;

/// Returns the time limit for the leader's answer, milliseconds. A new connection and a ping take four round trips.
fn check_limit_ms(round_trip_ms: u64) -> u64 {
    (160 + 4 * round_trip_ms).min(1_000)
}

/// True unless this member has lately found too many other leaders lost.
fn may_check(lost: &[(u64, Millis)], leader: u64, now: Millis) -> bool {
    let others = lost.iter().filter(|(id, at)| *id != leader && now.since(*at) < LOSS_MEMORY_MS);
    others.count() < MAX_LOSSES
}

/// Begins a check if the member of this name leads, and has been as silent here. May be called on any thread.
pub(crate) fn report_silent(node: &Arc<RaftNode>, name: &str, silent_ms: u64) {
    let heartbeat = *node.heartbeat.lock();
    let Some(leader) = heartbeat.leader else { return };
    let is_meant = node.state.copy().roster.name(leader) == Some(name);
    if is_meant && boottime().since(heartbeat.at) >= silent_ms {
        node.runtime.spawn(replace_if_lost(node.clone(), leader));
    }
}

/// Checks the leader, unless a check is under way, and tries to replace a lost one.
pub(crate) async fn replace_if_lost(node: Arc<RaftNode>, leader: u64) {
    let Ok(mut lost) = node.lost_leaders.try_lock() else { return };
    if is_lost(&node, leader, &mut lost).await {
        drop(lost);
        stand_early(node.clone(), leader).await;
    }
}

/// Answers `WouldReplace` of a candidate whose log ends at `last`, after a check of this member's own.
pub(crate) async fn would_replace(
    node: &Arc<RaftNode>,
    candidate: u64,
    leader: u64,
    last: Option<LogId>,
) -> bool {
    let mut lost = node.lost_leaders.lock().await;
    if !is_lost(node, leader, &mut lost).await || election::is_under_way(node) {
        return false;
    }
    if last < node.log.last_log_id() {
        // This member may be the only one that can win, and a witness gets no report.
        hathi_tasks::spawn(stand_early(node.clone(), leader));
    }
    let is_granted = election::accepts_log(node, last);
    if is_granted && let Some(loss) = node.heartbeat.lock().loss.as_mut() {
        loss.backed = loss.backed.max(Some(candidate));
    }
    is_granted
}

/// True if this member follows `leader`, and has just asked it in vain.
async fn is_lost(node: &RaftNode, leader: u64, lost: &mut Vec<(u64, Millis)>) -> bool {
    let before = *node.heartbeat.lock();
    if node.is_leader() || before.leader != Some(leader) {
        return false;
    }
    if before.loss.is_some_and(|loss| boottime().since(loss.at) < LOSS_VALID_MS) {
        return true;
    }
    if !may_check(lost, leader, boottime()) || answers_ping(node, leader).await {
        return false;
    }
    let now = boottime();
    if node.is_leader() || node.heartbeat.lock().at != before.at {
        return false;
    }
    node.heartbeat.lock().loss = Some(LeaderLoss { at: now, backed: None });
    if before.loss.is_none() {
        tracing::info!("store: the store's leader is reported as silent, and answers no ping");
    }
    lost.retain(|(id, at)| *id != leader && now.since(*at) < LOSS_MEMORY_MS);
    lost.push((leader, now));
    true
}

/// Pings a member, also through the others. A refusal is an answer.
async fn answers_ping(node: &RaftNode, id: u64) -> bool {
    let membership = node.membership();
    let Some(listed) = membership.membership().get_node(&id) else { return true };
    let link = node.network.link(id, &listed.addr);
    let round = Duration::from_millis(check_limit_ms(link.round_trip_ms()) / ROUNDS);
    let rounds = async {
        for _ in 0..ROUNDS {
            tokio::time::sleep(round).await;
        }
    };
    tokio::select! {
        biased;
        answer = link.request(PeerRequest::Ping, Duration::from_secs(60)) => {
            !matches!(answer, Err(WireError::Io(_) | WireError::Timeout))
        }
        () = rounds => false,
    }
}

/// Stands for election if a majority has lost the leader, too. A member that has agreed to a candidate does not begin.
/// Of two that have begun and agree to each other, the one with the lower ID gives way.
async fn stand_early(node: Arc<RaftNode>, leader: u64) {
    let before = *node.heartbeat.lock();
    let is_free = before.loss.is_some_and(|loss| loss.backed.is_none());
    if !is_free || !election::may_stand(&node) || election::is_under_way(&node) {
        return;
    }
    let request = PeerRequest::WouldReplace { leader, last: node.log.last_log_id() };
    if !election::majority_would_vote(&node, request, Some(leader)).await {
        return;
    }
    let backed = node.heartbeat.lock().loss.and_then(|loss| loss.backed);
    if backed < Some(node.id) {
        election::stand(&node, before.at).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_a_check_follows_the_round_trip() {
        assert_eq!([0, 80, 4_000].map(check_limit_ms), [160, 480, 1_000]);
    }

    #[test]
    fn a_third_leader_in_a_row_is_left_to_the_timeouts() {
        let lost = [(1, Millis(1_000)), (2, Millis(5_000))];
        for (count, leader, now, expected) in [
            (0, 3, 6_000, true),
            (1, 3, 6_000, true),
            (2, 2, 6_000, true),
            (2, 3, 30_999, false),
            (2, 3, 31_000, true),
        ] {
            assert_eq!(may_check(&lost[..count], leader, Millis(now)), expected, "{count} {now}");
        }
    }
}
