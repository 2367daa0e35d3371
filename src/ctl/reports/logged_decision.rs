//! The decisions that members of ours keep, as `GET /decisions` shows them. (REST-471)

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};

/// The path with all decisions that a member keeps, the newest first.
pub const PATH: &str = "decisions?limit=200";

/// The part of an entry that the commands use. Successive cycles with the same result are one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedDecision {
    /// Start of the first of these cycles.
    pub since: DateTime<Utc>,
    /// Start of the last of them.
    pub at: DateTime<Utc>,
    pub times: u64,
    pub took_ms: u32,
    /// The leader lock in words, such as `mine` or `held by a`.
    pub lock: String,
    pub role: String,
    /// The status line.
    pub line: String,
    pub reasons: Vec<LoggedReason>,
    pub started: Option<String>,
    pub ended: Option<String>,
}

/// A sentence, and the rule of docs/spec behind it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedReason {
    pub rule: String,
    pub why: String,
}

impl LoggedDecision {
    /// The moment at which the task began that this cycle decided on.
    pub fn task_began(&self) -> DateTime<Utc> {
        self.at + TimeDelta::milliseconds(self.took_ms.into())
    }
}
