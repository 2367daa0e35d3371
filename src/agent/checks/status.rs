//! The problems that the cycles and the other parts of the agent have met, and those of the disks.

use super::gone_members::GoneMembers;
use super::{Check, Delay, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::{State, Unfit, boottime};
use hathi_model::archive::ArchiveGap;
use hathi_model::ha_settings::HaSettings;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres::LocalPostgres;
use hathi_postgres::data_dir::disk_space::find_unwritable;
use hathi_postgres::settings::installation::can_run;
use std::time::{Duration, Instant};

/// Shortest time in milliseconds between two reads of the disk.
const DISK_INTERVAL_MS: u64 = 3_000;
/// Number of `loop_wait`s between two writes that succeed.
const CYCLES_PER_WRITE: u64 = 6;
/// Shortest time between two searches for PostgreSQL's reason for a wait. A search may log in to the upstream.
const REASON_INTERVAL: Duration = Duration::from_secs(10);
/// Time in milliseconds for which a fault that may end by itself must have lasted before it is a problem.
const REPORT_DELAY_MS: u64 = 3_000;
/// The same for starvation. It is longer than the effect of one pause.
const STARVATION_DELAY_MS: u64 = 10_000;

pub(super) struct Disk;

impl Check for Disk {
    const NAME: &'static str = "disk";

    fn schedule(&mut self, _: &Parts, _: &Snapshot) -> Schedule {
        Schedule::After(DISK_INTERVAL_MS)
    }

    async fn run(&mut self, parts: &Parts, latest: &Snapshot) -> Outcome {
        let (postgres, settings) = (parts.postgres.clone(), latest.settings.clone());
        let read = hathi_tasks::spawn_blocking(move || {
            let script = script_problem(postgres.settings().pre_promote.as_deref(), &settings);
            postgres.disk_problems().into_iter().chain(script).collect()
        });
        Some(read.await.unwrap_or_else(|why| {
            // A check that cannot run must not count as passed.
            let what = format!("the disk cannot be checked: {why}");
            vec![Problem::new(ProblemKind::DiskSpace, &what)]
        }))
    }
}

/// Returns the problem of a `pre_promote` that cannot be started. It omits the command, which may contain a secret.
fn script_problem(command: Option<&str>, settings: &HaSettings) -> Option<Problem> {
    command.filter(|it| !settings.nofailover && !can_run(it))?;
    let what = "the program of postgresql.pre_promote is missing, or the agent may not run it";
    // A standby cluster changes its leader without a promotion.
    let unfit = settings.standby_cluster.is_none().then_some(Unfit::Script);
    Some(Problem { unfit, ..Problem::new(ProblemKind::CannotLead, what) })
}

/// An idle standby creates no file, and its promotion does.
#[derive(Default)]
pub(super) struct DiskWrite {
    has_failed: bool,
}

impl Check for DiskWrite {
    const NAME: &'static str = "disk_write";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        match (snapshot.postgres.state == State::Running, self.has_failed) {
            (false, _) => Schedule::Off,
            (true, true) => Schedule::After(DISK_INTERVAL_MS),
            (true, false) => {
                Schedule::After(CYCLES_PER_WRITE * snapshot.settings.timing.loop_wait_ms())
            }
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let settings = parts.postgres.settings();
        let found =
            tokio::task::spawn_blocking(move || find_unwritable(&settings.data_dir)).await.ok()?;
        self.has_failed = found.is_some();
        Some(Vec::from_iter(found.map(|(path, why)| {
            let what = format!("no file can be written in {}: {why}", path.display());
            Problem {
                unfit: Some(Unfit::DiskWrite),
                ..Problem::new(ProblemKind::DataDirectory, &what)
            }
        })))
    }
}

#[derive(Default)]
pub(super) struct Status {
    /// The last search for a reason: the kind of the wait, when the search ended, and its result.
    searched: Option<(ProblemKind, Instant, Option<String>)>,
    gone_members: GoneMembers,
    silence: Delay,
    starvation: Delay,
    exclusion: Delay,
}

impl Check for Status {
    const NAME: &'static str = "member_state";

    async fn run(&mut self, parts: &Parts, latest: &Snapshot) -> Outcome {
        let (me, now) = (&latest.settings.me, boottime());
        let mut problems = parts.postgres.known_problems(&latest.postgres);
        let is_starved = crate::ports::clock::is_starved();
        omit_short_silence(&mut problems, &mut self.silence, latest, is_starved);
        if self.starvation.has_passed(is_starved, now, STARVATION_DELAY_MS) {
            let what =
                "the agent waits for a processor or for memory for more than a quarter of its time";
            problems.push(Problem::new(ProblemKind::Starved, what));
        }
        problems.extend(fitness_problems(&mut self.exclusion, latest));
        if let Some(view) = latest.valid_view(now) {
            problems.extend(self.gone_members.problems(view, me, chrono::Utc::now().timestamp()));
        }
        let mut missing_slots = latest.status.missing_slots.clone();
        // Only a primary creates slots, and no other wait of a primary is overdue.
        let creation = missing_slots.take_if(|problem| problem.kind == ProblemKind::SlotCreation);
        let mut wait = latest.status.overdue.clone().or(creation);
        if let Some(wait) = &mut wait {
            self.add_reason(&parts.postgres, wait).await;
        }
        let led = latest.last_view.as_deref().filter(|view| view.leader_name() == Some(me));
        let of = |kind, why: Option<String>| why.map(|why| Problem::new(kind, &why));
        let others = [
            led.and_then(ArchiveGap::open).map(|gap| gap.problem()),
            latest.backup.problem.clone(),
            parts.dcs_failures.problem(now, latest.settings.timing.ttl_ms()),
            of(ProblemKind::DcsCredentials, parts.credentials.failure()),
            of(ProblemKind::Registration, parts.dcs.registration_failure()),
            crate::checks::namesakes::problem(latest, now),
            missing_slots,
            wait,
        ];
        Some(problems.into_iter().chain(others.into_iter().flatten()).collect())
    }
}

impl Status {
    /// Adds what PostgreSQL says about a wait that is overdue.
    async fn add_reason(&mut self, postgres: &LocalPostgres, wait: &mut Problem) {
        self.searched.take_if(|(kind, at, _)| *kind != wait.kind || at.elapsed() > REASON_INTERVAL);
        if self.searched.is_none() {
            let reason = postgres.monitor.find_reason(wait.kind).await;
            self.searched = Some((wait.kind, Instant::now(), reason));
        }
        if let Some((_, _, Some(reason))) = &self.searched
            && !wait.what.contains(reason)
        {
            wait.what += &format!("; PostgreSQL: {reason}");
        }
    }
}

/// Removes the problem `unresponsive` until a later observation confirms it. A busy server misses one deadline now and
/// then, above all the short one of a request. What a starved agent has observed confirms nothing.
fn omit_short_silence(
    problems: &mut Vec<Problem>,
    delay: &mut Delay,
    latest: &Snapshot,
    is_starved: bool,
) {
    let is_silence = |problem: &Problem| problem.kind == ProblemKind::Unresponsive;
    let is_silent = !is_starved && problems.iter().any(is_silence);
    let is_long = delay.has_passed(is_silent, latest.observed_at, REPORT_DELAY_MS);
    if !is_long && !latest.postgres.hang.ignores_logins {
        problems.retain(|problem| !is_silence(problem));
    }
}

/// Returns the problems `cannot_lead` and `ineligible`. The first has a delay, because the agent replaces a guard that
/// has died.
fn fitness_problems(delay: &mut Delay, latest: &Snapshot) -> Vec<Problem> {
    let status = &latest.status;
    let is_lasting =
        delay.has_passed(status.cannot_lead.is_some(), status.observed_at, REPORT_DELAY_MS);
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

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Millis;
    use hathi_model::observation::Observation;
    use std::sync::Arc;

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

    #[test]
    fn a_pre_promote_that_cannot_be_started_is_a_problem() {
        let settings = Snapshot::new("a".into(), "demo", Observation::default()).settings;
        for (command, expected) in [
            ("sh -c 'exit 1'", false),
            ("'/bin/sh' x", false),
            ("no-such-program", true),
            ("/no/such/script sh", true),
            ("/etc/passwd", true),
            ("/bin", true),
            ("sh 'x", true),
        ] {
            assert_eq!(script_problem(Some(command), &settings).is_some(), expected, "{command}");
        }
        assert_eq!(script_problem(None, &settings), None);
    }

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
            // The agent is starved from here on.
            (20_000, true, false, false),
            (30_000, true, false, false),
            (40_000, true, true, true),
        ] {
            (latest.observed_at, latest.postgres.hang.ignores_logins) =
                (Millis(at), ignores_logins);
            let silence = is_silent.then(|| Problem::new(ProblemKind::Unresponsive, "late"));
            let mut problems = Vec::from_iter(silence);
            omit_short_silence(&mut problems, &mut delay, &latest, at >= 20_000);
            assert_eq!(problems.len(), usize::from(is_reported), "{at}");
        }
    }
}
