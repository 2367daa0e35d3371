//! Finds a backward step of the wall clock, and tells how long it stops PostgreSQL's timers.
//!
//! PostgreSQL notes the wall-clock time of an event, and waits until an interval has passed since then. After a step back
//! it closes no segment for `archive_timeout`, flushes no asynchronous commit, and begins no timed checkpoint, until the
//! clock has caught up. The result is only reported: no decision of the agent depends on the wall clock.

use hathi_dcs::Millis;
use hathi_model::problem::{Problem, ProblemKind};
use std::time::Duration;

/// The smallest step that is reported. A tenth of the time between two readings is added, because a time daemon may slow
/// the clock down by nearly that much.
const MIN_STEP: Duration = Duration::from_secs(5);

/// Compares the wall clock with the boottime for one running server. Times of the wall clock are since 1970.
#[derive(Debug, Default)]
pub(super) struct ClockWatch {
    /// The start time of the server, as it prints it.
    server: String,
    /// The last reading of both clocks.
    last: Option<(Duration, Millis)>,
    step: Option<Step>,
}

#[derive(Debug)]
struct Step {
    /// The latest time that the server may have noted, and how far the clock is behind it.
    reached: Duration,
    behind: Duration,
    /// The time until which a process sleeps that has seen the clock behind, unless a reload wakes it.
    sleeps_until: Millis,
    /// The time of the last reload while the clock was behind, as the server prints it.
    loaded: String,
}

impl ClockWatch {
    /// Takes a reading of both clocks, with the times of the server's start and of its last reload.
    pub fn observe(&mut self, wall: Duration, now: Millis, server: &str, loaded: &str) {
        if self.server != server {
            *self = Self { server: server.to_owned(), ..Self::default() };
        }
        let before_step = self.last.replace((wall, now)).and_then(|(last_wall, at)| {
            let elapsed = Duration::from_millis(now.since(at));
            Some(last_wall + elapsed).filter(|expected| *expected > wall + MIN_STEP + elapsed / 10)
        });
        let reached = before_step.max(self.step.as_ref().map(|step| step.reached));
        if let Some(reached) = reached.filter(|reached| wall < *reached) {
            let behind = reached - wall;
            let sleeps_until = now.plus(behind.as_secs().saturating_mul(1_000));
            self.step = Some(Step { reached, behind, sleeps_until, loaded: loaded.to_owned() });
        } else if let Some(step) = &mut self.step {
            step.behind = Duration::ZERO;
            self.step.take_if(|step| now >= step.sleeps_until || step.loaded != loaded);
        }
    }

    pub fn problem(&self) -> Option<Problem> {
        let behind = self.step.as_ref()?.behind;
        let (what, until) = if behind.is_zero() {
            ("set back and forward again", "until a reload".to_owned())
        } else {
            ("set back", format!("for another {} s", behind.as_secs() + 1))
        };
        let what = format!(
            "the system clock was {what}, so PostgreSQL's timers may stand still {until}: archive_timeout, the flush \
             of asynchronous commits, timed checkpoints and autovacuum"
        );
        Some(Problem::new(ProblemKind::Clock, &what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reading is the boottime and the wall clock in seconds, the server, the reload, and the words of the problem.
    #[test]
    fn a_step_back_is_reported_while_it_stops_the_timers() {
        let step = (10, 6_400, "a", "1", "for another 3611 s");
        for readings in [
            vec![
                (10, 10_006, "a", "1", ""),
                (1_010, 10_920, "a", "1", ""),
                (1_020, 90_000, "a", "1", ""),
            ],
            vec![
                step,
                (3_610, 10_000, "a", "2", "for another 11 s"),
                (3_620, 10_010, "a", "2", ""),
            ],
            vec![step, (20, 6_300, "a", "1", "for another 3711 s"), (30, 6_310, "b", "2", "")],
            vec![step, (20, 10_020, "a", "1", "until a reload"), (30, 10_030, "a", "2", "")],
            vec![step, (20, 10_020, "a", "1", "until a reload"), (3_620, 13_620, "a", "1", "")],
            vec![(10, 10_070, "a", "1", ""), (20, 10_020, "a", "1", "for another 61 s")],
        ] {
            let mut watch = ClockWatch::default();
            watch.observe(Duration::from_secs(10_000), Millis(0), "a", "1");
            for (now, wall, server, loaded, words) in &readings {
                watch.observe(Duration::from_secs(*wall), Millis(now * 1_000), server, loaded);
                let what = watch.problem().map(|it| it.what).unwrap_or_default();
                let is_right = what.contains(words) && what.is_empty() == words.is_empty();
                assert!(is_right, "at {now} of {readings:?}: {what}");
            }
        }
    }
}
