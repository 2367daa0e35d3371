//! The sessions of the clients: how many more a server takes, and the work that its stop would destroy.

use crate::problem::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};

/// The connections that a server has for clients without a reserved one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionUse {
    /// Those of superusers count too.
    pub used: u32,
    pub limit: u32,
}

impl ConnectionUse {
    /// Returns the problem of a server that refuses the next client. The agent still gets in, as a superuser.
    pub fn problem(self) -> Option<Problem> {
        let Self { used, limit } = self;
        let what = format!(
            "PostgreSQL is full: {used} sessions, and {limit} connections for ordinary clients"
        );
        (used >= limit).then(|| Problem::new(ProblemKind::Connections, &what))
    }
}

/// A client's transaction that has been open for long: an element of `GET /transactions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldTransaction {
    pub pid: i32,
    pub role: String,
    pub database: String,
    pub age_seconds: u64,
    /// The first words of the running statement, or `idle in transaction`. Its values may be secrets, and are left out.
    pub activity: String,
}
