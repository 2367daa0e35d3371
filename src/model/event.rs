//! The events that start a cycle, and the ways in which the HA loop ends.

use hathi_dcs::Change;
use serde::{Deserialize, Serialize};

/// A reason to run a cycle early. It never determines what the cycle does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A record in the DCS changed.
    Store(Change),
    /// The postmaster is gone.
    PostmasterExited,
    /// The keeper got another answer about the lease than before.
    Lease,
    /// An operator's command or a reload asks for a cycle now.
    Poke(&'static str),
    /// Stop for good: SIGTERM.
    Shutdown,
}

/// The end of the HA loop, and the exit code of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoopExit {
    /// After [`Event::Shutdown`]: PostgreSQL is stopped and the leader lock released. In a pause
    /// everything is left as it is. Exit code 0.
    Stopped,
    /// An error that an operator must resolve, in one line. PostgreSQL is stopped. Exit code 1.
    Fatal(String),
    /// The same, but PostgreSQL continues to run. Exit code 1.
    Left(String),
}
