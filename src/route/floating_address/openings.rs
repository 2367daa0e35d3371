//! Tells the agent of each connection to the address as soon as its first packet arrives.
//!
//! The kernel acknowledges a request before PostgreSQL has seen it, and the client then waits in silence. So the other
//! members have to know of a connection by then, long before the agent's next list.

use hathi_rest::floating_address::{Connection, openings_socket};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use tokio::net::UdpSocket;

/// Enough for the longest header of IPv4, and for the ports of TCP.
const PACKET_BYTES: u32 = 64;

/// Returns a program of classic BPF that passes only the first packet of a connection. A raw socket gets the header of
/// IPv4, and not that of IPv6.
fn filter(address: IpAddr) -> [SockFilter; 6] {
    [
        // X = the length of the header.
        SockFilter::new(if address.is_ipv4() { 0xb1 } else { 0x01 }, 0, 0, 0),
        // A = the flags of TCP, and of these SYN and ACK.
        SockFilter::new(0x50, 0, 0, 13),
        SockFilter::new(0x54, 0, 0, 0x12),
        // SYN alone passes.
        SockFilter::new(0x15, 0, 1, 0x02),
        SockFilter::new(0x06, 0, 0, PACKET_BYTES),
        SockFilter::new(0x06, 0, 0, 0),
    ]
}

/// Runs until it fails or is dropped. The machine must have the address.
pub async fn report(address: IpAddr) -> io::Result<Infallible> {
    let local = SocketAddr::new(address, 0);
    let raw =
        Socket::new(Domain::for_address(local), Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    raw.attach_filter(&filter(address))?;
    raw.bind(&local.into())?;
    let (raw, agent) = (UdpSocket::from_std(raw.into())?, UnixDatagram::unbound()?);
    agent.set_nonblocking(true)?;
    let (name, mut packet) = (openings_socket(address)?, [0; PACKET_BYTES as usize]);
    loop {
        let (length, client) = raw.recv_from(&mut packet).await?;
        let start = if address.is_ipv4() { 4 * usize::from(packet[0] & 0xf) } else { 0 };
        let Some(&[a, b, c, d, ..]) = packet.get(start..length) else { continue };
        let client = SocketAddr::new(client.ip(), u16::from_be_bytes([a, b]));
        let text = serde_json::to_vec(&Connection(client, u16::from_be_bytes([c, d])))?;
        // An agent that does not read finds the connection in its next list.
        let _ = agent.send_to_addr(&text, &name);
    }
}
