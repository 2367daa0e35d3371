//! Requests to the other members: one connection to each, with many requests on it at once.

use crate::credentials::Keyring;
use crate::state_machine::{Command, Reply};
use crate::types::{Append, AppendReply, Chunk, ChunkReply, LogId, Vote, VoteReply, VoteRequest};
use crate::wire::{self, Conn, Hello, WireError};
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_tls::TlsClient;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

/// Number of requests that may wait for one member. Further ones are refused at once.
const MAX_WAITING_REQUESTS: usize = 256;
/// Pause after a failed connection, milliseconds. Requests during the pause fail.
const RECONNECT_PAUSE_MS: u64 = 100;
/// Part of a refusal that both sides log.
pub(crate) const TWO_STORES: &str = "belong to two stores of the same name";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    Append(Append),
    Vote(VoteRequest),
    Chunk(Chunk),
    /// Heartbeat: the sender leads by this vote and has applied entries up to `applied`. Cheaper than
    /// openraft's own heartbeat.
    Alive {
        vote: Vote,
        applied: u64,
    },
    /// Heartbeat that also renews a lease: the receiver notes the time. Answered as `Alive`.
    Keep {
        vote: Vote,
        applied: u64,
        lease: u64,
    },
    /// Request to stand for election now. The sender leads and will vote for the receiver.
    TakeOver,
    /// Pre-vote: asks whether the receiver would help to replace the leader by the sender, whose log ends
    /// here.
    WouldVote(Option<LogId>),
    /// Pre-vote before the election timeout: the sender has no answer from `leader`, and the receiver checks that leader
    /// itself. Answered as `WouldVote`.
    WouldReplace {
        leader: u64,
        last: Option<LogId>,
    },
    /// Asks whether a cluster exists already, as far as the receiver knows.
    Who,
    /// Asks where the receiver's log ends.
    LastLogId,
    /// Asks the leader to write a command. Only the leader answers this and `ReadIndex`.
    Write(Command),
    ReadIndex,
    /// Asks the leader to list the sender, or to correct what it lists.
    Join(Applicant),
    /// Asks the leader to remove this member.
    Remove(hathi_dcs::StoreServer),
    /// Tests a link.
    Ping,
    /// Asks whether the receiver can relay requests to this member at this address.
    Reaches(u64, String),
    /// Asks the receiver to pass a request on, under the offer that it gave in `Reaches`.
    Relay(Millis, Box<RelayedRequest>),
    /// The request of another member, which the sender passes on.
    Relayed(Box<RelayedRequest>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    Append(AppendReply),
    Vote(VoteReply),
    Chunk(ChunkReply),
    Alive {
        /// The answering member follows that vote.
        follows: bool,
        /// The answering member has applied as much as the leader.
        complete: bool,
    },
    /// The member stands for election. Whether it wins shows in the votes.
    TakeOver,
    WouldVote(bool),
    Who {
        /// There has been a leader, so a cluster exists.
        history: bool,
        /// The answering member has all its own votes and entries.
        settled: bool,
        /// The highest term that the answering member knows.
        term: u64,
        listing: Listing,
    },
    LastLogId(Option<LogId>),
    Written {
        index: u64,
        reply: Reply,
    },
    ReadIndex(u64),
    /// The answer to `Join` and `Remove`: accepted, or refused with the reason.
    Verdict(Result<(), String>),
    /// The answer to any request of a member that was removed, with the reason.
    Removed(String),
    Pong,
    /// An offer to relay until this time, on the clock of the answering member.
    Reaches(Millis),
    /// The answer for the first sender of a relayed request.
    Relayed(Box<PeerResponse>),
    /// Refused or failed. After a `Write` the outcome may be unknown: repeat it under the same identity.
    No(String),
}

/// What a member wants the store to list about it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Applicant {
    pub(crate) addr: String,
    pub(crate) name: String,
    pub(crate) is_witness: bool,
}

/// The members, as one of them knows them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Listing {
    /// The entry that made this membership.
    pub(crate) since: Option<LogId>,
    /// The address and the name of each member.
    pub(crate) members: BTreeMap<u64, (String, Option<String>)>,
    /// One set, or two during a change.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// The ID of the member that tells this.
    pub(crate) author: u64,
}

/// A request as its first sender has sent it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RelayedRequest {
    pub(crate) envelope: Envelope,
    /// The address of the first sender.
    pub(crate) addr: String,
    /// The address at which the first sender knows the receiver.
    pub(crate) to_addr: String,
    pub(crate) ask: PeerRequest,
}

/// Sender and receiver of a request. An address proves neither, because it may have passed to another member.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub(crate) from: u64,
    /// `None`: any member at the address.
    pub(crate) to: Option<u64>,
    pub(crate) store_id: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RequestFrame<Request = PeerRequest> {
    pub(crate) id: u64,
    pub(crate) ask: Request,
    pub(crate) envelope: Envelope,
}

impl RequestFrame<Option<PeerRequest>> {
    /// Reads a frame. Its request is `None` if only a later version knows it.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, WireError> {
        serde_json::from_slice(bytes).or_else(|_| {
            let unknown = serde_json::from_slice::<RequestFrame<serde::de::IgnoredAny>>(bytes);
            unknown
                .map(|frame| Self { id: frame.id, ask: None, envelope: frame.envelope })
                .map_err(|_| WireError::Malformed)
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ResponseFrame {
    pub(crate) id: u64,
    pub(crate) answer: PeerResponse,
}

type Waiter = oneshot::Sender<Result<PeerResponse, WireError>>;

struct Pending {
    ask: PeerRequest,
    envelope: Envelope,
    waiter: Waiter,
}

/// Handle on one other member. The connection belongs to a task of its own.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) addr: String,
    requests: mpsc::Sender<Pending>,
    round_trip_ms: Arc<AtomicU64>,
    #[cfg(test)]
    is_cut: std::sync::Arc<std::sync::atomic::AtomicBool>,
    #[cfg(test)]
    late_ms: std::sync::Arc<std::sync::atomic::AtomicU32>,
}

/// Identity, credentials and time limit with which a member or a client connects to members.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) cluster: String,
    pub(crate) from: String,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) timeout_ms: u64,
}

impl std::fmt::Debug for Pending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.ask.fmt(f)
    }
}

impl Peer {
    /// Starts the task that connects to a member. Must be called on the raft runtime.
    pub(crate) fn start(addr: String, caller: Caller) -> Self {
        let (requests, queue) = mpsc::channel(MAX_WAITING_REQUESTS);
        let round_trip_ms = Arc::new(AtomicU64::new(0));
        hathi_tasks::spawn(run(addr.clone(), caller, queue, round_trip_ms.clone()));
        Self {
            addr,
            requests,
            round_trip_ms,
            #[cfg(test)]
            is_cut: Default::default(),
            #[cfg(test)]
            late_ms: Default::default(),
        }
    }

    /// The time of the quickest answer on the last connection that had one; zero before the first answer.
    pub(crate) fn round_trip_ms(&self) -> u64 {
        self.round_trip_ms.load(Ordering::Relaxed)
    }

    /// Loses all further requests on their way, or stops doing so.
    #[cfg(test)]
    pub(crate) fn cut(&self, cut: bool) {
        self.is_cut.store(cut, Ordering::SeqCst);
    }

    /// Delays all further answers by so many milliseconds.
    #[cfg(test)]
    pub(crate) fn delay(&self, ms: u32) {
        self.late_ms.store(ms, Ordering::SeqCst);
    }

    pub(crate) async fn request(
        &self,
        ask: PeerRequest,
        envelope: Envelope,
        limit: Duration,
    ) -> Result<PeerResponse, WireError> {
        #[cfg(test)]
        if self.is_cut.load(Ordering::SeqCst) {
            tokio::time::sleep(limit).await;
            return Err(WireError::Timeout);
        }
        let (waiter, answer) = oneshot::channel();
        #[cfg(test)]
        let answer = {
            let late = self.late_ms.load(Ordering::SeqCst);
            async move {
                let answer = answer.await;
                tokio::time::sleep(Duration::from_millis(late.into())).await;
                answer
            }
        };
        self.requests
            .try_send(Pending { ask, envelope, waiter })
            .map_err(|_| WireError::Io("too many requests are waiting".to_owned()))?;
        match tokio::time::timeout(limit, answer).await {
            Err(_) => Err(WireError::Timeout),
            Ok(Err(_)) => Err(WireError::Io("the connection was closed".to_owned())),
            Ok(Ok(answer)) => answer,
        }
    }
}

/// Connects to a member and greets it, with one credential after the other until one is accepted.
pub(crate) async fn connect(addr: &str, caller: &Caller) -> Result<Conn, WireError> {
    let ends = caller.keyring.ends();
    let mut reasons = Vec::new();
    if let Some(tls) = &ends.by_certificate {
        match connect_with(addr, caller, tls).await {
            Err(WireError::Credentials(why)) => reasons.push(format!("raft.cert: {why}")),
            result => return result,
        }
    }
    for tls in &ends.by_password {
        match connect_with(addr, caller, tls).await {
            Err(WireError::Credentials(why)) => tracing::debug!("store: {addr}: {why}"),
            result => return result,
        }
    }
    if !ends.by_password.is_empty() {
        // The name of the cluster is part of the key.
        reasons.push(format!(
            "it has another raft.password, or its cluster is not {:?}",
            caller.cluster
        ));
    }
    Err(WireError::Credentials(reasons.join("; ")))
}

async fn connect_with(addr: &str, caller: &Caller, tls: &TlsClient) -> Result<Conn, WireError> {
    let limit = Duration::from_millis(caller.timeout_ms);
    let stream = tokio::time::timeout(limit, TcpStream::connect(addr))
        .await
        .map_err(|_| WireError::Timeout)??;
    stream.set_nodelay(true)?;
    let hello = Hello::new(&caller.cluster, &caller.from, addr);
    let greeting = wire::client_handshake(stream, tls, &hello);
    wire::within(limit.min(wire::HANDSHAKE_TIMEOUT), greeting).await
}

async fn run(
    addr: String,
    caller: Caller,
    mut queue: mpsc::Receiver<Pending>,
    round_trip_ms: Arc<AtomicU64>,
) {
    let (mut last_error, mut was_connected) = (None, false);
    while let Some(first) = queue.recv().await {
        let conn = match connect(&addr, &caller).await {
            Ok(conn) => conn,
            Err(error) => {
                let text = error.to_string();
                if !was_connected && matches!(error, WireError::Io(_) | WireError::Timeout) {
                    // Members start one after the other. A wait for them is reported where it has an effect.
                    tracing::debug!("store: member {addr} does not answer yet: {text}");
                } else if last_error.as_ref() != Some(&text) {
                    // Logged once per reason, not once per attempt.
                    tracing::warn!("store: cannot talk to member {addr}: {text}");
                    last_error = Some(text);
                }
                let _ = first.waiter.send(Err(error.clone()));
                let retry_at = Deadline::in_ms(RECONNECT_PAUSE_MS);
                while let Ok(Some(next)) = tokio::time::timeout(retry_at.left(), queue.recv()).await
                {
                    let _ = next.waiter.send(Err(error.clone()));
                }
                continue;
            }
        };
        was_connected = true;
        if last_error.take().is_some() {
            tracing::info!("store: member {addr} is reachable again");
        }
        let why = serve(conn, first, &mut queue, &caller, &round_trip_ms).await;
        tracing::debug!("store: the connection to member {addr} ended: {why}");
    }
}

/// Runs one connection to its end. Requests without an answer then fail, because their waiters are dropped.
async fn serve(
    mut conn: Conn,
    first: Pending,
    queue: &mut mpsc::Receiver<Pending>,
    caller: &Caller,
    round_trip_ms: &AtomicU64,
) -> WireError {
    let mut waiting: HashMap<u64, (Waiter, Deadline)> = HashMap::new();
    let (mut count, mut quickest_ms) = (0_u64, u64::MAX);
    let mut next = Some(first);
    // After this time without an answer the connection is dead, even if TCP reported no error.
    let dead_after_ms = 2 * caller.timeout_ms + 1_000;
    loop {
        if let Some(Pending { ask, envelope, waiter }) = next.take() {
            waiting.retain(|_, (waiter, by)| !waiter.is_closed() || boottime() < by.0);
            count += 1;
            waiting.insert(count, (waiter, Deadline::in_ms(dead_after_ms)));
            if waiting.len() > 4 * MAX_WAITING_REQUESTS {
                return WireError::Timeout;
            }
            let limit = Duration::from_millis(dead_after_ms);
            let frame = RequestFrame { id: count, ask, envelope };
            if let Err(error) = wire::within(limit, conn.send(&frame)).await {
                return error;
            }
        }
        let oldest = waiting.values().map(|(_, by)| *by).min();
        tokio::select! {
            response = conn.recv::<ResponseFrame>() => match response {
                Err(error) => return error,
                Ok(ResponseFrame { id, answer }) => {
                    if let Some((waiter, by)) = waiting.remove(&id) {
                        quickest_ms = quickest_ms.min(boottime().since(by.0.minus(dead_after_ms)));
                        round_trip_ms.store(quickest_ms, Ordering::Relaxed);
                        let _ = waiter.send(Ok(answer));
                    }
                }
            },
            pending = queue.recv() => match pending {
                None => return WireError::Io("this member stops".to_owned()),
                Some(pending) => next = Some(pending),
            },
            () = sleep_until(oldest) => return WireError::Timeout,
        }
    }
}

async fn sleep_until(oldest: Option<Deadline>) {
    match oldest {
        None => std::future::pending().await,
        Some(by) => tokio::time::sleep(by.left()).await,
    }
}
