//! Decides whether a member without data begins a new cluster or rejoins an existing one.
//!
//! * A cluster begins only when every configured member has answered that it knows of no cluster, and no
//!   other member has called for a while. A member whose disk was lost can therefore not begin a second cluster beside
//!   its partners', also if they joined after its file was written.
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
//! * A member that the cluster does not list, by its address and its name, takes a new ID and has forgotten nothing. The
//!   module `membership` admits it.
//! * A member whose log may have lost its end keeps its data, and votes again once a leader has brought it up to
//!   date. If no leader can be elected without it, as after a power cut of all machines, it waits until every member
//!   has told where its log ends, and then helps to elect one that has the most.
//! * If a majority of the members lost their disks, the cluster waits for the operator: see the module `recovery`.

use crate::config::node_id;
use crate::disk::{self, REJOINING_FILE};
use crate::error::StartError;
use crate::log::LogStore;
use crate::node::{RaftNode, VotingPhase};
use crate::rpc::{Listing, PeerRequest, PeerResponse};
use crate::state_storage::StateStorage;
use crate::types::{LogId, Vote};
use hathi_dcs::boottime;
use openraft::BasicNode;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which the other members wait for the first one to begin the cluster, milliseconds.
const BEGIN_TIMEOUT_MS: u64 = 2_000;
/// Time within which the members of an existing store call one that they miss, milliseconds.
const CALL_TIMEOUT_MS: u64 = 700;

/// An operator renames the mark of a log in doubt to this, and so accepts the loss for one start.
const LOG_ACCEPTED_FILE: &str = "log-accepted";

impl Listing {
    fn of(node: &RaftNode) -> Self {
        let (membership, copy) =
            (node.membership(), crate::recovery::state_with_whole_log(&node.state, &node.log));
        let members = membership
            .nodes()
            .map(|(id, it)| (*id, (it.addr.clone(), copy.roster.name(*id).map(str::to_owned))));
        let voters = membership.membership().get_joint_config().clone();
        Self { since: *membership.log_id(), members: members.collect(), voters, author: node.id }
    }

    /// Returns the ID under which this node is listed. Another name at its address is another node, which may be
    /// on its way to a new address.
    fn own_id(&self, node: &RaftNode) -> Option<u64> {
        let is_own = |addr: &String, name: &Option<String>| {
            *addr == node.config.self_addr
                && name.as_ref().is_none_or(|name| *name == node.config.name)
        };
        self.members.iter().find(|(_, (addr, name))| is_own(addr, name)).map(|(id, _)| *id)
    }
}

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
    disk::mark_log_in_doubt(dir, &why).map_err(|why| StartError::data_dir(dir, why))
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
pub(crate) fn describe_cluster(node: &RaftNode, addr: &str) -> PeerResponse {
    let phase = *node.phase.lock();
    let history = log_has_history(&node.log) || phase == VotingPhase::Rejoining;
    // The sender would begin a cluster with this member, beside the one that this member is about to begin.
    if !history && !node.config.members().any(|partner| partner == addr) {
        return PeerResponse::No(format!(
            "{addr:?} is not in raft.partner_addrs of {:?}",
            node.config.self_addr
        ));
    }
    if phase == VotingPhase::Unknown {
        node.sightings.lock().without_data.insert(addr.to_owned());
    }
    PeerResponse::Who {
        history,
        settled: phase == VotingPhase::Member,
        term: node.log.vote().map_or(0, |vote| vote.leader_id.term),
        listing: Listing::of(node),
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

/// True if every other member had no data at some moment since this member started without any. Then there
/// was no earlier cluster that this member can have been part of.
fn has_forgotten_nothing(node: &RaftNode, listing: &Listing) -> bool {
    let sightings = node.sightings.lock();
    let mut others = listing.members.iter().filter(|(id, _)| **id != node.id);
    listing.members.contains_key(&node.id)
        && others.all(|(_, (addr, _))| sightings.without_data.contains(addr))
}

/// Takes a place in a cluster that exists: that with the ID `listed`, or a new one.
fn begin_rejoining(node: &RaftNode, listed: Option<u64>) -> Result<(), String> {
    // The ID comes first, because the mark keeps whichever ID it finds.
    node.change_identity(|identity| {
        identity.renew().map(|()| identity.id = listed.unwrap_or(identity.id))
    })?;
    let dir = &node.data.path;
    let marked = std::fs::write(dir.join(REJOINING_FILE), b"").and_then(|()| hathi_disk::sync(dir));
    marked.map_err(|why| format!("{}: {why}", dir.display()))?;
    *node.phase.lock() = VotingPhase::Rejoining;
    Ok(())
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
    match unmarked.and_then(|()| hathi_disk::sync(&node.data.path)) {
        Ok(()) => {
            *phase = VotingPhase::Member;
            node.set_obstacle(None);
            tracing::info!("store: this member {why}, and may vote");
        }
        Err(error) => tracing::error!("store: {}: {error}", node.data.path.display()),
    }
}

/// Asks all other members where their logs end, until this member votes again. A log that is as new as all of them
/// has every committed entry that still exists.
pub(crate) async fn resolve_log_in_doubt(node: &RaftNode) {
    while matches!(*node.phase.lock(), VotingPhase::LogInDoubt { .. }) {
        let mut peers: Vec<_> = node.other_members().into_iter().map(|(_, peer)| peer).collect();
        if peers.is_empty() && node.membership().log_id().is_none_or(|id| id.index == 0) {
            peers.extend(
                node.config.partner_addrs.iter().map(|addr| node.network.link_to_address(addr)),
            );
        }
        let requests = peers.iter().map(|peer| async move {
            match peer.request(PeerRequest::LastLogId, node.network.connection_timeout()).await {
                Ok(PeerResponse::LastLogId(last)) => Ok(last),
                Ok(_) | Err(_) => Err(peer.addr()),
            }
        });
        let ends = hathi_tasks::join_all(requests).await;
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
                Err(silent) => report_wait(
                    node,
                    &format!(
                        "this member may have lost the end of its log, and does not vote until a leader has brought \
                         it up to date or all members answer; missing: {silent}"
                    ),
                ),
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

fn report_wait(node: &RaftNode, what: &str) {
    if node.set_obstacle(Some(what)) {
        tracing::warn!("store: {what}");
    }
}

/// The answers of all contacts to one question.
#[derive(Default)]
struct Round {
    /// Those that have not answered, with the reason if they refuse.
    silent: Vec<String>,
    /// Those that have answered, and have lost data themselves.
    unsettled: Vec<String>,
    has_history: bool,
    /// The highest term and the listings of the members that have all their data.
    term: u64,
    listings: Vec<Listing>,
    /// Further contacts were found meanwhile, which have not been asked.
    is_incomplete: bool,
}

async fn ask_contacts(node: &RaftNode) -> Round {
    let contacts = node.sightings.lock().contacts.clone();
    let requests = contacts.iter().map(|addr| async move {
        node.network
            .link_to_address(addr)
            .request(PeerRequest::Who, node.network.connection_timeout())
            .await
    });
    let responses = hathi_tasks::join_all(requests).await;
    let (mut round, mut sightings) = (Round::default(), node.sightings.lock());
    for (addr, response) in contacts.iter().zip(responses) {
        match response {
            Ok(PeerResponse::Who { history: false, .. }) => {
                sightings.without_data.insert(addr.clone());
                round.unsettled.push(addr.clone());
            }
            Ok(PeerResponse::Who { history: true, settled, term, listing }) => {
                round.has_history = true;
                let listed = listing.members.values().map(|(addr, _)| addr.clone());
                sightings.contacts.extend(listed.filter(|addr| *addr != node.config.self_addr));
                // The list is empty between the first message of a leader and the first entry of the log.
                if settled && !listing.members.is_empty() {
                    round.term = round.term.max(term);
                    round.listings.push(listing);
                } else {
                    round.unsettled.push(addr.clone());
                }
            }
            Ok(PeerResponse::No(why)) => round.silent.push(format!("{addr} ({why})")),
            Ok(_) | Err(_) => round.silent.push(addr.clone()),
        }
    }
    round.is_incomplete = sightings.contacts.len() > contacts.len();
    round
}

/// Learns the present members from the contacts, for as long as no leader has sent them.
pub(crate) async fn refresh_contacts(node: &RaftNode) {
    let is_rejoining = *node.phase.lock() == VotingPhase::Rejoining;
    if is_rejoining && node.other_members().is_empty() {
        ask_contacts(node).await;
    }
}

impl Round {
    fn newest_listing(&self) -> Option<&Listing> {
        self.listings.iter().max_by_key(|listing| listing.since)
    }

    /// True if every majority that this member was part of included one of the members that have answered. A member
    /// that is not listed has forgotten no vote.
    fn is_enough_for(&self, id: u64) -> bool {
        let has_answered =
            |voter: &&u64| self.listings.iter().any(|listing| listing.author == **voter);
        let is_enough = |voters: &BTreeSet<u64>| {
            voters.iter().filter(has_answered).count() >= voters.len().div_ceil(2)
        };
        self.newest_listing().is_some_and(|newest| {
            !newest.members.contains_key(&id) || newest.voters.iter().all(is_enough)
        })
    }

    fn describe_wait(&self) -> String {
        let missing = [&self.silent[..], &self.unsettled[..]].concat().join(", ");
        format!(
            "this member has no data although the store has, and needs more members with data to come back safely \
             (if they are permanently lost, see `hathi ctl dcs recover`); missing: {missing}"
        )
    }
}

/// Runs until this member knows whether it begins a cluster, or which leaders it may follow. Never returns if the
/// member has to start again under another ID.
pub(crate) async fn bootstrap_or_wait(node: &RaftNode) {
    // A member without partners has only the calls to go by, so it waits for a heartbeat, too.
    let heartbeat_ms =
        if node.config.partner_addrs.is_empty() { node.config.append_entries_period_ms } else { 0 };
    let may_begin_at = boottime().plus(CALL_TIMEOUT_MS + heartbeat_ms);
    loop {
        let phase = *node.phase.lock();
        match phase {
            VotingPhase::Member | VotingPhase::LogInDoubt { .. } => return,
            VotingPhase::Unknown | VotingPhase::Rejoining => {}
        }
        let round = ask_contacts(node).await;
        match (phase, round.newest_listing()) {
            _ if round.is_incomplete => continue,
            (VotingPhase::Rejoining, _) if round.is_enough_for(node.id) => {
                *node.min_leader_term.lock() = Some(round.term);
                node.set_obstacle(Some("this member is not up to date yet"));
                return;
            }
            (VotingPhase::Unknown, Some(listing)) if has_forgotten_nothing(node, listing) => {
                *node.phase.lock() = VotingPhase::Member;
                node.set_obstacle(None);
            }
            (VotingPhase::Unknown, Some(listing)) => {
                tracing::info!("store: the partners have a cluster already");
                let listed = listing.own_id(node);
                match begin_rejoining(node, listed) {
                    Ok(()) if listed == Some(node.id) => continue,
                    Ok(()) => {
                        node.restart.notify_one();
                        std::future::pending().await
                    }
                    Err(why) => report_wait(node, &why),
                }
            }
            (VotingPhase::Unknown, None) if !round.has_history && node.config.is_existing_store => {
                report_wait(
                    node,
                    "this member has no data, and waits for a member of its store; if none is left, see `hathi ctl dcs \
                 recover`, or set raft.initial_cluster_state to new",
                )
            }
            (VotingPhase::Unknown, None) if !round.has_history && round.silent.is_empty() => {
                if boottime() >= may_begin_at {
                    return begin_cluster(node).await;
                }
            }
            (VotingPhase::Unknown, None) if !round.has_history => {
                let what = format!(
                    "a new cluster starts when all members are running; missing: {}",
                    round.silent.join(", ")
                );
                if node.set_obstacle(Some(&what)) {
                    tracing::info!("store: {what}");
                }
            }
            _ => report_wait(node, &round.describe_wait()),
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Begins a new cluster, because every member is new. The member with the lowest ID begins. If it does not,
/// any other member does the same with the same list of members, which is harmless.
async fn begin_cluster(node: &RaftNode) {
    *node.phase.lock() = VotingPhase::Member;
    node.set_obstacle(None);
    let members: BTreeMap<u64, BasicNode> =
        node.config.members().map(|addr| (node_id(addr), BasicNode::new(addr))).collect();
    let first = members.keys().all(|id| node.id <= *id);
    let started_at = boottime();
    while !first && boottime().since(started_at) < BEGIN_TIMEOUT_MS {
        if node.log.last_log_id().is_some() {
            return;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    match node.engine.initialize(members).await {
        Ok(()) => tracing::info!("store: a new store was created"),
        // Another member was faster.
        Err(error) => tracing::debug!("store: {error}"),
    }
}
