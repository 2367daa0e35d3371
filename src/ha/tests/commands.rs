//! Commands of an operator to one member, immediate and scheduled.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{CycleOutcome, ME, Scenario, WALL, control, down, replica_at};
use chrono::{DateTime, FixedOffset};
use hathi_dcs::{
    Failover, History, MemberName, Millis, PendingChange, Role, Stored, Timeline, Version,
};
use hathi_model::command::{CommandReply, MemberCommand};
use hathi_model::command::{RestartConditions, ScheduledRestart};
use hathi_model::effects::StartMode;
use hathi_model::observation::{ControlState, DataDirContent, ServerDetails, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, ReinitReason, Task, TaskKind};
use serde_json::Map;

fn said(status: u16, text: &str) -> Option<CommandReply> {
    Some(CommandReply::Now(hathi_model::command::OperatorReply::new(status, text)))
}

fn at(ms: i64) -> DateTime<FixedOffset> {
    DateTime::from_timestamp_millis(WALL + ms).unwrap().fixed_offset()
}

fn details(started: &str) -> Option<ServerDetails> {
    Some(ServerDetails {
        postmaster_start_time: started.into(),
        server_version: 150_018,
        ..ServerDetails::default()
    })
}

fn restart() -> MemberCommand {
    MemberCommand::Restart(RestartConditions::default())
}

fn reinitialize(force: bool, from_leader: bool) -> MemberCommand {
    MemberCommand::Reinitialize { force, from_leader, full: false }
}

fn busy(scene: Scenario, name: &'static str, kind: TaskKind) -> Scenario {
    scene.remember(|loop_state| {
        loop_state.task = Some(running_task(name, kind, Millis(900_000)));
    })
}

fn restarts_as(came: &CycleOutcome) -> Option<StartMode> {
    match &came.task {
        Some(Task::Restart { how, .. }) => Some(how.clone()),
        _ => None,
    }
}

/// The answer, the task, and the role in which the server starts again.
#[test]
fn a_restart_at_once() {
    let (came, answer) = Scenario::leader().asked(Some(&restart()));
    assert_eq!(
        (restarts_as(&came), answer),
        (Some(StartMode::AsPrimary), Some(CommandReply::WhenDone))
    );
    assert!(came.did(Renew), "not without asking the store once more: {came:?}");

    let mut scene = Scenario::replica();
    let (came, _) = scene.asked(Some(&restart()));
    let Some(StartMode::AsStandby(Some(upstream))) = restarts_as(&came) else { panic!("{came:?}") };
    assert_eq!(upstream.name.as_str(), "b");
    assert!(
        scene.loop_state.recovery.is_start_pending
            && scene.loop_state.recovery.start_timeout_ms == Some(300_000)
    );

    // The member's WAL may not be a part of the leader's. The leader is asked first.
    let unsure = Scenario::replica()
        .set(|script| script.local_end = None)
        .remember(|loop_state| loop_state.rewind = RewindState::Needed)
        .set(|script| script.pg.can_rewind = false);
    let (came, _) = { unsure }.asked(Some(&restart()));
    assert_eq!(restarts_as(&came), Some(StartMode::AsStandby(None)));

    let (came, answer) =
        busy(Scenario::replica(), "bootstrap from leader", TaskKind::Clone).asked(Some(&restart()));
    assert!(came.task.is_none());
    assert_eq!(answer, said(503, "bootstrap from leader already in progress"));

    // Steps that the cycle itself requires go first.
    let lost = Scenario::leader().set(|script| {
        script.renew = Err(hathi_dcs::DcsError::NotOwner { holder: Some("b".into()) });
        script.view.leader = Some(hathi_dcs::Leader { name: "b".into(), version: Version(2) });
    });
    let (came, answer) = { lost }.asked(Some(&restart()));
    assert!(matches!(came.task, Some(Task::Demote(_))), "{came:?}");
    assert_eq!(answer, said(503, "demote already in progress"));

    let silent =
        Scenario::leader().set(|script| script.load = Err(crate::tests::harness::unreachable()));
    let (came, answer) = { silent }.asked(Some(&restart()));
    assert!(came.task.is_none());
    assert_eq!(answer, said(503, "the store does not answer"));
    let dead = Scenario::replica().set(|script| down(&mut script.pg));
    let (_, answer) = { dead }.asked(Some(&restart()));
    assert!(
        matches!(answer, Some(CommandReply::Now(ref answer)) if answer.status == 503),
        "{answer:?}"
    );
}

/// Each filter of the request is applied. An unknown value satisfies none.
#[test]
fn conditions_of_a_restart() {
    let change = PendingChange { old_value: "1".into(), new_value: "2".into() };
    let pending = move |scene: Scenario| {
        scene.set(|script| {
            script.pg.pending_restart.insert("max_connections".into(), change);
        })
    };
    let known = || Scenario::replica().set(|script| script.pg.details = details("then"));
    let conditions = RestartConditions::default;
    for (name, scene, conditions, done) in [
        ("role", known(), RestartConditions { role: Some(Role::Replica), ..conditions() }, true),
        (
            "other role",
            known(),
            RestartConditions { role: Some(Role::Primary), ..conditions() },
            false,
        ),
        ("older", known(), RestartConditions { older_than: Some(160_000), ..conditions() }, true),
        (
            "the same",
            known(),
            RestartConditions { older_than: Some(150_018), ..conditions() },
            false,
        ),
        (
            "unknown version",
            Scenario::replica(),
            RestartConditions { older_than: Some(160_000), ..conditions() },
            false,
        ),
        ("none pending", known(), RestartConditions { pending: true, ..conditions() }, false),
        ("pending", pending(known()), RestartConditions { pending: true, ..conditions() }, true),
    ] {
        let mut scene = scene;
        let (came, answer) = scene.asked(Some(&MemberCommand::Restart(conditions)));
        assert_eq!(came.task.is_some(), done, "{name}");
        if !done {
            let Some(CommandReply::Now(answer)) = answer else { panic!("{name}: {answer:?}") };
            let expected = (503, "restart conditions are not satisfied");
            assert_eq!((answer.status, answer.text.as_str()), expected, "{name}");
            assert_eq!(answer.reasons.len(), 1, "{name}: why");
        }
    }
}

/// Proves INV-19: in a pause an operator may restart a server, or start a stopped one.
#[test]
fn a_restart_in_pause() {
    let paused = |scene: Scenario| scene.set(|script| script.settings.pause = true);
    let (came, _) = paused(Scenario::leader()).asked(Some(&restart()));
    assert_eq!(restarts_as(&came), Some(StartMode::AsPrimary));
    let dead = |scene: Scenario, signal: bool, timeline: u32| {
        paused(scene).set(move |script| {
            down(&mut script.pg);
            script.pg.role = Role::Demoted;
            script.control = Some(control(ControlState::ShutDown));
            script.control.as_mut().unwrap().has_standby_signal = signal;
            script.view.history = History::parse(r#"[[1,1,"r","t","b"]]"#);
            script.control.as_mut().unwrap().checkpoint_timeline = Timeline(timeline);
        })
    };
    let (came, _) = dead(Scenario::leaderless(), false, 2).asked(Some(&restart()));
    assert_eq!(restarts_as(&came), Some(StartMode::AsPrimary), "nobody else leads");
    let (came, answer) = dead(Scenario::leaderless(), false, 1).asked(Some(&restart()));
    assert!(came.task.is_none(), "an old timeline: {answer:?}");
    let (came, answer) = dead(Scenario::replica(), false, 2).asked(Some(&restart()));
    assert!(came.task.is_none(), "b leads: {answer:?}");
    let (came, _) = dead(Scenario::replica(), true, 2).asked(Some(&restart()));
    assert!(matches!(restarts_as(&came), Some(StartMode::AsStandby(Some(_)))));
}

/// Proves INV-21 in pause: another cluster's data, started by hand, is left alone although an operator
/// orders its restart.
#[test]
fn another_clusters_server_is_not_restarted() {
    let foreign = |script: &mut crate::tests::harness::TestWorld| {
        script.settings.pause = true;
        script.pg.system_id = hathi_dcs::SystemId::parse("7711467298858918991");
    };
    for scene in [Scenario::replica(), Scenario::leaderless()] {
        let (came, answer) = scene.set(foreign).asked(Some(&restart()));
        assert!(came.task.is_none() && !came.exit, "{came:?}");
        let Some(CommandReply::Now(answer)) = answer else { panic!("{answer:?}") };
        assert_eq!(answer.status, 503);
        assert_eq!(answer.text, "restart failed");
        assert!(answer.reasons[0].contains("belongs to another cluster"), "{answer:?}");
    }
}

/// Proves INV-20: the leader refuses. A second operation is refused, unless it is forced.
#[test]
fn reinitialize_at_once() {
    let leaderless = Scenario::leaderless().asked(Some(&reinitialize(true, false)));
    assert_eq!(leaderless.1, said(503, "Cluster has no leader, can not reinitialize"));
    for force in [false, true] {
        let (came, answer) = Scenario::leader().asked(Some(&reinitialize(force, false)));
        assert!(came.task.is_none());
        assert_eq!(answer, said(503, "I am the leader, can not reinitialize"));
    }
    let offers = |script: &mut crate::tests::harness::TestWorld| {
        script.view.members[2].data.tags =
            Map::from_iter([("clonefrom".to_owned(), serde_json::Value::Bool(true))]);
    };
    for (from_leader, from) in [(false, "c"), (true, "b")] {
        let (came, answer) =
            Scenario::replica().set(offers).asked(Some(&reinitialize(false, from_leader)));
        assert_eq!(answer, said(200, "reinitialize started"));
        let Some(Task::Reinitialize { source, follow, why }) = came.task else { panic!() };
        assert_eq!((source.name.as_str(), follow.name.as_str()), (from, "b"));
        assert_eq!(why, ReinitReason::Asked { from_leader, force: false });
    }
    for force in [false, true] {
        let mut small =
            Scenario::replica().set(|script| script.lack_of_room = Some("no room".into()));
        let (came, answer) = small.asked(Some(&reinitialize(force, false)));
        assert_eq!(came.task.is_some(), force, "{answer:?}");
    }
    let (came, answer) = busy(Scenario::replica(), "restart", TaskKind::Restart { primary: false })
        .asked(Some(&reinitialize(false, false)));
    assert!(!came.did(Cancel));
    assert_eq!(answer, said(503, "restart already in progress"));
    let mut scene = busy(Scenario::replica(), "running pg_rewind", TaskKind::Rewind);
    let (came, answer) = scene.asked(Some(&reinitialize(true, false)));
    assert!(came.did(Cancel) && came.task.is_none());
    assert_eq!(answer, Some(CommandReply::Again), "it comes again when the task has ended");
    scene.loop_state.task = None;
    assert_eq!(scene.asked(Some(&reinitialize(true, false))).1, said(200, "reinitialize started"));
    // Reinitialising is meant for a server that does not start, and for an empty directory.
    let broken = Scenario::replica().set(|script| down(&mut script.pg));
    assert_eq!(
        { broken }.asked(Some(&reinitialize(false, false))).1.unwrap(),
        said(200, "reinitialize started").unwrap()
    );
    let empty = Scenario::replica().set(|script| script.pg.data_dir = DataDirContent::Empty);
    assert!({ empty }.asked(Some(&reinitialize(false, false))).0.task.is_some());
}

fn planned(ms: i64) -> ScheduledRestart {
    ScheduledRestart {
        at: at(ms),
        conditions: RestartConditions::default(),
        request: serde_json::from_str(r#"{"schedule":"x","timeout":5}"#).unwrap(),
        postmaster_start_time: Some("2026-11-23 20:41:45.026175+00".into()),
    }
}

/// Proves INV-24: it happens at its millisecond, once, and only while there is a leader.
#[test]
fn a_scheduled_restart() {
    let scene = |ms| {
        Scenario::replica()
            .set(|script| script.pg.details = details("2026-11-23 20:41:45.026175+00"))
            .remember(move |loop_state| loop_state.scheduled_restart = Some(planned(ms)))
    };
    let mut early = scene(3_000);
    let came = early.cycle();
    assert!(came.task.is_none() && early.loop_state.scheduled_restart.is_some());
    assert_eq!(came.again_at, Some(Millis(1_003_000)), "it wakes at the moment itself");
    for ms in [0, -15_000] {
        let mut due = scene(ms);
        let came = due.cycle();
        assert!(
            restarts_as(&came).is_some() && came.fired(Rule::ScheduledRestart),
            "{ms}: {came:?}"
        );
        assert_eq!(due.loop_state.scheduled_restart, None, "it is done once");
    }
    let mut stale = scene(-15_001);
    let came = stale.cycle();
    assert!(came.task.is_none() && came.fired(Rule::Schedule));
    assert_eq!(stale.loop_state.scheduled_restart, None);

    let mut restarted = scene(0).set(|script| script.pg.details = details("another"));
    assert!(restarted.cycle().task.is_none());
    assert_eq!(restarted.loop_state.scheduled_restart, None, "somebody was faster");
    let mut unknown = scene(3_000).set(|script| script.pg.details = None);
    unknown.cycle();
    assert!(unknown.loop_state.scheduled_restart.is_some(), "not known is not restarted");

    let mut filtered = scene(0);
    filtered.loop_state.scheduled_restart.as_mut().unwrap().conditions.role = Some(Role::Primary);
    assert!(filtered.cycle().task.is_none() && filtered.loop_state.scheduled_restart.is_none());

    for scene in [
        scene(0).set(|script| script.settings.pause = true),
        scene(0).set(|script| script.view.leader = None),
        busy(scene(0), "restart", TaskKind::Restart { primary: false }),
        scene(0).set(|script| script.load = Err(crate::tests::harness::unreachable())),
    ] {
        let mut scene = scene;
        let came = scene.cycle();
        assert!(restarts_as(&came).is_none(), "{came:?}");
        assert!(scene.loop_state.scheduled_restart.is_some(), "it waits: {came:?}");
    }
    let leader =
        Scenario::leader().remember(|loop_state| loop_state.scheduled_restart = Some(planned(0)));
    assert_eq!(restarts_as(&{ leader }.cycle()), Some(StartMode::AsPrimary));
}

#[test]
fn schedules_come_and_go() {
    let command = |ms| MemberCommand::ScheduleRestart {
        at: at(ms),
        conditions: RestartConditions::default(),
        request: serde_json::from_str(r#"{"restart_pending":true,"schedule":"s"}"#).unwrap(),
    };
    let mut scene = Scenario::replica()
        .set(|script| script.pg.details = details("2026-11-23 20:41:45.026175+00"));
    let (came, answer) = scene.asked(Some(&command(3_600_000)));
    assert_eq!(answer, said(202, "Restart scheduled"));
    let record = r#""scheduled_restart":{"restart_pending":true,"schedule":"s","postmaster_start_time":"2026-11-23 20:41:45.026175+00:00"}"#;
    assert!(came.done.publishes(record), "{:?}", came.done);
    let (_, answer) = scene.asked(Some(&command(7_200_000)));
    assert_eq!(answer, said(409, "Another restart is already scheduled"));
    let (came, answer) = scene.asked(Some(&MemberCommand::CancelRestart));
    assert_eq!(answer, said(200, "scheduled restart deleted"));
    assert!(came.did(like!(WriteMember(_))), "the record says so at once: {:?}", came.done);
    let (_, answer) = scene.asked(Some(&MemberCommand::CancelRestart));
    assert_eq!(answer, said(404, "no restarts are scheduled"));
    let (_, answer) = Scenario::replica()
        .set(|script| script.settings.pause = true)
        .asked(Some(&command(3_600_000)));
    assert_eq!(answer, said(500, "Can't schedule restart in the paused state"));
}

fn switchover(ms: i64) -> Stored<Failover> {
    let value = Failover {
        leader: Some(MemberName::from(ME)),
        candidate: Some(MemberName::from("b")),
        scheduled_at: Some(at(ms)),
        site: None,
    };
    Stored { value, version: Version(7) }
}

/// A scheduled switchover begins at its time, or never.
#[test]
fn a_scheduled_switchover() {
    let scene =
        |ms| Scenario::leader().set(move |script| script.view.failover = Some(switchover(ms)));
    let came = scene(25_000).cycle();
    assert!(came.task.is_none() && !came.did(like!(WriteFailover(_))), "{came:?}");
    assert_eq!(came.again_at, Some(Millis(1_025_000)));
    for ms in [0, -15_000] {
        let came = scene(ms).cycle();
        assert_eq!(came.task, Some(Task::Demote(Demotion::Graceful)), "{ms}");
    }
    let came = scene(-15_001).cycle();
    assert!(came.task.is_none() && came.did(WriteFailover("{}")), "{came:?}");
}

/// In an election, a request outside its window has no effect.
#[test]
fn a_schedule_decides_no_race_outside_its_window() {
    // The request names b, which answers and is healthy. So within the window a leaves the leader lock to b.
    for (ms, races) in [(60_000, true), (0, false), (-15_001, true)] {
        let came = Scenario::leaderless()
            .set(move |script| {
                script.view.failover = Some(switchover(ms));
                script.view.failover.as_mut().unwrap().value.leader = Some("c".into());
                script.probes = [("b", replica_at(1000)), ("c", replica_at(900))].into();
            })
            .cycle();
        assert_eq!(came.did(Acquire), races, "{ms}: {came:?}");
    }
}

#[test]
fn a_start_has_the_limit_of_its_restart() {
    let starting = |scene: Scenario, own: Option<u64>| {
        scene
            .set(|script| {
                script.pg.server = ServerStatus::Starting;
                script.pg.state = hathi_dcs::State::Starting;
                script.pg.state_since = Millis(990_000);
            })
            .remember(move |loop_state| loop_state.recovery.start_timeout_ms = own)
    };
    for (own, demotes) in [(None, false), (Some(5_000), true), (Some(20_000), false)] {
        let came = starting(Scenario::leader(), own).cycle();
        let demoted = came.task == Some(Task::Demote(Demotion::Immediate));
        assert_eq!(demoted, demotes, "{own:?}: {came:?}");
        assert!(came.again_at.is_some(), "nothing tells when it is ready: it is looked at");
    }
    let alone =
        starting(Scenario::leader(), Some(5_000)).set(|script| script.probes.clear()).cycle();
    assert!(alone.task.is_none(), "nobody to fail over to: {alone:?}");
    let mut ready = Scenario::leader()
        .remember(|loop_state| loop_state.recovery.start_timeout_ms = Some(5_000));
    ready.cycle();
    assert_eq!(ready.loop_state.recovery.start_timeout_ms, None, "the limit ends with the start");

    let lost = starting(Scenario::leader(), None).set(|script| {
        script.view.leader = Some(hathi_dcs::Leader { name: "b".into(), version: Version(2) });
        script.renew = Err(hathi_dcs::DcsError::NotOwner { holder: Some("b".into()) });
    });
    assert_eq!({ lost }.cycle().task, Some(Task::Demote(Demotion::LostLock)));
    // The lease ended unnoticed. A server that is starting as a primary is as dangerous as a running one.
    let other = starting(Scenario::replica(), None).set(|script| script.pg.is_primary = true);
    assert_eq!({ other }.cycle().task, Some(Task::Demote(Demotion::LostLock)));
    let standby = starting(Scenario::replica(), None).cycle();
    assert!(standby.task.is_none() && standby.line.contains("starting as a secondary"));
}
