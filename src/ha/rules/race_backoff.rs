//! Backoff before an election, because the primary may only have lost its connection to the DCS.

/// Time between two comparisons of the position that show whether WAL arrives.
pub const POSITION_INTERVAL_MS: u64 = 1_000;

/// A cluster without a leader, as a standby observes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderlessStatus {
    /// Time without a leader, in milliseconds.
    pub for_ms: u64,
    pub wal_arrives: bool,
}

/// Returns the remaining time that the election waits, in milliseconds; `None`: it does not wait.
/// It waits for the first `loop_wait` in any case, then as long as WAL arrives, but never longer
/// than the backoff.
pub fn remaining_backoff_ms(
    leaderless: LeaderlessStatus,
    backoff_ms: u64,
    loop_wait_ms: u64,
) -> Option<u64> {
    let remaining_ms = backoff_ms.saturating_sub(leaderless.for_ms);
    let initial_ms = loop_wait_ms.saturating_sub(leaderless.for_ms);
    match (remaining_ms, initial_ms, leaderless.wal_arrives) {
        (0, _, _) | (_, 0, false) => None,
        (remaining_ms, 0, true) => Some(remaining_ms.min(POSITION_INTERVAL_MS)),
        (remaining_ms, initial_ms, _) => Some(remaining_ms.min(initial_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_race_waits_while_wal_arrives() {
        let seen = |for_ms, wal_arrives| LeaderlessStatus { for_ms, wal_arrives };
        for (seen, backoff, loop_wait, wait) in [
            (seen(0, false), 30_000, 10_000, Some(10_000)),
            (seen(4_000, false), 30_000, 10_000, Some(6_000)),
            (seen(10_000, false), 30_000, 10_000, None),
            (seen(10_000, true), 30_000, 10_000, Some(1_000)),
            (seen(29_500, true), 30_000, 10_000, Some(500)),
            (seen(30_000, true), 30_000, 10_000, None),
            (seen(0, true), 5_000, 10_000, Some(5_000)),
            (seen(0, true), 0, 10_000, None),
        ] {
            assert_eq!(remaining_backoff_ms(seen, backoff, loop_wait), wait, "{seen:?} {backoff}");
        }
    }
}
