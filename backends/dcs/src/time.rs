//! Time as the whole of hathi counts it.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Milliseconds on the clock of one machine that also runs during suspend (`CLOCK_BOOTTIME`). Never
/// wall-clock time, and never another machine's. In the simulator: virtual time.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Millis(pub u64);

impl Millis {
    /// The moment `ms` milliseconds later.
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// The moment `ms` milliseconds earlier, but never before zero.
    pub fn minus(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }

    /// The milliseconds since `earlier`; zero if `earlier` is in the future.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The current time of [`Millis`] on this machine.
pub fn boottime() -> Millis {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Millis(seconds * 1000 + nanos / 1_000_000)
}

/// The moment after which an answer is of no use. A function that takes a deadline returns by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct Deadline(pub Millis);

impl Deadline {
    /// The deadline `ms` milliseconds from now, on the real clock. The HA loop derives its
    /// deadlines from its own `Clock` instead.
    pub fn in_ms(ms: u64) -> Self {
        Self(boottime().plus(ms))
    }

    /// The time left on the real clock; zero if the deadline has passed.
    pub fn left(self) -> Duration {
        Duration::from_millis(self.0.since(boottime()))
    }

    /// The earlier of two deadlines.
    pub fn earlier(self, other: Self) -> Self {
        self.min(other)
    }
}
