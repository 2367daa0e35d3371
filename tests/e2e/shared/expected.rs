//! What a step tells the audit.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The longest time without a commit that a failure may cost. It is twice what the README states, for a build without
/// optimisation on a shared machine, and less than half of what the end of a lease costs.
const LONGEST_OUTAGE: Duration = Duration::from_secs(8);
/// The same for a step that clients must not notice.
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// What a step may cost the clients.
#[derive(Clone, Debug)]
#[must_use]
pub struct Expected {
    /// How often another member takes over.
    pub(super) new_leaders: RangeInclusive<usize>,
    pub(super) longest_gap: Duration,
    /// True if the primary's server keeps running, and with it the sessions of its clients.
    pub(super) keeps_primary: bool,
}

impl Expected {
    /// The primary keeps running, and commits go on.
    pub const CALM: Self =
        Self { new_leaders: 0..=0, longest_gap: LONGEST_PAUSE, keeps_primary: true };
    /// The leader stays, but its server may restart, and commits may stop briefly.
    pub const INTERRUPTION: Self = Self::new_leaders(0);
    /// One switchover or fast failover.
    pub const NEW_LEADER: Self = Self::new_leaders(1);
    /// The primary crashes. It stays the leader if it recovers before a standby takes over.
    pub const CRASH: Self = Self::up_to_new_leaders(1);

    pub const fn new_leaders(count: usize) -> Self {
        Self { new_leaders: count..=count, ..Self::up_to_new_leaders(count) }
    }

    pub const fn up_to_new_leaders(count: usize) -> Self {
        Self { new_leaders: 0..=count, longest_gap: LONGEST_OUTAGE, keeps_primary: false }
    }

    /// Adds the time for which the step itself has kept every member from committing, as by stopping both standbys.
    pub fn held_for(self, time: Duration) -> Self {
        Self { longest_gap: self.longest_gap + time, ..self }
    }
}
