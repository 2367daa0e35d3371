//! One running member: the raft engine, its storage, its connections, and the tasks around them. All of them
//! run on one tokio runtime of their own.

use crate::config::RaftConfig;
use crate::credentials::{Credentials, Keyring};
use crate::disk::DataDir;
use crate::identity::Identity;
use crate::lease_renewal;
use crate::log::LogStore;
use crate::network::{Link, Network};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::state_machine::{Command, Reply, RequestId, StateOperation};
use crate::state_storage::StateStorage;
use crate::types::{Engine, LogId, Membership, Vote};
use hathi_dcs::{Deadline, Millis, TimerHandle, boottime};
use openraft::ServerState;
use openraft::error::{CheckIsLeaderError, RaftError};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::error::Elapsed;

/// Time limit for one request to the leader, before the request is sent again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Time limit for the members' answers to a renewal. After it the renewal becomes a log entry.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(250);

/// The way out of a lost majority, for the end of an error.
const RECOVERY_HINT: &str = "if most machines are permanently lost, see `hathi ctl dcs recover`";
const JUST_ELECTED: &str = "the store has just elected a leader";

/// Phase of this member, which determines whether it may vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VotingPhase {
    /// This member has no data and does not know yet whether a cluster exists. It does not vote.
    Unknown,
    /// A cluster exists, but this member has lost its data or never had any. It does not vote until it has
    /// everything again that was committed.
    Rejoining,
    /// This member has its vote, but may have lost the end of its log. It follows a leader at once, and does not
    /// stand for election until it has caught up.
    LogInDoubt {
        /// The newest end of a log among all members, once each has told its own. This member then votes for a
        /// candidate that has as much, and before that for none.
        newest: Option<LogId>,
    },
    Member,
}

/// What a member has learned about the others since its start, by their addresses.
#[derive(Default)]
pub(crate) struct Sightings {
    /// Those that had no data at a moment at which this member had none.
    pub(crate) without_data: BTreeSet<String>,
    /// Those that may know the store: the partners, callers, and members that others have listed.
    pub(crate) contacts: BTreeSet<String>,
}

/// The leader's last heartbeat, as this member saw it, by this member's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderHeartbeat {
    pub(crate) at: Millis,
    pub(crate) leader: Option<u64>,
    /// The connection from the leader broke after the heartbeat.
    pub(crate) broken: bool,
    /// The last check since the heartbeat that had no answer.
    pub(crate) loss: Option<LeaderLoss>,
}

/// A check of the leader that had no answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderLoss {
    pub(crate) at: Millis,
    /// The highest ID among the candidates to which this member has agreed since.
    pub(crate) backed: Option<u64>,
}

/// A key, and the value that shows that the agent beside this member owns it.
pub(crate) type OwnLeaderKey = Arc<Mutex<Option<(String, String)>>>;

pub(crate) struct RaftNode {
    pub(crate) config: RaftConfig,
    pub(crate) cluster: String,
    pub(crate) id: u64,
    pub(crate) engine: Engine,
    pub(crate) log: LogStore,
    /// The end of the log when this member started. Any entry up to it may have been acknowledged.
    pub(crate) log_end_at_start: Option<LogId>,
    pub(crate) state: StateStorage,
    pub(crate) network: Network,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) phase: Mutex<VotingPhase>,
    /// Lowest term of a leader that this member may follow while it is rejoining; `None`: not known yet.
    pub(crate) min_leader_term: Mutex<Option<u64>>,
    pub(crate) sightings: Mutex<Sightings>,
    /// What this member waits for before it can take part, for the operator.
    pub(crate) obstacle: Mutex<Option<String>>,
    pub(crate) identity: Mutex<Identity>,
    /// Makes the thread start this member again from its files.
    pub(crate) restart: Notify,
    /// Wakes `membership::maintain`.
    pub(crate) maintenance_due: Notify,
    /// Held by the leader while it changes the members or the roster.
    pub(crate) membership_change: tokio::sync::Mutex<()>,
    /// Shared by the leader's reads and writes. A handover holds it alone, so that the successor's log stays complete.
    pub(crate) handover: tokio::sync::RwLock<()>,
    pub(crate) heartbeat: Mutex<LeaderHeartbeat>,
    /// The leaders that this member has lately found lost, and when. Held during a check.
    pub(crate) lost_leaders: tokio::sync::Mutex<Vec<(u64, Millis)>>,
    /// When this member last stood for election, or was asked by a candidate for which it may vote.
    pub(crate) election_began_at: Mutex<Option<Millis>>,
    /// Wakes `election::watch_leader` at once: the leader's connection broke, or a short ttl has shortened its timeout.
    pub(crate) leader_lost: Notify,
    /// Sets the timer of `election::watch_leader`: when the leader may count as silent.
    pub(crate) election_timer: TimerHandle,
    /// The leader key, and the name of the agent beside this member as its value.
    pub(crate) own_leader_key: OwnLeaderKey,
    /// Random number that marks the commands of this process.
    pub(crate) client_id: u64,
    pub(crate) command_count: AtomicU64,
    pub(crate) data: DataDir,
    #[cfg(test)]
    pub(crate) faults: Arc<crate::tests::Faults>,
}

impl RaftNode {
    /// Gives a command a new identity. Repeats of the command keep it.
    pub(crate) fn command(&self, op: StateOperation) -> Command {
        let number = self.command_count.fetch_add(1, Ordering::Relaxed);
        Command { id: RequestId(self.client_id, number), op }
    }

    /// Replaces the credentials of this member, as [`Keyring::prepare`] describes. They are in force when this returns
    /// `Ok`, and until the process ends. The caller limits the time; a dropped call changes nothing.
    ///
    /// # Errors
    /// One line that names the option and the file. Nothing has changed.
    pub(crate) async fn set_credentials(&self, credentials: Credentials) -> Result<(), String> {
        let (keyring, cluster) = (self.keyring.clone(), self.cluster.clone());
        let prepared = hathi_tasks::spawn_blocking(move || keyring.prepare(&credentials, &cluster));
        prepared.await.map_err(|why| why.to_string())?.map_err(|why| why.to_string())?.apply();
        Ok(())
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.engine.server_metrics().borrow().state == ServerState::Leader
    }

    /// True if the agent beside this member holds the cluster's leader lock.
    pub(crate) fn hosts_primary(&self) -> bool {
        let own_leader_key = self.own_leader_key.lock().clone();
        own_leader_key.is_some_and(|(key, me)| {
            self.state.copy().machine.keys.get(&key).is_some_and(|entry| entry.value == me)
        })
    }

    fn leader(&self) -> Option<u64> {
        self.engine.server_metrics().borrow().current_leader
    }

    /// The newest membership in this member's log, committed or not.
    pub(crate) fn membership(&self) -> Arc<Membership> {
        self.engine.server_metrics().borrow().membership_config.clone()
    }

    pub(crate) fn other_voters(&self) -> Vec<u64> {
        self.membership().voter_ids().filter(|id| *id != self.id).collect()
    }

    /// The other voters and learners. Must be called on the raft runtime.
    pub(crate) fn other_members(&self) -> Vec<(u64, Link)> {
        self.network.other_members()
    }

    /// Shortens a time of heartbeats and elections, in milliseconds, so that an election fits into every lease. Must
    /// not be called with the state locked.
    pub(crate) fn fit_to_leases(&self, ms: u64) -> u64 {
        let shortest = self.state.copy().machine.leases.values().map(|lease| lease.ttl_ms).min();
        shortest.map_or(ms, |ttl_ms| self.config.fit_to_ttl(ms, ttl_ms))
    }

    /// Changes the file `owner`.
    pub(crate) fn change_identity(
        &self,
        change: impl FnOnce(&mut Identity) -> std::io::Result<()>,
    ) -> Result<(), String> {
        let mut identity = self.identity.lock();
        let mut new = identity.clone();
        let saved = change(&mut new).and_then(|()| new.save(&self.data.path));
        saved
            .map(|()| *identity = new)
            .map_err(|why| format!("{}: {why}", self.data.path.display()))
    }

    /// Keeps the ID of the store, once a leader has it. It is committed then, so there is no other.
    pub(crate) fn adopt_store_id(&self, store_id: Option<u64>) {
        let Some(store_id) = store_id.filter(|_| self.network.store_id().is_none()) else { return };
        let saved = self.change_identity(|identity| {
            identity.store_id = Some(store_id);
            Ok(())
        });
        if saved.is_ok() {
            self.network.set_store_id(store_id);
        }
    }

    /// Notes what this member waits for, and returns whether that is news.
    pub(crate) fn set_obstacle(&self, obstacle: Option<&str>) -> bool {
        let mut known = self.obstacle.lock();
        std::mem::replace(&mut *known, obstacle.map(str::to_owned)).as_deref() != obstacle
    }

    pub(crate) fn quorum_acked_at(&self) -> Option<Millis> {
        self.network.quorum_acked_at(&self.other_voters())
    }

    /// Time without an answer after which a member may be gone, milliseconds.
    pub(crate) fn max_silence_ms(&self) -> u64 {
        self.config.append_entries_period_ms + 2_000
    }

    /// True if this member's state comes from a leader that a majority followed just now.
    pub(crate) fn has_recent_quorum(&self) -> bool {
        let bound = self.max_silence_ms();
        let now = boottime();
        if self.is_leader() {
            self.quorum_acked_at().is_some_and(|acked_at| now.since(acked_at) < bound)
        } else {
            let heartbeat = *self.heartbeat.lock();
            heartbeat.leader.is_some() && !heartbeat.broken && now.since(heartbeat.at) < bound
        }
    }

    /// Writes a command as the leader, and returns its log index and reply. `Err`: not done, or the outcome
    /// is unknown.
    pub(crate) async fn write_as_leader(&self, command: Command) -> Result<(u64, Reply), String> {
        if let Some(renewed) = self.renew_without_log_entry(&command.op).await {
            return Ok(renewed);
        }
        let written = self.run_outside_handover(self.append_once(command)).await;
        written.unwrap_or_else(|_| Err(no_majority()))
    }

    /// A repeated command waits for the entry that it has already. A write that takes longer than one attempt would
    /// otherwise never be answered, and each attempt would give the slow members another copy to write.
    async fn append_once(&self, command: Command) -> Result<(u64, Reply), String> {
        if let Some(index) = self.log.index_of(command.id) {
            self.state.wait_until_applied(index).await;
        }
        {
            let copy = self.state.copy();
            if let (Some(applied), Some(reply)) = (copy.applied, copy.machine.reply_to(command.id))
            {
                return Ok((applied.index, reply));
            }
        }
        let written = self.engine.client_write(command).await.map_err(|error| error.to_string())?;
        Ok((written.log_id.index, written.data.ok_or("an entry that is no command")?))
    }

    /// Renews a lease without a log entry, if every member notes the renewal. Only the leader calls this. `None`:
    /// the command must become a log entry. See [`lease_renewal`].
    async fn renew_without_log_entry(&self, op: &StateOperation) -> Option<(u64, Reply)> {
        let (StateOperation::KeepAlive { lease: request }
        | StateOperation::Hold { lease: request, .. }) = op
        else {
            return None;
        };
        let is_own = |vote: &Vote| vote.committed && vote.leader_id.voted_for() == Some(self.id);
        let vote = self.log.vote().filter(|vote| is_own(vote) && self.is_leader())?;
        let now = boottime();
        let silent = |acked_at| now.since(acked_at) >= self.max_silence_ms();
        // A learner may be the next leader, too.
        let others = self.other_members();
        if !others.is_empty() && self.network.all_acked_at(&others).is_none_or(silent) {
            return None;
        }
        let (applied, reply) = {
            let mut copy = self.state.copy();
            // openraft publishes a new membership a moment after it has written it.
            if copy.membership.log_id() != self.membership().log_id() {
                return None;
            }
            let outcome = lease_renewal::reply_if_only_renewal(&copy, self.log.last_log_id(), op)?;
            copy.record_renewal(request.id, now);
            outcome
        };
        let requests = others.iter().map(|(id, peer)| async move {
            let response = peer
                .request(PeerRequest::Keep { vote, applied, lease: request.id }, RENEWAL_TIMEOUT)
                .await;
            let is_acked =
                matches!(response, Ok(PeerResponse::Alive { follows: true, complete: true }));
            if is_acked {
                self.network.record_ack(*id, now);
            }
            is_acked
        });
        let acks = hathi_tasks::join_all(requests).await;
        (!acks.contains(&false)).then_some((applied, reply))
    }

    /// Returns the index up to which a reader must have applied the log, to see everything that was
    /// acknowledged before this call. This member has applied it by then.
    pub(crate) async fn read_index_as_leader(&self) -> Result<u64, String> {
        let read = async {
            // The commit index is not on disk, so a leader that goes on in its term after a restart begins with too low
            // a one. The first entry of a new term comes after the old end of the log anyway.
            let confirmed = self.engine.ensure_linearizable().await?;
            let index = confirmed.max(self.log_end_at_start).map_or(0, |id| id.index);
            self.state.wait_until_applied(index).await;
            Ok(index)
        };
        match self.run_outside_handover(read).await {
            Err(_) => Err(no_majority()),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) => {
                Err(no_majority())
            }
            Ok(Err(error)) => Err(error.to_string()),
            Ok(Ok(index)) => Ok(index),
        }
    }

    /// Runs work of the engine when no handover is under way, within [`ATTEMPT_TIMEOUT`].
    async fn run_outside_handover<T>(&self, work: impl Future<Output = T>) -> Result<T, Elapsed> {
        let work = async {
            let _shared = self.handover.read().await;
            work.await
        };
        tokio::time::timeout(ATTEMPT_TIMEOUT, work).await
    }

    /// Sends a request to the leader, once. If this member leads, it answers a `Write` or a `ReadIndex` itself, and
    /// fails any other request.
    pub(crate) async fn send_to_leader(
        &self,
        request: PeerRequest,
    ) -> Result<PeerResponse, String> {
        let leader = self.leader();
        tokio::select! {
            biased;
            response = self.send_to(leader, request) => response,
            // A dead leader is not waited for beyond the election, nor is this member if it was deposed.
            () = self.wait_for_successor(leader) => Err(JUST_ELECTED.to_owned()),
        }
    }

    /// Completes when this member knows a leader other than `leader`.
    async fn wait_for_successor(&self, leader: Option<u64>) {
        let mut metrics = self.engine.server_metrics();
        let successor =
            metrics.wait_for(|it| it.current_leader.is_some_and(|id| Some(id) != leader));
        let has_engine_ended = successor.await.is_err();
        if has_engine_ended {
            std::future::pending::<()>().await;
        }
    }

    async fn send_to(
        &self,
        leader: Option<u64>,
        request: PeerRequest,
    ) -> Result<PeerResponse, String> {
        let membership = self.membership();
        let leader = leader.and_then(|id| Some((id, membership.membership().get_node(&id)?)));
        let Some((leader, listed)) = leader else {
            let no_leader = || match membership.log_id() {
                Some(_) => format!("the store has no leader at the moment ({RECOVERY_HINT})"),
                None => "this member is looking for its store".to_owned(),
            };
            return Err(self.obstacle.lock().clone().unwrap_or_else(no_leader));
        };
        if leader == self.id {
            return match request {
                PeerRequest::Write(command) => {
                    let (index, reply) = self.write_as_leader(command).await?;
                    Ok(PeerResponse::Written { index, reply })
                }
                PeerRequest::ReadIndex => {
                    self.read_index_as_leader().await.map(PeerResponse::ReadIndex)
                }
                _ => Err(JUST_ELECTED.to_owned()),
            };
        }
        let peer = self.network.link(leader, &listed.addr);
        let limit = ATTEMPT_TIMEOUT + Duration::from_millis(300);
        match peer.request(request, limit).await {
            Ok(PeerResponse::No(why)) => Err(why),
            Ok(response) => Ok(response),
            // The others run, so a recovery here would make a second cluster.
            Err(error @ crate::wire::WireError::Credentials(_)) => Err(format!(
                "the store's leader {}: {error} (if the secret or the passwords were changed without this node, it has to join again)",
                peer.addr()
            )),
            Err(error) => {
                Err(format!("the store's leader {}: {error} ({RECOVERY_HINT})", peer.addr()))
            }
        }
    }

    /// Writes through the current leader. Repeats the command under the same identity until the answer is
    /// there. The caller ends this when `by` has passed; then the outcome is unknown, and `why` holds the
    /// reason why the last attempt failed.
    pub(crate) async fn write(
        &self,
        op: StateOperation,
        by: Deadline,
        why: &Mutex<String>,
    ) -> (u64, Reply) {
        let command = self.command(op);
        loop {
            #[cfg(test)]
            self.faults.request().await;
            let leader = self.leader();
            let response = self.send_to_leader(PeerRequest::Write(command.clone())).await;
            #[cfg(test)]
            let response = self.faults.answer(response).await;
            match response {
                Ok(PeerResponse::Written { index, reply }) => {
                    self.state.wait_until_applied(index).await;
                    return (index, reply);
                }
                Ok(_) => "an unexpected answer".clone_into(&mut why.lock()),
                Err(error) => *why.lock() = error,
            }
            self.pause(leader, by).await;
        }
    }

    /// Returns once this member's state contains everything that was acknowledged before the call.
    pub(crate) async fn catch_up(&self, by: Deadline, why: &Mutex<String>) {
        loop {
            #[cfg(test)]
            self.faults.request().await;
            let leader = self.leader();
            let response = self.send_to_leader(PeerRequest::ReadIndex).await;
            #[cfg(test)]
            let response = self.faults.answer(response).await;
            match response {
                Ok(PeerResponse::ReadIndex(index)) => {
                    return self.state.wait_until_applied(index).await;
                }
                Ok(_) => "an unexpected answer".clone_into(&mut why.lock()),
                Err(error) => *why.lock() = error,
            }
            self.pause(leader, by).await;
        }
    }

    /// Waits after a request to `leader` has failed. Its successor is asked at once.
    async fn pause(&self, leader: Option<u64>, by: Deadline) {
        let limit = RETRY_PAUSE.min(by.left());
        let _ = tokio::time::timeout(limit, self.wait_for_successor(leader)).await;
    }
}

fn no_majority() -> String {
    format!("no majority of the members answers ({RECOVERY_HINT})")
}
