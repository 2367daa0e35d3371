//! Schedules: whether a command for a later time is due.

use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The state of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduleState {
    /// Due in this many milliseconds of the wall clock.
    Later(u64),
    Now,
    /// Too late: the operator does not expect it any more.
    Stale,
    /// A paused cluster does nothing by itself.
    Paused,
}

/// Judges a schedule: it is never early, and at most one and a half `loop_wait` late. `ahead_ms`:
/// milliseconds until the scheduled time on the wall clock; negative when it has passed.
pub fn classify(ahead_ms: i64, loop_wait_ms: u64, paused: bool) -> ScheduleState {
    if is_mutated(Mutation::ScheduleIgnoresTheClock) && !paused {
        return ScheduleState::Now;
    }
    let window = i64::try_from(loop_wait_ms * 3 / 2).unwrap_or(i64::MAX);
    // Whole seconds, as the other members of a mixed cluster count.
    let window = window / 1000 * 1000;
    if paused {
        ScheduleState::Paused
    } else if ahead_ms > 0 {
        ScheduleState::Later(ahead_ms.unsigned_abs())
    } else if ahead_ms < -window {
        ScheduleState::Stale
    } else {
        ScheduleState::Now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves INV-24: nothing runs outside its window.
    #[test]
    fn a_schedule_is_due_only_within_its_window() {
        for (ahead_ms, loop_wait_ms, paused, expected) in [
            (60_000, 10_000, false, ScheduleState::Later(60_000)),
            (1, 10_000, false, ScheduleState::Later(1)),
            (0, 10_000, false, ScheduleState::Now),
            (-15_000, 10_000, false, ScheduleState::Now),
            (-15_001, 10_000, false, ScheduleState::Stale),
            (-1_000, 1_000, false, ScheduleState::Now),
            (-1_001, 1_000, false, ScheduleState::Stale),
            (i64::MIN, 10_000, false, ScheduleState::Stale),
            (0, 10_000, true, ScheduleState::Paused),
            (-60_000, 10_000, true, ScheduleState::Paused),
        ] {
            assert_eq!(
                classify(ahead_ms, loop_wait_ms, paused),
                expected,
                "{ahead_ms} {loop_wait_ms}"
            );
        }
    }
}
