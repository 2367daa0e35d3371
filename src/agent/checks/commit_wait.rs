//! Finds commits that wait long for a standby.
//!
//! Some commit of a busy primary is always waiting, so only one and the same commit in several samples counts.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::{Lsn, MemberName, Millis, State, boottime};
use hathi_ha::StandbyNames;
use hathi_model::advice::NO_COMMIT_PASSES;
use hathi_model::observation::{
    ALIAS_PREFIX, Observation, ReplicationStatus, ServerStatus, SynchronousCommit, WalSender,
};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres::WaitingCommits;
use std::collections::BTreeMap;

/// Shortest time in milliseconds between two samples.
const SAMPLE_INTERVAL_MS: u64 = 2_000;
/// Time in milliseconds for which a commit may wait.
const REPORT_DELAY_MS: u64 = 5_000;

impl Check for Waits {
    const NAME: &'static str = "commit_wait";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        let pg = &snapshot.postgres;
        // A promotion, a demotion and a restart interrupt the commits anyway.
        if !pg.is_primary || pg.state != State::Running || snapshot.status.task.is_some() {
            self.0.clear();
            Schedule::Off
        } else if !self.0.is_empty() {
            Schedule::Timer(SAMPLE_INTERVAL_MS)
        } else if may_wait(pg) {
            Schedule::After(SAMPLE_INTERVAL_MS)
        } else {
            Schedule::Hold
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let sample = parts.postgres.monitor.waiting_commits().await;
        Some(Vec::from_iter(self.update(sample, boottime())))
    }
}

/// True unless all named standbys have replayed all WAL, as in an idle cluster. A session may ask for that much.
fn may_wait(pg: &Observation) -> bool {
    matches!(pg.server, ServerStatus::Primary { lsn, .. }
        if !awaited_standbys(&pg.replication, lsn, SynchronousCommit::Replayed).is_empty())
}

/// Describes each standby of `synchronous_standby_names` that has not confirmed this position.
fn awaited_standbys(
    replication: &ReplicationStatus,
    lsn: Lsn,
    commit: SynchronousCommit,
) -> Vec<String> {
    let has_confirmed = |sender: &WalSender| sender.position(commit) >= lsn;
    let describe = |name: &MemberName| {
        let name = name.as_str().trim_start_matches(ALIAS_PREFIX);
        let has_name = |sender: &&WalSender| sender.name.as_str().eq_ignore_ascii_case(name);
        match replication.senders.iter().filter(has_name).map(has_confirmed).max() {
            Some(true) => None,
            Some(false) => Some(format!("{name}, which has not confirmed it")),
            None => Some(format!("{name}, which is not connected")),
        }
    };
    match StandbyNames::parse(&replication.names) {
        StandbyNames::Empty => Vec::new(),
        StandbyNames::All if replication.senders.iter().any(has_confirmed) => Vec::new(),
        StandbyNames::All | StandbyNames::Placeholder => {
            vec!["a synchronous standby, and none is available".to_owned()]
        }
        StandbyNames::List { names, .. } => names.iter().filter_map(describe).collect(),
    }
}

/// The commits of the last sample, each with the time and the end of the WAL at which it was first seen.
#[derive(Default)]
pub(super) struct Waits(BTreeMap<String, (Millis, Lsn)>);

impl Waits {
    /// Takes over a sample, and returns the problem if a commit has waited too long.
    fn update(&mut self, sample: Option<WaitingCommits>, now: Millis) -> Option<Problem> {
        let before = std::mem::take(&mut self.0);
        let WaitingCommits { ids, flushed, replication } = sample?;
        for id in ids {
            let first_seen = before.get(&id).copied().unwrap_or((now, flushed));
            self.0.insert(id, first_seen);
        }
        let (since, lsn) = self.0.values().copied().min()?;
        let waited_ms = now.since(since);
        if waited_ms < REPORT_DELAY_MS {
            return None;
        }
        // If the standbys have confirmed what the cluster asks for, the session has asked for more.
        let standbys = [replication.commit, SynchronousCommit::Replayed]
            .into_iter()
            .map(|commit| awaited_standbys(&replication, lsn, commit))
            .find(|standbys| !standbys.is_empty())?;
        let (seconds, standbys) = (waited_ms / 1000, standbys.join(", and for "));
        let spare = match StandbyNames::parse(&replication.names) {
            StandbyNames::List { num, names, .. } => names.len().saturating_sub(num as usize),
            StandbyNames::Empty | StandbyNames::All | StandbyNames::Placeholder => 0,
        };
        let stops_all = awaited_standbys(&replication, lsn, replication.commit).len() > spare;
        let end = if stops_all { NO_COMMIT_PASSES } else { "" };
        let what = format!("a commit has waited at least {seconds} s for {standbys}{end}");
        Some(Problem::new(ProblemKind::CommitWait, &what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample in which `b` has confirmed the position 100, `c` only 50, and `d` is not connected.
    fn sample(names: &str, id: &str, flushed: u64) -> Option<WaitingCommits> {
        let sender = |name: &str, lsn: u64| WalSender {
            name: MemberName::from(name),
            alias: false,
            streaming: true,
            slot: None,
            address: None,
            sync_state: "quorum".into(),
            written: Lsn(lsn),
            flushed: Lsn(lsn),
            replayed: Lsn(lsn),
        };
        let replication = ReplicationStatus {
            names: names.into(),
            senders: vec![sender("b", 100), sender("c", 50)],
            ..ReplicationStatus::default()
        };
        Some(WaitingCommits { ids: vec![id.to_owned()], flushed: Lsn(flushed), replication })
    }

    #[test]
    fn the_standbys_that_hold_a_commit_up_are_named() {
        for (names, expected) in [
            ("ANY 2 (b,c,d)", "c, which has not confirmed it, and for d, which is not connected"),
            ("\"/c\"", "c, which has not confirmed it"),
            (
                "__patroni_strict_sync_replica_placeholder__",
                "a synchronous standby, and none is available",
            ),
        ] {
            let mut waits = Waits::default();
            assert_eq!(waits.update(sample(names, "1", 100), Millis(0)), None);
            assert_eq!(waits.update(sample(names, "1", 150), Millis(4_000)), None);
            let problem = waits.update(sample(names, "1", 200), Millis(6_000)).unwrap();
            assert_eq!(
                problem.what,
                format!("a commit has waited at least 6 s for {expected}{NO_COMMIT_PASSES}")
            );
            assert_eq!(waits.update(None, Millis(8_000)), None);
            assert!(waits.0.is_empty());
        }
    }

    #[test]
    fn other_commits_pass_while_enough_standbys_confirm() {
        let mut waits = Waits::default();
        let found = [0, 6_000].map(|ms| waits.update(sample("ANY 1 (b,c)", "1", 100), Millis(ms)));
        assert!(found[1].as_ref().unwrap().what.ends_with("has not confirmed it"), "{found:?}");
    }

    #[test]
    fn short_waits_are_no_problem() {
        let mut waits = Waits::default();
        for n in 0..10_u64 {
            assert_eq!(waits.update(sample("c", &n.to_string(), 100), Millis(n * 2_000)), None);
        }
        for (names, expected) in [("", false), ("b", false), ("*", false), ("ANY 1 (b,c)", true)] {
            let server = ServerStatus::Primary { timeline: hathi_dcs::Timeline(1), lsn: Lsn(100) };
            let replication = sample(names, "1", 100).unwrap().replication;
            let pg = Observation { server, replication, ..Observation::default() };
            assert_eq!(may_wait(&pg), expected, "{names}");
        }
    }
}
