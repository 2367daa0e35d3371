//! Watches a standby that is meant to get its WAL from an archive only.
//!
//! An idle source sends nothing either, so a replay that stands still is no fault. It is the reason to test the
//! command.

use super::{Check, Outcome, Parts, Schedule, Snapshots};
use hathi_api::Snapshot;
use hathi_dcs::{Lsn, Millis, State, boottime};
use hathi_model::observation::{ServerStatus, StandbyStatus};
use hathi_model::problem::{Problem, ProblemKind};

/// Time in milliseconds without progress before the command is tested.
const STALL_MS: u64 = 20_000;
/// Time in milliseconds until the next test: after a success, and after a failure.
const PROBE_INTERVAL_MS: u64 = 60_000;
const RETRY_INTERVAL_MS: u64 = 4_000;
/// Failures in a row that are a problem.
const REPORTED_FAILURES: u32 = 3;

impl Check for Stall {
    const NAME: &'static str = "archive_recovery";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        if fed_by_archive(snapshot).is_some() {
            return Schedule::After(0);
        }
        *self = Self::default();
        Schedule::Off
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let standby = fed_by_archive(snapshot)?;
        if self.is_probe_due(standby.replayed.unwrap_or_default(), boottime()) {
            tokio::select! {
                result = parts.postgres.probe_restore_command(standby.timeline) => self.record_probe(result, boottime()),
                () = wait_for_other_role(parts.snapshots.clone()) => return None,
            }
        }
        Some(Vec::from_iter(self.problem(snapshot.settings.archive_recovery_timeout, boottime())))
    }
}

/// Returns the standby if it does not stream and need not, so that the problem `replication` does not cover it.
fn fed_by_archive(snapshot: &Snapshot) -> Option<&StandbyStatus> {
    let (settings, pg) = (&snapshot.settings, &snapshot.postgres);
    let ServerStatus::Standby(standby) = &pg.server else { return None };
    let is_leader_without_host = snapshot.leader_until.is_some()
        && settings.standby_cluster.as_ref().is_some_and(|it| !it.remote().has_address());
    let is_settled =
        pg.state == State::Running && snapshot.status.task.is_none() && !settings.pause;
    (is_settled && !standby.streaming && (settings.nostream || is_leader_without_host))
        .then_some(standby)
}

/// Ends when the command must not run any more: a promotion, a rewind or a copy may have begun.
async fn wait_for_other_role(mut snapshots: Snapshots) {
    let _ = snapshots.wait_for(|snapshot| fed_by_archive(snapshot).is_none()).await;
}

/// The time for which the replay has stood still, and the tests of the command in that time.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// `None` before the first observation.
    replayed: Option<Lsn>,
    since: Millis,
    next_probe: Millis,
    failures: u32,
    last_failure: String,
}

impl Stall {
    /// Takes over the position of the replay. True if the command should be tested now.
    fn is_probe_due(&mut self, replayed: Lsn, now: Millis) -> bool {
        if self.replayed != Some(replayed) {
            let next_probe = self.next_probe.max(now.plus(STALL_MS));
            *self = Self { replayed: Some(replayed), since: now, next_probe, ..Self::default() };
        }
        now >= self.next_probe
    }

    fn record_probe(&mut self, result: Result<(), String>, now: Millis) {
        match result {
            Ok(()) => (self.failures, self.next_probe) = (0, now.plus(PROBE_INTERVAL_MS)),
            Err(why) => {
                self.failures = self.failures.saturating_add(1);
                (self.last_failure, self.next_probe) = (why, now.plus(RETRY_INTERVAL_MS));
            }
        }
    }

    /// Returns the problem, if there is one. `timeout`: `archive_recovery_timeout` in seconds.
    fn problem(&self, timeout: u32, now: Millis) -> Option<Problem> {
        let seconds = now.since(self.since) / 1000;
        let why = if self.failures >= REPORTED_FAILURES {
            self.last_failure.as_str()
        } else if timeout > 0 && seconds >= u64::from(timeout) {
            "that exceeds archive_recovery_timeout, so see whether the source archives and the replay is not paused"
        } else {
            return None;
        };
        let what = format!("this member has replayed no WAL for {seconds} s: {why}");
        Some(Problem::new(ProblemKind::ArchiveRecovery, &what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of 600 seconds without WAL in which there is a problem, and the number of tests until then.
    fn first_report(timeout: u32, fails: impl Fn(u32) -> bool) -> (Option<u64>, u32) {
        let (mut stall, mut probes) = (Stall::default(), 0);
        for second in 0..600 {
            let now = Millis(second * 1000);
            if stall.is_probe_due(Lsn(7), now) {
                probes += 1;
                stall.record_probe(if fails(probes) { Err("denied".into()) } else { Ok(()) }, now);
            }
            if stall.problem(timeout, now).is_some() {
                assert!(!stall.is_probe_due(Lsn(8), now));
                assert_eq!(stall.problem(timeout, now), None, "new WAL ends the problem");
                return (Some(second), probes);
            }
        }
        (None, probes)
    }

    #[test]
    fn an_idle_source_is_a_problem_only_after_the_operators_time() {
        assert_eq!(first_report(0, |_| false), (None, 10));
        assert_eq!(first_report(0, |probe| probe < 3).0, None);
        assert_eq!(first_report(0, |_| true), (Some(28), 3));
        assert_eq!(first_report(300, |_| false).0, Some(300));
    }
}
