//! The listening side: admits connections of the other members and of clients. Answers the members' requests;
//! those of clients go to the module `client_requests`.

use crate::config::node_id;
use crate::error::StartError;
use crate::node::RaftNode;
use crate::rpc::{
    Envelope, PeerRequest, PeerResponse, RelayedRequest, RequestFrame, ResponseFrame,
};
use crate::types::{AppendReply, VoteReply};
use crate::wire::{self, Conn, Hello, WireError};
use crate::{bootstrap, client_requests, election, leader_check, local_socket, membership, relay};
use hathi_dcs::boottime;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};

/// Greatest number of connections of members at the same time, and of clients. Three per member would do.
const MAX_CONNECTIONS: usize = 64;
/// Greatest number of connections that have not proved a credential yet. They have places of their own, and a new
/// one always gets in, so that strangers cannot keep a member out.
pub(crate) const MAX_HANDSHAKES: usize = 128;
/// Number of requests of one connection that are answered at the same time. The next one stays unread.
const MAX_REQUESTS: usize = 64;
/// Time for other connections to end, if there is no descriptor for a new one.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn listen(addr: SocketAddr) -> Result<TcpListener, StartError> {
    let open = || {
        let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        socket.listen(1024)
    };
    open().map_err(|error| StartError::Listen { addr, why: error.to_string() })
}

pub(crate) async fn accept(node: Arc<RaftNode>, listener: TcpListener) {
    let limits = Arc::new(ConnectionLimits {
        members: Semaphore::new(MAX_CONNECTIONS),
        clients: Semaphore::new(MAX_CONNECTIONS),
        served_clients: Semaphore::new(client_requests::MAX_CLIENTS),
    });
    let mut handshakes = JoinSet::new();
    // The oldest comes first.
    let mut unproved: Vec<(IpAddr, AbortHandle)> = Vec::new();
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("store: accepting a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        while handshakes.try_join_next().is_some() {}
        unproved.retain(|(_, task)| !task.is_finished());
        if unproved.len() >= MAX_HANDSHAKES {
            let addresses: Vec<IpAddr> = unproved.iter().map(|(address, _)| *address).collect();
            unproved.remove(choose_eviction(&addresses)).1.abort();
        }
        let (node, limits) = (node.clone(), limits.clone());
        let task = handshakes.spawn(async move {
            match handshake(&node, stream).await {
                Ok((hello, conn)) => {
                    drop(hathi_tasks::spawn(serve(node, limits, from, hello, conn)))
                }
                // Port scans and health checks end here, too.
                Err(why @ (WireError::Io(_) | WireError::Timeout)) => {
                    tracing::debug!("store: {from} left: {why}")
                }
                // A node that joins is no member yet, and goes on with the password.
                Err(WireError::NoMember(why)) if !node.keyring.ends().by_password.is_empty() => {
                    tracing::debug!("store: {from}: {why}")
                }
                Err(WireError::Refused(why)) => log_refusal(from, &why),
                Err(WireError::Credentials(why)) => log_refusal(
                    from,
                    &format!("{why}; it may try again with another password or certificate"),
                ),
                Err(why) => log_refusal(from, &why.to_string()),
            }
        });
        unproved.push((source_of(from), task));
        // A burst of connections must not delay the heartbeats, nor the handshakes that have begun.
        tokio::task::yield_now().await;
    }
}

/// Answers the clients of the [`local_socket`].
pub(crate) async fn accept_local(node: Arc<RaftNode>, listener: UnixListener) {
    let permits = Arc::new(Semaphore::new(client_requests::MAX_CLIENTS));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (node, permits) = (node.clone(), permits.clone());
        if local_socket::is_own_user(&stream) {
            hathi_tasks::spawn(async move {
                let greeting = Conn::new(stream).receive_greeting(|hello| {
                    (hello.to == node.config.self_addr).ok_or("another member".to_owned())
                });
                let (hello, conn) = wire::within(wire::HANDSHAKE_TIMEOUT, greeting).await?;
                client_requests::serve_client(&node, &hello.cluster, conn, &permits).await
            });
        }
    }
}

/// Returns the index of the first connection from the address that has the most of them.
fn choose_eviction(addresses: &[IpAddr]) -> usize {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for address in addresses {
        *counts.entry(*address).or_default() += 1;
    }
    let most = counts.values().max();
    addresses.iter().position(|address| counts.get(address) == most).unwrap_or(0)
}

/// Logs a refusal without the port, so that the log sees its repetitions. A stranger chooses a part of the text, so
/// the line is cut, and its logger has a lower limit.
fn log_refusal(from: SocketAddr, why: &str) {
    tracing::warn!(target: "hathi_raft::strangers", "store: refused {}: {why:.400}", source_of(from));
}

/// Returns the address, or for IPv6 its network, because one machine may have all addresses of a /64.
fn source_of(from: SocketAddr) -> IpAddr {
    match from.ip().to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

/// The places of the connections that have proved a credential.
struct ConnectionLimits {
    members: Semaphore,
    clients: Semaphore,
    /// The clients that get an answer; the other ones are told to try again.
    served_clients: Semaphore,
}

async fn serve(
    node: Arc<RaftNode>,
    limits: Arc<ConnectionLimits>,
    from: SocketAddr,
    hello: Hello,
    conn: Conn,
) {
    let is_client = hello.from == client_requests::CLIENT;
    let places = if is_client { &limits.clients } else { &limits.members };
    let Ok(_place) = places.try_acquire() else {
        return log_refusal(from, "too many connections");
    };
    if is_client {
        let served =
            client_requests::serve_client(&node, &hello.cluster, conn, &limits.served_clients);
        if let Err(why) = served.await {
            tracing::debug!("store: client {from} has no answer: {why}");
        }
    } else {
        let why = serve_peer(node, hello.from.into(), conn).await;
        tracing::debug!("store: the connection from {from} ended: {why}");
    }
}

/// Returns the greeting of a member or a client, once it has proved a credential.
async fn handshake(node: &RaftNode, stream: TcpStream) -> Result<(Hello, Conn), WireError> {
    stream.set_nodelay(true)?;
    let (membership, contacts) = (node.membership(), node.sightings.lock().contacts.clone());
    let withdrawals = node.keyring.withdrawals();
    // A new member has no membership yet.
    let server =
        node.keyring.server(membership.nodes().map(|(_, member)| &member.addr).chain(&contacts));
    let greeting = wire::server_handshake(stream, &server, |hello| {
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
        Ok(())
    });
    let (hello, conn) = wire::within(wire::HANDSHAKE_TIMEOUT, greeting).await?;
    Ok((hello, conn.until_withdrawal(withdrawals)))
}

async fn serve_peer(node: Arc<RaftNode>, addr: Arc<str>, mut conn: Conn) -> WireError {
    let mut peer = node_id(&addr);
    let (done, mut responses) = mpsc::channel::<ResponseFrame>(MAX_REQUESTS);
    let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
    let why = loop {
        tokio::select! {
            frame = conn.recv_bytes(), if permits.available_permits() > 0 => {
                let RequestFrame { id, ask, envelope } = match frame.and_then(|bytes| RequestFrame::parse(&bytes)) {
                    Ok(frame) => frame,
                    Err(error) => break error,
                };
                peer = envelope.from;
                let inline_response = match &ask {
                    None => Some(PeerResponse::No("this member does not know the request".to_owned())),
                    // The sender of this request does not know its own ID yet.
                    Some(PeerRequest::Who) => Some(bootstrap::describe_cluster(&node, &addr)),
                    Some(ask) => membership::refuse_request(&node, envelope, &addr)
                        .or_else(|| handle_heartbeat(&node, envelope, ask)),
                };
                if let Some(answer) = inline_response {
                    let limit = Duration::from_secs(5);
                    match wire::within(limit, conn.send(&ResponseFrame { id, answer })).await {
                        Ok(()) => continue,
                        Err(error) => break error,
                    }
                }
                let (Some(ask), Ok(permit)) = (ask, permits.clone().try_acquire_owned()) else { continue };
                let (node, done) = (node.clone(), done.clone());
                hathi_tasks::spawn(async move {
                    let _permit = permit;
                    let answer = match ask {
                        PeerRequest::Reaches(to, addr) => relay::offer(&node.network, to, &addr).await,
                        PeerRequest::Relay(offer, request) => relay::forward(&node.network, envelope.from, offer, request).await,
                        PeerRequest::Relayed(request) => handle_relayed(&node, *request).await,
                        ask => handle_request(&node, envelope, ask).await,
                    };
                    // Fails if the connection is gone. Then nothing waits for the answer.
                    let _ = done.send(ResponseFrame { id, answer }).await;
                });
            }
            Some(response) = responses.recv() => {
                if let Err(error) = wire::within(Duration::from_secs(5), conn.send(&response)).await {
                    break error;
                }
            }
            () = tokio::time::sleep(IDLE_TIMEOUT) => break WireError::Timeout,
        }
    };
    // A connection that this member has ended proves nothing about the leader.
    if !conn.is_withdrawn() {
        election::handle_lost_connection(&node, peer);
    }
    why
}

/// An idle cluster sends only these two, so they are answered at once, without a task.
fn handle_heartbeat(
    node: &RaftNode,
    envelope: Envelope,
    ask: &PeerRequest,
) -> Option<PeerResponse> {
    let response = match ask {
        PeerRequest::Alive { vote, applied } => {
            election::handle_heartbeat(node, envelope.from, vote, *applied)
        }
        PeerRequest::Keep { vote, applied, lease } => {
            election::handle_renewal(node, envelope.from, vote, *applied, *lease)
        }
        _ => return None,
    };
    if let PeerResponse::Alive { follows: true, .. } = response {
        node.adopt_store_id(envelope.store_id);
    }
    Some(response)
}

/// Answers a relayed request as if its first sender had called.
async fn handle_relayed(node: &Arc<RaftNode>, request: RelayedRequest) -> PeerResponse {
    let RelayedRequest { envelope, addr, to_addr: _, ask } = request;
    let inline_response = membership::refuse_request(node, envelope, &addr)
        .or_else(|| handle_heartbeat(node, envelope, &ask));
    PeerResponse::Relayed(Box::new(match inline_response {
        Some(response) => response,
        None => handle_request(node, envelope, ask).await,
    }))
}

async fn handle_request(
    node: &Arc<RaftNode>,
    envelope: Envelope,
    ask: PeerRequest,
) -> PeerResponse {
    let from = envelope.from;
    match ask {
        PeerRequest::Append(append) => {
            if let Err(why) = bootstrap::may_follow(node, &append.vote) {
                return PeerResponse::No(why);
            }
            let (vote, commit) = (append.vote, append.leader_commit);
            match node.engine.append_entries(append).await {
                Err(error) => PeerResponse::No(error.to_string()),
                Ok(reply) => {
                    if !matches!(reply, AppendReply::HigherVote(_)) {
                        election::record_leader_message(node, from);
                        node.adopt_store_id(envelope.store_id);
                    }
                    if matches!(reply, AppendReply::Success | AppendReply::PartialSuccess(_)) {
                        bootstrap::finish_rejoin_if_caught_up(node, &vote, commit);
                    }
                    PeerResponse::Append(reply)
                }
            }
        }
        PeerRequest::Chunk(chunk) => {
            if let Err(why) = bootstrap::may_follow(node, &chunk.vote) {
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
        PeerRequest::Vote(vote) if !bootstrap::may_vote_for(node, vote.last_log_id) => {
            let own_vote = node.log.vote().unwrap_or_default();
            PeerResponse::Vote(VoteReply::new(own_vote, node.log.last_log_id(), false))
        }
        PeerRequest::Vote(vote) => {
            election::record_candidate(node, vote.last_log_id);
            match node.engine.vote(vote).await {
                Err(error) => PeerResponse::No(error.to_string()),
                Ok(reply) => PeerResponse::Vote(reply),
            }
        }
        PeerRequest::Alive { .. } | PeerRequest::Keep { .. } | PeerRequest::Who => {
            PeerResponse::No("the connection itself answers this request".to_owned())
        }
        PeerRequest::Reaches(..) | PeerRequest::Relay(..) | PeerRequest::Relayed(_) => {
            PeerResponse::No("a relayed request is not relayed again".to_owned())
        }
        PeerRequest::Ping => PeerResponse::Pong,
        PeerRequest::Join(applicant) => membership::admit(node, from, &applicant)
            .await
            .map_or_else(PeerResponse::No, PeerResponse::Verdict),
        PeerRequest::Remove(server) => membership::remove(node, &server)
            .await
            .map_or_else(PeerResponse::No, PeerResponse::Verdict),
        PeerRequest::TakeOver => match election::take_over(node, from).await {
            Ok(()) => PeerResponse::TakeOver,
            Err(why) => PeerResponse::No(why),
        },
        PeerRequest::WouldVote(last) => {
            PeerResponse::WouldVote(election::would_vote(node, last, boottime()))
        }
        PeerRequest::WouldReplace { leader, last } => {
            PeerResponse::WouldVote(leader_check::would_replace(node, from, leader, last).await)
        }
        PeerRequest::LastLogId => PeerResponse::LastLogId(node.log.last_log_id()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_with_the_most_connections_loses_its_oldest() {
        for (hosts, evicted) in [(&[1, 2, 3][..], 0), (&[1, 2, 2], 1), (&[1, 1, 3, 2, 2, 2], 3)] {
            let addresses: Vec<IpAddr> =
                hosts.iter().map(|host| [10, 0, 0, *host].into()).collect();
            assert_eq!(choose_eviction(&addresses), evicted, "{hosts:?}");
        }
        let source = |text: &str| source_of(text.parse().unwrap());
        assert_eq!(source("[fd00::1]:1"), source("[fd00::2:2]:2"));
        assert_ne!(source("[::ffff:10.0.0.1]:1"), source("[::ffff:10.0.0.2]:1"));
    }
}
