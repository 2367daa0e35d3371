//! Keeps the problems of this member up to date in the REST API and in the log. (PG-620)
//!
//! The monitor wakes with the snapshots that the cycles publish, so it needs no timer in an idle agent. No cycle waits
//! for the monitor.

use crate::background_tasks::BackgroundTasks;
use crate::dcs_failures::DcsFailures;
use crate::gone_members::GoneMembers;
use crate::publisher::Publisher;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Millis};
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
/// Time in milliseconds for which observations must have failed before that is a problem.
const SILENCE_GRACE_MS: u64 = 3_000;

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
    let (mut silent_since, mut ineligible_since) = (None, None);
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
        omit_short_silence(&mut problems, &mut silent_since, &latest);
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
        problems.extend(ineligible_problem(&mut ineligible_since, &latest));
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
/// then, above all the short one of a request. `since`: the start of the first observation that failed. (PG-994)
fn omit_short_silence(problems: &mut Vec<Problem>, since: &mut Option<Millis>, latest: &Snapshot) {
    let is_silence = |problem: &Problem| problem.kind == ProblemKind::Unresponsive;
    *since = problems.iter().any(is_silence).then_some(since.unwrap_or(latest.observed_at));
    let is_short = since.is_some_and(|since| latest.observed_at.since(since) < SILENCE_GRACE_MS);
    if is_short && !latest.postgres.hang.ignores_logins {
        problems.retain(|problem| !is_silence(problem));
    }
}

/// Returns the problem `ineligible`. A standby that begins to stream during a cycle can seem to have lost WAL, because the
/// view is younger than its position, so a later cycle must confirm a loss. `since`: the observation of the first cycle
/// that found the member ineligible. (HA-803)
fn ineligible_problem(since: &mut Option<Millis>, latest: &Snapshot) -> Option<Problem> {
    let status = &latest.status;
    *since = status.ineligible.is_some().then_some(since.unwrap_or(status.observed_at));
    // The advice to save the data would come too late.
    let why = status.ineligible.as_ref().filter(|_| !status.is_rewinding)?;
    let lacks_tablespace = latest.postgres.storage.missing_tablespace.is_some();
    let is_certain = lacks_tablespace || status.is_diverged || *since != Some(status.observed_at);
    is_certain.then(|| Problem::ineligible(why, lacks_tablespace, status.is_diverged))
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
    for Problem { kind, what, advice } in now.iter().filter(|problem| lacks(before, problem)) {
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

    /// Proves HA-803.
    #[test]
    fn a_second_cycle_must_confirm_a_loss_of_wal() {
        let mut latest = Snapshot::new("a".into(), "demo", Observation::default());
        let mut since = None;
        for (at, is_ineligible, is_diverged, is_reported) in [
            (1, true, false, false),
            (1, true, false, false),
            (2, false, false, false),
            (3, true, false, false),
            (4, true, false, true),
            (5, false, false, false),
            (6, true, true, true),
        ] {
            let status = Arc::make_mut(&mut latest.status);
            (status.observed_at, status.is_diverged) = (Millis(at), is_diverged);
            status.ineligible = is_ineligible.then(|| "why".to_owned());
            assert_eq!(ineligible_problem(&mut since, &latest).is_some(), is_reported, "{at}");
        }
        Arc::make_mut(&mut latest.status).is_rewinding = true;
        assert_eq!(ineligible_problem(&mut since, &latest), None);
    }

    /// Proves PG-994.
    #[test]
    fn one_late_answer_is_no_problem() {
        let mut latest = Snapshot::new("a".into(), "demo", Observation::default());
        let mut since = None;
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
            omit_short_silence(&mut problems, &mut since, &latest);
            assert_eq!(problems.len(), usize::from(is_reported), "{at}");
        }
    }
}
