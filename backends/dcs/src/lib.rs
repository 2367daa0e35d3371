//! The vocabulary between hathi and the DCS: records, cluster views, the [`Dcs`] trait, its errors.
//!
//! ```text
//!    HA loop, REST API, hathi's commands
//!         |  Dcs::load, acquire_leader, renew_leader, write_...        ^  ClusterView, Change
//!         v                                                            |
//!    hathi-dcs (this crate): dyn Dcs, records, errors, deadlines
//!         |                                                            ^
//!         v                                                            |
//!    etcd, Consul, ZooKeeper, Kubernetes, Redis (through `kv::KvDcs`); the embedded raft store
//! ```
//!
//! The main types:
//! * [`Dcs`]: one cluster in one DCS, as one member sees it. Every backend implements it.
//! * [`ClusterView`]: the whole cluster as one read returned it. Each cycle decides on one.
//! * [`MemberData`], [`Status`], [`SyncState`], [`Failover`], [`History`], [`Failsafe`]: the
//!   records, byte for byte as Patroni writes them.
//! * [`DcsError`]: the failures, sorted by what the caller does about each.
//! * [`Timing`], [`Deadline`], [`Millis`]: the length of the lease, and time on the machine's own
//!   clock.
//! * [`sections`]: the settings of each store, with [`Address`] and [`Secret`].
//!
//! ```
//! use hathi_dcs::{Dcs, DcsError, Deadline, Freshness};
//!
//! /// Takes the leader lock if it is free. After any error the outcome is unknown: load again.
//! async fn take_free_lock(dcs: &dyn Dcs) -> Result<bool, DcsError> {
//!     let by = Deadline::in_ms(3_000);
//!     if !dcs.load(Freshness::Latest, by).await?.is_unlocked() {
//!         return Ok(false);
//!     }
//!     match dcs.acquire_leader(by).await {
//!         Ok(()) => Ok(true),
//!         Err(DcsError::NotOwner { .. }) => Ok(false),
//!         Err(error) => Err(error),
//!     }
//! }
//! ```
//!
//! Features: `timer` adds timers for an idle agent, `kv` what the backends of key-value stores
//! share (`kv`), and `conformance` the suite that every backend must pass.
//!
//! Never in here: the client of one DCS, a socket, a decision about leadership.

#![warn(missing_docs)]

mod address;
mod admin;
#[cfg(feature = "timer")]
mod boottime_timer;
mod config_check;
mod credentials;
mod error;
pub mod json;
#[cfg(feature = "kv")]
pub mod kv;
pub mod middleware;
mod names;
mod records;
mod secret;
pub mod sections;
mod store;
mod switch;
mod time;
pub mod timestamp;
mod timing;
mod view;

#[cfg(feature = "conformance")]
pub mod conformance;

#[cfg(feature = "timer")]
pub use crate::boottime_timer::{BoottimeTimer, TimerHandle};
pub use address::{Address, Listen, UrlParts, split_host_port, url_host_port};
pub use admin::{EmbeddedStore, ServerStatus};
pub use config_check::{MASK, MAX_CONFIG_BYTES, check_config, masked_paths};
pub use credentials::{ActiveCredentials, PendingCredentials, Renewable};
pub use error::{DcsError, with_causes};
pub use names::{CitusGroup, Lsn, MemberName, Scope, SystemId, Timeline, Version};
pub use records::{
    AgentId, ClosedPorts, CopyProgress, CopyStep, ExternalVoter, Failover, Failsafe,
    FastFailoverRecord, Fitness, HandoverAnnouncement, HandoverPart, History, HistoryEntry,
    MemberData, PendingChange, Preparation, Record, Removal, Reservation, Role, State, Status,
    StoreRecord, StoreServer, SyncState, SynchronousCommits, Unfit, Voters,
};
pub use secret::Secret;
pub use store::{Change, Dcs, Expect, Freshness};
pub use switch::{is_on, is_truthy};
pub use time::{Deadline, Millis, boottime};
pub use timing::Timing;
pub use view::{ClusterView, ClusterViews, GroupViews, Leader, Member, Stored, ViewBuilder};
