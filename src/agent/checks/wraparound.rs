//! Watches the ages of a primary's transaction IDs and multixact IDs.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::State;
use hathi_model::problem::Problem;
use hathi_model::wraparound::CounterAge;
use hathi_postgres::LocalPostgres;

/// Time between two checks in milliseconds, and the same after a check that failed or found a problem.
const INTERVAL_MS: u64 = 60_000;
const SHORT_INTERVAL_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Wraparound {
    is_far: bool,
}

impl Check for Wraparound {
    const NAME: &'static str = "wraparound";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let pg = &snapshot.postgres;
        if !pg.is_primary {
            parts.publisher.set_counter_ages(None);
            Schedule::Off
        } else if pg.state != State::Running || pg.details.is_none() {
            Schedule::Hold
        } else {
            Schedule::After(if self.is_far { INTERVAL_MS } else { SHORT_INTERVAL_MS })
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        self.is_far = false;
        let version = snapshot.postgres.details.as_ref()?.server_version;
        let ages = parts.postgres.monitor.counter_ages().await?;
        parts.publisher.set_counter_ages(Some(ages));
        let problem = find_problem(&parts.postgres, ages, version).await;
        self.is_far = problem.is_none();
        Some(Vec::from_iter(problem))
    }
}

/// Returns the problem of the first counter that has one. The catalogs are read only for a counter that seems to.
async fn find_problem(
    postgres: &LocalPostgres,
    ages: [CounterAge; 2],
    server_version: u32,
) -> Option<Problem> {
    for age in ages {
        if age.is_near_wraparound() {
            let oldest = postgres.monitor.oldest_id(age.counter).await;
            if let Some(problem) = age.problem(oldest.as_ref(), server_version) {
                return Some(problem);
            }
        }
    }
    None
}
