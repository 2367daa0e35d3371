//! The state of the divergence check, and the attempts of pg_rewind.

use crate::rules::repeat_backoff::RepeatBackoff;
use hathi_dcs::Millis;
use serde::{Deserialize, Serialize};

/// The result of the divergence check, which decides whether this data directory must be rewound
/// before it can follow the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewindState {
    /// There is no reason to check.
    #[default]
    Unchecked,
    /// Must be checked as soon as a leader answers.
    Check,
    /// Checked: the data have diverged.
    Needed,
    /// Checked: the local timeline has the same number as the leader's, but began at another point or on
    /// another member. `pg_rewind` would find nothing to do; only a new copy helps.
    OtherHistory,
    /// Checked: this member can follow.
    NotNeeded,
    Succeeded,
    Failed,
}

impl RewindState {
    /// Requests a new check, unless it is known that the data diverged.
    pub fn request_check(&mut self) {
        if *self != Self::Needed {
            *self = Self::Check;
        }
    }

    /// Requests a new check of a good result, which may be outdated. A bad result stays.
    pub fn invalidate_good_result(&mut self) {
        if self.may_follow() {
            *self = Self::Check;
        }
    }

    /// True if nothing suggests that the data diverged, and no check is pending.
    pub fn may_follow(self) -> bool {
        match self {
            Self::Unchecked | Self::NotNeeded | Self::Succeeded => true,
            Self::Check | Self::Needed | Self::OtherHistory | Self::Failed => false,
        }
    }

    /// True if the data are known to have WAL that the leader lacks.
    pub fn is_diverged(self) -> bool {
        match self {
            Self::Needed | Self::OtherHistory | Self::Failed => true,
            Self::Unchecked | Self::Check | Self::NotNeeded | Self::Succeeded => false,
        }
    }

    /// True if pg_rewind ran, with whatever result.
    pub fn was_executed(self) -> bool {
        match self {
            Self::Succeeded | Self::Failed => true,
            Self::Unchecked | Self::Check | Self::Needed | Self::OtherHistory | Self::NotNeeded => {
                false
            }
        }
    }
}

/// Attempts of pg_rewind before it counts as failed.
const MAX_REWIND_ATTEMPTS: u32 = 3;

/// The failed runs of pg_rewind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RewindAttempts {
    /// Number of failed runs in a row.
    failures: u32,
    /// The rounds of such runs that were given up.
    pub rounds: RepeatBackoff,
}

impl RewindAttempts {
    /// Counts a run of pg_rewind, and returns the state after it. A run that failed because of the leader or the
    /// network may work the next time.
    pub fn count_run(&mut self, failed: bool, now: Millis) -> RewindState {
        self.failures = if failed { self.failures.saturating_add(1) } else { 0 };
        match self.failures {
            0 => RewindState::Succeeded,
            1..MAX_REWIND_ATTEMPTS => RewindState::Needed,
            MAX_REWIND_ATTEMPTS.. => {
                self.failures = 0;
                self.rounds.record_attempt(now);
                RewindState::Failed
            }
        }
    }

    /// Forgets the rounds that were given up, because the data were rewound or replaced.
    pub fn reset_backoff(&mut self) {
        self.rounds = RepeatBackoff::default();
    }
}
