//! The listening side: admits connections of the other members and of clients. Answers the members' requests;
//! those of clients go to the module `client_requests`.

use crate::config::{StartError, node_id};
use crate::node::{RaftNode, VotingPhase};
use crate::rpc::{PeerRequest, PeerResponse, RequestFrame, ResponseFrame};
use crate::types::{AppendReply, VoteReply};
use crate::wire::{self, Conn, Hello, WireError};
use crate::{client_requests, election, formation};
use hathi_dcs::boottime;
use openraft::LogId;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, mpsc};

/// Greatest number of connections at the same time. Three per member would do.
const MAX_CONNECTIONS: usize = 64;
/// Number of requests of one connection that are answered at the same time. The next one stays unread.
const MAX_REQUESTS: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn listen(addr: SocketAddr) -> Result<TcpListener, StartError> {
    let open = || {
        let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        socket.listen(128)
    };
    open().map_err(|error| StartError::Listen { addr, why: error.to_string() })
}

pub(crate) async fn accept(node: Arc<RaftNode>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let clients = Arc::new(Semaphore::new(client_requests::MAX_CLIENTS));
    let mut accepted_count = 0;
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("raft: accepting a connection: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (node, clients) = (node.clone(), clients.clone());
        accepted_count += 1;
        let number: u64 = accepted_count;
        tokio::spawn(async move {
            let _permit = permit;
            match handshake(&node, stream).await {
                Ok((hello, conn)) if hello.from == client_requests::CLIENT => {
                    let done =
                        client_requests::serve_client(&node, &hello.cluster, conn, &clients).await;
                    if let Err(why) = done {
                        tracing::debug!("raft: client {from} has no answer: {why}");
                    }
                }
                Ok((hello, conn)) => {
                    let why = serve_peer(node, node_id(&hello.from), conn).await;
                    tracing::debug!("raft: connection {number} from {from} ended: {why}");
                }
                // Port scans and health checks end here, too.
                Err(WireError::Io(why)) => tracing::debug!("raft: {from} left: {why}"),
                Err(WireError::Refused(why)) => tracing::warn!("raft: refused {from}: {why}"),
                Err(error) => tracing::warn!("raft: refused {from}: {error}"),
            }
        });
    }
}

/// Returns the greeting of a member or a client, once it has proved that it knows the password.
async fn handshake(node: &RaftNode, stream: TcpStream) -> Result<(Hello, Conn), WireError> {
    stream.set_nodelay(true)?;
    let password = node.config.password.as_deref().unwrap_or_default();
    let greeting = wire::server_handshake(stream, password, |hello| {
        // A client may know this member by another address, and learns of another cluster from the answer.
        if hello.from == client_requests::CLIENT {
            return Ok(());
        }
        if hello.cluster != node.cluster {
            return Err(format!(
                "a member of cluster {:?} asked cluster {:?}",
                hello.cluster, node.cluster
            ));
        }
        if hello.to != node.config.self_addr {
            return Err(format!("{:?} was asked for {:?}", node.config.self_addr, hello.to));
        }
        if !node.config.partner_addrs.contains(&hello.from) {
            return Err(format!(
                "{:?} is not in raft.partner_addrs of {:?}",
                hello.from, node.config.self_addr
            ));
        }
        Ok(())
    });
    tokio::time::timeout(wire::HANDSHAKE_TIMEOUT, greeting).await.map_err(|_| WireError::Timeout)?
}

async fn serve_peer(node: Arc<RaftNode>, peer: u64, mut conn: Conn) -> WireError {
    let (done, mut responses) = mpsc::channel::<ResponseFrame>(MAX_REQUESTS);
    let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
    let why = loop {
        tokio::select! {
            frame = conn.recv::<RequestFrame>(), if permits.available_permits() > 0 => {
                let RequestFrame { id, ask } = match frame {
                    Ok(frame) => frame,
                    Err(error) => break error,
                };
                // An idle cluster sends only these two, so they are answered at once, without a task.
                let inline_response = match &ask {
                    PeerRequest::Alive { vote, applied } => {
                        Some(election::handle_heartbeat(&node, peer, vote, *applied))
                    }
                    PeerRequest::Keep { vote, applied, lease } => {
                        Some(election::handle_renewal(&node, peer, vote, *applied, *lease))
                    }
                    _ => None,
                };
                if let Some(answer) = inline_response {
                    let limit = Duration::from_secs(5);
                    match tokio::time::timeout(limit, conn.send(&ResponseFrame { id, answer })).await {
                        Ok(Ok(())) => continue,
                        Ok(Err(error)) => break error,
                        Err(_) => break WireError::Timeout,
                    }
                }
                let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
                let (node, done) = (node.clone(), done.clone());
                tokio::spawn(async move {
                    let _permit = permit;
                    let answer = handle_request(&node, peer, ask).await;
                    // Fails if the connection is gone. Then nothing waits for the answer.
                    let _ = done.send(ResponseFrame { id, answer }).await;
                });
            }
            Some(response) = responses.recv() => {
                match tokio::time::timeout(Duration::from_secs(5), conn.send(&response)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => break error,
                    Err(_) => break WireError::Timeout,
                }
            }
            () = tokio::time::sleep(IDLE_TIMEOUT) => break WireError::Timeout,
        }
    };
    election::handle_lost_connection(&node, peer);
    why
}

async fn handle_request(node: &Arc<RaftNode>, from: u64, ask: PeerRequest) -> PeerResponse {
    match ask {
        PeerRequest::Append(append) => {
            formation::handle_existing_cluster(node);
            if let Err(why) = formation::may_follow(node, &append.vote) {
                return PeerResponse::No(why);
            }
            let (vote, commit) = (append.vote, append.leader_commit);
            match node.engine.append_entries(append).await {
                Err(error) => PeerResponse::No(error.to_string()),
                Ok(reply) => {
                    if !matches!(reply, AppendReply::HigherVote(_)) {
                        election::record_leader_message(node, from);
                    }
                    if matches!(reply, AppendReply::Success | AppendReply::PartialSuccess(_)) {
                        formation::finish_rejoin_if_caught_up(node, &vote, commit);
                    }
                    PeerResponse::Append(reply)
                }
            }
        }
        PeerRequest::Chunk(chunk) => {
            formation::handle_existing_cluster(node);
            if let Err(why) = formation::may_follow(node, &chunk.vote) {
                return PeerResponse::No(why);
            }
            match node.engine.install_snapshot(chunk).await {
                Err(error) => PeerResponse::No(error.to_string()),
                Ok(reply) => {
                    election::record_leader_message(node, from);
                    PeerResponse::Chunk(reply)
                }
            }
        }
        PeerRequest::Vote(vote) => {
            let phase = *node.phase.lock();
            match phase {
                VotingPhase::Unknown | VotingPhase::Rejoining => {
                    let own_vote = node.log.vote().unwrap_or_default();
                    let last: Option<LogId<u64>> = node.log.last_log_id();
                    PeerResponse::Vote(VoteReply::new(own_vote, last, false))
                }
                VotingPhase::Member => match node.engine.vote(vote).await {
                    Err(error) => PeerResponse::No(error.to_string()),
                    Ok(reply) => PeerResponse::Vote(reply),
                },
            }
        }
        PeerRequest::Alive { vote, applied } => {
            election::handle_heartbeat(node, from, &vote, applied)
        }
        PeerRequest::Keep { vote, applied, lease } => {
            election::handle_renewal(node, from, &vote, applied, lease)
        }
        PeerRequest::TakeOver => match election::take_over(node).await {
            Ok(()) => PeerResponse::TakeOver,
            Err(why) => PeerResponse::No(why),
        },
        PeerRequest::WouldVote(last) => {
            PeerResponse::WouldVote(election::would_vote(node, last, boottime()))
        }
        PeerRequest::Who => formation::describe_cluster(node, from),
        PeerRequest::Write(command) => match node.write_as_leader(command).await {
            Ok((index, reply)) => PeerResponse::Written { index, reply },
            Err(why) => PeerResponse::No(why),
        },
        PeerRequest::ReadIndex => match node.read_index_as_leader().await {
            Ok(index) => PeerResponse::ReadIndex(index),
            Err(why) => PeerResponse::No(why),
        },
    }
}
