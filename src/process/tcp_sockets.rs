//! Lists and ends the TCP connections of this machine, through sock_diag(7). Only ending them needs a privilege.

use netlink_packet_core::{
    DecodeError, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, Parseable,
};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SOCK_DESTROY, SockDiagMessage};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};

/// The states in which the other end may wait in silence. Before them it repeats its packets by itself, and after them
/// it has acknowledged the end.
const AWAITED: StateFlags = StateFlags::ESTABLISHED
    .union(StateFlags::CLOSE_WAIT)
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::CLOSING)
    .union(StateFlags::LAST_ACK);
/// The most that the kernel puts into one datagram of a list, in bytes.
const DATAGRAM_BYTES: usize = 32 * 1024;

/// The local end of a connection.
#[derive(Clone, Debug)]
pub struct TcpSocket(SocketId);

/// Skips the attributes, which would cost as much as the kernel's whole work.
impl NetlinkDeserializable for TcpSocket {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        InetResponseHeader::parse(payload).map(|header| Self(header.socket_id))
    }
}

impl TcpSocket {
    pub fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.0.destination_address, self.0.destination_port)
    }

    pub fn port(&self) -> u16 {
        self.0.source_port
    }

    /// Closes the socket, and sends a reset to its peer. It is no error if the socket has ended by itself.
    ///
    /// # Errors
    /// The process lacks `CAP_NET_ADMIN`, or the kernel `CONFIG_INET_DIAG_DESTROY`.
    pub fn reset(&self) -> io::Result<()> {
        match request(self.0.clone(), Some(SOCK_DESTROY), |_| ()) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Returns the connections whose local end has this address, and this port if one is given. It blocks for some
/// milliseconds.
///
/// # Errors
/// The process may not open a netlink socket, or no further file.
pub fn list(address: IpAddr, port: Option<u16>) -> io::Result<Vec<TcpSocket>> {
    let any = if address.is_ipv4() { SocketId::new_v4() } else { SocketId::new_v6() };
    let mut sockets = Vec::new();
    request(SocketId { source_port: port.unwrap_or(0), ..any }, None, |found| {
        sockets.extend((found.source_address == address).then_some(TcpSocket(found)));
    })?;
    Ok(sockets)
}

/// Sends a command about one socket, or without one asks for a list. The kernel answers within the calls, so they
/// need no time limit.
fn request(id: SocketId, command: Option<u16>, mut take: impl FnMut(SocketId)) -> io::Result<()> {
    let request = InetRequest {
        family: if id.source_address.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: AWAITED,
        socket_id: id,
    };
    let payload = SockDiagMessage::InetRequest(request).into();
    let mut message = NetlinkMessage::new(NetlinkHeader::default(), payload);
    message.finalize();
    message.header.flags = NLM_F_REQUEST | command.map_or(NLM_F_DUMP, |_| NLM_F_ACK);
    message.header.message_type = command.unwrap_or(message.header.message_type);
    let mut buffer = vec![0; message.buffer_len()];
    message.serialize(&mut buffer);
    let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
    let mut kernel =
        File::from(socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?);
    kernel.write_all(&buffer)?;
    buffer.resize(DATAGRAM_BYTES, 0);
    loop {
        let mut rest = kernel.read(&mut buffer).map(|length| buffer.split_at(length).0)?;
        while !rest.is_empty() {
            let answer = NetlinkMessage::deserialize(rest).map_err(io::Error::other)?;
            rest = rest.get(answer.header.length as usize..).unwrap_or_default();
            match answer.payload {
                NetlinkPayload::InnerMessage(TcpSocket(id)) => take(id),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                NetlinkPayload::Done(end) if end.code < 0 => {
                    return Err(io::Error::from_raw_os_error(-end.code));
                }
                _ => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn the_connections_of_one_address_and_port_are_listed() {
        let listener = TcpListener::bind("127.0.0.7:0").unwrap();
        let server = listener.local_addr().unwrap();
        // The list needs several datagrams. The server has not accepted the last connection.
        let pair = |_| (TcpStream::connect(server).unwrap(), listener.accept().unwrap());
        let (pairs, last) = (Vec::from_iter((0..400).map(pair)), TcpStream::connect(server));
        let clients = pairs.iter().map(|(client, _)| client).chain(&last);
        let mut expected = Vec::from_iter(clients.map(|it| it.local_addr().unwrap()));
        let found = list(server.ip(), Some(server.port())).unwrap();
        let mut found = Vec::from_iter(found.iter().map(TcpSocket::peer));
        expected.sort();
        found.sort();
        assert_eq!(found, expected);
        assert!(list([127, 0, 0, 8].into(), Some(server.port())).unwrap().is_empty());
    }
}
