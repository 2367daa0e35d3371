//! The server that a standby follows, and how timelines ended.

use hathi_dcs::{ClusterView, Lsn, MemberName, Timeline};
use serde::{Deserialize, Serialize};

/// A server to stream from, to copy from or to rewind to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    pub name: MemberName,
    /// As in its member record: `postgres://host:port/database`. Empty for a remote primary of
    /// which only the archive can be read.
    pub conn_url: String,
    /// It is outside this cluster: the remote primary that `standby_cluster` names.
    pub remote: bool,
    /// It knows another standby with this member's name, so this member streams under its alias.
    pub alias: bool,
    /// It keeps no slot for this member, which streams from it only during an election.
    pub lacks_slot: bool,
}

impl Upstream {
    /// False: only its archive can be read.
    pub fn has_address(&self) -> bool {
        !self.conn_url.is_empty()
    }

    /// Names it as the source of a copy, in Patroni's words: `from leader 'a'`.
    pub fn as_origin(&self, view: &ClusterView) -> String {
        let is_leader = self.remote || view.leader_name() == Some(&self.name);
        format!("from {} '{}'", if is_leader { "leader" } else { "replica" }, self.name)
    }
}

/// The operation that PostgreSQL needs to follow an upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowChange {
    Nothing,
    Reload,
    Restart,
}

/// The end of a timeline, from a history file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEnd {
    pub timeline: Timeline,
    pub switch_lsn: Lsn,
    pub reason: String,
    /// ISO 8601: the modification time of the history file, if it is local.
    pub at: Option<String>,
}

/// The state and history of a possible rewind source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceHistory {
    /// True also if unknown. It is no rewind source then.
    pub in_recovery: bool,
    pub timeline: Timeline,
    pub ends: Vec<TimelineEnd>,
    /// The timeline of its last checkpoint. Until this equals `timeline`, no server may rewind to
    /// it. `None`: not asked, or no answer.
    pub checkpoint_timeline: Option<Timeline>,
    /// The start of the oldest WAL that it still has; `None`: no answer.
    pub oldest: Option<Lsn>,
    /// The end of its flushed WAL; `None`: not to be compared.
    pub position: Option<Lsn>,
    /// Why the user for pg_rewind cannot log in there. Following does not need that user.
    pub rewind_login_error: Option<String>,
}

/// The last position in the local data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalEnd {
    pub timeline: Timeline,
    /// Replayed position of a standby; the latest checkpoint of a stopped primary.
    pub lsn: Lsn,
    pub was_primary: bool,
    /// The end of the latest checkpoint record, if it could be read.
    pub checkpoint_end: Option<Lsn>,
}
