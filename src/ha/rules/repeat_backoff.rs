//! Backoff for repeated restarts and copies that no operator asked for, and that may turn out to be
//! useless.

use hathi_dcs::Millis;
use serde::{Deserialize, Serialize};

/// Delay after the first time; it doubles each time.
const FIRST_PAUSE_MS: u64 = 20_000;
const LONGEST_PAUSE_MS: u64 = 600_000;
/// After this time without a repetition the delay starts from the beginning.
const RESET_AFTER_MS: u64 = 2 * LONGEST_PAUSE_MS;

/// Number of repetitions in a row, and the time of the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatBackoff {
    times: u32,
    last: Millis,
}

impl RepeatBackoff {
    /// Notes that it was done now.
    pub fn record_attempt(&mut self, now: Millis) {
        let before = if now.since(self.last) > RESET_AFTER_MS { 0 } else { self.times };
        *self = Self { times: before.saturating_add(1), last: now };
    }

    pub fn attempts(self) -> u32 {
        self.times
    }

    /// The moment from which it may be done again. `free`: the number of repetitions without a
    /// delay.
    pub fn next_allowed_at(self, free: u32) -> Millis {
        match self.times.saturating_sub(free) {
            0 => self.last,
            times => self.last.plus((FIRST_PAUSE_MS << (times - 1).min(16)).min(LONGEST_PAUSE_MS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Soon again, then seldom, and anew after a long time.
    #[test]
    fn repetitions_become_rare() {
        let mut copy = RepeatBackoff::default();
        assert_eq!(copy.next_allowed_at(0), Millis(0), "the first one is due");
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let now = copy.next_allowed_at(0).max(Millis(5_000));
            copy.record_attempt(now);
            pauses.push(copy.next_allowed_at(0).since(now) / 1000);
        }
        assert_eq!(pauses, [20, 40, 80, 160, 320, 600, 600, 600]);
        let later = copy.next_allowed_at(0).plus(RESET_AFTER_MS);
        copy.record_attempt(later);
        assert_eq!(copy.next_allowed_at(0), later.plus(20_000));
        assert_eq!(copy.next_allowed_at(1), later, "the first repetition is free");
    }
}
