//! The list of this member's problems, and its only entrance.

use super::Snapshots;
use crate::ports::publisher::Publisher;
use hathi_dcs::{Fitness, boottime};
use hathi_ha::Events;
use hathi_model::problem::Problem;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last problems of each check or task. It needs no task itself, so it can report the end of any.
pub struct Findings {
    by_source: Mutex<BTreeMap<&'static str, Vec<Problem>>>,
    publisher: Arc<Publisher>,
    events: Events,
    snapshots: Snapshots,
}

impl Findings {
    pub fn new(publisher: Arc<Publisher>, events: Events, snapshots: Snapshots) -> Self {
        Self { by_source: Mutex::default(), publisher, events, snapshots }
    }

    /// Replaces the problems of this source, and publishes all. Those of one kind become one, with the first advice.
    pub fn report(&self, source: &'static str, found: Vec<Problem>) {
        let mut by_source = self.by_source.lock();
        by_source.insert(source, found);
        let mut problems: Vec<Problem> = by_source.values().flatten().cloned().collect();
        let latest = self.snapshots.borrow().clone();
        let fitness = Fitness::default().with(problems.iter().filter_map(|it| it.unfit));
        latest.check_results.change(&self.events, |health| health.fitness = fitness);
        problems.sort_by_key(|problem| problem.kind);
        problems.dedup_by(|next, first| {
            if next.kind == first.kind {
                first.what += &format!("; {}", next.what);
                first.unfit = first.unfit.or(next.unfit);
            }
            next.kind == first.kind
        });
        let (settings, view) = (&latest.settings, latest.view.as_ref().map(|(view, _)| &**view));
        for problem in &mut problems {
            hathi_model::advice::complete(problem, &settings.scope, &settings.me, view);
        }
        if let Some(view) = latest.valid_view(boottime()) {
            hathi_ha::survival::state_loss(&mut problems, view);
        }
        if problems != latest.problems {
            log_changes(&latest.problems, &problems);
            self.publisher.change(|snapshot| snapshot.problems = problems);
        }
    }
}

/// Logs the beginning and the end of each kind of problem.
fn log_changes(before: &[Problem], now: &[Problem]) {
    let lacks =
        |list: &[Problem], problem: &Problem| list.iter().all(|other| other.kind != problem.kind);
    for Problem { kind, what, advice, .. } in now.iter().filter(|problem| lacks(before, problem)) {
        tracing::warn!("problem ({}): {what}; {advice}", kind.as_str());
    }
    for problem in before.iter().filter(|problem| lacks(now, problem)) {
        tracing::info!("problem ({}) has ended", problem.kind.as_str());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_model::problem::ProblemKind;

    /// A quieter level for the logger of PostgreSQL must not hide a dead store.
    #[test]
    fn problems_have_the_logger_of_the_agent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap());
        let problems = [Problem::new(ProblemKind::Dcs, "no answer")];
        tracing::subscriber::with_default(log.finish(), || {
            log_changes(&[], &problems);
            log_changes(&problems, &[]);
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(
            text.matches(" hathi_agent::checks::findings: problem (dcs)").count(),
            2,
            "{text}"
        );
    }
}
