//! A winner that is not promoted, a standby that does not stream, and a rewind without its source.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, running_task};
use crate::tests::synchronous::recorded;
use hathi_dcs::{Lsn, Role, Timeline};
use hathi_model::observation::{ServerStatus, StandbyStatus, UnfinishedRewind};
use hathi_model::settings::{FastFailoverMode, RemotePrimary, SynchronousMode};
use hathi_model::task::{Task, TaskKind};

fn with_fast_failover(script: &mut TestWorld) {
    script.settings.fast_failover = FastFailoverMode::On;
    script.settings.synchronous.mode = SynchronousMode::Quorum;
}

fn without_stream(replayed: u64) -> ServerStatus {
    let (received, replayed) = (Some(Lsn(1000)), Some(Lsn(replayed)));
    ServerStatus::Standby(StandbyStatus { received, replayed, ..StandbyStatus::default() })
}

fn running(scene: Scenario, kind: TaskKind) -> Scenario {
    let since = scene.now();
    scene.remember(|state| state.task = Some(running_task("a task", kind, since)))
}

#[test]
fn a_promotion_ends_after_three_seconds_without_progress() {
    type Change = fn(&mut TestWorld);
    let rows: [(&str, Change, u64, bool); 7] = [
        ("too early", |_| (), 2_900, false),
        ("overdue", |_| (), 3_000, true),
        ("pre_promote runs", |it| it.pg.role = Role::Replica, 3_000, false),
        ("the user's limit", |it| it.settings.has_start_timeout = true, 3_000, false),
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
            if matches!(scene.cycle().task, Some(Task::Follow { restart: true, .. })) {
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
        it.source = Err(hathi_model::effects::PgError::failed("source", "refused"));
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
fn a_rewind_ends_when_its_source_leads_no_more() {
    for (source, ends) in [("b", false), ("c", true)] {
        let scene = Scenario::replica().set(|script| {
            down(&mut script.pg);
            let (source, timeline) = (source.into(), Timeline(2));
            script.pg.unfinished_rewind = Some(UnfinishedRewind { source, timeline });
        });
        let came = running(scene, TaskKind::Rewind).cycle();
        assert_eq!(came.did(Cancel), ends, "{came:?}");
    }
}
