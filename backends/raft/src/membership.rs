//! Members that come, move and go.
//!
//! ```text
//! new member ── Join ──> leader: learner ── has all entries, and its agent runs ──> voter
//! operator ── Remove ──> leader: an entry in `Roster::removed` ──> any leader takes the member out
//! ```
//! Each request makes one small change. [`maintain`] then compares the membership with the roster and takes the next
//! step, so that a leader may die at any moment. A member that is to leave votes until it is out, because the change
//! needs a majority of the old voters, too. Its lease is never revoked: its agent may count on it for the leader lock.

use crate::node::{RaftNode, VotingPhase};
use crate::roster::{ROSTER_KEY, Removal, Roster, Seat, unix_seconds};
use crate::rpc::{Applicant, Envelope, PeerRequest, PeerResponse, TWO_STORES};
use crate::state_machine::{Condition, Reply, StateOperation};
use crate::{bootstrap, election};
use hathi_dcs::{Millis, StoreServer, Voters, boottime, json};
use openraft::{BasicNode, ChangeMembers};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Time limit for one change of the membership. The change may still be made after it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which a member must answer to count for the majority that a removal leaves.
const ROLL_CALL_TIMEOUT: Duration = Duration::from_millis(700);
/// Pause before a step is tried again, and between two looks at a learner that is catching up.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Returns the answer to a request that must not be carried out. `addr` is the sender's.
pub(crate) fn refuse_request(
    node: &RaftNode,
    envelope: Envelope,
    addr: &str,
) -> Option<PeerResponse> {
    let Envelope { from, to, store_id } = envelope;
    {
        let copy = node.state.copy();
        if let Some(removal) = copy.roster.removed.get(&from)
            && copy.membership.membership().get_node(&from).is_none()
        {
            tracing::warn!("store: {addr} is told to stop: {}", removal.why);
            return Some(PeerResponse::Removed(removal.why.clone()));
        }
    }
    if store_id.zip(node.network.store_id()).is_some_and(|(theirs, ours)| theirs != ours) {
        let why = format!(
            "{addr} and {} {TWO_STORES}, and each may have a primary; see which has your data, stop the nodes of \
             the other, empty their raft.data_dir, and let them join",
            node.config.self_addr
        );
        tracing::error!("store: {why}");
        return Some(PeerResponse::No(why));
    }
    if *node.phase.lock() == VotingPhase::Unknown {
        node.sightings.lock().contacts.insert(addr.to_owned());
    }
    if to.is_some_and(|to| to != node.id) {
        return Some(PeerResponse::No("another member has this address now".to_owned()));
    }
    if node.is_leader() && answers(node, from) {
        let known = node
            .membership()
            .membership()
            .get_node(&from)
            .map(|it| node.network.link(from, &it.addr));
        if let Some(known) = known.filter(|known| known.addr() != addr) {
            return Some(PeerResponse::No(format!(
                "this member still answers at {}",
                known.addr()
            )));
        }
    }
    node.network.record_address(from, addr);
    None
}

fn answers(node: &RaftNode, id: u64) -> bool {
    id == node.id
        || node.network.acked_at(id).is_some_and(|at| boottime().since(at) < node.max_silence_ms())
}

/// Asks to be listed, until this member is a voter under its present name and address. A voter that is removed later
/// learns it when it stands for election.
pub(crate) async fn apply_for_seat(node: &RaftNode) {
    let config = &node.config;
    let own = Applicant {
        addr: config.self_addr.clone(),
        name: config.name.clone(),
        is_witness: config.is_witness,
    };
    loop {
        // Right after a start the state is that of a snapshot, which may have an address of long ago.
        let log_end = node.log.last_log_id().filter(|_| node.has_recent_quorum());
        let listed = {
            let copy = node.state.copy();
            let is_known =
                log_end.is_some() && copy.applied >= log_end && copy.roster.name(node.id).is_some();
            copy.roster.servers(&copy.membership).remove(&node.id).filter(|_| is_known)
        };
        if listed.is_some_and(|it| {
            it.is_voter
                && (&it.name, &it.address, it.is_witness) == (&own.name, &own.addr, own.is_witness)
        }) {
            return;
        }
        // A member that led last leads again at its start. If all have moved, it reaches none that could depose it.
        if node.is_leader() && node.has_recent_quorum() {
            let _ = admit(node, node.id, &own).await;
        } else {
            // Only the leader acts, and it may have joined after this member first asked.
            bootstrap::refresh_contacts(node).await;
            // The others learn the address, without which there may be no election.
            let mut contacts = node.sightings.lock().contacts.clone();
            contacts.extend(node.other_members().iter().map(|(_, peer)| peer.addr().to_owned()));
            let requests = contacts.iter().map(|addr| async {
                node.network
                    .link_to_address(addr)
                    .request(PeerRequest::Join(own.clone()), node.network.connection_timeout())
                    .await
            });
            for response in hathi_tasks::join_all(requests).await {
                if let Ok(PeerResponse::Verdict(Err(why))) = response
                    && node.set_obstacle(Some(&why))
                {
                    tracing::error!("store: {why}");
                }
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Lists a member as it asks; a new one as a learner. The inner error is a refusal; after the outer one, try again.
pub(crate) async fn admit(
    node: &RaftNode,
    id: u64,
    applicant: &Applicant,
) -> Result<Result<(), String>, String> {
    let Applicant { addr, name, is_witness } = applicant;
    let _change = begin_change(node).await?;
    let (membership, roster) = (node.membership(), node.state.copy().roster.clone());
    if roster.removed.contains_key(&id) {
        return Err("this member is being removed".to_owned());
    }
    let listed = membership.membership().get_node(&id);
    let namesake =
        membership.nodes().find(|(other, _)| **other != id && roster.name(**other) == Some(name));
    if let Some((_, other)) = namesake.filter(|_| roster.name(id) != Some(name)) {
        return Ok(Err(format!(
            "the store has a member {name} already, at {}; if this node replaces it, run `hathi ctl dcs remove {name}`, \
             and otherwise choose another name",
            other.addr
        )));
    }
    if listed.is_none_or(|listed| listed.addr != *addr) {
        match listed {
            None => tracing::info!("store: {name} joins at {addr}, as a learner"),
            Some(old) => tracing::info!("store: {name} has moved from {} to {addr}", old.addr),
        }
        node.network.record_ack(id, boottime());
        change_members(node, ChangeMembers::SetNodes([(id, BasicNode::new(addr))].into())).await?;
        node.maintenance_due.notify_one();
    }
    let seat_applicant = |roster: &mut Roster| {
        let seat = roster.seats.entry(id).or_default();
        (seat.name, seat.is_witness) = (Some(name.clone()), *is_witness);
    };
    change_roster(node, seat_applicant).await.map(Ok)
}

/// Decides that a member leaves. The inner error is a refusal; after the outer one, try again.
/// The request has both name and address, so a repeated request cannot remove the member's successor.
pub(crate) async fn remove(
    node: &RaftNode,
    leaving: &StoreServer,
) -> Result<Result<(), String>, String> {
    let _change = begin_change(node).await?;
    let roster = node.state.copy().roster.clone();
    let servers = roster.servers(&node.membership());
    let is_meant =
        |server: &StoreServer| server.name == leaving.name && server.address == leaving.address;
    let Some((&id, server)) = servers.iter().find(|(_, server)| is_meant(server)) else {
        return Ok(Ok(()));
    };
    if roster.removed.contains_key(&id) {
        return Ok(Ok(()));
    }
    let name = &server.name;
    let leader_key = format!("{}leader", node.cluster);
    if node.state.copy().machine.keys.get(&leader_key).is_some_and(|lock| lock.value == *name) {
        return Ok(Err(format!(
            "{name} has the leader lock; run `hathi ctl switchover` first, or if it is dead, wait for the failover"
        )));
    }
    let followers = election::send_heartbeats(node, ROLL_CALL_TIMEOUT).await;
    let rest = servers
        .iter()
        .filter(|(other, it)| it.is_voter && **other != id && !roster.removed.contains_key(other));
    let rest = Voters::count(rest.map(|(other, _)| *other == node.id || followers.contains(other)));
    if rest.failures_survived().is_none() {
        return Ok(Err(format!(
            "without {name}, {rest}; first start or remove the members that do not answer"
        )));
    }
    let removal = Removal::now(name, "`hathi ctl dcs remove`");
    change_roster(node, |roster| drop(roster.removed.insert(id, removal))).await?;
    node.maintenance_due.notify_one();
    Ok(Ok(()))
}

/// Returns once this member is known to lead, and has applied all that was committed.
async fn begin_change(node: &RaftNode) -> Result<tokio::sync::MutexGuard<'_, ()>, String> {
    if !node.is_leader() {
        return Err("this member does not lead the store".to_owned());
    }
    let change = tokio::time::timeout(CHANGE_TIMEOUT, node.membership_change.lock()).await;
    let change = change.map_err(|_| "another change of the members is under way".to_owned())?;
    node.read_index_as_leader().await.map(|_| change)
}

async fn change_members(
    node: &RaftNode,
    change: ChangeMembers<u64, BasicNode>,
) -> Result<(), String> {
    match tokio::time::timeout(CHANGE_TIMEOUT, node.engine.change_membership(change, false)).await {
        Ok(result) => result.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err("the change of the members is not committed yet".to_owned()),
    }
}

/// Writes the roster, if `change` makes a difference and no other leader has written it meanwhile.
async fn change_roster(node: &RaftNode, change: impl FnOnce(&mut Roster)) -> Result<(), String> {
    let (old, cond) = {
        let copy = node.state.copy();
        let stored = copy.machine.keys.get(ROSTER_KEY);
        (
            copy.roster.clone(),
            stored.map_or(Condition::Absent, |entry| Condition::Index(entry.mod_index)),
        )
    };
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(());
    }
    let put = StateOperation::Put {
        key: ROSTER_KEY.to_owned(),
        value: json::compact(&new),
        cond,
        lease: None,
    };
    match node.write_as_leader(node.command(put)).await? {
        (_, Reply::Done(_)) => Ok(()),
        (_, Reply::Held(_) | Reply::Refused) => {
            Err("the roster was changed in the meantime".to_owned())
        }
    }
}

/// One thing that the leader has to do.
#[derive(Debug, PartialEq)]
enum Step {
    HandOver,
    SetVoters(BTreeSet<u64>),
    /// As `SetVoters`, if this learner answers now.
    Promote(u64, BTreeSet<u64>),
    DropLearner(u64),
    /// Deletes the member record and the seat of a member that is out.
    ClearSeat(u64),
    NameStore,
    /// With the time since its last answer, in milliseconds; `None` if it is back.
    SetAbsence(u64, Option<u64>),
    AwaitLearner,
}

/// Takes one step after the other while this member leads. Runs until the member stops.
pub(crate) async fn maintain(node: Arc<RaftNode>) {
    let mut leads_since = (None, boottime());
    loop {
        node.maintenance_due.notified().await;
        if leads_since.0 != node.log.vote() {
            leads_since = (node.log.vote(), boottime());
        }
        // Looking costs nothing. Only a step needs the word of a majority.
        while node.is_leader() && next_step(&node, leads_since.1).is_some() {
            if let Err(why) = take_step(&node, leads_since.1).await {
                tracing::debug!("store: changing the members: {why}");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

fn next_step(node: &RaftNode, leads_since: Millis) -> Option<Step> {
    let (membership, copy) = (node.membership(), node.state.copy());
    let (membership, roster) = (membership.membership(), &copy.roster);
    let is_leaving = |id: &u64| roster.removed.contains_key(id);
    let mut voters = membership.get_joint_config().last()?.clone();
    if roster.store_id.is_none() || node.network.store_id().is_none() {
        return Some(Step::NameStore);
    }
    for (&id, _) in membership.nodes() {
        let silence_ms =
            boottime().since(node.network.acked_at(id).unwrap_or(leads_since).max(leads_since));
        match (roster.seats.get(&id).and_then(|seat| seat.gone_since), answers(node, id)) {
            (Some(_), true) => return Some(Step::SetAbsence(id, None)),
            (None, false) if silence_ms >= node.max_silence_ms() => {
                return Some(Step::SetAbsence(id, Some(silence_ms)));
            }
            _ => {}
        }
    }
    if is_leaving(&node.id) {
        return Some(Step::HandOver);
    }
    // A leader has died between the two halves of a change.
    if membership.get_joint_config().len() > 1 {
        return Some(Step::SetVoters(voters));
    }
    if let Some(id) = membership.nodes().map(|(id, _)| *id).find(is_leaving) {
        return Some(if voters.remove(&id) {
            Step::SetVoters(voters)
        } else {
            Step::DropLearner(id)
        });
    }
    if let Some(id) = roster.seats.keys().find(|id| is_leaving(id)) {
        return Some(Step::ClearSeat(*id));
    }
    // An agent writes its record when it has passed its checks. One that refuses to start must not count.
    let is_ready = |seat: &Seat| {
        let has_record =
            |name| copy.machine.keys.contains_key(&format!("{}members/{name}", node.cluster));
        seat.is_witness || seat.name.as_ref().is_some_and(has_record)
    };
    let learner = membership
        .learner_ids()
        .find(|id| answers(node, *id) && roster.seats.get(id).is_some_and(is_ready))?;
    let metrics = node.engine.metrics();
    let matched = metrics.borrow().replication.as_ref().and_then(|all| *all.get(&learner)?);
    voters.insert(learner);
    // The last entry may be on its way.
    let has_all = matched.is_some_and(|id| id.index + 1 >= copy.applied.map_or(0, |id| id.index));
    Some(if has_all { Step::Promote(learner, voters) } else { Step::AwaitLearner })
}

async fn take_step(node: &RaftNode, leads_since: Millis) -> Result<(), String> {
    let _change = begin_change(node).await?;
    let roster = node.state.copy().roster.clone();
    let servers = roster.servers(&node.membership());
    let name = |id: &u64| servers.get(id).map_or("", |server| &server.name);
    match next_step(node, leads_since) {
        None => Ok(()),
        Some(Step::AwaitLearner) => Err("a learner is catching up".to_owned()),
        Some(Step::HandOver) => {
            election::hand_over(node).await;
            Err("this member is to leave".to_owned())
        }
        Some(Step::Promote(id, _))
            if !election::send_heartbeats(node, ROLL_CALL_TIMEOUT).await.contains(&id) =>
        {
            Err("a learner does not answer".to_owned())
        }
        Some(Step::SetVoters(voters) | Step::Promote(_, voters)) => {
            let names = voters
                .iter()
                .map(name)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect::<Vec<_>>()
                .join(", ");
            change_members(node, ChangeMembers::ReplaceAllVoters(voters)).await?;
            tracing::info!("store: the voters are now {names}");
            Ok(())
        }
        Some(Step::DropLearner(id)) => {
            change_members(node, ChangeMembers::RemoveNodes([id].into())).await
        }
        Some(Step::ClearSeat(id)) => {
            if let Some(old) =
                roster.name(id).filter(|old| servers.values().all(|server| server.name != *old))
            {
                let delete = StateOperation::Delete {
                    key: format!("{}members/{old}", node.cluster),
                    cond: Condition::Any,
                };
                node.write_as_leader(node.command(delete)).await?;
            }
            change_roster(node, |roster| drop(roster.seats.remove(&id))).await
        }
        Some(Step::NameStore) => {
            let new = crate::wire::random_id().map_err(|why| why.to_string())?;
            change_roster(node, |roster| roster.store_id = roster.store_id.or(Some(new))).await?;
            let store_id = node.state.copy().roster.store_id;
            node.adopt_store_id(store_id);
            node.network
                .store_id()
                .map(drop)
                .ok_or_else(|| "the ID of the store cannot be saved".to_owned())
        }
        Some(Step::SetAbsence(id, silence_ms)) => {
            let gone_since = silence_ms.map(|ms| unix_seconds() - (ms / 1_000).cast_signed());
            change_roster(node, |roster| {
                roster.seats.entry(id).or_default().gone_since = gone_since
            })
            .await?;
            let problem = node.state.copy().store_record().problem();
            match problem {
                Some(problem) => tracing::warn!("{problem}"),
                None => tracing::info!("store: {} is back, and all members answer", name(&id)),
            }
            Ok(())
        }
    }
}
