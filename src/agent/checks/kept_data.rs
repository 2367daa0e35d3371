//! The files in the way of a rewind or a copy, and what those have kept.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::{State, boottime};

/// Shortest time in milliseconds between two runs.
const INTERVAL_MS: u64 = 5_000;
/// The search looks at every file. So the pause after it is at least this many times as long as it took.
const PAUSE_FACTOR: u64 = 100;

#[derive(Default)]
pub(super) struct StrayFiles {
    took_ms: u64,
}

impl Check for StrayFiles {
    const NAME: &'static str = "stray_files";
    const IS_POSTPONABLE: bool = true;

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        match snapshot.postgres.state {
            State::Running => Schedule::After(INTERVAL_MS.max(self.took_ms * PAUSE_FACTOR)),
            _ => Schedule::Off,
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let postgres = parts.postgres.clone();
        let search = move || {
            let began = boottime();
            (postgres.stray_file_problem(), boottime().since(began))
        };
        let (found, took_ms) = hathi_tasks::spawn_blocking(search).await.ok()?;
        // An operator waits for the end of a problem.
        self.took_ms = if found.is_some() { 0 } else { took_ms };
        Some(Vec::from_iter(found))
    }
}

/// Its findings need no operator, so they are notes and no problems.
#[derive(Default)]
pub(super) struct KeptData {
    /// The state of the server at the last run.
    state: Option<State>,
}

impl Check for KeptData {
    const NAME: &'static str = "kept_data";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        Schedule::After(if self.state == Some(snapshot.postgres.state) { INTERVAL_MS } else { 0 })
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        self.state = Some(snapshot.postgres.state);
        let postgres = parts.postgres.clone();
        let notes = hathi_tasks::spawn_blocking(move || postgres.prune_kept_data()).await.ok()?;
        if notes != snapshot.kept_data {
            parts.publisher.change(|snapshot| snapshot.kept_data = notes);
        }
        Some(Vec::new())
    }
}
