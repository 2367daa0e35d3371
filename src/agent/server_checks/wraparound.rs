//! Watches the ages of a primary's transaction IDs and multixact IDs. (PG-990)

use super::Snapshots;
use crate::publisher::Publisher;
use hathi_dcs::{Millis, State, boottime};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::wraparound::CounterAge;
use hathi_postgres::LocalPostgres;

/// Time between two checks in milliseconds, and the same after a check that failed or found a problem.
const INTERVAL_MS: u64 = 60_000;
const SHORT_INTERVAL_MS: u64 = 10_000;

pub(super) async fn run(postgres: &LocalPostgres, publisher: &Publisher, mut snapshots: Snapshots) {
    let mut next_check = Millis(0);
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let pg = &snapshot.postgres;
        if !pg.is_primary {
            next_check = Millis(0);
            publisher.set_counter_ages(None);
            publisher.set_checked_problem(ProblemKind::Wraparound, None);
            continue;
        }
        let Some(details) = &pg.details else { continue };
        if pg.state != State::Running || boottime() < next_check {
            continue;
        }
        next_check = boottime().plus(SHORT_INTERVAL_MS);
        let Some(ages) = postgres.monitor.counter_ages().await else { continue };
        publisher.set_counter_ages(Some(ages));
        let problem = find_problem(postgres, ages, details.server_version).await;
        if problem.is_none() {
            next_check = boottime().plus(INTERVAL_MS);
        }
        publisher.set_checked_problem(ProblemKind::Wraparound, problem);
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
