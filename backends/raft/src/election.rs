//! Leadership of the raft group: heartbeats, elections, and the end of leases.
//!
//! openraft decides which votes count; this module decides when a member stands for election. Before that,
//! the member asks the others whether they hear a leader (the pre-vote, which openraft 0.9 lacks). It stands
//! only if a majority hears none. So a member that was cut off comes back without replacing the leader.

use crate::bootstrap;
use crate::config::LEADER_LEASE_MS;
use crate::network::Link;
use crate::node::{LeaderHeartbeat, RaftNode, VotingPhase};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::state_machine::StateOperation;
use crate::state_storage::StateEvent;
use crate::types::{LogId, Vote};
use futures::stream::{FuturesUnordered, StreamExt};
use hathi_dcs::{BoottimeTimer, Deadline, MemberData, Millis, Role, boottime};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::timeout;

/// Time for which a member leads beside a running primary before it hands over. The first commits after a promotion, or
/// after the loss of a standby, may wait for a few reads and writes of the store.
const HANDOVER_DELAY: Duration = Duration::from_millis(500);
/// Pause after a handover that has failed. Each attempt may hold reads and writes back.
const HANDOVER_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time limit for each step of a handover, milliseconds.
const HANDOVER_STEP_MS: u64 = 600;
/// Time that a candidate gets to win, milliseconds. The votes must reach the disks, however short the ttl is.
const ELECTION_MS: u64 = 500;

/// Returns a random number from `least` to below `most`.
fn random_between(least: u64, most: u64) -> u64 {
    least + fastrand::u64(..most.saturating_sub(least).max(1))
}

/// Notes that this member accepted a message from the leader.
pub(crate) fn record_leader_message(node: &RaftNode, leader: u64) {
    let now = boottime();
    *node.heartbeat.lock() =
        LeaderHeartbeat { at: now, leader: Some(leader), broken: false, loss: None };
    // Moves the timer of `watch_leader` to the first moment at which the leader may count as silent. If this
    // fails, that task only wakes up too early.
    let timeout_ms = node.fit_to_leases(node.config.min_timeout_ms);
    let _ = node.election_timer.set(now.plus(timeout_ms));
    // That task may still wait for a moment that it has computed before the ttl became short.
    if timeout_ms < node.config.min_timeout_ms {
        node.leader_lost.notify_one();
    }
}

/// Answers a heartbeat: whether this member follows that leader, and whether it has applied as much.
pub(crate) fn handle_heartbeat(
    node: &RaftNode,
    from: u64,
    vote: &Vote,
    applied: u64,
) -> PeerResponse {
    let follows = vote.committed
        && vote.leader_id.voted_for() == Some(from)
        && node.log.vote().as_ref() == Some(vote);
    let own_applied = node.state.copy().applied.map_or(0, |id| id.index);
    let complete = own_applied >= applied && *node.phase.lock() == VotingPhase::Member;
    if follows && complete {
        record_leader_message(node, from);
    }
    PeerResponse::Alive { follows, complete }
}

/// Notes a renewal that the leader sent to this member.
pub(crate) fn handle_renewal(
    node: &RaftNode,
    from: u64,
    vote: &Vote,
    applied: u64,
    lease: u64,
) -> PeerResponse {
    let response = handle_heartbeat(node, from, vote, applied);
    if let PeerResponse::Alive { follows: true, complete: true } = response
        && !node.state.copy().record_renewal(lease, boottime())
    {
        // Without such a lease, this member has applied more than the leader, which then leads no longer.
        return PeerResponse::Alive { follows: true, complete: false };
    }
    response
}

/// Sends a heartbeat to every member, and returns those that follow this leader. If one does not, or lacks entries,
/// openraft's own heartbeat is sent, too, which repairs that.
pub(crate) async fn send_heartbeats(node: &RaftNode, limit: Duration) -> Vec<u64> {
    let Some(vote) = node.log.vote() else { return Vec::new() };
    let applied = node.state.copy().applied.map_or(0, |id| id.index);
    let sent_at = boottime();
    let requests = node.other_members().into_iter().map(|(id, peer)| async move {
        let response = peer.request(PeerRequest::Alive { vote, applied }, limit).await;
        let Ok(PeerResponse::Alive { follows: true, complete }) = response else { return None };
        node.network.record_ack(id, sent_at);
        Some((id, complete))
    });
    let followers = hathi_tasks::join_all(requests).await;
    if !followers.iter().all(|follower| matches!(follower, Some((_, true)))) {
        // Fails only if the engine has ended.
        let _ = node.engine.trigger().heartbeat().await;
    }
    followers.into_iter().flatten().map(|(id, _)| id).collect()
}

/// Hands the leadership to another member, if one can lead. This needs no election timeout, because this
/// member's own vote completes the new leader's majority.
///
/// Called before a planned stop, and by a leader that is to be removed.
pub(crate) async fn hand_over(node: &RaftNode) {
    if !node.is_leader() {
        return;
    }
    let Some(vote) = node.log.vote() else { return };
    let applied = node.state.copy().applied.map_or(0, |id| id.index);
    let limit = Duration::from_millis(300);
    let ask = |(_, peer): (u64, Link)| async move {
        let alive = peer.request(PeerRequest::Alive { vote, applied }, limit).await;
        matches!(alive, Ok(PeerResponse::Alive { follows: true, .. })).then_some(peer)
    };
    let mut followers: FuturesUnordered<_> = node.other_members().into_iter().map(ask).collect();
    while let Some(follower) = followers.next().await {
        let Some(peer) = follower else { continue };
        if hand_over_to(node, &peer).await.is_some() {
            return;
        }
    }
}

/// Hands over whenever this member leads beside the primary. The loss of that machine then costs one failover, without
/// an election of the store before it.
pub(crate) async fn leave_primary(
    node: Arc<RaftNode>,
    mut events: broadcast::Receiver<StateEvent>,
) {
    let mut metrics = node.engine.server_metrics();
    loop {
        if !leads_beside_primary(&node) {
            tokio::select! {
                // The node holds the sender, so an error only means that events were missed.
                _ = events.recv() => {}
                changed = metrics.changed() => if changed.is_err() { return },
            }
            continue;
        }
        tokio::time::sleep(HANDOVER_DELAY).await;
        if leads_beside_primary(&node) && !hand_over_to_neighbour(&node).await {
            tokio::time::sleep(HANDOVER_RETRY_PAUSE).await;
        }
    }
}

/// True if this member leads other voters, and its agent owns the leader lock and is not changing its role.
pub(crate) fn leads_beside_primary(node: &RaftNode) -> bool {
    if !node.is_leader() || !node.hosts_primary() || node.other_voters().is_empty() {
        return false;
    }
    let Some((_, me)) = node.own_leader_key.lock().clone() else { return false };
    let key = format!("{}members/{me}", node.cluster);
    let record = node.state.copy().machine.keys.get(&key).map(|entry| entry.value.clone());
    let role = record.and_then(|record| MemberData::parse(&record).role);
    matches!(role, None | Some(Role::Primary | Role::StandbyLeader))
}

/// Hands over to a member that reaches this one over its own link, and returns whether that one leads. Another member
/// could depose this one without getting its vote.
async fn hand_over_to_neighbour(node: &RaftNode) -> bool {
    let ask = |(_, peer): (u64, Link)| async move {
        let request = PeerRequest::Reaches(node.id, node.config.self_addr.clone());
        let answer = peer.send(request, node.network.connection_timeout()).await;
        matches!(answer, Ok(PeerResponse::Reaches(_))).then_some(peer)
    };
    let mut neighbours: FuturesUnordered<_> = node.other_members().into_iter().map(ask).collect();
    while let Some(neighbour) = neighbours.next().await {
        let Some(peer) = neighbour else { continue };
        if leads_beside_primary(node) && hand_over_to(node, &peer).await.is_some() {
            return true;
        }
    }
    false
}

/// Holds reads and writes back until this follower leads. With one more entry in this member's log it would depose this
/// member, and lose the election. `None`: it does not lead.
async fn hand_over_to(node: &RaftNode, peer: &Link) -> Option<()> {
    let limit = Duration::from_millis(node.fit_to_leases(HANDOVER_STEP_MS));
    let _alone = timeout(limit, node.handover.write()).await.ok()?;
    let has_whole_log = async {
        loop {
            // The sleep also lets the last commit reach the other voters before the request for their votes.
            tokio::time::sleep(Duration::from_millis(10)).await;
            match peer.request(PeerRequest::LastLogId, limit).await {
                Ok(PeerResponse::LastLogId(last)) if last == node.log.last_log_id() => return true,
                Ok(PeerResponse::LastLogId(_)) => {}
                Ok(_) | Err(_) => return false,
            }
        }
    };
    timeout(limit, has_whole_log).await.ok().filter(|has| *has && node.is_leader())?;
    let answer = peer.request(PeerRequest::TakeOver, limit).await;
    matches!(answer, Ok(PeerResponse::TakeOver)).then_some(())?;
    let mut metrics = node.engine.server_metrics();
    let other = metrics.wait_for(|m| m.current_leader.is_some_and(|id| id != node.id));
    timeout(limit, other).await.ok().map(drop)?;
    tracing::info!("store: {} leads the store from now on", peer.addr());
    Some(())
}

/// Stands for election at the request of the leader. `Err`: this member may not lead, or should not, because it is to
/// be removed or runs beside the primary. The latter does not count if the leader is to be removed.
pub(crate) async fn take_over(node: &RaftNode, leader: u64) -> Result<(), String> {
    let is_leaving = |id| node.state.copy().roster.removed.contains_key(&id);
    if !may_stand(node) || is_leaving(node.id) || (node.hosts_primary() && !is_leaving(leader)) {
        return Err("this member may not lead, or runs beside the primary".to_owned());
    }
    node.engine.trigger().elect().await.map_err(|error| error.to_string())
}

/// Notes that a connection from `peer` ended. If `peer` is the leader, its process has probably died.
pub(crate) fn handle_lost_connection(node: &RaftNode, peer: u64) {
    let mut heartbeat = node.heartbeat.lock();
    if heartbeat.leader == Some(peer) {
        heartbeat.broken = true;
        node.leader_lost.notify_one();
    }
}

/// True if this member may vote, and a candidate whose log ends at `last` has all its entries.
pub(crate) fn accepts_log(node: &RaftNode, last: Option<LogId>) -> bool {
    bootstrap::may_vote_for(node, last) && last >= node.log.last_log_id()
}

/// Notes a request for this member's vote, before the engine has it.
pub(crate) fn record_candidate(node: &RaftNode, last: Option<LogId>) {
    if accepts_log(node, last) {
        *node.election_began_at.lock() = Some(boottime());
    }
}

/// True if this member or another one has just stood for election, and may still win.
pub(crate) fn is_under_way(node: &RaftNode) -> bool {
    node.election_began_at.lock().is_some_and(|at| boottime().since(at) < ELECTION_MS)
}

/// Stands for election after a pre-vote, and returns whether it did. It does not if a leader was heard after
/// `heard_at`, or another candidate was quicker: the higher term would depose the winner.
///
/// Two candidates of one term do not split the votes, because openraft prefers the higher ID.
pub(crate) async fn stand(node: &RaftNode, heard_at: Millis) -> bool {
    if is_under_way(node) || node.heartbeat.lock().at != heard_at {
        return false;
    }
    *node.election_began_at.lock() = Some(boottime());
    tracing::info!("store: no leader, starting an election");
    node.engine.trigger().elect().await.is_ok()
}

/// Answers the pre-vote: whether this member would vote for a candidate whose log ends at `last`.
pub(crate) fn would_vote(node: &RaftNode, last: Option<LogId>, now: Millis) -> bool {
    if !accepts_log(node, last) {
        return false;
    }
    let lease_ms = node.fit_to_leases(LEADER_LEASE_MS);
    if node.is_leader() {
        return node.quorum_acked_at().is_none_or(|acked_at| now.since(acked_at) >= lease_ms);
    }
    // After an election that was not won, this member follows its last leader no more.
    let follows = node.log.vote().is_some_and(|vote| vote.committed);
    let heartbeat = *node.heartbeat.lock();
    !follows || heartbeat.leader.is_none() || now.since(heartbeat.at) > lease_ms
}

/// Stands for election when the leader has been silent for too long.
pub(crate) async fn watch_leader(node: Arc<RaftNode>, mut timer: BoottimeTimer) {
    let config = &node.config;
    let election_timeout = || random_between(config.min_timeout_ms, config.max_timeout_ms);
    let started_at = boottime();
    let (first, mut round) = (random_between(300, 1_200), (boottime(), election_timeout()));
    loop {
        if node.is_leader() {
            let mut metrics = node.engine.server_metrics();
            let ended = metrics.wait_for(|m| m.state != openraft::ServerState::Leader);
            if ended.await.is_err() {
                return;
            }
            // This member has heard no leader for long. Its successor needs a moment to win, and must not be deposed.
            tokio::time::sleep(Duration::from_millis(random_between(700, 1_000))).await;
            continue;
        }
        if !may_stand(&node) {
            tokio::time::sleep(Duration::from_millis(250)).await;
            continue;
        }
        let heartbeat = *node.heartbeat.lock();
        if round.0 != heartbeat.at {
            round = (heartbeat.at, election_timeout());
        }
        let due = match (heartbeat.leader, heartbeat.broken) {
            (_, _) if node.other_voters().is_empty() => started_at,
            (None, _) => started_at.plus(first),
            (Some(_), true) => {
                heartbeat.at.plus(node.fit_to_leases(LEADER_LEASE_MS + 20 + round.1 % 300))
            }
            (Some(_), false) => heartbeat.at.plus(node.fit_to_leases(round.1)),
        };
        if boottime() < due {
            tokio::select! {
                () = timer.at(due) => {}
                () = node.leader_lost.notified() => {}
            }
            continue;
        }
        #[cfg(test)]
        node.faults.election().await;
        let request = PeerRequest::WouldVote(node.log.last_log_id());
        let is_agreed = majority_would_vote(&node, request, None).await;
        let pause_ms = if is_agreed && stand(&node, heartbeat.at).await {
            random_between(ELECTION_MS, 3 * ELECTION_MS)
        } else {
            node.fit_to_leases(random_between(150, 500))
        };
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

pub(crate) fn may_stand(node: &RaftNode) -> bool {
    let member = *node.phase.lock() == VotingPhase::Member;
    member && node.membership().voter_ids().any(|id| id == node.id)
}

/// Sends a pre-vote to the other voters. The member `lost` is not asked, and counts as a refusal.
pub(crate) async fn majority_would_vote(
    node: &RaftNode,
    request: PeerRequest,
    lost: Option<u64>,
) -> bool {
    let limit =
        Duration::from_millis(node.fit_to_leases(node.config.connection_timeout_ms.min(1_000)));
    let others = node.other_voters();
    let needed = others.len().div_ceil(2);
    let mut requests = FuturesUnordered::new();
    for (id, peer) in node.other_members() {
        if others.contains(&id) && Some(id) != lost {
            let request = request.clone();
            requests.push(async move { peer.request(request, limit).await });
        }
    }
    let mut granted = 0;
    while granted < needed {
        match requests.next().await {
            None => return false,
            Some(Ok(PeerResponse::WouldVote(true))) => granted += 1,
            Some(_) => {}
        }
    }
    true
}

/// Sends heartbeats and ends expired leases while this member leads.
pub(crate) async fn send_heartbeats_while_leading(node: Arc<RaftNode>, mut timer: BoottimeTimer) {
    let mut metrics = node.engine.server_metrics();
    loop {
        let leads = |m: &openraft::metrics::RaftServerMetrics<u64, openraft::BasicNode>| {
            m.state == openraft::ServerState::Leader
        };
        if metrics.wait_for(leads).await.is_err() {
            return;
        }
        tracing::info!("store: this member leads the store");
        let since = boottime();
        let mut heartbeat = since;
        node.maintenance_due.notify_one();
        let (mut sending, mut was_skipped) = (None, false);
        while node.is_leader() {
            let next = next_expiry(&node, since);
            let period = node.fit_to_leases(node.config.append_entries_period_ms);
            // The ttl may just have become shorter.
            heartbeat = heartbeat.min(boottime().plus(period));
            let alone = node.membership().nodes().count() <= 1;
            tokio::select! {
                () = finish_sending(&mut sending) => {
                    sending = None;
                    node.maintenance_due.notify_one();
                }
                () = timer.at(heartbeat), if !alone && sending.is_none() => {
                    let acked_at = node.network.all_acked_at(&node.other_members()).filter(|_| !was_skipped);
                    let next = next_if_skipped(acked_at, boottime(), period);
                    was_skipped = next.is_some();
                    heartbeat = next.unwrap_or_else(|| boottime().plus(period));
                    if next.is_none() {
                        // A dead member must not delay the next heartbeat to the others.
                        let limit_ms = node.fit_to_leases(node.config.connection_timeout_ms);
                        sending = Some(Box::pin(send_heartbeats(&node, Duration::from_millis(limit_ms))));
                    }
                }
                () = sleep_until(next.map(|(at, _, _)| at)) => {
                    // The lease may have been renewed since `next` was computed.
                    if let Some((_, lease, seen)) = next_expiry(&node, since).filter(|end| end.0 <= boottime()) {
                        node.state.copy().record_proposed_expiry(lease, seen);
                        let command = node.command(StateOperation::Expire { lease, seen });
                        if let Err(why) = node.write_as_leader(command).await {
                            tracing::debug!("store: ending a lease: {why}");
                            tokio::time::sleep(Duration::from_millis(100)).await;
                        }
                    }
                }
                () = node.state.leases.notified() => {}
                changed = metrics.changed() => if changed.is_err() { return },
            }
        }
        tracing::info!("store: this member does not lead the store any more");
    }
}

/// Returns when the next heartbeat is due if this one can be skipped: every member accepted a message from
/// this leader at `acked_at` or later, so the next heartbeat is due one period after that. `None`: send the
/// heartbeat now. No two heartbeats in a row are skipped (the caller then passes no `acked_at`), because other
/// work waits for the heartbeat, too.
fn next_if_skipped(acked_at: Option<Millis>, now: Millis, period_ms: u64) -> Option<Millis> {
    acked_at.map(|acked_at| acked_at.plus(period_ms)).filter(|due| *due > now)
}

/// Finds the lease that ends first: when, its ID, and the index at which this member last saw it renewed.
///
/// A lease ends one ttl after this member itself saw it renewed. That is later than the moment from which its
/// owner counts, whichever member led then, so a change of the leader never shortens a lease. Besides, no
/// lease ends before this member has led for half a ttl, so that an owner that could not renew without a
/// leader still can.
fn next_expiry(node: &RaftNode, since: Millis) -> Option<(Millis, u64, u64)> {
    let copy = node.state.copy();
    let leases = copy.machine.leases.iter().map(|(id, lease)| {
        let renewal = copy.renewals.get(id).map_or(since, |renewal| renewal.at);
        let end = renewal.plus(lease.ttl_ms).max(since.plus(lease.ttl_ms / 2));
        (end, *id, lease.kept_at)
    });
    leases.min()
}

async fn finish_sending<F: Future>(sending: &mut Option<Pin<Box<F>>>) {
    match sending {
        None => std::future::pending().await,
        Some(sending) => drop(sending.await),
    }
}

async fn sleep_until(at: Option<Millis>) {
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
            |acked_at: Option<u64>| next_if_skipped(acked_at.map(Millis), Millis(10_000), 1_500);
        assert_eq!(next_if_skipped(None), None, "a member has never accepted a message");
        assert_eq!(next_if_skipped(Some(8_500)), None, "exactly one period ago");
        assert_eq!(
            next_if_skipped(Some(9_400)),
            Some(Millis(10_900)),
            "a period after what they heard last"
        );
    }
}
