//! The entries of `GET /decisions`. (REST-471)

use crate::document::document;
use chrono::{DateTime, TimeDelta, Utc};
use hathi_model::decision::{DecisionEntry, Recording};

/// The path with all decisions that a member keeps, the newest first.
pub const ALL_DECISIONS_PATH: &str = "decisions?limit=200";

document! {
    /// One cycle of the HA loop, or several successive ones with the same result.
    pub struct DecisionDocument {
        /// The number of the last of these cycles, counted from 1 since the agent started.
        number: u64,
        /// How many cycles they are.
        times: u64,
        /// Start of the first of them.
        since: DateTime<Utc>,
        /// Start of the last of them.
        at: DateTime<Utc>,
        took_ms: u32,
        /// The events that started the cycle.
        woken_by: Vec<String>,
        /// The task that ended before this cycle, and its result.
        ended: Option<String>,
        /// The leader lock in words, such as `mine` or `held by a`.
        lock: String,
        role: String,
        state: String,
        /// The status line.
        line: String,
        reasons: Vec<DecisionReason>,
        /// The task that the cycle started.
        started: Option<String>,
        /// Why the agent ends, if it does.
        exit: Option<String>,
        /// The size of the recording; null if it is not kept.
        recording_bytes: Option<usize>,
    }
}

document! {
    /// A sentence, and the rule of the specification behind it.
    pub struct DecisionReason {
        rule: String,
        why: String,
    }
}

impl DecisionDocument {
    /// The moment at which the task began that this cycle decided on.
    pub fn task_began(&self) -> DateTime<Utc> {
        self.at + TimeDelta::milliseconds(self.took_ms.into())
    }
}

impl From<&DecisionEntry> for DecisionDocument {
    fn from(entry: &DecisionEntry) -> Self {
        let entry = entry.clone();
        let reasons = entry.reasons.into_iter();
        Self {
            number: entry.number,
            times: entry.times,
            since: entry.since,
            at: entry.at,
            took_ms: entry.took_ms.try_into().unwrap_or(u32::MAX),
            woken_by: entry.woken_by,
            ended: entry.ended,
            lock: entry.lock,
            role: entry.role.as_str().to_owned(),
            state: entry.state.as_str().to_owned(),
            line: entry.line,
            reasons: reasons
                .map(|reason| DecisionReason { rule: reason.rule.to_owned(), why: reason.why })
                .collect(),
            started: entry.started,
            exit: entry.exit,
            recording_bytes: entry.recording.as_ref().map(Recording::len),
        }
    }
}
