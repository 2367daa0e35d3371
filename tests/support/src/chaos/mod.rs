//! Chaos: a seeded schedule of faults against a cluster from `hathi init` on machines of its own, with a writer on every
//! node all the time, and a verdict at the end.
//!
//! ```text
//!  seed ──► schedule: Fault, how long, which replica, what is healed first
//!             └─► run: find the roles, inject, hold, heal, wait for facts ──► journal of every row
//!                   └─► judge: two primaries? rows gone that may not be?   ──► verdict, table
//! ```
//! The schedule names roles (the primary, a replica), never nodes. The cluster decides which node has a role
//! when a fault happens. So a seed gives the same schedule with any DCS, agent or machine, however fast.

mod defects;
mod excuses;
mod faults;
mod forecast;
mod run;
mod schedule;
mod table;
mod verdict;

pub use defects::{DEFECTS, Defect, OTHER_C_LIBRARY, own_installation};
pub use excuses::Excuses;
pub use faults::Roles;
pub use forecast::{find_defects, try_forecast};
pub use run::{Options, Outcome, run};
pub use schedule::{Fault, Schedule, Step};
pub use table::Table;
pub use verdict::{Evidence, Judgement, Verdict, judge};

use serde_json::{Value, json};

/// Replication mode of the cluster, which decides what it guarantees about acknowledged rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Rows that no replica has yet may be gone when the primary is lost.
    Async,
    /// `synchronous_mode: on`: no row is ever gone.
    Sync,
    /// `synchronous_mode: quorum`: no row is ever gone.
    Quorum,
    /// As [`Self::Quorum`], with `fast_failover: on`: what `hathi init` writes.
    Fast,
    /// As [`Self::Async`], and a DCS outage alone does not demote the primary.
    Failsafe,
}

impl Mode {
    pub const ALL: [(&'static str, Self); 5] = [
        ("async", Self::Async),
        ("sync", Self::Sync),
        ("quorum", Self::Quorum),
        ("fast", Self::Fast),
        ("failsafe", Self::Failsafe),
    ];

    /// Changes to the dynamic configuration of `hathi init`. For [`Self::Fast`] they change nothing on three nodes.
    pub fn dcs(self) -> Value {
        match self {
            Self::Async => json!({"synchronous_mode": false, "fast_failover": "off"}),
            Self::Sync => json!({"synchronous_mode": true, "fast_failover": "off"}),
            Self::Quorum => json!({"synchronous_mode": "quorum", "fast_failover": "off"}),
            Self::Fast => json!({"synchronous_mode": "quorum", "fast_failover": "on"}),
            Self::Failsafe => {
                json!({"synchronous_mode": false, "fast_failover": "off", "failsafe_mode": true})
            }
        }
    }

    /// True if the loss of a primary may cost acknowledged rows.
    pub fn may_lose(self) -> bool {
        match self {
            Self::Async | Self::Failsafe => true,
            Self::Sync | Self::Quorum | Self::Fast => false,
        }
    }
}
