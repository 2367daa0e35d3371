//! openraft's network traits, implemented over this crate's connections.

use crate::network::Network;
use crate::rpc::{PeerRequest, PeerResponse};
use crate::runtime::MIN_RPC_TIMEOUT;
use crate::types::{Append, AppendReply, Chunk, ChunkReply, Raft, VoteReply, VoteRequest};
use crate::wire::WireError;
use hathi_dcs::boottime;
use openraft::BasicNode;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use std::time::Duration;

impl RaftNetworkFactory<Raft> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerConnection {
        PeerConnection { target, addr: node.addr.clone(), network: self.clone() }
    }
}

/// Connection to one member, as openraft uses it.
pub(crate) struct PeerConnection {
    target: u64,
    addr: String,
    network: Network,
}

type Failure<E> = RPCError<u64, BasicNode, E>;

impl PeerConnection {
    async fn request(
        &self,
        request: PeerRequest,
        option: &RPCOption,
    ) -> Result<PeerResponse, Unreachable> {
        let limit = option.hard_ttl().max(MIN_RPC_TIMEOUT);
        match self.network.link(self.target, &self.addr).request(request, limit).await {
            Ok(PeerResponse::No(why)) => Err(Unreachable::new(&WireError::Refused(why))),
            Ok(response) => Ok(response),
            Err(error) => Err(Unreachable::new(&error)),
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
