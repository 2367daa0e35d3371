//! What the HA loop asks of one PostgreSQL server: start, stop, promotion, bootstrap and rewind.

use crate::loop_state::LoopState;
use crate::loop_state::rewind::RewindState;
use crate::shutdown;
use crate::tests::effect::*;
use crate::tests::harness::fail_rewind_round;
use crate::tests::harness::running_task;
use crate::tests::harness::{CycleOutcome, Scenario, control, down};
use futures::channel::oneshot;
use hathi_dcs::{Lsn, Millis, State, Timeline, Version};
use hathi_model::command::{MemberCommand, RestartConditions};
use hathi_model::effects::{StartMode, StopMode};
use hathi_model::event::LoopExit;
use hathi_model::observation::{ControlData, ControlState, DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, ReinitReason, Task, TaskKind, TaskOutcome, TaskReport};
use hathi_model::upstream::{FollowChange, TimelineEnd, Upstream};

fn upstream(name: &str) -> Upstream {
    let conn_url = format!("postgres://{name}:5432/postgres");
    Upstream { name: name.into(), conn_url, remote: false, alias: false, lacks_slot: false }
}

/// Proves INV-23: a server whose data directory vanished can still be written to, through its open files. It
/// is stopped before another member can lead.
#[test]
fn a_server_without_its_data_is_stopped_first() {
    for content in
        [DataDirContent::Empty, DataDirContent::Inaccessible("permission denied".to_owned())]
    {
        let cycle = |scene: Scenario| {
            let content = content.clone();
            { scene.set(move |script| script.pg.data_dir = content) }.cycle()
        };
        let came = cycle(Scenario::leader());
        assert_eq!(came.task, Some(Task::Demote(Demotion::Immediate)), "{came:?}");
        assert!(!came.did(Release) && !came.did(WatchdogOff), "{came:?}");
        let came = cycle(Scenario::replica());
        assert_eq!(came.task, Some(Task::Demote(Demotion::LostLock)), "{came:?}");
    }
}

/// The limit is `primary_start_timeout`, unless the request has one.
#[test]
fn a_start_has_a_time_limit() {
    let seven = |scene: Scenario| scene.set(|script| script.settings.primary_start_timeout = 7);
    let mut crashed = seven(Scenario::crashed_leader());
    let by = crashed.now().plus(7_000);
    assert_eq!(crashed.cycle().task, Some(Task::StartAsPrimary { by }));
    for (timeout, expected) in [(None, 7_000), (Some(3), 3_000)] {
        let conditions = RestartConditions { timeout, ..RestartConditions::default() };
        let command = MemberCommand::Restart(conditions);
        let (came, _) = seven(Scenario::leader()).asked(Some(&command));
        let task = Task::Restart { how: StartMode::AsPrimary, timeout_ms: expected };
        assert_eq!(came.task, Some(task));
    }
}

/// The states in which a crashed primary that owns the leader lock starts in place.
#[test]
fn which_crashed_primaries_start_in_place() {
    let starts = |came: &CycleOutcome| matches!(came.task, Some(Task::StartAsPrimary { .. }));
    for (state, expected) in [
        (ControlState::InProduction, true),
        (ControlState::InCrashRecovery, true),
        (ControlState::ShuttingDown, true),
        (ControlState::ShutDown, true),
        (ControlState::StartingUp, false),
        (ControlState::ShutDownInRecovery, false),
        (ControlState::InArchiveRecovery, false),
        (ControlState::Unknown, false),
    ] {
        let scene = Scenario::crashed_leader().set(|script| script.control = Some(control(state)));
        let came = { scene }.cycle();
        assert_eq!(starts(&came), expected, "{state:?}: {came:?}");
    }
    let scene = Scenario::crashed_leader().set(|script| {
        script.settings.primary_start_timeout = 0;
        script.probes.clear();
    });
    let came = { scene }.cycle();
    assert!(!starts(&came), "no time for a start: {came:?}");
}

/// How each cause stops PostgreSQL, and whether a checkpoint comes before it. (The restart for copied slots
/// is that of `restart_with_slots`.)
#[test]
fn every_cause_has_its_way_to_stop() {
    let source = || upstream("b");
    let restart = || Task::Restart { how: StartMode::AsPrimary, timeout_ms: 1_000 };
    let asked = ReinitReason::Asked { from_leader: false, force: false };
    type NewScenario = fn() -> Scenario;
    let rows: [(&str, NewScenario, Task, (StopMode, bool)); 7] = [
        ("switchover", Scenario::leader, Task::Demote(Demotion::Graceful), (StopMode::Fast, true)),
        (
            "crash with failover",
            Scenario::leader,
            Task::Demote(Demotion::Immediate),
            (StopMode::Immediate, false),
        ),
        (
            "lost lock",
            Scenario::leader,
            Task::Demote(Demotion::LostLock),
            (StopMode::Immediate, false),
        ),
        (
            "DCS outage",
            Scenario::leader,
            Task::Demote(Demotion::Offline { until: Some(Millis(1_020_000)) }),
            (StopMode::Fast, false),
        ),
        ("restart", Scenario::leader, restart(), (StopMode::Fast, true)),
        (
            "rewind",
            Scenario::replica,
            Task::Rewind { source: source(), stop_first: true, delta_copy: false },
            (StopMode::Fast, false),
        ),
        (
            "reinitialize",
            Scenario::replica,
            Task::Reinitialize { source: source(), follow: source(), why: asked },
            (StopMode::Immediate, false),
        ),
    ];
    for (cause, scene, task, expected) in rows {
        let mut scene = scene();
        scene.perform(task);
        assert_eq!(scene.stops(), [expected], "{cause}");
    }
}

/// The running task is cancelled first.
#[test]
fn the_end_of_the_agent() {
    let scene = Scenario::leader();
    let (ports, lease) = (scene.ports(), scene.shared_lease());
    let (ended, task) = oneshot::channel();
    let report = TaskReport { kind: TaskKind::Follow, outcome: TaskOutcome::Done };
    ended.send(report).expect("the task is awaited");
    let mut loop_state = LoopState::default();
    let stop = shutdown::stop(&ports, &lease, &mut loop_state, Some(task));
    assert_eq!(futures::executor::block_on(stop), LoopExit::Stopped);
    assert_eq!(scene.stops(), [(StopMode::Fast, false)]);
    assert!(scene.done().has_in_order(&[like!(Cancel), like!(Stop(Fast, _)), like!(Release)]));
}

/// The pause may have begun or ended since the last cycle.
#[test]
fn the_end_of_the_agent_follows_the_stored_pause() {
    for (is_applied, stored, is_readable, stops) in [
        (false, r#"{"pause":true}"#, true, false),
        (true, r#"{"ttl":30}"#, true, true),
        (true, "{}", true, false),
        (true, r#"{"ttl":30}"#, false, false),
        (false, r#"{"pause":true}"#, false, true),
    ] {
        let scene = Scenario::leader().set(|script| {
            script.settings.pause = is_applied;
            let value: serde_json::Map<_, _> = serde_json::from_str(stored).unwrap();
            script.view.config =
                Some(hathi_dcs::Stored { value: value.into(), version: Version(2) });
            if !is_readable {
                script.load = Err(crate::tests::harness::unreachable());
            }
        });
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        let mut loop_state = LoopState::default();
        futures::executor::block_on(shutdown::stop(&ports, &lease, &mut loop_state, None));
        let done = scene.done();
        assert_eq!(done.has(like!(Stop(..))), stops, "{is_applied} {stored} {is_readable}");
    }
}

/// A new primary makes a checkpoint unless its control file is on the new timeline already, and says so until
/// that is done.
#[test]
fn a_promotion_ends_with_a_checkpoint() {
    for (of_control_file, is_due) in [(1, true), (2, false)] {
        let mut scene = Scenario::leader().set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
            let checkpoint_timeline = Timeline(of_control_file);
            let state = control(ControlState::InProduction);
            script.control = Some(ControlData { checkpoint_timeline, ..state });
        });
        let came = scene.cycle();
        let warning = r#""checkpoint_after_promote":false"#;
        let warns = came.done.publishes(warning);
        assert_eq!((came.fired(Rule::PromotionCheckpoint), warns), (is_due, is_due), "{came:?}");
    }
}

/// What a new cluster needs, with the leader lock last, and nothing of it without a required watchdog.
#[test]
fn a_new_cluster_is_written_to_the_dcs() {
    let new = || {
        Scenario::replica().set(|script| {
            script.view.leader = None;
            script.view.initialize = Some(String::new());
            script.view.initialize_version = Some(Version(3));
        })
    };
    let done = new().run(Task::Bootstrap);
    let id = like!(WriteInitialize("7711467298858918990", _));
    let steps = [like!(PostBootstrap), like!(WatchdogOn), id, like!(WriteConfig), like!(Take)];
    assert!(done.has_in_order(&steps), "{done:?}");
    let mut unwatched = new().set(|script| script.bad_watchdog = Some("no device".to_owned()));
    let (outcome, done) = unwatched.perform(Task::Bootstrap);
    assert!(matches!(outcome, TaskOutcome::Fatal(_)), "{outcome:?}");
    assert!(!done.has(like!(Take | WriteConfig)), "{done:?}");
    let steps = [like!(Stop(Immediate, _)), like!(SetAside), like!(DeleteInitialize)];
    assert!(done.has_in_order(&steps), "{done:?}");
}

/// The leader sees the record of a new member, and makes its slot, before the copy begins.
#[test]
fn a_member_is_known_before_it_is_copied() {
    let task = Task::Clone { source: upstream("c"), follow: upstream("b") };
    let (_, done) = Scenario::replica().perform(task);
    let steps = [
        like!(SetState(State::CreatingReplica)),
        like!(WriteMember(_)),
        like!(CloneFrom("c", _)),
        like!(StartStandby(Some("b"), _)),
    ];
    assert!(done.has_in_order(&steps), "{done:?}");
}

/// Some states lead to a new check, and some mean that pg_rewind ran.
#[test]
fn the_states_of_a_rewind() {
    use RewindState::{Check, Failed, Needed, NotNeeded, OtherHistory, Succeeded, Unchecked};
    for (state, asked, executed) in [
        (Unchecked, Check, false),
        (Check, Check, false),
        (Needed, Needed, false),
        (OtherHistory, Check, false),
        (NotNeeded, Check, false),
        (Succeeded, Check, true),
        (Failed, Check, true),
    ] {
        let mut after = state;
        after.request_check();
        assert_eq!((after, state.was_executed()), (asked, executed), "{state:?}");
    }
}

/// After two rounds of failed rewinds the data is copied again if that is configured, and otherwise the server starts
/// all the same. After a pause the rewind is considered again.
#[test]
fn after_a_failed_rewind() {
    let came = |on_failure: bool, on_divergence: bool, rounds: u32, ago_ms: u64| {
        let scene = Scenario::replica().set(|script| {
            down(&mut script.pg);
            script.pg.state = State::Stopped;
            script.control = Some(control(ControlState::ShutDown));
            script.settings.remove_data_directory_on_rewind_failure = on_failure;
            script.settings.remove_data_directory_on_diverged_timelines = on_divergence;
        });
        let failed_at = scene.now().minus(ago_ms);
        let failed = |loop_state: &mut crate::loop_state::LoopState| {
            loop_state.rewind = RewindState::Failed;
            (0..rounds).for_each(|_| fail_rewind_round(loop_state, failed_at));
        };
        scene.remember(failed).cycle()
    };
    for (on_failure, on_divergence) in [(true, false), (false, true)] {
        let came = came(on_failure, on_divergence, 2, 0);
        let Some(Task::Reinitialize { why, .. }) = &came.task else { panic!("{came:?}") };
        assert_eq!(*why, ReinitReason::RewindFailed);
    }
    for came in [came(false, false, 2, 0), came(true, true, 1, 0)] {
        assert!(matches!(came.task, Some(Task::Follow { restart: false, .. })), "{came:?}");
        assert!(!came.did(AskHistory("b")), "{came:?}");
    }
    assert!(came(false, false, 1, 20_000).did(AskHistory("b")));
}

/// A standby waits for the promotion in the one check of its cycle, and follows only a primary.
#[test]
fn a_standby_follows_in_the_cycle_that_sees_the_promotion() {
    for (state, is_promoted) in [
        (RewindState::Check, true),
        (RewindState::NotNeeded, true),
        (RewindState::Check, false),
        (RewindState::NotNeeded, false),
    ] {
        let scene = Scenario::replica().set(|script| {
            script.follow = FollowChange::Reload;
            script.source.as_mut().expect("a history").in_recovery = !is_promoted;
            if let ServerStatus::Standby(standby) = &mut script.pg.server {
                standby.streaming = false;
            }
        });
        let came = scene.remember(|loop_state| loop_state.rewind = state).cycle();
        let checks = came.done.iter().filter(|it| matches!(it, AskHistory(_))).count();
        assert!(checks == 1 && came.did(AwaitPromotion("b")), "{came:?}");
        assert_eq!(came.did(Follow(Some("b"))), is_promoted, "{came:?}");
    }
    let mut stopped = Scenario::replica().set(|script| {
        down(&mut script.pg);
        script.pg.state = State::Stopped;
        script.control = Some(control(ControlState::ShutDown));
    });
    let came = stopped.cycle();
    assert!(came.did(AskHistory("b")) && !came.did(AwaitPromotion("b")), "it starts: {came:?}");
}

#[test]
fn a_replay_that_passes_the_switch_during_the_wait_has_diverged() {
    let scene = Scenario::replica().set(|script| {
        script.follow = FollowChange::Reload;
        let source = script.source.as_mut().expect("a history");
        let (timeline, switch_lsn) = (Timeline(1), Lsn(1000));
        source.timeline = Timeline(2);
        source.ends = vec![TimelineEnd { timeline, switch_lsn, reason: String::new(), at: None }];
    });
    let mut scene = scene.meanwhile(like!(AwaitPromotion(_)), |script| {
        script.local_end.as_mut().expect("an end").lsn = Lsn(1001);
    });
    let came = scene.cycle();
    assert!(came.reasons.iter().any(|why| why.contains("I replayed past")), "{came:?}");
}

/// Slots are not handled beside a long task, nor while the server starts.
#[test]
fn slots_wait_for_other_work() {
    let leader = || Scenario::leader().set(|script| script.settings.use_slots = true);
    assert!(leader().cycle().did(like!(SetSlots(_))));
    let (name, kind) = ("restart", TaskKind::Restart { primary: true });
    let task = running_task(name, kind, Millis(900_000));
    let mut busy = leader().remember(|loop_state| loop_state.task = Some(task));
    assert!(!busy.cycle().did(like!(SetSlots(_))));
    let mut starting = leader().set(|script| {
        script.pg.state = State::Starting;
        script.pg.server = ServerStatus::Starting;
        script.pg.state_since = script.now;
    });
    assert!(!starting.cycle().did(like!(SetSlots(_))));
}
