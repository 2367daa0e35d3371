//! openraft's network traits, implemented over this crate's connections.

use crate::rpc::{Peer, PeerRequest, PeerResponse};
use crate::types::{Append, AppendReply, Chunk, ChunkReply, Raft, VoteReply, VoteRequest};
use crate::wire::WireError;
use hathi_dcs::{Millis, boottime};
use openraft::BasicNode;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Every other member, and when it last accepted a message from this member.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Arc<BTreeMap<u64, Peer>>,
    acks: Arc<Mutex<HashMap<u64, Millis>>>,
}

#[cfg(test)]
impl Network {
    /// Drops everything that this member sends to the others, or ends that.
    pub(crate) fn cut(&self, cut: bool) {
        for peer in self.peers.values() {
            peer.cut(cut);
        }
    }

    pub(crate) fn late_from(&self, addr: &str, ms: u32) {
        for peer in self.peers.values().filter(|peer| peer.addr == addr) {
            peer.delay(ms);
        }
    }

    pub(crate) fn cut_to(&self, addr: &str, cut: bool) {
        for peer in self.peers.values().filter(|peer| peer.addr == addr) {
            peer.cut(cut);
        }
    }
}

impl Network {
    pub(crate) fn new(peers: BTreeMap<u64, Peer>) -> Self {
        Self { peers: Arc::new(peers), acks: Arc::default() }
    }

    /// Notes that member `from` accepted a message that was sent at `at`.
    pub(crate) fn record_ack(&self, from: u64, at: Millis) {
        self.acks.lock().insert(from, at);
    }

    /// Returns the latest moment since which every partner is known to have accepted a message from this
    /// member; `None` if one partner never did.
    pub(crate) fn all_acked_at(&self) -> Option<Millis> {
        let acks = self.acks.lock();
        self.peers.keys().map(|id| acks.get(id).copied()).min().flatten()
    }

    /// Returns when a majority of this member and `others` was last known to follow this member; `None`:
    /// never.
    pub(crate) fn quorum_acked_at(&self, others: &[u64]) -> Option<Millis> {
        let needed = others.len().div_ceil(2);
        if needed == 0 {
            return Some(boottime());
        }
        let acks = self.acks.lock();
        let mut acked_at: Vec<_> = others.iter().filter_map(|id| acks.get(id).copied()).collect();
        acked_at.sort_unstable();
        acked_at.iter().rev().nth(needed - 1).copied()
    }
}

impl RaftNetworkFactory<Raft> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> PeerConnection {
        PeerConnection { target, peer: self.peers.get(&target).cloned(), network: self.clone() }
    }
}

/// Connection to one member, as openraft uses it.
pub(crate) struct PeerConnection {
    target: u64,
    peer: Option<Peer>,
    network: Network,
}

type Failure<E> = RPCError<u64, BasicNode, E>;

impl PeerConnection {
    async fn request<E: std::error::Error>(
        &self,
        request: PeerRequest,
        option: &RPCOption,
    ) -> Result<PeerResponse, Failure<E>> {
        let Some(peer) = &self.peer else {
            let error = WireError::Refused("the configuration does not name it".to_owned());
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        };
        match peer.request(request, option.hard_ttl()).await {
            Ok(PeerResponse::No(why)) => {
                Err(RPCError::Unreachable(Unreachable::new(&WireError::Refused(why))))
            }
            Ok(response) => Ok(response),
            Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
        }
    }
}

fn malformed<E: std::error::Error>() -> Failure<E> {
    RPCError::Unreachable(Unreachable::new(&WireError::Malformed))
}

impl RaftNetwork<Raft> for PeerConnection {
    async fn append_entries(
        &mut self,
        rpc: Append,
        option: RPCOption,
    ) -> Result<AppendReply, Failure<RaftError<u64>>> {
        let sent_at = boottime();
        match self.request(PeerRequest::Append(rpc), &option).await? {
            PeerResponse::Append(reply) => {
                if !matches!(reply, AppendReply::HigherVote(_)) {
                    self.network.record_ack(self.target, sent_at);
                }
                Ok(reply)
            }
            _ => Err(malformed()),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: Chunk,
        option: RPCOption,
    ) -> Result<ChunkReply, Failure<RaftError<u64, InstallSnapshotError>>> {
        match self.request(PeerRequest::Chunk(rpc), &option).await? {
            PeerResponse::Chunk(reply) => Ok(reply),
            _ => Err(malformed()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteReply, Failure<RaftError<u64>>> {
        match self.request(PeerRequest::Vote(rpc), &option).await? {
            PeerResponse::Vote(reply) => Ok(reply),
            _ => Err(malformed()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}
