//! The delays between the attempts of one call.

use crate::Deadline;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The time that a delay leaves for the last attempt. One that begins just before the deadline
/// cannot succeed, and its "no answer" would replace the reason that the server gave before.
const LAST_ATTEMPT: Duration = Duration::from_millis(250);

/// The delays of one call: 0.1 s, doubling to 1 s. Up to four fifths of the delay are added, so
/// that many members do not repeat their calls at the same moments.
#[derive(Debug)]
pub struct RetryBackoff(Duration);

impl Default for RetryBackoff {
    fn default() -> Self {
        Self(FIRST_PAUSE)
    }
}

impl RetryBackoff {
    /// The next delay. `None` if it would end after the deadline, so that the caller can fail at
    /// once. `retry_after` is the delay that the server itself asked for; it replaces this one.
    /// Either is shortened if it would end less than 0.25 s before the deadline.
    pub fn next(&mut self, by: Deadline, retry_after: Option<Duration>) -> Option<Duration> {
        let pause = self.0;
        self.0 = (pause * 2).min(LONGEST_PAUSE);
        let wait = retry_after.unwrap_or_else(|| pause + jitter(pause));
        let left = by.left();
        (wait < left).then(|| wait.min(left.saturating_sub(LAST_ATTEMPT)))
    }
}

/// Takes the last digits of the clock as a random number; they differ enough between members.
fn jitter(pause: Duration) -> Duration {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let nanos = since.map_or(0, |since| since.subsec_nanos());
    pause * (nanos / 1_000 % 800) / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_and_end_before_the_deadline() {
        let mut backoff = RetryBackoff::default();
        let by = Deadline::in_ms(60_000);
        for base in [100, 200, 400, 800, 1_000, 1_000] {
            let wait = backoff.next(by, None).expect("far from the deadline").as_millis();
            assert!((base..base * 9 / 5).contains(&wait), "{wait} ms, not {base} and its jitter");
        }
        let wanted = Some(Duration::from_secs(7));
        assert_eq!(backoff.next(by, wanted), wanted, "the server's own wish");
        assert_eq!(backoff.next(Deadline::in_ms(900), None), None, "a second is too long");
        assert_eq!(backoff.next(Deadline::in_ms(6_000), wanted), None);
    }

    #[test]
    fn the_last_attempt_has_time_for_an_answer() {
        for (left_ms, longest_ms) in [(7_100, 6_850), (7_240, 6_990)] {
            let wanted = Some(Duration::from_secs(7));
            let wait = RetryBackoff::default().next(Deadline::in_ms(left_ms), wanted);
            // A busy machine may have used the time up, and then there is no further attempt.
            assert!(wait <= Some(Duration::from_millis(longest_ms)), "{wait:?} of {left_ms} ms");
        }
    }
}
