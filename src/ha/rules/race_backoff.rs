//! Backoff before an election, because the primary may only have lost its connection to the DCS.
//! (CFG-420)

use crate::context::Cycle;
use crate::loop_state::election::{LeaderlessStatus, POSITION_INTERVAL_MS};
use crate::rules::schedule;
use crate::rules::schedule::ScheduleState;
use hathi_model::decision::Decision;
use hathi_model::observation::ServerStatus;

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

/// Postpones the election on a standby. An operator's request is not postponed, with or without a
/// candidate, because the former leader was asked to stop. A primary does not wait either.
pub fn postpone(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let backoff_ms = u64::from(cycle.settings.primary_race_backoff) * 1000;
    let ServerStatus::Standby(standby) = cycle.pg.server.clone() else { return None };
    let request = cycle.view.pending_failover().map(|request| request.value.clone());
    let is_requested = request.is_some_and(|request| {
        let due = |at| match schedule::state(cycle, at) {
            ScheduleState::Now => true,
            ScheduleState::Later(_) | ScheduleState::Stale | ScheduleState::Paused => false,
        };
        request.candidate.is_some() || request.scheduled_at.as_ref().is_none_or(due)
    });
    if backoff_ms == 0 || is_requested || cycle.settings.standby_cluster.is_some() {
        return None;
    }
    let now = cycle.now();
    let leaderless = cycle.loop_state.election.observe_leaderless(&standby, now);
    let wait_ms =
        remaining_backoff_ms(leaderless, backoff_ms, cycle.settings.timing.loop_wait_ms())?;
    cycle.add_reason("CFG-420", format!("the race waits for {wait_ms} ms"));
    let line = "postponing the leader race: primary_race_backoff";
    Some(Decision::line(line).again_at(now.plus(wait_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CFG-420 (the table).
    #[test]
    fn how_long_the_race_waits() {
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
