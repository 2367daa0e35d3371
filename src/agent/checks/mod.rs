//! The checks that run beside the HA loop, and their one driver.
//!
//! ```text
//!  snapshot ─► Check::schedule ─► Check::run ─► Findings ─┬─► problems: REST API and log
//!                                                         └─► their effect on the fitness: HA loop and member record
//! ```
//! Each check has a task, so neither a cycle nor another check waits for it. `start_of_member` starts them, and most
//! wake only with the snapshots. A wrong finding can take a member out of service, or change who is elected.
//!
//! `hathi ctl doctor` has checks of its own (`src/ctl/doctor`), which run once, when an operator asks. Write a new
//! check here if its fault can arise at any time, if it needs a session or several samples, or if it affects an
//! election. `doctor`, `health`, the metrics and the log then show its problem. Write it in `doctor` if it has to work
//! without an agent, judges the answers of all members together, or needs the operator's point of view.

mod archive_recovery;
mod balancer_names;
mod certificates;
mod client_connections;
mod commit_wait;
mod comparison;
mod connection_limit;
mod damaged_pages;
mod external_store;
mod findings;
mod floating_address;
mod gone_members;
mod idle_slots;
mod kept_data;
pub mod namesakes;
mod new_address;
mod opt_outs;
mod peer_reachability;
mod ports;
mod replay;
mod repository;
mod silent_members;
mod status;
mod store_voters;
mod wraparound;

pub use comparison::read_profile;
pub use findings::Findings;

use crate::active_config::ActiveConfig;
use crate::background_tasks::BackgroundTasks;
use crate::ports::dcs_failures::DcsFailures;
use crate::ports::peers::HttpPeers;
use crate::ports::publisher::Publisher;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Millis, boottime};
use hathi_ha::Events;
use hathi_model::problem::Problem;
use hathi_postgres::LocalPostgres;
use hathi_stores::StoreCredentials;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// The problems that a check has found. `None`: it has no result, and the last one holds.
type Outcome = Option<Vec<Problem>>;

/// When a check runs. The times are milliseconds since the end of its last run, and the first run is due at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Schedule {
    /// It does not apply to this member now, and its problems end.
    Off,
    /// It does not run now, and its last result holds.
    Hold,
    /// With the first snapshot after this time.
    After(u64),
    /// The check is due after this time, even without a snapshot. The timer wakes an idle agent.
    Timer(u64),
}

impl Schedule {
    /// Returns the time until the next run is due; `None`: there is none.
    fn left_ms(self, ran_at: Option<Millis>) -> Option<u64> {
        let (Self::After(ms) | Self::Timer(ms)) = self else { return None };
        Some(ran_at.map_or(0, |at| ms.saturating_sub(boottime().since(at))))
    }
}

/// One check, with its state. `P` has the parts of the agent.
trait Check<P = Parts>: Send + 'static {
    /// Its name in the metrics and in `hathi ctl doctor`.
    const NAME: &'static str;
    /// It opens connections, so a starved agent does not repeat it. It would cost much, and blame others.
    const IS_POSTPONABLE: bool = false;

    /// Is called for each snapshot, of which clients of the REST API cause many, and again after each run.
    fn schedule(&mut self, _parts: &P, _snapshot: &Snapshot) -> Schedule {
        Schedule::After(0)
    }

    /// Needs no time limit, so that a disk that hangs holds only one thread. The metrics show a run that does not end.
    fn run(&mut self, parts: &P, snapshot: &Snapshot) -> impl Future<Output = Outcome> + Send;

    /// Ends when something has happened that makes the check due at once.
    fn wait_for_event(&mut self, _parts: &P) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// The parts of the agent that the checks use.
pub struct Parts {
    pub postgres: LocalPostgres,
    pub peers: Arc<HttpPeers>,
    pub dcs: Arc<dyn Dcs>,
    pub dcs_failures: Arc<DcsFailures>,
    pub credentials: Arc<StoreCredentials>,
    pub configuration: Arc<ActiveConfig>,
    /// The node's configuration file.
    pub file: Option<PathBuf>,
    pub publisher: Arc<Publisher>,
    pub events: Events,
    pub snapshots: Snapshots,
    pub findings: Arc<Findings>,
}

/// Starts the checks that work while the agent waits for the DCS.
pub fn start_local(parts: &Arc<Parts>, tasks: &Arc<BackgroundTasks>) {
    spawn(status::Status::default(), parts, tasks);
    spawn(status::Disk, parts, tasks);
}

/// Starts the checks of an agent that has joined its cluster.
pub fn start_of_member(parts: &Arc<Parts>, tasks: &Arc<BackgroundTasks>) {
    spawn(archive_recovery::Stall::default(), parts, tasks);
    spawn(balancer_names::BalancerNames::default(), parts, tasks);
    spawn(certificates::Certificates::default(), parts, tasks);
    spawn(commit_wait::Waits::default(), parts, tasks);
    spawn(comparison::Comparison::resume(parts), parts, tasks);
    spawn(connection_limit::ConnectionLimit, parts, tasks);
    spawn(damaged_pages::DamagedPages::resume(parts), parts, tasks);
    spawn(external_store::ExternalStore::default(), parts, tasks);
    spawn(floating_address::FloatingAddress::default(), parts, tasks);
    spawn(idle_slots::IdleSlots, parts, tasks);
    spawn(kept_data::KeptData::default(), parts, tasks);
    spawn(kept_data::StrayFiles::default(), parts, tasks);
    spawn(new_address::OldSender::default(), parts, tasks);
    spawn(new_address::OldSockets::default(), parts, tasks);
    spawn(opt_outs::OptOuts::default(), parts, tasks);
    spawn(peer_reachability::PeerReachability::default(), parts, tasks);
    spawn(ports::Ports::default(), parts, tasks);
    spawn(replay::HangingReplay::default(), parts, tasks);
    spawn(repository::ArchiveNeed::default(), parts, tasks);
    spawn(repository::Inspection::default(), parts, tasks);
    spawn(repository::UnarchivedCommits::default(), parts, tasks);
    spawn(status::DiskWrite::default(), parts, tasks);
    spawn(wraparound::Wraparound::default(), parts, tasks);
}

fn spawn<C: Check>(check: C, parts: &Arc<Parts>, tasks: &Arc<BackgroundTasks>) {
    let parts = parts.clone();
    tasks.spawn(C::NAME, async move {
        let report = |problems| parts.findings.report(C::NAME, problems);
        drive(check, &*parts, parts.snapshots.clone(), crate::ports::clock::is_starved, report)
            .await;
    });
}

/// Runs one check by its schedule until the agent ends.
async fn drive<P, C: Check<P>>(
    mut check: C,
    parts: &P,
    mut snapshots: Snapshots,
    is_starved: impl Fn() -> bool,
    report: impl Fn(Vec<Problem>),
) {
    let (mut ran_at, mut has_event) = (None, false);
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let mut schedule = check.schedule(parts, &snapshot);
        if C::IS_POSTPONABLE && ran_at.is_some() && schedule != Schedule::Off && is_starved() {
            schedule = Schedule::Hold;
        }
        if schedule.left_ms(ran_at).is_some_and(|ms| ms == 0 || has_event) {
            snapshot.agent_metrics.record_check(C::NAME, false);
            if let Some(problems) = check.run(parts, &snapshot).await {
                snapshot.agent_metrics.record_check(C::NAME, true);
                report(problems);
            }
            (ran_at, schedule) = (Some(boottime()), check.schedule(parts, &snapshot));
        }
        if schedule == Schedule::Off && ran_at.take().is_some() {
            snapshot.agent_metrics.forget_check(C::NAME);
            report(Vec::new());
        }
        // The publisher would have to copy a snapshot that is still in use.
        drop(snapshot);
        let left = Duration::from_millis(schedule.left_ms(ran_at).unwrap_or_default());
        has_event = tokio::select! {
            changed = snapshots.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            () = tokio::time::sleep(left), if matches!(schedule, Schedule::Timer(_)) => false,
            () = check.wait_for_event(parts) => true,
        };
    }
}

/// The time of the first of the observations in a row that have shown a fault.
#[derive(Debug, Default)]
struct Delay(Option<Millis>);

impl Delay {
    /// Takes over the observation that began `at`. True if the fault has lasted for `limit_ms`.
    fn has_passed(&mut self, has_fault: bool, at: Millis, limit_ms: u64) -> bool {
        self.0 = has_fault.then_some(self.0.unwrap_or(at));
        self.0.is_some_and(|since| at.since(since) >= limit_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_model::problem::ProblemKind;
    use parking_lot::Mutex;

    /// The schedule, and whether a run has a result.
    type Script = Mutex<(Schedule, bool)>;
    struct Scripted;

    impl Check<Script> for Scripted {
        const NAME: &'static str = "scripted";
        const IS_POSTPONABLE: bool = true;

        fn schedule(&mut self, script: &Script, _: &Snapshot) -> Schedule {
            script.lock().0
        }

        async fn run(&mut self, script: &Script, _: &Snapshot) -> Outcome {
            script.lock().1.then(|| vec![Problem::new(ProblemKind::Clock, "late")])
        }
    }

    #[tokio::test]
    async fn a_result_holds_until_the_next_one_or_the_end_of_the_check() {
        let first = Snapshot::new("a".into(), "demo", Default::default());
        let (publisher, snapshots) = watch::channel(Arc::new(first));
        let (script, reported) = (Script::new((Schedule::Off, true)), Mutex::new(None));
        let report = |problems: Vec<Problem>| *reported.lock() = Some(problems.len());
        let mut driver = std::pin::pin!(drive(Scripted, &script, snapshots, || false, report));
        let hourly = Schedule::After(3_600_000);
        for (schedule, has_result, expected) in [
            (Schedule::Off, true, None),
            (hourly, true, Some(1)),
            (hourly, true, None),
            (Schedule::After(0), false, None),
            (Schedule::Hold, true, None),
            (Schedule::Off, true, Some(0)),
            (hourly, true, Some(1)),
        ] {
            *script.lock() = (schedule, has_result);
            publisher.send_modify(|_| {});
            assert!(futures::poll!(&mut driver).is_pending());
            assert_eq!(reported.lock().take(), expected, "{schedule:?}");
        }
    }

    #[tokio::test]
    async fn a_starved_agent_repeats_a_costly_check_later() {
        let first = Snapshot::new("a".into(), "demo", Default::default());
        let (publisher, snapshots) = watch::channel(Arc::new(first));
        let (script, starved, runs) =
            (Script::new((Schedule::After(0), true)), Mutex::new(true), Mutex::new(0));
        let driver = drive(Scripted, &script, snapshots, || *starved.lock(), |_| *runs.lock() += 1);
        let mut driver = std::pin::pin!(driver);
        for (is_starved, expected) in [(true, 1), (true, 1), (false, 2)] {
            *starved.lock() = is_starved;
            publisher.send_modify(|_| {});
            assert!(futures::poll!(&mut driver).is_pending());
            assert_eq!(*runs.lock(), expected);
        }
    }
}
