//! Remembers the damaged pages that PostgreSQL has met.
//!
//! PostgreSQL's counter ends with a crash, and tells no page that could be read again. So a file in the data directory
//! keeps the finding until those data are replaced, or until an operator has repaired them and removes it.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::Unfit;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres::data_dir::agent_files::DAMAGE_FILE;
use hathi_postgres::data_dir::atomic_files::replace_if_changed;
use std::collections::BTreeSet;
use std::path::Path;

/// Shortest time between two samples, in milliseconds. An idle agent has a snapshot each `loop_wait`.
const INTERVAL_MS: u64 = 15_000;
/// The number of databases that the problem names.
const MAX_NAMES: usize = 4;

pub(super) struct DamagedPages {
    is_damaged: bool,
}

impl DamagedPages {
    /// Reports what an earlier agent has saved, before the first election. Blocks on the disk.
    pub(super) fn resume(parts: &Parts) -> Self {
        let problem = remember(&parts.postgres.settings().data_dir, Vec::new());
        let is_damaged = problem.is_some();
        parts.findings.report(Self::NAME, Vec::from_iter(problem));
        Self { is_damaged }
    }
}

/// Adds these databases to the file, and returns the problem of all that it names. Blocks on the disk.
fn remember(data_dir: &Path, found: Vec<String>) -> Option<Problem> {
    let file = data_dir.join(DAMAGE_FILE);
    let saved = std::fs::read_to_string(&file).unwrap_or_default();
    let all = BTreeSet::from_iter(saved.lines().chain(found.iter().flat_map(|it| it.lines())));
    let all = Vec::from_iter(all);
    if !found.is_empty()
        && let Err(why) = replace_if_changed(&file, all.join("\n").as_bytes(), 0o600)
    {
        tracing::debug!("{}: {why}; the next sample tries again", file.display());
    }
    let names = all.chunks(MAX_NAMES).next()?.join(", ");
    let what = format!("a checksum has failed, so a page is damaged in the database {names}");
    Some(Problem {
        unfit: Some(Unfit::DamagedPage),
        ..Problem::new(ProblemKind::DamagedPage, &what)
    })
}

impl Check for DamagedPages {
    const NAME: &'static str = "damaged_pages";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        match (snapshot.status.task.is_some(), self.is_damaged) {
            // A task may be replacing the data directory.
            (true, _) => Schedule::Hold,
            (false, true) => Schedule::After(snapshot.settings.timing.loop_wait_ms() / 2),
            (false, false) => Schedule::After(INTERVAL_MS),
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let found = parts.postgres.monitor.damaged_databases().await.unwrap_or_default();
        let settings = parts.postgres.settings();
        let problem = hathi_tasks::spawn_blocking(move || remember(&settings.data_dir, found));
        let problem = problem.await.ok()?;
        self.is_damaged = problem.is_some();
        Some(Vec::from_iter(problem))
    }
}
