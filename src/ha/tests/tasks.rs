//! Cycles while a task runs, and the steps of each task.

use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{Scenario, control, down, replica_at};
use hathi_dcs::{DcsError, Leader, Lsn, Millis, Role, State, Timeline, Version};
use hathi_model::effects::{CloneMethod, PgError, StartMode, StartOutcome, StopProgress};
use hathi_model::observation::{ControlState, UnfinishedRewind};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, ReinitReason, Task, TaskKind, TaskOutcome};
use hathi_model::upstream::Upstream;

fn during(scene: Scenario, kind: TaskKind, name: &'static str) -> Scenario {
    scene.remember(|loop_state| {
        loop_state.task = Some(running_task(name, kind, Millis(900_000)));
    })
}

fn lost(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
        script.renew = Err(DcsError::NotOwner { holder: Some("b".into()) });
    })
}

/// Proves INV-18: a promotion is cancelled, and a primary that restarts is cancelled and stopped, once.
/// Other tasks continue.
#[test]
fn the_lock_is_lost_while_a_task_runs() {
    for (kind, cancelled, stopped) in [
        (TaskKind::Bootstrap, false, false),
        (TaskKind::Clone, false, false),
        (TaskKind::Follow, false, false),
        (TaskKind::Demote, false, false),
        (TaskKind::Rewind, false, false),
        (TaskKind::SingleUser, false, false),
        (TaskKind::Restart { primary: false }, false, false),
        (TaskKind::Promote, true, false),
        (TaskKind::StartAsPrimary, true, true),
        (TaskKind::Restart { primary: true }, true, true),
    ] {
        let came = during(Scenario::leader(), kind, "x").cycle();
        assert!(!came.did(Cancel) && !came.did(like!(Stop(..))) && came.task.is_none(), "{kind:?}");
        assert_eq!(came.line, "x in progress");
        let mut scene = lost(during(Scenario::leader(), kind, "x"));
        let came = scene.cycle();
        assert_eq!(came.did(Cancel), cancelled, "{kind:?}: {came:?}");
        assert_eq!(came.did(like!(Stop(Immediate, _))), stopped, "{kind:?}: {came:?}");
        assert!(came.task.is_none(), "one task at a time");
        let again = scene.cycle();
        assert!(!again.did(Cancel) && !again.did(like!(Stop(..))), "its end is awaited: {again:?}");
    }
}

#[test]
fn a_crash_recovery_that_takes_too_long() {
    let scene = |since: u64| {
        Scenario::crashed_leader().remember(move |loop_state| {
            let (name, kind) = ("doing crash recovery in a single user mode", TaskKind::SingleUser);
            loop_state.task = Some(running_task(name, kind, Millis(since)));
        })
    };
    let came = scene(900_000).cycle();
    assert!(!came.did(Cancel), "{came:?}");
    assert_eq!(came.again_at, Some(Millis(1_200_000)), "it wakes when the time is up");
    let came = scene(700_000).set(|script| script.probes.clear()).cycle();
    assert!(!came.did(Cancel), "nobody can take over: {came:?}");
    let mut late = scene(700_000);
    let came = late.cycle();
    assert!(
        came.did(Cancel) && came.fired(Rule::RecoveryTimedOut) && !came.did(Release),
        "{came:?}"
    );
    // The leader lock is released when the child process is gone, not before. (INV-23)
    late.loop_state.task = None;
    let came = late.cycle();
    assert!(came.did(Release) && came.task.is_none(), "{came:?}");
}

fn standby_of_b() -> StartMode {
    let conn_url = "postgres://b:5432/postgres".into();
    StartMode::AsStandby(Some(Upstream {
        name: "b".into(),
        conn_url,
        remote: false,
        alias: false,
        lacks_slot: false,
    }))
}

/// Proves INV-19: no restart starts a primary after the end of the lease.
#[test]
fn what_a_restart_does() {
    let task = |how| Task::Restart { how, timeout_ms: 7_000 };
    let (outcome, done) = Scenario::replica().perform(task(standby_of_b()));
    assert_eq!(outcome, TaskOutcome::Done);
    assert_eq!(
        done,
        [SetState(State::Restarting), Stop(Fast, None), StartStandby(Some("b"), 7_000)]
    );
    let (outcome, done) = Scenario::leader().perform(task(StartMode::AsPrimary));
    assert_eq!(outcome, TaskOutcome::Done);
    assert_eq!(done.last(), Some(&StartPrimary(7_000)));
    let (outcome, done) = Scenario::leader().later(29_000).perform(task(StartMode::AsPrimary));
    assert!(matches!(outcome, TaskOutcome::Failed(_)), "{outcome:?}");
    assert!(!done.has(ANY_START), "{done:?}");
    let slow = Scenario::replica().set(|script| script.start = Ok(StartOutcome::StillStarting));
    assert_eq!({ slow }.perform(task(standby_of_b())).0, TaskOutcome::StillStarting);
    let broken = || PgError::Failed { what: "start", why: "no space".into() };
    let failing = Scenario::replica().set(|script| script.start = Err(broken()));
    let (outcome, done) = { failing }.perform(task(standby_of_b()));
    assert!(matches!(outcome, TaskOutcome::Failed(_)));
    assert_eq!(done.last(), Some(&SetState(State::RestartFailed)));
    let stuck =
        Scenario::replica().set(|script| script.stop = vec![StopProgress::Failed("no".into())]);
    let (outcome, done) = { stuck }.perform(task(standby_of_b()));
    assert!(matches!(outcome, TaskOutcome::Failed(_)));
    assert!(!done.has(ANY_START), "it still runs: {done:?}");
}

/// It stops the server immediately, copies, and starts.
#[test]
fn what_reinitialize_does() {
    let upstream = |name: &str| Upstream {
        name: name.into(),
        conn_url: "x".into(),
        remote: false,
        alias: false,
        lacks_slot: false,
    };
    for (why, expected) in [
        (
            ReinitReason::Asked { from_leader: false, force: false },
            &[Stop(Immediate, Some(10_000)), CloneFrom("c", CloneMethod::ConfiguredMethods)][..],
        ),
        (
            ReinitReason::Asked { from_leader: true, force: false },
            &[Stop(Immediate, Some(10_000)), CloneFrom("c", CloneMethod::BaseBackup)],
        ),
        (
            ReinitReason::Diverged,
            &[Stop(Immediate, Some(10_000)), CloneFrom("c", CloneMethod::FromScratch)],
        ),
    ] {
        let task = Task::Reinitialize { source: upstream("c"), follow: upstream("b"), why };
        let (outcome, done) = Scenario::replica().perform(task);
        assert_eq!(outcome, TaskOutcome::Done);
        let steps = done.only(like!(Stop(..) | CloneFrom(..) | RemoveData));
        assert_eq!(steps, expected, "{why:?}");
        assert!(matches!(done.last(), Some(StartStandby(Some("b"), _))), "{done:?}");
    }
}

#[test]
fn without_room_data_are_removed_only_with_consent_and_a_proved_source() {
    let source = Upstream {
        name: "b".into(),
        conn_url: "x".into(),
        remote: false,
        alias: false,
        lacks_slot: false,
    };
    let asked = |force| ReinitReason::Asked { from_leader: false, force };
    for (why, has_key, is_sound, removes) in [
        (asked(false), true, true, false),
        (asked(true), false, true, true),
        (asked(true), false, false, false),
        (ReinitReason::RewindFailed, false, true, false),
        (ReinitReason::RewindFailed, true, true, true),
        (ReinitReason::RewindFailed, true, false, false),
        (ReinitReason::Diverged, true, true, false),
        (ReinitReason::WalIsGone, true, true, false),
    ] {
        let task = Task::Reinitialize { source: source.clone(), follow: source.clone(), why };
        let (outcome, done) = Scenario::replica()
            .set(|script| {
                script.lack_of_room = Some("the disk is small".into());
                script.settings.remove_data_directory_on_rewind_failure = has_key;
                if !is_sound {
                    script.source_proof = Err(PgError::failed("pg_basebackup", "a damaged page"));
                }
            })
            .perform(task);
        let steps = done.only(like!(Stop(..) | RemoveData));
        let expected: &[_] =
            if removes { &[Stop(Immediate, Some(10_000)), RemoveData] } else { &[] };
        assert_eq!(steps, expected, "{why:?}");
        assert_eq!(matches!(outcome, TaskOutcome::DataKept(_)), !removes, "{why:?}: {outcome:?}");
    }
}

/// No server can use such data, so they need no consent. They still stay unless the source is proved.
#[test]
fn half_rewound_and_unused_data_make_room_without_consent() {
    let source = Upstream {
        name: "b".into(),
        conn_url: "x".into(),
        remote: false,
        alias: false,
        lacks_slot: false,
    };
    for (is_half_rewound, is_unused, is_sound, removes) in [
        (false, false, true, false),
        (true, false, true, true),
        (false, true, true, true),
        (true, false, false, false),
        (false, true, false, false),
    ] {
        let why = if is_unused { ReinitReason::Diverged } else { ReinitReason::RewindFailed };
        let task = Task::Reinitialize { source: source.clone(), follow: source.clone(), why };
        let (outcome, done) = Scenario::replica()
            .set(|script| {
                script.lack_of_room = Some("the disk is small".into());
                script.pg.is_unused_copy = is_unused;
                script.pg.unfinished_rewind = is_half_rewound
                    .then(|| UnfinishedRewind { source: "b".into(), timeline: Timeline(2) });
                if !is_sound {
                    script.source_proof = Err(PgError::failed("pg_basebackup", "a damaged page"));
                }
            })
            .perform(task);
        let case = (is_half_rewound, is_unused, is_sound);
        let expected: &[_] =
            if removes { &[RemoveData, CloneFrom("b", CloneMethod::FromScratch)] } else { &[] };
        assert_eq!(done.only(like!(RemoveData | CloneFrom(..))), expected, "{case:?}");
        assert_eq!(matches!(outcome, TaskOutcome::DataKept(_)), !removes, "{case:?}: {outcome:?}");
    }
}

/// Nothing is promoted after a refusal, or after the end of the lease.
#[test]
fn what_a_promotion_does() {
    let (outcome, done) = Scenario::leader().perform(Task::Promote);
    assert_eq!((outcome, done), (TaskOutcome::Done, vec![PrePromote, Promote, ShowServer]));
    let refuses = || PgError::Failed { what: "pre_promote", why: "exit status 1".into() };
    let (outcome, done) =
        Scenario::leader().set(|script| script.pre_promote = Err(refuses())).perform(Task::Promote);
    assert!(matches!(outcome, TaskOutcome::PromotionRefused(_)), "{outcome:?}");
    assert_eq!(done, [PrePromote]);
    let (outcome, done) = Scenario::leader().later(29_000).perform(Task::Promote);
    assert!(matches!(outcome, TaskOutcome::Failed(_)) && done == [PrePromote], "{done:?}");
}

/// Proves INV-23: the guard is turned off only when no client is left, and an early release announces the position.
#[test]
fn what_a_demotion_does() {
    let steps = |done: &[Effect]| {
        done.only(like!(
            Stop(..)
                | Release
                | DisarmFence
                | StartPrimary(_)
                | StartStandby(..)
                | SetRole(_)
                | ReportRoleChange
                | ReportDemotion
        ))
    };
    let demoted = SetRole(Role::Demoted);
    let shut_down = || StopProgress::ShutDown { checkpoint: Lsn(1000), previous: Lsn(990) };
    // Another member has the shutdown checkpoint, so the lock is released while the archiver still works.
    let early = Scenario::leader().set(|script| {
        script.stop = vec![StopProgress::SafePoint, shut_down(), StopProgress::Stopped]
    });
    let (outcome, done) = { early }.perform(Task::Demote(Demotion::Graceful));
    assert_eq!(outcome, TaskOutcome::Done);
    assert_eq!(steps(&done), [Stop(Fast, None), demoted, Release, demoted]);
    // The checkpoint may still be on its way to the members when it is written. They are asked again while
    // the archiver hangs. Another member leads from then on, so the scripts run before the server is gone.
    let hanging = Scenario::leader().set(|script| {
        script.probes = [("b", replica_at(999))].into();
        script.stop = vec![shut_down(), StopProgress::Stopped];
        script.stop_hangs = true;
        script.sleeps = Some(|script| {
            script.stop_hangs = !script.done.has(Release);
            script.probes.insert("b", replica_at(1000));
        });
    });
    let (outcome, done) = { hanging }.perform(Task::Demote(Demotion::Graceful));
    assert_eq!(outcome, TaskOutcome::Done);
    let expected = [Stop(Fast, None), demoted, Release, ReportDemotion];
    assert_eq!(steps(&done)[..4], expected, "{done:?}");
    // No other member has it, so the lock stays until the server is gone.
    let late = Scenario::leader().set(|script| {
        script.probes.clear();
        script.stop = vec![shut_down(), StopProgress::Failed("it hangs".into())];
    });
    let (outcome, done) = { late }.perform(Task::Demote(Demotion::Graceful));
    assert!(matches!(outcome, TaskOutcome::Failed(_)));
    assert!(!done.has(Release), "{done:?}");

    let (_, done) = Scenario::leader().perform(Task::Demote(Demotion::Immediate));
    assert_eq!(steps(&done), [Stop(Immediate, None), demoted, DisarmFence, Release]);
    let (_, done) = Scenario::leader().perform(Task::Demote(Demotion::LostLock));
    assert_eq!(steps(&done), [Stop(Immediate, None), demoted, DisarmFence]);
    let offline = Task::Demote(Demotion::Offline { until: Some(Millis(1_020_000)) });
    let (_, done) = Scenario::leader().perform(offline);
    let done = steps(&done);
    // 20 s of the lease are left. The stop turns immediate a twelfth of the ttl before the end of the lease.
    assert_eq!(done[..3], [Stop(Fast, Some(17_500)), demoted, DisarmFence]);
    assert!(matches!(done.last(), Some(StartStandby(None, _))), "{done:?}");
}

/// The `initialize` key is deleted last, after PostgreSQL and its directory.
#[test]
fn what_a_cancelled_bootstrap_does() {
    let scene = Scenario::replica().set(|script| {
        down(&mut script.pg);
        script.broken_fence = Some("no guard".into());
        script.view.initialize = Some(String::new());
        script.control = Some(control(ControlState::ShutDown));
    });
    let (outcome, done) = { scene }.perform(Task::Bootstrap);
    assert!(matches!(outcome, TaskOutcome::Fatal(_)), "{outcome:?}");
    let steps = [like!(Stop(Immediate, _)), like!(SetAside), like!(DeleteInitialize)];
    assert!(done.has_in_order(&steps) && !done.has(Take), "{done:?}");
}
