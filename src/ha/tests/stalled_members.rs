//! A winner that is not promoted, a standby that does not stream, and a task without its source.

use crate::loop_state::LoopState;
use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, down, running_task, standby};
use crate::tests::synchronous::recorded;
use hathi_dcs::{Lsn, Role, State, Timeline};
use hathi_model::effects::PgError;
use hathi_model::observation::{ServerStatus, StandbyStatus, UnfinishedRewind};
use hathi_model::rule::Rule;
use hathi_model::settings::{FastFailoverMode, RemotePrimary, SynchronousMode};
use hathi_model::task::{Task, TaskKind};

fn with_fast_failover(script: &mut TestWorld) {
    script.settings.fast_failover = FastFailoverMode::On;
    script.settings.synchronous.mode = SynchronousMode::Quorum;
    for member in &mut script.view.members {
        member.data.fast_failover = Some(Default::default());
    }
}

fn without_stream(replayed: u64) -> ServerStatus {
    let (received, replayed) = (Some(Lsn(1000)), Some(Lsn(replayed)));
    ServerStatus::Standby(StandbyStatus { received, replayed, ..StandbyStatus::default() })
}

fn running(scene: Scenario, kind: TaskKind) -> Scenario {
    let since = scene.now();
    scene.remember(|state| state.task = Some(running_task("a task", kind, since)))
}

fn is_restart(came: &CycleOutcome) -> bool {
    came.fired(Rule::Hung) || matches!(came.task, Some(Task::Follow { restart: true, .. }))
}

#[test]
fn a_standby_that_answers_nothing_is_ended() {
    for (has_leader, silent_ms, ends) in
        [(true, 29_000, false), (true, 30_000, true), (false, 2_900, false), (false, 3_000, true)]
    {
        let mut scene = Scenario::replica().set(with_fast_failover).set(|script| {
            script.pg.server = ServerStatus::Unresponsive("no answer".into());
            script.pg.hang.silent_ms = silent_ms;
            script.view.leader.take_if(|_| !has_leader);
        });
        assert_eq!(is_restart(&scene.cycle()), ends, "{has_leader} {silent_ms}");
    }
}

#[test]
fn a_promotion_ends_after_three_seconds_without_progress() {
    type Change = fn(&mut TestWorld);
    let rows: [(&str, Change, u64, bool); 8] = [
        ("too early", |_| (), 2_900, false),
        ("overdue", |_| (), 3_000, true),
        ("pre_promote runs", |it| it.pg.role = Role::Replica, 3_000, false),
        ("a longer timeout", |it| it.settings.fast_failover_timeout_ms = 2_000, 3_000, false),
        ("a member runs Patroni", |it| it.view.members[1].data.fast_failover = None, 3_000, false),
        ("no other member", |it| it.probes.clear(), 3_000, false),
        (
            "the archive hangs",
            |it| {
                it.probes.clear();
                it.pg.archive_wait_ms = 3_000;
            },
            3_000,
            true,
        ),
        (
            "it may have commits that did not wait",
            |it| {
                it.probes.clear();
                (it.pg.archive_wait_ms, it.view.status.synchronous_commits) = (3_000, None);
            },
            3_000,
            false,
        ),
    ];
    for (what, change, after_ms, ends) in rows {
        let scene = Scenario::leader().set(with_fast_failover).set(|script| {
            script.view.sync = Some(recorded("a", &["b", "c"], 1, 7));
            (script.pg.server, script.pg.role) = (without_stream(1000), Role::Promoted);
            script.pg.is_primary = false;
            script.view.status.synchronous_commits = Some(hathi_dcs::SynchronousCommits::All);
        });
        let mut scene = running(scene, TaskKind::Promote).remember(|state| {
            state.sync.race_version = Some(hathi_dcs::Version(6));
            state.leader.election_cause = Some("the loss of the leader".into());
        });
        assert!(!scene.cycle().did(Cancel), "{what}");
        let came = scene.later(after_ms).set(change).cycle();
        assert_eq!(came.did(Cancel), ends, "{what}: {came:?}");
    }
}

#[test]
fn a_standby_that_neither_streams_nor_replays_is_restarted_once() {
    let restarts = |change: fn(&mut TestWorld, u64)| {
        let mut scene = Scenario::replica();
        let mut seconds = Vec::new();
        for second in 0..40 {
            scene = scene.later(1_000).set(|script| {
                script.pg.server = without_stream(1000);
                change(script, second);
            });
            if is_restart(&scene.cycle()) {
                seconds.push(second);
            }
        }
        seconds
    };
    assert_eq!(restarts(|_, _| ()), [12]);
    assert_eq!(restarts(|it, second| it.pg.server = without_stream(1000 + second)), [0; 0]);
    let rejects_wal = |it: &mut TestWorld, _| it.pg.server = without_stream(900);
    assert_eq!(restarts(rejects_wal), [0; 0]);
    let leader_is_down = |it: &mut TestWorld, _| {
        it.source = Err(PgError::failed("source", "refused"));
    };
    assert_eq!(restarts(leader_is_down), [0; 0]);
    let in_standby_cluster = |it: &mut TestWorld, _| {
        let conn_url = Some("postgres://far:5432/postgres".into());
        it.settings.standby_cluster = Some(RemotePrimary { conn_url });
    };
    assert_eq!(restarts(in_standby_cluster), [0; 0]);
    let archive_hangs = |it: &mut TestWorld, second| {
        with_fast_failover(it);
        it.pg.archive_wait_ms = second * 1_000;
    };
    assert_eq!(restarts(archive_hangs), [3]);
}

#[test]
fn a_stream_that_brings_no_wal_is_renewed_and_then_the_server() {
    let remedies = |leaders_end: u64| {
        let (mut scene, mut seen) = (Scenario::replica(), Vec::new());
        for second in 0..40 {
            scene = scene.later(1_000).set(|script| {
                script.pg.server = standby(1000);
                for member in &mut script.view.members {
                    member.data.xlog_location = Some(Lsn(leaders_end));
                }
            });
            let came = scene.cycle();
            if is_restart(&came) || came.line.starts_with("connecting to") {
                seen.push((second, is_restart(&came)));
            }
        }
        seen
    };
    assert_eq!(remedies(2000), [(12, false), (13, true)]);
    assert_eq!(remedies(1000), []);
}

/// Returns the second at which a standby without a stream begins a copy.
fn copies_at(change: fn(&mut TestWorld, u64), state: fn(&mut LoopState)) -> Option<u64> {
    let mut scene = Scenario::replica();
    for second in 0..200 {
        scene = scene.later(1_000).remember(state).set(|script| {
            script.pg.server = without_stream(1000);
            (script.settings.reinitialize_without_wal, script.settings.may_copy_for_rewind) =
                (true, true);
            change(script, second);
        });
        if matches!(scene.cycle().task, Some(Task::Reinitialize { .. })) {
            return Some(second);
        }
    }
    None
}

#[test]
fn a_new_copy_is_the_last_remedy_and_discards_nothing() {
    type Change = fn(&mut TestWorld, u64);
    let rows: [(&str, Change, Option<u64>); 7] = [
        ("nothing else helps", |_, _| (), Some(76)),
        ("forbidden", |it, _| it.settings.reinitialize_without_wal = false, None),
        ("paused", |it, _| it.settings.pause = true, None),
        ("it replays", |it, second| it.pg.server = without_stream(1000 + second), None),
        ("it rejects the leader's WAL", |it, _| it.pg.server = without_stream(900), None),
        ("delayed", |it, _| it.pg.storage.has_apply_delay = true, None),
        ("the leader is out of reach", |it, _| it.source = Err(PgError::failed("a", "b")), None),
    ];
    for (what, change, expected) in rows {
        assert_eq!(copies_at(change, |_| ()), expected, "{what}");
    }
    assert_eq!(copies_at(|_, _| (), |it| it.remedies.has_new_copy = true), None);
}

#[test]
fn a_new_copy_follows_rewinds_that_fail() {
    let has_diverged = |it: &mut LoopState| it.rewind = RewindState::Needed;
    assert_eq!(copies_at(|it, _| it.pg.can_rewind = true, has_diverged), Some(76));
    assert_eq!(copies_at(|it, _| it.pg.can_rewind = false, has_diverged), None);
    let is_forbidden = |it: &mut TestWorld, _| {
        (it.pg.can_rewind, it.settings.may_copy_for_rewind) = (true, false);
    };
    assert_eq!(copies_at(is_forbidden, has_diverged), None);
}

#[test]
fn a_task_ends_when_its_source_leads_no_more() {
    for (kind, source, after_ms, ends) in [
        (TaskKind::Rewind, "b", 0, false),
        (TaskKind::Rewind, "gone", 0, true),
        (TaskKind::Clone, "b", 12_000, false),
        (TaskKind::Clone, "gone", 11_000, false),
        (TaskKind::Clone, "gone", 12_000, true),
    ] {
        let scene = Scenario::replica().set(|script| {
            down(&mut script.pg);
            script.pg.state = State::CreatingReplica;
            let rewind = UnfinishedRewind { source: source.into(), timeline: Timeline(2) };
            script.pg.unfinished_rewind = (kind == TaskKind::Rewind).then_some(rewind);
        });
        let scene = running(scene, kind).remember(|it| it.remedies.source = Some(source.into()));
        let came = scene.later(after_ms).cycle();
        assert_eq!(came.did(Cancel), ends, "{kind:?} from {source} after {after_ms}: {came:?}");
    }
}
