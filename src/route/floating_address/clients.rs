//! Tells the clients of the address that their connections are over, so that none waits in silence.
//!
//! This machine resets its own connections. For those of another machine it knows no sequence numbers, and sends a
//! *prompt*: an empty acknowledgement outside the window. The client answers it (RFC 9293, 3.10.7.4), and the holder of the
//! address, which has no such connection, replies with a reset. A prompt does nothing to a connection that lives.

use etherparse::PacketBuilder;
use hathi_process::tcp_sockets::{self, TcpSocket};
use hathi_rest::floating_address::Connection;
use hathi_tasks::spawn_blocking;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with, sockopt,
};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::task::JoinSet;

/// The pause before each prompt in milliseconds. A packet can be lost, and so can the announcement of the address. Linux
/// answers at most one in 500 ms.
const PAUSES_MS: [u64; 9] = [0, 550, 550, 550, 1_000, 2_000, 4_000, 8_000, 16_000];
/// A stateful firewall of Linux drops a packet whose numbers lie ahead of the connection's, but passes an old one. One
/// of these pairs lies behind in both.
const NUMBERS: [(u32, u32); 4] = [(0, 0), (0, 1 << 31), (1 << 31, 0), (1 << 31, 1 << 31)];
/// The packets for a client's machine that is gone wait for its hardware address, and must leave room for the others.
const SEND_BUFFER_BYTES: usize = 64 << 20;
const HOP_LIMIT: u8 = 64;
/// Lists that are prompted at the same time. Each change of the holder causes two.
const MAX_LISTS: usize = 16;

/// The prompts that are still to be sent, and the report of new connections. Dropping it ends them.
#[derive(Debug)]
pub struct Clients {
    address: IpAddr,
    prompts: JoinSet<()>,
    openings: JoinSet<()>,
}

impl Clients {
    pub fn new(address: IpAddr) -> Self {
        Self { address, prompts: JoinSet::new(), openings: JoinSet::new() }
    }

    /// Begins to tell the agent of each new connection.
    pub fn report_openings(&mut self) {
        let address = self.address;
        self.end_reports();
        self.openings.spawn(async move {
            let Err(why) = super::openings::report(address).await;
            tracing::warn!("the other members learn late of new connections to {address}: {why}");
        });
    }

    pub fn end_reports(&mut self) {
        self.openings = JoinSet::new();
    }

    /// Ends each connection that this machine has on the address, and returns them. The resets leave only while the
    /// machine has the address.
    pub async fn reset_all(&self) -> Vec<Connection> {
        let address = self.address;
        let reset = spawn_blocking(move || {
            let sockets = tcp_sockets::list(address, None)?;
            if let Err(why) = sockets.iter().try_for_each(TcpSocket::reset) {
                tracing::warn!("the next holder of {address} has to end its connections: {why}");
            }
            Ok(sockets.iter().map(|it| Connection(it.peer(), it.port())).collect())
        });
        reset.await.map_err(io::Error::from).flatten().unwrap_or_else(|why| {
            tracing::warn!("the connections of {address} cannot be listed: {why}");
            Vec::new()
        })
    }

    /// Begins to prompt these connections.
    pub fn prompt(&mut self, connections: Vec<Connection>) {
        while self.prompts.try_join_next().is_some() {}
        if connections.is_empty() || self.prompts.len() >= MAX_LISTS {
            return;
        }
        let (address, connections) = (self.address, std::sync::Arc::new(connections));
        tracing::info!(
            "telling {} clients of {address} that their server is gone",
            connections.len()
        );
        self.prompts.spawn(async move {
            for pause_ms in PAUSES_MS {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                let connections = connections.clone();
                if let Ok(Err(why)) = spawn_blocking(move || send(address, &connections)).await {
                    return tracing::warn!("the clients of {address} cannot be told: {why}");
                }
            }
        });
    }
}

/// Sends each client its prompt. The machine need not have the address.
fn send(address: IpAddr, connections: &[Connection]) -> io::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
    // A container's capability is not enough for this, and the usual buffer serves there.
    let _ = sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
    for numbers in NUMBERS {
        for &Connection(client, port) in connections {
            let Some(packet) = prompt((address, port).into(), client, numbers) else { continue };
            // One client without a route must not keep the others waiting. The port of a raw socket is its protocol.
            let _ = sendto(&socket, &packet, SendFlags::empty(), &SocketAddr::new(client.ip(), 0));
        }
    }
    Ok(())
}

/// Returns a whole IP packet; `None` for addresses of two families.
fn prompt(from: SocketAddr, to: SocketAddr, (sequence, ack): (u32, u32)) -> Option<Vec<u8>> {
    let ip = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            PacketBuilder::ipv4(from.octets(), to.octets(), HOP_LIMIT)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            PacketBuilder::ipv6(from.octets(), to.octets(), HOP_LIMIT)
        }
        _ => return None,
    };
    let mut packet = Vec::new();
    ip.tcp(from.port(), to.port(), sequence, u16::MAX).ack(ack).write(&mut packet, &[]).ok()?;
    Some(packet)
}
