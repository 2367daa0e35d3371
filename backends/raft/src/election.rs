//! Leadership of the raft group: heartbeats, elections, and the end of leases.
//!
//! openraft decides which votes count; this module decides when a member stands for election. Before that,
//! the member asks the others whether they hear a leader (the pre-vote, which openraft 0.9 lacks). It stands
//! only if a majority hears none. So a member that was cut off comes back without replacing the leader.

use crate::config::LEADER_LEASE_MS;
use crate::formation;
use crate::node::{LeaderHeartbeat, RaftNode, VotingPhase};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::state_machine::StateOperation;
use crate::types::{LogId, Vote};
use hathi_dcs::{BoottimeTimer, Deadline, Millis, boottime};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// Time for which a member leads before it hands over because the primary runs beside it, and the pause
/// between two attempts, milliseconds. Longer than [`LEADER_LEASE_MS`]: until then a new leader's own vote
/// is still bound to itself.
const HANDOVER_DELAY_MS: u64 = 5_000;

/// Returns a random number from `least` to below `most`.
fn between(least: u64, most: u64) -> u64 {
    let random = RandomState::new().build_hasher().finish();
    least + random % most.saturating_sub(least).max(1)
}

/// Notes that this member accepted a message from the leader.
pub(crate) fn note_leader_message(node: &RaftNode, leader: u64) {
    let now = boottime();
    *node.heartbeat.lock() = LeaderHeartbeat { at: now, leader: Some(leader), broken: false };
    // Moves the timer of `watch_leader` to the first moment at which the leader may count as silent. If this
    // fails, that task only wakes up too early.
    let _ = node.patience.set(now.plus(node.config.min_timeout_ms));
}

/// Answers a heartbeat: whether this member follows that leader, and whether it has applied as much.
pub(crate) fn hears_leader(node: &RaftNode, from: u64, vote: &Vote, applied: u64) -> PeerResponse {
    let follows = vote.committed
        && vote.leader_id.voted_for() == Some(from)
        && node.log.vote().as_ref() == Some(vote);
    let mine = node.state.copy().applied.map_or(0, |id| id.index);
    let complete = mine >= applied && *node.phase.lock() == VotingPhase::Member;
    if follows && complete {
        note_leader_message(node, from);
    }
    PeerResponse::Alive { follows, complete }
}

/// Notes a renewal that the leader sent to this member.
pub(crate) fn note_renewal(
    node: &RaftNode,
    from: u64,
    vote: &Vote,
    applied: u64,
    lease: u64,
) -> PeerResponse {
    let answer = hears_leader(node, from, vote, applied);
    if let PeerResponse::Alive { follows: true, complete: true } = answer
        && !node.state.copy().keep(lease, boottime())
    {
        // Without such a lease, this member has applied more than the leader, which then leads no longer.
        return PeerResponse::Alive { follows: true, complete: false };
    }
    answer
}

/// Sends a heartbeat to every member. If a member does not follow this leader or lacks entries, openraft's
/// own heartbeat is sent, too, which repairs that.
async fn send_heartbeats(node: &Arc<RaftNode>) {
    let Some(vote) = node.log.vote() else { return };
    let applied = node.state.copy().applied.map_or(0, |id| id.index);
    let limit = Duration::from_millis(node.config.connection_timeout_ms);
    let began = boottime();
    let asks = node.network.peers.iter().map(|(id, peer)| async move {
        let answer = peer.ask(PeerRequest::Alive { vote, applied }, limit).await;
        if let Ok(PeerResponse::Alive { follows: true, .. }) = answer {
            node.network.heard(*id, began);
        }
        matches!(answer, Ok(PeerResponse::Alive { follows: true, complete: true }))
    });
    let fine = futures::future::join_all(asks).await;
    if fine.contains(&false) {
        // Fails only if the engine has ended.
        let _ = node.engine.trigger().heartbeat().await;
    }
}

/// Hands the leadership to another member, if one can lead. This needs no election timeout, because this
/// member's own vote completes the new leader's majority.
///
/// Called before a planned stop, and by a leader whose machine also runs the primary. The loss of that
/// machine then costs one failover, without an election of the store before it.
pub(crate) async fn hand_over(node: &Arc<RaftNode>) {
    if !node.is_leader() || node.network.peers.is_empty() {
        return;
    }
    let Some(vote) = node.log.vote() else { return };
    let applied = node.state.copy().applied.map_or(0, |id| id.index);
    let limit = Duration::from_millis(300);
    for peer in node.network.peers.values() {
        let alive = peer.ask(PeerRequest::Alive { vote, applied }, limit).await;
        if !matches!(alive, Ok(PeerResponse::Alive { follows: true, complete: true })) {
            continue;
        }
        if matches!(peer.ask(PeerRequest::TakeOver, limit).await, Ok(PeerResponse::TakeOver)) {
            let mut metrics = node.engine.server_metrics();
            let other = metrics.wait_for(|m| m.current_leader.is_some_and(|id| id != node.id));
            if tokio::time::timeout(limit, other).await.is_ok() {
                tracing::info!("raft: {} leads the store from now on", peer.addr);
                return;
            }
        }
    }
}

/// Stands for election at the request of the leader. `Err`: this member may not lead, or should not because
/// it runs beside the primary.
pub(crate) async fn take_over(node: &RaftNode) -> Result<(), String> {
    if !may_stand(node) || node.hosts_primary() {
        return Err("this member may not lead, or runs beside the primary".to_owned());
    }
    node.engine.trigger().elect().await.map_err(|error| error.to_string())
}

/// Notes that a connection from `peer` ended. If `peer` is the leader, its process has probably died.
pub(crate) fn connection_broke(node: &RaftNode, peer: u64) {
    let mut heartbeat = node.heartbeat.lock();
    if heartbeat.leader == Some(peer) {
        heartbeat.broken = true;
        node.alarm.notify_one();
    }
}

/// Answers the pre-vote: whether this member would vote for a candidate whose log ends at `last`.
pub(crate) fn would_vote(node: &RaftNode, last: Option<LogId>, now: Millis) -> bool {
    if *node.phase.lock() != VotingPhase::Member || last < node.log.last_log_id() {
        return false;
    }
    if node.is_leader() {
        return node.quorum_heard().is_none_or(|heard| now.since(heard) >= LEADER_LEASE_MS);
    }
    let heartbeat = *node.heartbeat.lock();
    heartbeat.leader.is_none() || now.since(heartbeat.at) > LEADER_LEASE_MS
}

/// Stands for election when the leader has been silent for too long.
pub(crate) async fn watch_leader(node: Arc<RaftNode>, mut alarm: BoottimeTimer) {
    let config = &node.config;
    let alone = config.partner_addrs.is_empty();
    let patience = || between(config.min_timeout_ms, config.max_timeout_ms);
    let born = boottime();
    let (first, mut round) = (between(300, 1_200), (boottime(), patience()));
    loop {
        if node.is_leader() {
            let mut metrics = node.engine.server_metrics();
            let ended = metrics.wait_for(|m| m.state != openraft::ServerState::Leader);
            if ended.await.is_err() {
                return;
            }
            continue;
        }
        if !may_stand(&node) {
            tokio::time::sleep(Duration::from_millis(250)).await;
            continue;
        }
        let heartbeat = *node.heartbeat.lock();
        if round.0 != heartbeat.at {
            round = (heartbeat.at, patience());
        }
        let due = match (heartbeat.leader, heartbeat.broken) {
            (_, _) if alone => born,
            (None, _) => born.plus(first),
            (Some(_), true) => heartbeat.at.plus(LEADER_LEASE_MS + 20 + round.1 % 300),
            (Some(_), false) => heartbeat.at.plus(round.1),
        };
        if boottime() < due {
            tokio::select! {
                () = alarm.at(due) => {}
                () = node.alarm.notified() => {}
            }
            continue;
        }
        if majority_would_vote(&node).await {
            tracing::info!("raft: no leader, standing for election");
            if node.engine.trigger().elect().await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(between(500, 1_500))).await;
        } else {
            tokio::time::sleep(Duration::from_millis(between(150, 500))).await;
        }
    }
}

fn may_stand(node: &RaftNode) -> bool {
    let member = *node.phase.lock() == VotingPhase::Member;
    let metrics = node.engine.server_metrics();
    let metrics = metrics.borrow();
    member && metrics.membership_config.membership().voter_ids().any(|id| id == node.id)
}

async fn majority_would_vote(node: &Arc<RaftNode>) -> bool {
    let last = node.log.last_log_id();
    let limit = Duration::from_millis(node.config.connection_timeout_ms.min(1_000));
    let others = node.others();
    let needed = others.len().div_ceil(2);
    let peers = others.iter().filter_map(|id| node.network.peers.get(id));
    let asks = peers.map(|peer| peer.ask(PeerRequest::WouldVote(last), limit));
    let mut asks: futures::stream::FuturesUnordered<_> = asks.collect();
    let mut willing = 0;
    while willing < needed {
        match futures::StreamExt::next(&mut asks).await {
            None => return false,
            Some(Ok(PeerResponse::WouldVote(true))) => willing += 1,
            Some(_) => {}
        }
    }
    true
}

/// Sends heartbeats and ends expired leases while this member leads. (DCS-193)
pub(crate) async fn lead(node: Arc<RaftNode>, mut alarm: BoottimeTimer) {
    let mut metrics = node.engine.server_metrics();
    loop {
        let leads = |m: &openraft::metrics::RaftServerMetrics<u64, openraft::BasicNode>| {
            m.state == openraft::ServerState::Leader
        };
        if metrics.wait_for(leads).await.is_err() {
            return;
        }
        tracing::info!("raft: this member leads the store");
        let since = boottime();
        let mut heartbeat = since;
        let alone = node.network.peers.is_empty();
        let (mut sending, mut tried, mut left_out) = (None, boottime(), false);
        while node.is_leader() {
            let next = next_end(&node, since);
            tokio::select! {
                () = sent(&mut sending) => {
                    sending = None;
                    if let Err(why) = formation::admit(&node).await {
                        tracing::debug!("raft: admitting a member: {why}");
                    }
                    let long = boottime().since(tried) > HANDOVER_DELAY_MS;
                    if long && node.hosts_primary() {
                        tried = boottime();
                        hand_over(&node).await;
                    }
                }
                () = alarm.at(heartbeat), if !alone && sending.is_none() => {
                    let period = node.config.append_entries_period_ms;
                    let heard = node.network.all_heard().filter(|_| !left_out);
                    let next = next_if_skipped(heard, boottime(), period);
                    left_out = next.is_some();
                    heartbeat = next.unwrap_or_else(|| boottime().plus(period));
                    if next.is_none() {
                        sending = Some(Box::pin(send_heartbeats(&node)));
                    }
                }
                () = ends(next.map(|(at, _, _)| at)) => {
                    // The lease may have been renewed since `next` was computed.
                    if let Some((_, lease, seen)) = next_end(&node, since).filter(|end| end.0 <= boottime()) {
                        node.state.copy().note_proposed_end(lease, seen);
                        let command = node.command(StateOperation::Expire { lease, seen });
                        if let Err(why) = node.write_here(command).await {
                            tracing::debug!("raft: ending a lease: {why}");
                            tokio::time::sleep(Duration::from_millis(100)).await;
                        }
                    }
                }
                () = node.state.leases.notified() => {}
                changed = metrics.changed() => if changed.is_err() { return },
            }
        }
        tracing::info!("raft: this member does not lead the store any more");
    }
}

/// Returns when the next heartbeat is due if this one can be skipped: every member accepted a message from
/// this leader at `heard` or later, so the next heartbeat is due one period after that. `None`: send the
/// heartbeat now. No two heartbeats in a row are skipped (the caller then passes no `heard`), because other
/// work waits for the heartbeat, too.
fn next_if_skipped(heard: Option<Millis>, now: Millis, period_ms: u64) -> Option<Millis> {
    heard.map(|heard| heard.plus(period_ms)).filter(|due| *due > now)
}

/// Finds the lease that ends first: when, its ID, and the index at which this member last saw it renewed.
///
/// A lease ends one ttl after this member itself saw it renewed. That is later than the moment from which its
/// owner counts, whichever member led then, so a change of the leader never shortens a lease. Besides, no
/// lease ends before this member has led for half a ttl, so that an owner that could not renew without a
/// leader still can.
fn next_end(node: &RaftNode, since: Millis) -> Option<(Millis, u64, u64)> {
    let copy = node.state.copy();
    let leases = copy.machine.leases.iter().map(|(id, lease)| {
        let kept = copy.kept.get(id).map_or(since, |kept| kept.at);
        let end = kept.plus(lease.ttl_ms).max(since.plus(lease.ttl_ms / 2));
        (end, *id, lease.kept_at)
    });
    leases.min()
}

async fn sent<F: Future<Output = ()>>(sending: &mut Option<Pin<Box<F>>>) {
    match sending {
        None => std::future::pending().await,
        Some(sending) => sending.await,
    }
}

async fn ends(at: Option<Millis>) {
    match at {
        None => std::future::pending().await,
        Some(at) => tokio::time::sleep(Deadline(at).left()).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_replaces_a_heartbeat() {
        let next_if_skipped =
            |heard: Option<u64>| next_if_skipped(heard.map(Millis), Millis(10_000), 1_500);
        assert_eq!(next_if_skipped(None), None, "a member has never accepted a message");
        assert_eq!(next_if_skipped(Some(8_500)), None, "exactly one period ago");
        assert_eq!(
            next_if_skipped(Some(9_400)),
            Some(Millis(10_900)),
            "a period after what they heard last"
        );
    }
}
