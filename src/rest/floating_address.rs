//! What the router of a floating address tells the agent on its machine.
//!
//! The router has no login for the REST API, so the agent asks: it connects to an abstract Unix socket, and reads one
//! line of JSON at once and after each change. Any local user can take such a name, so a line can change who is
//! preferred in an election, but never who may lead.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;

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
