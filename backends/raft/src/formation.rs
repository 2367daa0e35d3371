//! Decides whether a member without data begins a new cluster or rejoins an existing one. (DCS-199)
//!
//! * A cluster begins only when every configured member has answered that it knows of no cluster. A member
//!   whose disk was lost can therefore not begin a second cluster beside its partners'.
//! * A member without data whose partners have a cluster writes the file `rejoining` before it accepts
//!   anything from a leader. While that file exists, the member neither votes nor stands for election. It
//!   deletes the file once it has everything that was committed up to a moment after its return.
//! * Before that, a rejoining member asks the other members for their term. It needs so many answers that
//!   every majority it may have been part of included one of the answering members (of three members: both
//!   others, of five: three). It follows no leader of an older term. So no majority that it completes can
//!   undo what it forgot.
//! * A member that comes late to the very beginning of a cluster has forgotten nothing: since its own start
//!   every other member has shown that it had no data either. It follows the leader at once, so that the new
//!   cluster can lose any other member from its first moment on.
//! * A member that the configurations of all others name, but that the cluster does not know yet, is admitted
//!   by the leader: first as a learner, and as a voter once it has everything. No member is ever removed: a
//!   member that is gone for good keeps counting.
//! * A member whose log may have lost its end keeps its data, and votes again once a leader has brought it up to
//!   date. If no leader can be elected without it, as after a power cut of all machines, it waits until every member
//!   has told where its log ends, and then helps to elect one that has the most. (DCS-334)
//! * Not repairable: a majority of the members lost their disks. Then the members that may vote are no
//!   majority, and the cluster waits for the operator.

use crate::config::StartError;
use crate::disk;
use crate::log::LogStore;
use crate::node::{RaftNode, VotingPhase};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::state_storage::StateStorage;
use crate::types::{LogId, Vote};
use hathi_dcs::boottime;
use openraft::BasicNode;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which the other members wait for the first one to begin the cluster, milliseconds.
const BEGIN_TIMEOUT_MS: u64 = 2_000;

const REJOINING_FILE: &str = "rejoining";
/// An operator renames the mark of a log in doubt to this, and so accepts the loss for one start.
const LOG_ACCEPTED_FILE: &str = "log-accepted";

/// True, once, if the operator has accepted that the log may lack entries.
pub(crate) fn take_accepted_loss(dir: &Path) -> bool {
    std::fs::remove_file(dir.join(LOG_ACCEPTED_FILE)).is_ok()
}

/// Checks that vote, log and snapshot can be of one moment. A log that is behind the other two is marked as in doubt.
///
/// # Errors
/// The member cannot work with these files, or cannot know how it has voted.
pub(crate) fn check_files_fit(
    dir: &Path,
    log: &LogStore,
    state: &StateStorage,
    is_alone: bool,
    is_loss_accepted: bool,
) -> Result<(), StartError> {
    let (last, applied) = (log.last_log_id(), state.copy().applied);
    let damaged = |file: &str, why: &str| Err(disk::damaged(&dir.join(file), 0, why));
    if log.purged() > applied {
        return damaged("snapshot", "it is older than the beginning of the log");
    }
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let why = match log.vote() {
        // The first entry of a cluster is written before the first vote.
        None if index(last.max(applied)) > 0 => return damaged("vote", "it is missing"),
        Some(_) if last.max(applied).is_none() && is_alone => return damaged("log", "it is empty"),
        _ if is_loss_accepted => return Ok(()),
        _ if last < applied => {
            format!(
                "the log ends before the snapshot, which has the entries up to {}",
                index(applied)
            )
        }
        Some(vote)
            if vote.committed && last.is_none_or(|id| id.leader_id.term < vote.leader_id.term) =>
        {
            format!("the log ends at entry {}, and has none of the last leader's", index(last))
        }
        Some(_) | None => return Ok(()),
    };
    disk::mark_log_in_doubt(dir, &why)
        .map_err(|why| StartError::DataDir { dir: dir.display().to_string(), why: why.to_string() })
}

pub(crate) fn initial_phase(dir: &Path, log: &LogStore) -> VotingPhase {
    if dir.join(REJOINING_FILE).exists() {
        VotingPhase::Rejoining
    } else if log.vote().is_some() && dir.join(disk::LOG_IN_DOUBT_FILE).exists() {
        VotingPhase::LogInDoubt { newest: None }
    } else if log.vote().is_none() && log.last_log_id().is_none() {
        VotingPhase::Unknown
    } else {
        VotingPhase::Member
    }
}

/// Tells a member without data what this member knows about the cluster. No other member asks this.
pub(crate) fn describe_cluster(node: &RaftNode, sender: u64) -> PeerResponse {
    let phase = *node.phase.lock();
    if phase == VotingPhase::Unknown {
        node.without_data.lock().insert(sender);
    }
    PeerResponse::Who {
        history: log_has_history(&node.log) || phase == VotingPhase::Rejoining,
        settled: phase == VotingPhase::Member,
        term: node.log.vote().map_or(0, |vote| vote.leader_id.term),
        voter: node.other_voters().contains(&sender),
    }
}

/// Checks whether this member may accept what a leader wrote, while it does not know what it forgot.
pub(crate) fn may_follow(node: &RaftNode, leader: &Vote) -> Result<(), String> {
    let phase = *node.phase.lock();
    let min_term = *node.min_leader_term.lock();
    match (phase, min_term) {
        (VotingPhase::Member | VotingPhase::LogInDoubt { .. }, Some(_) | None) => Ok(()),
        (VotingPhase::Rejoining, Some(min_term)) if leader.leader_id.term >= min_term => Ok(()),
        (VotingPhase::Rejoining, Some(_)) => Err("a leader of an older term".to_owned()),
        (VotingPhase::Unknown | VotingPhase::Rejoining, Some(_) | None) => {
            Err("this member lost its data and does not know yet which leader to follow".to_owned())
        }
    }
}

/// True if this member may vote for a candidate whose log ends at `last`. Raft's own rules apply besides.
pub(crate) fn may_vote_for(node: &RaftNode, last: Option<LogId>) -> bool {
    match *node.phase.lock() {
        VotingPhase::Member => true,
        VotingPhase::LogInDoubt { newest } => newest.is_some() && last >= newest,
        VotingPhase::Unknown | VotingPhase::Rejoining => false,
    }
}

fn log_has_history(log: &LogStore) -> bool {
    log.vote().is_some_and(|vote| vote.committed)
        || log.last_log_id().is_some_and(|id| id.index > 0)
}

/// Notes that a leader writes to this member, so a cluster exists.
pub(crate) fn handle_existing_cluster(node: &RaftNode) {
    let mut phase = node.phase.lock();
    if *phase == VotingPhase::Unknown {
        *phase =
            if has_forgotten_nothing(node) { VotingPhase::Member } else { mark_rejoining(node) };
    }
}

/// True if every other member had no data at some moment since this member started without any. Then there
/// was no earlier cluster that this member can have been part of.
pub(crate) fn has_forgotten_nothing(node: &RaftNode) -> bool {
    let without_data = node.without_data.lock();
    node.network.peers.keys().all(|peer| without_data.contains(peer))
}

fn mark_rejoining(node: &RaftNode) -> VotingPhase {
    let marked = std::fs::write(node.data.path.join(REJOINING_FILE), b"")
        .and_then(|()| disk::sync_dir(&node.data.path));
    match marked {
        Ok(()) => VotingPhase::Rejoining,
        Err(error) => {
            tracing::error!("raft: {}: {error}", node.data.path.display());
            VotingPhase::Unknown
        }
    }
}

/// Ends the rejoining once this member's log agrees with the leader's, at least up to the last entry that the
/// leader knows to be committed in its own term.
pub(crate) fn finish_rejoin_if_caught_up(node: &RaftNode, leader: &Vote, commit: Option<LogId>) {
    let mut phase = node.phase.lock();
    if matches!(*phase, VotingPhase::Member | VotingPhase::Unknown) {
        return;
    }
    let of_this_term = commit.filter(|id| id.leader_id.term == leader.leader_id.term);
    if of_this_term.is_some() && node.log.last_log_id() >= of_this_term {
        resume_voting(node, &mut phase, "has caught up");
    }
}

fn resume_voting(node: &RaftNode, phase: &mut VotingPhase, why: &str) {
    let files = [disk::LOG_IN_DOUBT_FILE, REJOINING_FILE].map(|name| node.data.path.join(name));
    let unmarked = files.iter().filter(|file| file.exists()).try_for_each(std::fs::remove_file);
    match unmarked.and_then(|()| disk::sync_dir(&node.data.path)) {
        Ok(()) => {
            *phase = VotingPhase::Member;
            tracing::info!("raft: this member {why} and votes again");
        }
        Err(error) => tracing::error!("raft: {}: {error}", node.data.path.display()),
    }
}

/// Asks all other members where their logs end, until this member votes again. A log that is as new as all of them
/// has every committed entry that still exists. (DCS-334)
async fn resolve_log_in_doubt(node: &RaftNode) {
    let limit = Duration::from_millis(node.config.connection_timeout_ms);
    loop {
        let requests = node.network.peers.values().map(|peer| async move {
            match peer.request(PeerRequest::LastLogId, limit).await {
                Ok(PeerResponse::LastLogId(last)) => Ok(last),
                Ok(_) | Err(_) => Err(&peer.addr),
            }
        });
        let ends = futures::future::join_all(requests).await;
        {
            let mut phase = node.phase.lock();
            if *phase == VotingPhase::Member {
                return;
            }
            match ends
                .into_iter()
                .try_fold(None, |newest: Option<LogId>, end| end.map(|end| newest.max(end)))
            {
                Ok(newest) if newest <= node.log.last_log_id() => {
                    resume_voting(node, &mut phase, "has all that any member has");
                }
                Ok(newest) => *phase = VotingPhase::LogInDoubt { newest },
                Err(silent) if hathi_tls::is_news(&format!("raft: in doubt {silent}")) => {
                    tracing::warn!(
                        "raft: this member may have lost the end of its log, and does not vote until a leader has \
                     brought it up to date or all members answer; missing: {silent}"
                    )
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Runs until this member knows whether it begins a cluster, or which leaders it may follow.
pub(crate) async fn form_or_wait(node: Arc<RaftNode>) {
    let mut last_message = String::new();
    loop {
        let phase = *node.phase.lock();
        match phase {
            VotingPhase::Member => return,
            VotingPhase::LogInDoubt { .. } => return resolve_log_in_doubt(&node).await,
            VotingPhase::Rejoining if node.min_leader_term.lock().is_some() => return,
            VotingPhase::Unknown | VotingPhase::Rejoining => {}
        }
        let (mut silent, mut unsettled) = (Vec::new(), Vec::new());
        let (mut history, mut voter) = (false, false);
        let (mut settled, mut term) = (0, 0);
        let limit = Duration::from_millis(node.config.connection_timeout_ms);
        let requests = node.network.peers.values().map(|peer| async move {
            (peer.addr.clone(), peer.request(PeerRequest::Who, limit).await)
        });
        for (addr, response) in futures::future::join_all(requests).await {
            let Ok(PeerResponse::Who {
                history: has_history,
                settled: is_settled,
                term: peer_term,
                voter: is_voter,
            }) = response
            else {
                silent.push(addr);
                continue;
            };
            history |= has_history;
            if !has_history {
                node.without_data.lock().insert(crate::config::node_id(&addr));
            }
            if is_settled {
                settled += 1;
                term = term.max(peer_term);
                voter |= is_voter;
            } else {
                unsettled.push(addr);
            }
        }
        match phase {
            VotingPhase::Rejoining => {
                let members = node.network.peers.len() + 1;
                // With so many answers, every majority that this member was part of included one of these
                // members.
                let enough = members.div_ceil(2);
                // A member that was never a voter has forgotten no vote.
                if settled >= enough || (settled > 0 && !voter) {
                    *node.min_leader_term.lock() = Some(term);
                    return;
                }
                silent.append(&mut unsettled);
                let text = silent.join(", ");
                if last_message != text {
                    tracing::warn!(
                        "raft: this member has no data although the cluster has; it needs {enough} \
                         of the others to come back safely, missing: {text}"
                    );
                    last_message = text;
                }
            }
            VotingPhase::Unknown if history => {
                tracing::info!("raft: the partners have a cluster already");
                handle_existing_cluster(&node);
                continue;
            }
            VotingPhase::Unknown if silent.is_empty() => {
                if begin_cluster(&node).await {
                    return;
                }
                // A leader wrote to this member meanwhile, so the others have begun without it. The next
                // round asks what this member has to know before it may follow.
                continue;
            }
            VotingPhase::Unknown | VotingPhase::Member | VotingPhase::LogInDoubt { .. } => {
                let text = silent.join(", ");
                if last_message != text {
                    tracing::info!(
                        "raft: a new cluster begins when every member is there; missing: {text}"
                    );
                    last_message = text;
                }
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Begins a new cluster, because every member is new. The member with the lowest ID begins. If it does not,
/// any other member does the same with the same list of members, which is harmless. Returns `false` if this
/// member has learned meanwhile that a cluster exists.
pub(crate) async fn begin_cluster(node: &Arc<RaftNode>) -> bool {
    {
        let mut phase = node.phase.lock();
        if *phase != VotingPhase::Unknown {
            return false;
        }
        *phase = VotingPhase::Member;
    }
    let first = node.network.peers.keys().all(|peer| node.id < *peer);
    let started_at = boottime();
    while !first && boottime().since(started_at) < BEGIN_TIMEOUT_MS {
        if node.log.last_log_id().is_some() {
            return true;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    let members: BTreeMap<u64, BasicNode> = node
        .config
        .members()
        .map(|addr| (crate::config::node_id(addr), BasicNode::new(addr)))
        .collect();
    match node.engine.initialize(members).await {
        Ok(()) => tracing::info!("raft: a new cluster begins"),
        // Another member was faster.
        Err(error) => tracing::debug!("raft: {error}"),
    }
    true
}

/// Takes the next step towards the membership that the configuration names, one member at a time. Only the
/// leader calls this.
pub(crate) async fn admit_next_member(node: &RaftNode) -> Result<(), String> {
    let voters = node.other_voters();
    let new = node.network.peers.iter().find(|(id, _)| !voters.contains(id));
    let Some((id, addr)) = new.map(|(id, peer)| (*id, &peer.addr)) else {
        return Ok(());
    };
    let metrics = node.engine.metrics().borrow().clone();
    let members = metrics.membership_config.membership();
    let limit = Duration::from_millis(500);
    let timed_out = |_| "not within half a second".to_owned();
    if members.get_node(&id).is_none() {
        tracing::info!("raft: {addr} joins, it learns first");
        let add_learner = node.engine.add_learner(id, BasicNode::new(addr), false);
        let response = tokio::time::timeout(limit, add_learner).await.map_err(timed_out)?;
        return response.map(drop).map_err(|error| error.to_string());
    }
    let matched = metrics.replication.and_then(|all| all.get(&id).copied().flatten());
    let has_all = matched.map(|id| id.index) >= metrics.last_log_index.map(|last| last.max(1) - 1);
    if !has_all || matched.is_none() {
        return Ok(());
    }
    tracing::info!("raft: {addr} has everything, it votes from now on");
    let voters = openraft::ChangeMembers::AddVoterIds([id].into());
    let add_voter = node.engine.change_membership(voters, true);
    let response = tokio::time::timeout(2 * limit, add_voter).await.map_err(timed_out)?;
    response.map(drop).map_err(|error| error.to_string())
}
