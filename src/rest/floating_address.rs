//! What the router of a floating address and the agents tell each other.
//!
//! The router has no login for the REST API, so the agent asks: it connects to an abstract Unix socket, and reads one
//! line of JSON at once and after each change. Any local user can take such a name, so a line can change who is
//! preferred in an election, but never who may lead.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::os::{linux::net::SocketAddrExt, unix};

/// Returns the path of the router's socket. Its first byte is zero, which makes the name abstract for tokio. Like the
/// address, it belongs to one network namespace.
pub fn socket_name(address: IpAddr) -> String {
    format!("\0hathi-route/{address}")
}

/// Returns the path of the agent's socket, on which the router reads `/events` without TLS. It is abstract too, so the
/// router has to check who listens.
pub fn agent_socket_name(address: IpAddr) -> String {
    format!("\0hathi-agent/{address}")
}

/// Returns the abstract socket on which the holder's agent gets one [`Connection`] in each datagram. Any local user can
/// send there, and so cause a prompt, which does nothing to a connection that lives.
pub fn openings_socket(address: IpAddr) -> std::io::Result<unix::net::SocketAddr> {
    unix::net::SocketAddr::from_abstract_name(format!("hathi-openings/{address}"))
}

/// The only target that the agent serves on that socket.
pub const ROUTER_TARGET: &str = "/events?select=traffic";

/// The state of the router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterStatus {
    /// The kernel has accepted the address. It may have expired since, if the router stands still.
    pub is_held: bool,
    /// The hardware address of another machine that answers for the address, although no earlier lease can be valid.
    pub stranger: Option<String>,
    /// The reason for which the router could not add, announce or remove the address, or does not hear its agent.
    pub error: Option<String>,
}

/// The most client connections that the members keep in mind. PostgreSQL needs a process for each.
pub const MAX_CONNECTIONS: usize = 65_536;
/// The event in which an agent gives its router a list of [`Connection`]s that have lost their server.
pub const LOST_EVENT: &str = "lost_connections";

/// A connection to the floating address: the client, and the port of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Connection(pub SocketAddr, pub u16);

/// The difference between two lists of connections.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionChanges {
    pub opened: Vec<Connection>,
    pub closed: Vec<Connection>,
}

impl ConnectionChanges {
    /// Both lists are sorted. One pass over them suffices, which counts with thousands of connections.
    pub fn between(old: &[Connection], new: &[Connection]) -> Self {
        let (mut old, mut opened, mut closed) = (old.iter().peekable(), Vec::new(), Vec::new());
        for connection in new {
            closed.extend(std::iter::from_fn(|| old.next_if(|it| *it < connection)));
            opened.extend(old.next_if_eq(&connection).is_none().then_some(connection));
        }
        closed.extend(old);
        Self { opened, closed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    proptest::proptest! {
        #[test]
        fn the_changes_lead_from_one_list_to_the_other(old: BTreeSet<u8>, new: BTreeSet<u8>) {
            fn list<'a>(hosts: impl IntoIterator<Item = &'a u8>) -> Vec<Connection> {
                hosts.into_iter().map(|it| Connection(([10, 0, 0, *it], 4711).into(), 5432)).collect()
            }
            let (opened, closed) = (list(new.difference(&old)), list(old.difference(&new)));
            assert_eq!(ConnectionChanges::between(&list(&old), &list(&new)), ConnectionChanges { opened, closed });
        }
    }

    #[test]
    fn the_largest_change_fits_into_an_event() {
        let longest =
            Connection((std::net::Ipv6Addr::from_bits(u128::MAX), u16::MAX).into(), u16::MAX);
        let (opened, closed) = (vec![longest; MAX_CONNECTIONS], vec![longest; MAX_CONNECTIONS]);
        let data = serde_json::to_string(&ConnectionChanges { opened, closed }).unwrap();
        let mut reader = crate::event_stream::EventReader::default();
        assert_eq!(reader.read(format!("data: {data}\n\n").as_bytes()).unwrap().len(), 1);
    }
}
