//! The records as the DCS stores them: what Patroni writes, and every older form that it reads.
//!
//! Reading never fails: other programs write to the DCS too, and garbage in one key must not hide
//! the rest of the cluster (DCS-051 … DCS-058). Writing gives Patroni's bytes (section 3 of
//! docs/spec/dcs.md). `derive(Deserialize)` reads only what `derive(Serialize)` wrote, which is in
//! the recordings of cycles, never in a DCS.

mod failover;
mod failsafe;
mod history;
mod member;
mod removal;
mod state;
mod status;
mod store;
mod sync;

pub use failover::Failover;
pub use failsafe::Failsafe;
pub use history::{History, HistoryEntry};
pub use member::{
    AgentId, CopyProgress, CopyStep, FastFailoverRecord, HandoverAnnouncement, HandoverPart,
    MemberData, PendingChange,
};
pub use removal::Removal;
pub use state::{Role, State};
pub use status::Status;
pub use store::{StoreRecord, StoreServer, Voters};
pub use sync::SyncState;
