//! What the router knows of a cluster at one moment. Plain data: `members` makes it, and the
//! drivers of HAProxy and PgBouncer act on it.

use hathi_dcs::MemberName;
use hathi_rest::traffic::AnnouncedSwitchover;
use std::collections::BTreeSet;

/// The PostgreSQL server of one member, as clients reach it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    pub name: MemberName,
    /// A host name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
    /// The port of the member's REST API, which a balancer checks; `None`: not published.
    pub api_port: Option<u16>,
}

/// The cluster as its members describe it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// False before the first answer, and when the members' answers are too old or too few to act on. Drivers then
    /// leave everything to the checks of the balancer.
    pub is_known: bool,
    /// The server that accepts writes; `None` also when two members claim to.
    pub primary: Option<Server>,
    /// The servers for read-only clients, sorted by name: standbys that stream and do not lag too much.
    pub replicas: Vec<Server>,
    /// Every member of the cluster, sorted by name.
    pub members: Vec<Server>,
    /// The members of which neither the agent nor the server reacts.
    pub gone: BTreeSet<MemberName>,
    /// The planned change of the leader that is under way.
    pub switchover: Option<AnnouncedSwitchover>,
}

/// A driver has paused its clients for this switchover, so that the old leader need not wait any longer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseNotice {
    pub switchover: String,
}
