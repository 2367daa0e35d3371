//! Requests of clients that are no members of the store, such as `hathi ctl`, and the answers.
//!
//! ```text
//! client                                any member                         the leader
//!   greeting as `client`, one request ->   what the leader must do ->         (`PeerRequest`)
//!                                    <- answer, in frames of about a MiB   <-
//! ```
//! A client greets as a member does, but under the name [`CLIENT`], and has one request per connection. Its
//! requests are a type of their own. So it cannot vote, lead, renew a lease or be a member, and the end of its
//! connection proves nothing about a member. The member that answers passes on what only the leader can do, with
//! the requests that members of every version know.
//!
//! Each request has a connection of its own, so that none waits for a member that does not run: the request
//! is sent after the greeting, which the member's process itself must answer. Otherwise a member that was
//! frozen for long could repeat a command that the store no longer remembers.

use crate::credentials::Credentials;
use crate::node::{RaftNode, VotingPhase};
use crate::rpc::{self, Caller, PeerRequest, PeerResponse};
use crate::state_machine::{Command, Reply, StateOperation};
use crate::state_storage::StateCopy;
use crate::wire::{Conn, WireError, within};
use crate::{membership, recovery, witness_passwords};
use hathi_dcs::{Secret, StoreRecord, StoreServer, Voters};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Name of every client in its greeting. No member has this name, because members are called `host:port`.
pub(crate) const CLIENT: &str = "client";
/// Number of clients that a member answers at the same time. It refuses others.
pub(crate) const MAX_CLIENTS: usize = 16;

/// Time limit for one frame, and for the member's work before it.
const FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a member to apply what the leader has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a voter counts as lost for a recovery. It leaves room within [`FRAME_TIMEOUT`].
const VOTER_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of bytes of keys and values after which a frame is full.
const FULL_FRAME_BYTES: usize = 1 << 20;
/// Largest value that a client may write, in bytes. The log entry must fit into a frame between members,
/// together with others.
const MAX_VALUE_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ClientRequest {
    /// Reads every key of the cluster, with everything that was acknowledged before this request.
    Read,
    /// Writes a command. The client repeats it under the same identity until it has an answer.
    Write(Command),
    /// As `Read`, from this member's whole log, without a majority.
    ReadOwnCopy,
    /// Asks for a [`MemberReport`].
    Report,
    /// Removes this member.
    Remove(StoreServer),
    /// Makes this member a store of one.
    Recover,
    /// Gives a witness these passwords.
    SetPasswords(Vec<String>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ClientResponse {
    /// Keys of the cluster, all from the same moment. `more`: another frame with further keys follows.
    Keys {
        keys: Vec<StoredKey>,
        more: bool,
    },
    Written(Reply),
    Report(MemberReport),
    /// The answer to `Remove`, `Recover` and `SetPasswords`.
    Accepted,
    /// Not possible at the moment. After a `Write` the outcome may be unknown.
    No(String),
    /// The member belongs to the cluster of this name.
    OtherCluster(String),
    /// This request never succeeds.
    Never(String),
}

/// What a member tells about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) name: String,
    /// It leads, and a majority follows it.
    pub(crate) is_leader: bool,
    /// Term and index of its last entry.
    pub(crate) last_entry: Option<(u64, u64)>,
    pub(crate) obstacle: Option<String>,
    pub(crate) store: StoreRecord,
    pub(crate) store_id: Option<u64>,
}

/// A key without the cluster's prefix, its value, and the index of its last write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredKey {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) mod_index: u64,
}

/// Sends a request to one member, and returns the whole answer.
pub(crate) async fn request(
    addr: &str,
    caller: &Caller,
    request: &ClientRequest,
) -> Result<ClientResponse, WireError> {
    exchange(rpc::connect(addr, caller).await?, request).await
}

/// As [`request`], on a connection that has been greeted.
pub(crate) async fn exchange(
    mut conn: Conn,
    request: &ClientRequest,
) -> Result<ClientResponse, WireError> {
    within(FRAME_TIMEOUT, conn.send(request)).await?;
    let mut all = Vec::new();
    loop {
        match within(FRAME_TIMEOUT, conn.recv()).await? {
            ClientResponse::Keys { mut keys, more } => {
                all.append(&mut keys);
                if !more {
                    return Ok(ClientResponse::Keys { keys: all, more });
                }
            }
            response => return Ok(response),
        }
    }
}

/// Answers the request of a client that greeted for `cluster`. `permits` are those of all clients.
pub(crate) async fn serve_client(
    node: &RaftNode,
    cluster: &str,
    mut conn: Conn,
    permits: &Semaphore,
) -> Result<(), WireError> {
    // First as plain JSON, so that an unknown request of a newer client is answered, too.
    let request: serde_json::Value = within(FRAME_TIMEOUT, conn.recv()).await?;
    let permit = permits.try_acquire();
    let response = if permit.is_err() {
        ClientResponse::No("it answers too many other clients at the moment".to_owned())
    } else if cluster != node.cluster {
        ClientResponse::OtherCluster(node.cluster.clone())
    } else {
        match serde_json::from_value(request) {
            Ok(request) => respond(node, request).await,
            Err(_) => ClientResponse::Never(
                "this member does not know the request; update hathi there".to_owned(),
            ),
        }
    };
    match response {
        ClientResponse::Keys { keys, .. } => {
            let mut frames = frames(keys).into_iter().peekable();
            while let Some(keys) = frames.next() {
                let more = frames.peek().is_some();
                within(FRAME_TIMEOUT, conn.send(&ClientResponse::Keys { keys, more })).await?;
            }
            Ok(())
        }
        response => {
            let sent = within(FRAME_TIMEOUT, conn.send(&response)).await;
            if recovery::is_requested(&node.data.path) {
                node.restart.notify_one();
            }
            sent
        }
    }
}

/// Divides the keys so that each part fits into a frame. There is always a part, if only an empty one.
fn frames(keys: Vec<StoredKey>) -> Vec<Vec<StoredKey>> {
    let (mut frames, mut frame, mut size) = (Vec::new(), Vec::new(), 0);
    for key in keys {
        let length = key.name.len() + key.value.len();
        if size > 0 && size + length > FULL_FRAME_BYTES {
            frames.push(std::mem::take(&mut frame));
            size = 0;
        }
        size += length;
        frame.push(key);
    }
    frames.push(frame);
    frames
}

async fn respond(node: &RaftNode, request: ClientRequest) -> ClientResponse {
    let response = match request {
        ClientRequest::Read => {
            catch_up(node).await.map(|()| keys_of(&node.state.copy(), &node.cluster))
        }
        ClientRequest::ReadOwnCopy => {
            Ok(keys_of(&recovery::state_with_whole_log(&node.state, &node.log), &node.cluster))
        }
        ClientRequest::Report => Ok(ClientResponse::Report(report(node))),
        ClientRequest::Remove(server) => remove(node, server).await.map(|verdict| {
            verdict.map_or_else(ClientResponse::Never, |()| ClientResponse::Accepted)
        }),
        // The request is repeated if its answer was lost.
        ClientRequest::Recover if node.is_leader() && node.other_voters().is_empty() => {
            Ok(ClientResponse::Accepted)
        }
        ClientRequest::Recover if has_majority(node).await => Ok(ClientResponse::Never(
            "the store has a majority that runs, although it may be slow or refuse this node; see the logs of the other \
             nodes, and remove a lost member with `hathi ctl dcs remove NAME`"
                .to_owned(),
        )),
        ClientRequest::Recover => recovery::request(node).map(|()| ClientResponse::Accepted),
        ClientRequest::SetPasswords(passwords) => {
            let set = tokio::time::timeout(FRAME_TIMEOUT, set_passwords(node, passwords)).await;
            let set = set.map_err(|_| "its disk does not answer".to_owned());
            set.map(|set| set.map_or_else(ClientResponse::Never, |()| ClientResponse::Accepted))
        }
        ClientRequest::Write(command) => match refusal_reason(&command.op, &node.cluster) {
            Some(why) => return ClientResponse::Never(why),
            None => write(node, command).await.map(ClientResponse::Written),
        },
    };
    response.unwrap_or_else(ClientResponse::No)
}

fn report(node: &RaftNode) -> MemberReport {
    let is_member = *node.phase.lock() == VotingPhase::Member;
    MemberReport {
        name: node.config.name.clone(),
        store_id: node.network.store_id(),
        is_leader: node.is_leader() && node.has_recent_quorum(),
        last_entry: node.log.last_log_id().map(|id| (id.leader_id.term, id.index)),
        obstacle: (!is_member)
            .then(|| node.obstacle.lock().clone().unwrap_or_else(|| "it is starting".to_owned())),
        store: recovery::state_with_whole_log(&node.state, &node.log).store_record(),
    }
}

/// True if a majority of the voters is known to run. A read that fails does not show the opposite, because a slow disk,
/// an election or a changed password also make it fail. So each voter is asked, with a request that needs no disk.
async fn has_majority(node: &RaftNode) -> bool {
    let voters = node.other_voters();
    let links = node.other_members().into_iter().filter(|(id, _)| voters.contains(id));
    let answers = links.map(|(id, link)| async move {
        match link.send(PeerRequest::Who, VOTER_TIMEOUT).await {
            Ok(PeerResponse::Who { history, settled, listing, .. }) => {
                history && settled && listing.author == id
            }
            Err(WireError::Credentials(_)) => true,
            Ok(_) | Err(_) => false,
        }
    });
    let read = node.send_to_leader(PeerRequest::ReadIndex);
    let (answers, read) = futures::future::join(hathi_tasks::join_all(answers), read).await;
    let has_own_vote = *node.phase.lock() == VotingPhase::Member
        && node.membership().voter_ids().any(|id| id == node.id);
    let count = Voters::count(answers.into_iter().chain([has_own_vote]));
    matches!(read, Ok(PeerResponse::ReadIndex(_)))
        || !voters.is_empty() && count.failures_survived().is_some()
}

/// Returns once this member's state has everything that the leader had acknowledged.
async fn catch_up(node: &RaftNode) -> Result<(), String> {
    let PeerResponse::ReadIndex(index) = node.send_to_leader(PeerRequest::ReadIndex).await? else {
        return Err("an unexpected answer of the leader".to_owned());
    };
    let applied =
        tokio::time::timeout(CATCH_UP_TIMEOUT, node.state.wait_until_applied(index)).await;
    applied.map_err(|_| "this member does not receive what the leader writes".to_owned())
}

fn keys_of(copy: &StateCopy, cluster: &str) -> ClientResponse {
    let keys = copy.machine.keys.range(cluster.to_owned()..).map_while(|(key, entry)| {
        let name = key.strip_prefix(cluster)?.to_owned();
        Some(StoredKey { name, value: entry.value.clone(), mod_index: entry.mod_index })
    });
    let store = StoredKey {
        name: StoreRecord::KEY.to_owned(),
        value: copy.store_record().to_wire(),
        mod_index: 0,
    };
    ClientResponse::Keys { keys: keys.chain([store]).collect(), more: false }
}

/// Keeps the passwords of a witness, and then puts them in force. Without any it changes nothing.
///
/// # Errors
/// One line for the operator.
async fn set_passwords(node: &RaftNode, passwords: Vec<String>) -> Result<(), String> {
    if !node.config.is_witness {
        return Err("it is no witness".to_owned());
    }
    if passwords.is_empty() {
        return Ok(());
    }
    let (data_dir, first) = (node.data.path.clone(), node.config.credentials.clone());
    let credentials =
        Credentials { passwords: passwords.iter().map(Secret::new).collect(), ..first.clone() };
    let written = hathi_tasks::spawn_blocking(move || {
        let written = witness_passwords::write(&data_dir, &first.passwords, &passwords);
        written.map_err(|why| format!("{}: {why}", data_dir.display()))
    });
    written.await.map_err(|why| why.to_string())??;
    node.set_credentials(credentials).await
}

/// Has the leader remove a member. The inner error is a refusal; after the outer one, try again.
async fn remove(node: &RaftNode, server: StoreServer) -> Result<Result<(), String>, String> {
    if node.is_leader() {
        return membership::remove(node, &server).await;
    }
    match node.send_to_leader(PeerRequest::Remove(server)).await? {
        PeerResponse::Verdict(verdict) => Ok(verdict),
        _ => Err("an unexpected answer of the leader".to_owned()),
    }
}

async fn write(node: &RaftNode, command: Command) -> Result<Reply, String> {
    match node.send_to_leader(PeerRequest::Write(command)).await? {
        PeerResponse::Written { index: _, reply } => Ok(reply),
        _ => Err("an unexpected answer of the leader".to_owned()),
    }
}

/// Returns why a client may not send this operation; `None` if it may.
fn refusal_reason(op: &StateOperation, cluster: &str) -> Option<String> {
    let (key, size) = match op {
        StateOperation::Put { key, value, cond: _, lease: None } => (key, value.len()),
        StateOperation::Delete { key, cond: _ } => (key, 0),
        StateOperation::DeletePrefix { prefix } => (prefix, 0),
        StateOperation::Put { lease: Some(_), .. }
        | StateOperation::Hold { .. }
        | StateOperation::Release { .. }
        | StateOperation::KeepAlive { .. }
        | StateOperation::Revoke { .. }
        | StateOperation::Expire { .. }
        | StateOperation::Nothing => return Some("only a member may change leases".to_owned()),
    };
    if !key.starts_with(cluster) {
        return Some(format!("the key {key:?} is outside of {cluster:?}"));
    }
    (size > MAX_VALUE_BYTES).then(|| {
        format!("the value of {key:?} has {size} bytes, and {MAX_VALUE_BYTES} are permitted")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::{Condition, LeaseRequest};

    /// No frame of an answer comes near the limit, and no key is lost or reordered.
    #[test]
    fn many_keys_are_many_frames() {
        assert_eq!(frames(Vec::new()), [Vec::new()], "no key is an answer, too");
        let key = |n: usize, size: usize| StoredKey {
            name: format!("members/{n}"),
            value: "\"".repeat(size),
            mod_index: 1,
        };
        let sizes = [
            10,
            FULL_FRAME_BYTES / 2,
            FULL_FRAME_BYTES / 2,
            FULL_FRAME_BYTES / 2,
            2 * FULL_FRAME_BYTES,
            10,
            10,
        ];
        let keys: Vec<_> = sizes.iter().enumerate().map(|(n, size)| key(n, *size)).collect();
        let parts = frames(keys.clone());
        let lengths: Vec<_> = parts.iter().map(Vec::len).collect();
        assert_eq!(lengths, [2, 1, 1, 1, 2]);
        for keys in &parts {
            let frame = ClientResponse::Keys { keys: keys.clone(), more: true };
            let bytes = serde_json::to_vec(&frame).expect("JSON").len();
            assert!(bytes < crate::wire::MAX_FRAME_BYTES / 2, "{bytes}");
        }
        assert_eq!(parts.concat(), keys);
    }

    /// A client changes records of its cluster, and nothing that depends on a lease.
    #[test]
    fn a_client_writes_records_only() {
        let lease = LeaseRequest { id: 1, ttl_ms: 1, owner: "a".into() };
        let put = |key: &str, size: usize, lease: Option<LeaseRequest>| StateOperation::Put {
            key: key.into(),
            value: "x".repeat(size),
            cond: Condition::Any,
            lease,
        };
        let hold = StateOperation::Hold {
            key: "/s/c/leader".into(),
            lease: lease.clone(),
            force: true,
            renewal: false,
        };
        for (op, wanted) in [
            (put("/s/c/config", MAX_VALUE_BYTES, None), None),
            (StateOperation::Delete { key: "/s/c/sync".into(), cond: Condition::Any }, None),
            (StateOperation::DeletePrefix { prefix: "/s/c/".into() }, None),
            (put("/s/c/config", MAX_VALUE_BYTES + 1, None), Some("1048577 bytes")),
            (put("/s/d/config", 1, None), Some("outside of \"/s/c/\"")),
            (StateOperation::DeletePrefix { prefix: "/s/".into() }, Some("outside")),
            (put("/s/c/members/a", 1, Some(lease)), Some("leases")),
            (hold, Some("leases")),
            (StateOperation::Revoke { owner: "a".into() }, Some("leases")),
        ] {
            let reason = refusal_reason(&op, "/s/c/");
            let as_wanted = match wanted {
                None => reason.is_none(),
                Some(part) => reason.as_ref().is_some_and(|reason| reason.contains(part)),
            };
            assert!(as_wanted, "{reason:?} instead of {wanted:?}");
        }
    }
}
