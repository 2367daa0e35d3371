//! Upgrades the cluster to another major version of PostgreSQL in place, standbys included.
//!
//! ```text
//!  HA loop ── next_work (model) ──► steps ──► Node ──► local/   files, programs and servers of this member
//!                                     └─────► UpgradeHost       lease, fence, routers
//!  the agent ── each view ──► local::service                    check, statistics, removal: beside the HA loop
//! ```
//! `steps` orders the effects, and touches neither a file nor a clock, so the simulation runs it with a kill at every
//! step. Never in here: elections, and the ordinary life of the server.

mod local;
mod steps;

pub use local::LocalUpgrader;
pub use local::transfer::BundleClient;
