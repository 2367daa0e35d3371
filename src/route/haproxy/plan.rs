//! Decides what HAProxy has to be told.
//!
//! ```text
//!  ClusterStatus, HaproxyView ──► commands ──► Vec<Command>
//! ```
//! Only the health of a server is changed, never its administrative state or weight: the next health checks overrule
//! the health, and the others would stay for ever if the router were killed. The exception are the spare servers, whose
//! health is checked as well.

use super::addresses::Addresses;
use super::view::{BackendServer, Control, HaproxyView};
use crate::cluster_status::{ClusterStatus, Server};
use crate::settings::HaproxySettings;
use hathi_dcs::MemberName;
use std::fmt;
use std::net::IpAddr;

/// How far HAProxy's checks are behind the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The router has not told HAProxy of this primary yet.
    New,
    /// HAProxy was told a moment ago. The answer to a check that is older than the change may undo it, but so may
    /// another router that knows more.
    Changing,
    /// The checks have seen the change, and decide. The router only prevents two servers for writes.
    Settled,
}

/// One change of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Up(ServerId),
    /// All sessions end, even if the configuration lacks `on-marked-down shutdown-sessions`.
    Down(ServerId),
    /// Gives a spare server to a member. It stays down until its health check succeeds, or the router says more.
    AssignSpare {
        server: ServerId,
        member: MemberName,
        address: IpAddr,
        port: u16,
        /// With the port of the configuration the check might ask another member on the same machine.
        api_port: Option<u16>,
    },
    /// Takes a spare server back from a member that left the cluster.
    ReleaseSpare(ServerId),
}

/// `backend/server`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerId(String);

impl ServerId {
    fn of(server: &BackendServer) -> Self {
        Self(format!("{}/{}", server.backend, server.name))
    }
}

impl Command {
    /// The command in HAProxy's words. It has several parts, which belong into one line.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Up(server) => vec![format!("set server {} health up", server.0)],
            Self::Down(server) => vec![
                format!("set server {} health down", server.0),
                format!("shutdown sessions server {}", server.0),
            ],
            // A server that leaves maintenance counts as up.
            Self::AssignSpare { server, address, port, api_port, .. } => {
                let check = api_port.map(|port| format!("check-port {port}"));
                let endpoint = [format!("addr {address} port {port}")].into_iter().chain(check);
                let changes = endpoint.chain(["state ready", "health down"].map(str::to_owned));
                changes.map(|change| format!("set server {} {change}", server.0)).collect()
            }
            Self::ReleaseSpare(server) => vec![
                format!("set server {} state maint", server.0),
                format!("set server {} addr 0.0.0.0", server.0),
            ],
        }
    }
}

/// For the log.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Up(server) => write!(f, "{} up", server.0),
            Self::Down(server) => write!(f, "{} down", server.0),
            Self::AssignSpare { server, member, address, port, .. } => {
                write!(f, "{} is {member} ({address} port {port})", server.0)
            }
            Self::ReleaseSpare(server) => write!(f, "{} is spare again", server.0),
        }
    }
}

/// Returns the commands that bring HAProxy to `cluster`. `before`: the last status that this process of HAProxy was told.
pub fn commands(
    view: &HaproxyView,
    settings: &HaproxySettings,
    cluster: &ClusterStatus,
    before: Option<&ClusterStatus>,
    phase: Phase,
    addresses: &Addresses,
) -> Vec<Command> {
    if !cluster.is_known {
        // HAProxy's checks decide alone.
        return Vec::new();
    }
    let servers = |backend: Option<&str>| {
        let in_backend =
            view.servers.iter().filter(move |server| Some(server.backend.as_str()) == backend);
        let mapped =
            in_backend.map(|server| (server, member_of(server, &cluster.members, addresses)));
        mapped.collect::<Vec<_>>()
    };
    let (writes, reads) = (servers(settings.writes.as_deref()), servers(settings.reads.as_deref()));
    let mut commands = write_backend_commands(&writes, cluster, phase);
    commands.extend(read_backend_commands(&reads, cluster, before));
    for backend in [writes, reads, servers(settings.lagging().as_deref())] {
        commands.extend(spare_commands(&backend, cluster, addresses));
    }
    commands
}

/// Returns the commands that end every session on these members, in each backend.
pub fn commands_for_gone(
    view: &HaproxyView,
    gone: &[&MemberName],
    members: &[Server],
    addresses: &Addresses,
) -> Vec<Command> {
    let is_gone = |server: &&BackendServer| {
        member_of(server, members, addresses).is_some_and(|member| gone.contains(&member))
    };
    let servers = view.servers.iter().filter(is_gone).filter(|server| server.is_managed());
    servers.map(ServerId::of).map(Command::Down).collect()
}

/// Returns the primary if no server of the backend for writes leads to it. Then clients that write have no server.
pub fn primary_without_server<'a>(
    view: &HaproxyView,
    settings: &HaproxySettings,
    cluster: &'a ClusterStatus,
    addresses: &Addresses,
) -> Option<&'a Server> {
    let (backend, primary) = (settings.writes.as_deref()?, cluster.primary.as_ref()?);
    let leads_to_primary = |server: &BackendServer| {
        let member = member_of(server, &cluster.members, addresses);
        server.backend == backend && member == Some(&primary.name)
    };
    (!view.servers.iter().any(leads_to_primary)).then_some(primary)
}

/// A server, and the member that it leads to.
type MappedServer<'a> = (&'a BackendServer, Option<&'a MemberName>);

/// Returns the changes in the backend for writes. Servers go down before another one comes up.
fn write_backend_commands(
    servers: &[MappedServer<'_>],
    cluster: &ClusterStatus,
    phase: Phase,
) -> Vec<Command> {
    let managed = || servers.iter().filter(|(server, _)| server.is_managed());
    let primary = cluster.primary.as_ref().map(|primary| &primary.name);
    let is_primary = |member: &Option<&MemberName>| member.is_some() && *member == primary;
    let up = managed().filter(|(server, _)| server.is_up).count();
    let (closes_others, opens) = match phase {
        Phase::New => (true, true),
        Phase::Changing => (up > 1, up == 0),
        Phase::Settled => (up > 1, false),
    };
    let to_close =
        managed().filter(|(server, member)| closes_others && server.is_up && !is_primary(member));
    let to_open = managed().filter(|(server, member)| opens && !server.is_up && is_primary(member));
    let down = to_close.map(|(server, _)| Command::Down(ServerId::of(server)));
    down.chain(to_open.map(|(server, _)| Command::Up(ServerId::of(server)))).collect()
}

/// Returns the changes in the backend for reads: a new replica goes up at once.
///
/// HAProxy's checks alone take out one that runs. They may have another limit for the lag or none, or allow the primary:
/// what the router takes out they would put back a moment later, without its sessions.
fn read_backend_commands(
    servers: &[MappedServer<'_>],
    cluster: &ClusterStatus,
    before: Option<&ClusterStatus>,
) -> Vec<Command> {
    let Some(before) = before else { return Vec::new() };
    let is_in =
        |list: &[Server], member: &MemberName| list.iter().any(|server| server.name == *member);
    let has_joined =
        |member: &MemberName| is_in(&cluster.replicas, member) && !is_in(&before.replicas, member);
    let new_replicas = servers.iter().filter(|(server, member)| {
        server.is_managed() && !server.is_up && member.is_some_and(has_joined)
    });
    new_replicas.map(|(server, _)| Command::Up(ServerId::of(server))).collect()
}

/// Gives spare servers to members without a server, and takes those of former members back.
fn spare_commands(
    servers: &[MappedServer<'_>],
    cluster: &ClusterStatus,
    addresses: &Addresses,
) -> Vec<Command> {
    let is_former = |(server, member): &&MappedServer<'_>| {
        // HAProxy's check says that it is gone: the list of members may lack one that still serves clients.
        server.control == Control::AssignedSpare && member.is_none() && !server.is_up
    };
    let released = servers.iter().filter(is_former);
    let released = released.map(|(server, _)| Command::ReleaseSpare(ServerId::of(server)));
    let has_server = |member: &Server| {
        servers.iter().any(|(_, mapped_member)| *mapped_member == Some(&member.name))
    };
    let new = cluster.members.iter().filter(|member| !has_server(member));
    let new = new.filter_map(|member| Some((member, addresses.first(&member.host)?)));
    let free = servers.iter().filter(|(server, _)| server.control == Control::Spare);
    let assigned = free.zip(new).map(|((server, _), (member, address))| Command::AssignSpare {
        server: ServerId::of(server),
        member: member.name.clone(),
        address,
        port: member.port,
        api_port: member.api_port,
    });
    released.chain(assigned).collect()
}

/// Returns the member that a server leads to.
///
/// The address decides. HAProxy may know another one than the members, behind an address translation or a pooler
/// beside PostgreSQL: then the name does, or the machine if only one member is there.
fn member_of<'a>(
    server: &BackendServer,
    members: &'a [Server],
    addresses: &Addresses,
) -> Option<&'a MemberName> {
    let is_on_host = |member: &&Server| {
        let by_address =
            server.address.is_some_and(|address| addresses.resolves_to(&member.host, address));
        by_address || server.host.as_ref() == Some(&member.host)
    };
    let same_port = |member: &&Server| member.port == server.port;
    let by_endpoint = members.iter().find(|member| same_port(member) && is_on_host(member));
    let by_name = || members.iter().find(|member| server_name(&member.name) == server.name);
    let by_machine = || {
        let mut on_host = members.iter().filter(is_on_host);
        on_host.next().filter(|_| on_host.next().is_none())
    };
    by_endpoint.or_else(by_name).or_else(by_machine).map(|member| &member.name)
}

/// The name of a member's server. HAProxy does not accept every character.
pub fn server_name(member: &MemberName) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':');
    member.as_str().chars().map(|c| if is_allowed(c) { c } else { '_' }).collect()
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
