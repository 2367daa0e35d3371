//! Keeps the problems of this member up to date in the REST API and in the log. (PG-620)
//!
//! The monitor wakes with the snapshots that the cycles publish, so it needs no timer in an idle agent. No cycle waits
//! for the monitor.

use crate::background_tasks::BackgroundTasks;
use crate::dcs_failures::DcsFailures;
use crate::gone_members::GoneMembers;
use crate::publisher::Publisher;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Millis, Unfit};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres::LocalPostgres;
use hathi_stores::StoreCredentials;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Shortest time between two reads of the disk. Clients of `GET /patroni` cause many snapshots.
const DISK_INTERVAL: Duration = Duration::from_secs(3);
/// Shortest time between two searches for PostgreSQL's reason for a wait. A search may log in to the upstream.
const REASON_INTERVAL: Duration = Duration::from_secs(10);
/// Time in milliseconds for which a fault that may end by itself must have lasted before it is a problem.
const REPORT_DELAY_MS: u64 = 3_000;

/// The time of the first of the observations in a row that have shown a fault.
#[derive(Default)]
struct Delay(Option<Millis>);

impl Delay {
    /// Takes over the observation that began `at`. True if the fault has lasted long enough.
    fn has_passed(&mut self, has_fault: bool, at: Millis) -> bool {
        self.0 = has_fault.then_some(self.0.unwrap_or(at));
        self.0.is_some_and(|since| at.since(since) >= REPORT_DELAY_MS)
    }
}

/// Runs until the task is aborted.
pub async fn run(
    postgres: LocalPostgres,
    dcs: Arc<DcsFailures>,
    store: Arc<dyn Dcs>,
    credentials: Arc<StoreCredentials>,
    tasks: Arc<BackgroundTasks>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    publisher: Arc<Publisher>,
) {
    // One read at a time: a disk that hangs holds one thread, and the other problems are still reported.
    let mut reading = JoinSet::new();
    let (mut of_disk, mut next_read) = (Vec::new(), Instant::now());
    // The last search for a reason: the kind of the wait, when the search ended, and its result.
    let mut searched: Option<(ProblemKind, Instant, Option<String>)> = None;
    let mut gone_members = GoneMembers::default();
    let (mut silence, mut exclusion) = (Delay::default(), Delay::default());
    loop {
        if reading.is_empty() && Instant::now() >= next_read {
            let postgres = postgres.clone();
            reading.spawn_blocking(move || postgres.disk_problems());
        }
        tokio::select! {
            Some(read) = reading.join_next() => {
                of_disk = read.unwrap_or_else(|why| {
                    let what = format!("the disk cannot be checked: {why}"); // PG-882
                    vec![Problem::new(ProblemKind::DiskSpace, &what)]
                });
                next_read = Instant::now() + DISK_INTERVAL;
            }
            Ok(()) = snapshots.changed() => {}
            else => return,
        }
        let latest = snapshots.borrow_and_update().clone();
        let mut problems = postgres.known_problems(&latest.postgres);
        omit_short_silence(&mut problems, &mut silence, &latest);
        problems.extend_from_slice(&of_disk);
        crate::archive::add_problem(&mut problems, &latest);
        problems.extend(tasks.problem());
        problems.extend(latest.backup.problem.clone());
        problems.extend(latest.checked_problems.values().cloned());
        problems.extend(dcs.problem(hathi_dcs::boottime(), latest.settings.timing.ttl_ms()));
        let unusable = credentials.failure();
        problems.extend(unusable.map(|why| Problem::new(ProblemKind::DcsCredentials, &why)));
        let unregistered = store.registration_failure();
        problems.extend(unregistered.map(|why| Problem::new(ProblemKind::Registration, &why)));
        if let Some(view) = latest.valid_view(hathi_dcs::boottime()) {
            problems.extend(latest.unreachable_problem.clone());
            let now = chrono::Utc::now().timestamp();
            problems.extend(gone_members.problems(view, &latest.settings.me, now));
        }
        problems.extend(crate::namesakes::problem(&latest, hathi_dcs::boottime()));
        problems.extend(latest.certificate_problem.clone());
        let mut missing_slots = latest.status.missing_slots.clone();
        // Only a primary creates slots, and no other wait of a primary is overdue.
        let creation = missing_slots.take_if(|problem| problem.kind == ProblemKind::SlotCreation);
        problems.extend(missing_slots);
        problems.extend(fitness_problems(&mut exclusion, &latest));
        if let Some(mut wait) = latest.status.overdue.clone().or(creation) {
            searched.take_if(|(kind, at, _)| *kind != wait.kind || at.elapsed() > REASON_INTERVAL);
            if searched.is_none() {
                let reason = postgres.monitor.find_reason(wait.kind).await;
                searched = Some((wait.kind, Instant::now(), reason));
            }
            if let Some((_, _, Some(reason))) = &searched
                && !wait.what.contains(reason)
            {
                wait.what += &format!("; PostgreSQL: {reason}");
            }
            problems.push(wait);
        }
        let (settings, view) = (&latest.settings, latest.view.as_ref().map(|(view, _)| &**view));
        for problem in &mut problems {
            hathi_model::advice::complete(problem, &settings.scope, &settings.me, view);
        }
        if let Some(view) = latest.valid_view(hathi_dcs::boottime()) {
            hathi_ha::survival::state_loss(&mut problems, view);
        }
        problems.sort_by_key(|problem| problem.kind);
        if problems != latest.problems {
            log_changes(&latest.problems, &problems);
            publisher.change(|snapshot| snapshot.problems = problems);
        }
    }
}

/// Removes the problem `unresponsive` until a later observation confirms it. A busy server misses one deadline now and
/// then, above all the short one of a request. (PG-994)
fn omit_short_silence(problems: &mut Vec<Problem>, delay: &mut Delay, latest: &Snapshot) {
    let is_silence = |problem: &Problem| problem.kind == ProblemKind::Unresponsive;
    let is_long = delay.has_passed(problems.iter().any(is_silence), latest.observed_at);
    if !is_long && !latest.postgres.hang.ignores_logins {
        problems.retain(|problem| !is_silence(problem));
    }
}

/// Returns the problems `cannot_lead` and `ineligible`. The first has a delay, because the agent replaces a guard that has
/// died. (HA-803, HA-971)
fn fitness_problems(delay: &mut Delay, latest: &Snapshot) -> Vec<Problem> {
    let status = &latest.status;
    let is_lasting = delay.has_passed(status.cannot_lead.is_some(), status.observed_at);
    let mut problems = Vec::from_iter(status.cannot_lead.clone().filter(|_| is_lasting));
    // During a rewind the advice to save the data would come too late.
    if let Some(why) = status.ineligible.as_ref().filter(|_| !status.is_rewinding)
        && status.fitness.has(Unfit::Ineligible)
    {
        let lacks_tablespace = latest.postgres.storage.missing_tablespace.is_some();
        problems.push(Problem::ineligible(why, lacks_tablespace, status.is_diverged));
    }
    problems
}

/// Shows a problem without the monitor, which may be the task that has ended.
pub fn show(publisher: &Publisher, problem: Problem) {
    log_changes(&[], std::slice::from_ref(&problem));
    publisher.change(|snapshot| {
        snapshot.problems.retain(|other| other.kind != problem.kind);
        snapshot.problems.push(problem);
    });
}

/// Logs the beginning and the end of each kind of problem.
fn log_changes(before: &[Problem], now: &[Problem]) {
    let lacks =
        |list: &[Problem], problem: &Problem| list.iter().all(|other| other.kind != problem.kind);
    for Problem { kind, what, advice, .. } in now.iter().filter(|problem| lacks(before, problem)) {
        tracing::warn!(target: "hathi::postgres", "problem ({}): {what}; {advice}", kind.as_str());
    }
    for problem in before.iter().filter(|problem| lacks(now, problem)) {
        tracing::info!(target: "hathi::postgres", "problem ({}) has ended", problem.kind.as_str());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_model::observation::Observation;

    /// Proves HA-803 (the problem).
    #[test]
    fn data_are_a_problem_once_the_fitness_says_so() {
        let mut latest = Snapshot::new("a".into(), "demo", Observation::default());
        for (reason, is_rewinding, count) in [
            (Unfit::DiskSpace, false, 0),
            (Unfit::Ineligible, false, 1),
            (Unfit::Ineligible, true, 0),
        ] {
            let status = Arc::make_mut(&mut latest.status);
            status.ineligible = Some("why".to_owned());
            (status.fitness, status.is_rewinding) = (reason.into(), is_rewinding);
            assert_eq!(fitness_problems(&mut Delay::default(), &latest).len(), count, "{reason}");
        }
    }

    /// Proves HA-971 (the delay).
    #[test]
    fn a_guard_that_is_replaced_is_no_problem() {
        let mut latest = Snapshot::new("a".into(), "demo", Observation::default());
        let mut delay = Delay::default();
        for (at, has_fault, count) in
            [(0, true, 0), (1_000, false, 0), (4_000, true, 0), (7_000, true, 1)]
        {
            let status = Arc::make_mut(&mut latest.status);
            status.observed_at = Millis(at);
            status.cannot_lead = has_fault.then(|| Problem::new(ProblemKind::CannotLead, "why"));
            assert_eq!(fitness_problems(&mut delay, &latest).len(), count, "{at}");
        }
    }

    /// Proves PG-994.
    #[test]
    fn one_late_answer_is_no_problem() {
        let mut latest = Snapshot::new("a".into(), "demo", Observation::default());
        let mut delay = Delay::default();
        for (at, is_silent, ignores_logins, is_reported) in [
            (0, true, false, false),
            (1_000, false, false, false),
            (4_000, true, false, false),
            (7_000, true, false, true),
            (8_000, false, false, false),
            (9_000, true, true, true),
        ] {
            (latest.observed_at, latest.postgres.hang.ignores_logins) =
                (Millis(at), ignores_logins);
            let silence = is_silent.then(|| Problem::new(ProblemKind::Unresponsive, "late"));
            let mut problems = Vec::from_iter(silence);
            omit_short_silence(&mut problems, &mut delay, &latest);
            assert_eq!(problems.len(), usize::from(is_reported), "{at}");
        }
    }
}
