//! The records as the DCS stores them: what Patroni writes, and every older form that it reads.
//!
//! Reading never fails: other programs write to the DCS too, and garbage in one key must not hide the rest of the
//! cluster. Writing gives Patroni's bytes. `derive(Deserialize)` alone is strict, and serves the recordings of cycles.
//! A value from a DCS goes through `parse`.

mod failover;
mod failsafe;
mod fitness;
mod history;
mod member;
mod removal;
mod state;
mod status;
mod store;
mod sync;

pub use failover::Failover;
pub use failsafe::Failsafe;
pub use fitness::{Fitness, Unfit};
pub use history::{History, HistoryEntry};
pub use member::{
    AgentId, ClosedPorts, CopyProgress, CopyStep, ExternalVoter, FastFailoverRecord,
    HandoverAnnouncement, HandoverPart, MemberData, PendingChange, Preparation,
};
pub use removal::Removal;
pub use state::{Role, State};
pub use status::{Reservation, Status, SynchronousCommits};
pub use store::{StoreRecord, StoreServer, Voters};
pub use sync::SyncState;

use crate::json;
use serde::Serialize;
use serde_json::{Map, Value};

/// The argument of [`Dcs::write`](crate::Dcs::write): a record, and its new value.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum Record<'a> {
    /// The record of the member that writes.
    Member(&'a MemberData),
    /// The leader's WAL position and the positions of the slots.
    Status(&'a Status),
    /// The members that failsafe mode must ask.
    Failsafe(&'a Failsafe),
    /// Empty during a bootstrap, then the system identifier.
    Initialize(&'a str),
    /// The dynamic configuration.
    Config(&'a Map<String, Value>),
    /// The state of the cluster's operations, such as a restore.
    Operation(&'a Map<String, Value>),
    /// An operator's request for another leader.
    Failover(&'a Failover),
    /// The synchronous standbys.
    Sync(&'a SyncState),
    /// The ended timelines.
    History(&'a History),
    /// The cluster's account of itself, as JSON.
    Events(&'a str),
}

/// Reads a number that may be written as a text, as the annotations of Kubernetes have it.
fn number_or_zero(value: Option<&Value>) -> u64 {
    value.and_then(|it| it.as_u64().or_else(|| it.as_str()?.parse().ok())).unwrap_or(0)
}

impl Record<'_> {
    /// The key, without the cluster's prefix. A member's key continues with its name.
    pub fn key(self) -> &'static str {
        match self {
            Self::Member(_) => "members/",
            Self::Status(_) => "status",
            Self::Failsafe(_) => "failsafe",
            Self::Initialize(_) => "initialize",
            Self::Config(_) => "config",
            Self::Operation(_) => "operation",
            Self::Failover(_) => "failover",
            Self::Sync(_) => "sync",
            Self::History(_) => "history",
            Self::Events(_) => "events",
        }
    }

    /// The value of the key.
    pub fn to_wire(self) -> String {
        match self {
            Self::Member(data) => data.to_wire(),
            Self::Status(status) => status.to_wire(),
            Self::Failsafe(failsafe) => failsafe.to_wire(),
            Self::Initialize(value) | Self::Events(value) => value.to_owned(),
            Self::Config(object) | Self::Operation(object) => json::compact(object),
            Self::Failover(failover) => failover.to_wire(),
            Self::Sync(sync) => sync.to_wire(),
            Self::History(history) => history.to_wire(),
        }
    }
}
