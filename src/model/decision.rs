//! The conclusions of a cycle: the state of the leader lock, and its entry in the decision log.

use crate::rule::Rule;
use crate::task::TaskReport;
use chrono::{DateTime, Utc};
use hathi_dcs::{MemberName, Millis, Role, State};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The leader lock, as this cycle concludes from the DCS and from its own lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lock {
    /// No member owns it.
    Free,
    /// Owned by this member, and the lease leaves the time that a demotion takes.
    Mine { until: Millis },
    /// Owned by another member.
    Other { holder: MemberName },
    /// The DCS answered that a lock which this member owned is not its own any more.
    Lost { holder: Option<MemberName> },
    /// The DCS does not answer, or did not confirm the lock. A lock that this member owned is valid
    /// until `until`.
    Unseen { until: Option<Millis> },
}

/// A [`Lock`] without its holder and its times, so that quiet cycles are equal in the decision log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockState {
    Free,
    Mine,
    Other,
    Lost,
    /// The DCS does not confirm the lock of this member, whose lease has not ended.
    Unconfirmed,
    Unseen,
}

/// The times of the observations by which a cycle decides.
#[derive(Clone, Copy, Debug)]
pub struct ObservedAt {
    /// Time at which the request to the DCS was sent.
    pub dcs_requested: Millis,
    /// Time at which the answer of the DCS arrived.
    pub dcs_answered: Millis,
    /// Time at which the observation of PostgreSQL was complete.
    pub postgres: Millis,
}

/// A recorded cycle: one JSON document.
#[derive(Clone, PartialEq, Eq)]
pub struct Recording(pub Arc<[u8]>);

impl Recording {
    /// The document, as it goes into a file.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Debug for Recording {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Recording").field(&self.0.len()).finish()
    }
}

/// One cycle, or several equal ones in a row.
#[derive(Clone, Debug)]
pub struct DecisionEntry {
    /// The number of the last cycle in this entry, counted from 1 since the agent started.
    pub number: u64,
    /// The number of cycles in this entry.
    pub times: u64,
    /// Start of the first of them, by the wall clock.
    pub since: DateTime<Utc>,
    /// Start of the last of them, by the wall clock.
    pub at: DateTime<Utc>,
    pub took_ms: u64,
    /// The events that started the cycle.
    pub woken_by: Vec<String>,
    /// The task that ended before this cycle, and its result.
    pub ended: Option<TaskReport>,
    /// The name of the situation that has decided, as docs/internals/cycle.md lists it.
    pub situation: String,
    pub lock: LockState,
    /// The other member that holds the lock.
    pub lock_holder: Option<MemberName>,
    pub role: Role,
    pub state: State,
    pub line: String,
    pub reasons: Vec<Reason>,
    /// The task that it started.
    pub started: Option<String>,
    /// The reason why the agent ends, if it does.
    pub exit: Option<String>,
    /// What `/decisions/<number>/recording` sends; `None`: it is not kept.
    pub recording: Option<Recording>,
}

impl DecisionEntry {
    pub fn has_same_outcome(&self, other: &Self) -> bool {
        let rules = |decision: &Self| -> Vec<Rule> {
            decision.reasons.iter().map(|reason| reason.rule).collect()
        };
        let eventful = |decision: &Self| {
            decision.ended.is_some() || decision.started.is_some() || decision.exit.is_some()
        };
        !eventful(self)
            && !eventful(other)
            && (&self.line, self.lock, &self.lock_holder)
                == (&other.line, other.lock, &other.lock_holder)
            && (self.role, self.state) == (other.role, other.state)
            && rules(self) == rules(other)
    }

    /// Returns the lock in words, such as `held by a`.
    pub fn describe_lock(&self) -> String {
        match (self.lock, &self.lock_holder) {
            (LockState::Free, _) => "free".to_owned(),
            (LockState::Mine, _) => "mine".to_owned(),
            (LockState::Lost, Some(holder)) => format!("lost to {holder}"),
            (LockState::Lost, None) => "lost".to_owned(),
            (LockState::Other, Some(holder)) => format!("held by {holder}"),
            (LockState::Unconfirmed, _) => "unseen, the lease lives".to_owned(),
            (LockState::Unseen, _) | (LockState::Other, None) => "unseen".to_owned(),
        }
    }

    /// The number of the first cycle in this entry.
    pub fn first(&self) -> u64 {
        self.number.saturating_sub(self.times.saturating_sub(1))
    }
}

/// A reason that contributed to a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    pub rule: Rule,
    pub why: String,
    /// An operator must read it, whatever else the cycle did. It is logged once, for as long as it applies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_warning: bool,
}

impl Reason {
    /// Creates a reason that explains a decision.
    pub fn new(rule: Rule, why: impl Into<String>) -> Self {
        Self { rule, why: why.into(), is_warning: false }
    }

    /// Creates a reason that is logged as a warning.
    pub fn warning(rule: Rule, why: impl Into<String>) -> Self {
        Self { is_warning: true, ..Self::new(rule, why) }
    }
}
