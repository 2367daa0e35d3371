//! The part of a member in a restore of the whole cluster. This member is `a`.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, control, down, member};
use hathi_dcs::{History, MemberName, Role, State, Stored, Version};
use hathi_model::command::{RestartConditions, ScheduledRestart};
use hathi_model::heartbeat::Heartbeat;
use hathi_model::observation::{ControlState, DataDirContent};
use hathi_model::operation::{OperationKind, Operations};
use hathi_model::peers::FailsafeRequest;
use hathi_model::task::{RestoreWork, Task, TaskOutcome};
use serde_json::json;
use std::sync::Arc;

/// Puts the restore `x` of this member's data into the key `operation`.
fn record(world: &mut TestWorld, step: &str, member: &str) {
    let key = if matches!(step, "starting" | "done") { "restored" } else { "restore" };
    let system_id = world.pg.system_id.as_ref().map(|id| id.as_str());
    let record = json!({"id": "x", "step": step, "member": member, "system_id": system_id});
    let value = [(key.to_owned(), record)].into_iter().collect();
    world.view.operation = Some(Stored { value, version: Version(77) });
}

/// A cluster in which every server is down.
fn stopped(step: &str, restoring: &str) -> Scenario {
    Scenario::leaderless().set(|world| {
        down(&mut world.pg);
        record(world, step, restoring);
        world.view.members = vec![member(
            "b",
            &json!({"waits_for": OperationKind::Restore.waits_for()}).to_string(),
        )];
    })
}

/// The order of the stops, and that nothing begins beside a server that may still run.
#[test]
fn the_backup_is_restored_when_every_server_is_down() {
    let running = |world: &mut TestWorld| record(world, "running", "a");
    assert_eq!(Scenario::leader().set(running).cycle().task, Some(Task::StopForRestore));
    assert_eq!(
        Scenario::replica().set(running).cycle().task,
        None,
        "it streams until the leader is down"
    );
    assert_eq!(Scenario::leaderless().set(running).cycle().task, Some(Task::StopForRestore));

    let task = stopped("running", "a").cycle().task;
    assert!(matches!(task, Some(Task::Restore(RestoreWork::Recover { .. }))), "{task:?}");
    let mut beside_another =
        stopped("running", "a").set(|world| world.view.members.push(member("c", "{}")));
    assert_eq!(beside_another.cycle().line, "waiting for c to stop for the restore");

    // A primary in failsafe mode has neither the lock nor a record.
    let mut promised = stopped("running", "a");
    let call = FailsafeRequest {
        name: MemberName::from("c"),
        conn_url: String::new(),
        api_url: String::new(),
        slots: Default::default(),
        ttl: None,
    };
    assert!(promised.promise_guard().accept(call, 30_000, promised.now()).is_ok());
    assert_eq!(promised.cycle().line, "waiting for c to stop for the restore");
}

/// A member without data neither creates a cluster nor restores a backup of its own.
#[test]
fn no_other_member_makes_a_primary_meanwhile() {
    for (step, is_initialized) in [("running", false), ("running", true), ("starting", true)] {
        let mut scene = stopped(step, "b").set(|world| {
            world.pg.data_dir = DataDirContent::Empty;
            world.view.initialize.take_if(|_| !is_initialized);
            (world.settings.may_bootstrap, world.settings.copies_without_leader) = (true, true);
        });
        let came = scene.cycle();
        assert_eq!((came.task, came.line.as_str()), (None, "waiting for b to restore the cluster"));
    }
}

/// The record decides whether a restore that was begun here is kept or undone.
#[test]
fn a_restore_that_was_begun_is_kept_or_undone() {
    let begun = |world: &mut TestWorld| world.pg.storage.restore.begun = Some("x".into());
    let came = stopped("starting", "a").set(begun).cycle();
    assert_eq!(came.task, Some(Task::Restore(RestoreWork::Finish)));
    let came = stopped("running", "a").set(begun).set(|world| world.view.operation = None).cycle();
    assert_eq!(came.task, Some(Task::Restore(RestoreWork::Undo { id: "x".into() })));

    let mut refused =
        stopped("starting", "a").set(|world| world.acquire = Err(super::harness::unreachable()));
    let (outcome, _) = refused.perform(Task::Restore(RestoreWork::Finish));
    assert!(matches!(outcome, TaskOutcome::Failed(why) if why.contains("no answer")));
}

/// The leader `a` was stopped for a restore on `b`, which has now ended in this way.
fn former_leader(end: fn(&mut TestWorld)) -> Scenario {
    let mut scene = stopped("running", "b").set(|world| {
        (world.pg.role, world.pg.state) = (Role::Demoted, State::Stopped);
        world.control = Some(control(ControlState::ShutDown));
    });
    assert_eq!(scene.cycle().line, "waiting for b to restore the cluster");
    scene.set(end)
}

#[test]
fn the_former_leader_starts_in_place_after_an_undo() {
    let ends: [fn(&mut TestWorld); 2] =
        [|world| record(world, "failed", "b"), |world| world.view.operation = None];
    for end in ends {
        let mut scene = former_leader(end);
        let came = scene.cycle();
        assert!(came.did(Acquire) && came.task.is_none(), "{came:?}");
        let leader = Scenario::leader().view().leader;
        let came = scene.set(|world| world.view.leader = leader).cycle();
        assert!(matches!(came.task, Some(Task::StartAsPrimary { .. })), "{came:?}");
    }
    let obstacles: [fn(&mut TestWorld); 3] = [
        |world| world.view.history = History::parse(r#"[[1,1000,"x"]]"#),
        |world| world.control = Some(control(ControlState::ShutDownInRecovery)),
        |world| world.control = Some(control(ControlState::InProduction)),
    ];
    for obstacle in obstacles {
        let came = former_leader(ends[1]).set(obstacle).cycle();
        assert!(!came.did(Acquire), "{came:?}");
    }
}

/// A standby waits for a former leader that comes back, and not for one that is gone.
#[test]
fn the_standbys_wait_for_the_former_leader() {
    const LINE: &str = "waiting for the former leader to return after the restore";
    for (is_gone, answers, later_ms, waits) in [
        (false, false, 5_000, true),
        (true, false, 5_000, false),
        (false, true, 100_000, true),
        (false, false, 100_000, false),
        (false, true, 400_000, false),
    ] {
        let mut scene = stopped("running", "b");
        scene.cycle();
        let (_, standby) = Scenario::replica().facts();
        let mut scene = scene.set(|world| (world.pg, world.view.operation) = (standby, None));
        assert_eq!(scene.cycle().line, LINE);
        let meanwhile = |world: &mut TestWorld| {
            world.view.members.retain(|_| !is_gone);
            for member in &mut world.view.members {
                member.data.api_url = Some("http://b:8008/patroni".into());
            }
            world.settings.primary_start_timeout = 300;
            world.probes.clear();
            world.heartbeats = answers.then(|| ("b", Heartbeat::default())).into_iter().collect();
        };
        let came = scene.later(later_ms).set(meanwhile).cycle();
        assert_eq!(came.line == LINE, waits, "{came:?}");
    }
}

#[test]
fn old_data_neither_lead_nor_follow() {
    let done = |world: &mut TestWorld| record(world, "done", "b");
    for scene in [Scenario::leader(), Scenario::replica(), Scenario::leaderless()] {
        assert_eq!(scene.set(done).cycle().task, Some(Task::StopForRestore));
    }
    let came = stopped("done", "b").cycle();
    assert!(came.task.is_none() && !came.did(Acquire), "{came:?}");
    let came = Scenario::replica().set(done).set(|world| down(&mut world.pg)).cycle();
    assert_eq!(came.task, Some(Task::Restore(RestoreWork::SetAside { id: "x".into() })));

    let not_old: [fn(&mut TestWorld); 4] = [
        |world| world.pg.storage.restore.origin = Some("x".into()),
        |world| world.pg.storage.restore.is_unreadable = true,
        |world| world.view.operation.as_mut().unwrap().value["restored"]["system_id"] = json!("1"),
        |world| world.view.operation.as_mut().unwrap().value["restored"]["id"] = json!("../x"),
    ];
    for change in not_old {
        let came = Scenario::leader().set(done).set(change).cycle();
        assert!(came.task.is_none() && came.line.starts_with("no action"), "{came:?}");
    }
}

#[test]
fn a_restore_knows_the_last_upgrade() {
    let crossing = |world: &mut TestWorld| {
        let own = world.pg.system_id.as_ref().map(|id| id.as_str().to_owned());
        let records = &mut world.view.operation.as_mut().unwrap().value;
        let upgraded = json!({
            "id": "u", "step": "done", "leader": "a", "system_id": own, "to": 17,
            "checks": {"a": {"from": 15}}, "bundle": {"bytes": 1, "sha256": "", "system_id": "8"},
        });
        records.insert("upgraded".to_owned(), upgraded);
        records["restore"]["checks"] =
            json!({"b": {"ready": {"old_data": [], "missing_majors": [15]}}});
        world.pg.storage.restore.begun = Some("x".into());
        world.pg.storage.restore.origin = Some("x".into());
    };
    let mut lacking = stopped("running", "a").set(crossing);
    assert!(!lacking.cycle().did(like!(WriteOperation(_))));
    let line = lacking.cycle().line;
    assert!(line.contains("PostgreSQL 15, whose programs are not found on b"), "{line}");

    // The undo of an upgrade comes first. It waits if the DCS does not show the end of that upgrade.
    for (undone, waits) in [("u", false), ("t", true)] {
        let mut scene = stopped("running", "a").set(|world| {
            world.pg.storage.begun_upgrade = Some("u".into());
            world.view.operation.as_mut().unwrap().value.insert("undone".into(), undone.into());
        });
        if waits {
            assert_eq!(scene.cycle().task, None);
            scene = scene.later(10_000);
        }
        let came = scene.cycle();
        assert!(matches!(came.task, Some(Task::Upgrade { .. })), "{came:?}");
    }
}

/// Makes the data those of the restore `y`, which has followed `x`.
fn restore_again(world: &mut TestWorld) {
    record(world, "done", "a");
    world.view.operation.as_mut().unwrap().value["restored"]["id"] = json!("y");
    world.pg.storage.restore.origin = Some("y".into());
}

/// The copy on the disk corrects a DCS that is empty or has gone back, for new and old data.
#[test]
fn a_dcs_that_has_forgotten_a_restore_is_corrected() {
    let losses: [fn(&mut TestWorld); 3] = [
        |world| world.view.operation = None,
        |world| record(world, "done", "a"),
        |world| record(world, "running", "a"),
    ];
    for lose in losses {
        let mut leader = Scenario::leader().set(restore_again);
        assert!(!leader.cycle().did(like!(WriteOperation(_))));
        let came = leader.set(lose).cycle();
        assert!(
            came.task.is_none()
                && came.did(like!(WriteOperation(json) if json.contains(r#""id":"y""#))),
            "{came:?}"
        );

        let mut old = Scenario::replica().set(|world| {
            restore_again(world);
            world.pg.storage.restore.origin = Some("x".into());
            let copy = Operations::of(&world.view);
            world.pg.storage.operations = Some(Arc::new(copy));
            lose(world);
        });
        assert_eq!(old.cycle().task, Some(Task::StopForRestore));
    }
}

/// No records pass from one cluster to another through a member.
#[test]
fn another_cluster_neither_gets_nor_replaces_the_copy() {
    let keep_copy = |world: &mut TestWorld| {
        down(&mut world.pg);
        restore_again(world);
        world.pg.storage.operations = Some(Arc::new(Operations::of(&world.view)));
        world.view.operation = None;
    };
    // The other cluster is being created, or exists.
    for id in ["", "1234567890123456789"] {
        let mut stray = Scenario::replica()
            .set(keep_copy)
            .set(|world| world.view.initialize = Some(id.to_owned()));
        assert!(!stray.cycle().did(like!(WriteOperation(_))), "{id:?}");
        let kept = stray.set(|world| world.view.initialize = None).cycle();
        assert!(kept.did(like!(WriteOperation(json) if json.contains(r#""id":"y""#))), "{kept:?}");
    }
}

#[test]
fn a_scheduled_restart_outlasts_a_restore() {
    let mut scene = stopped("running", "b").remember(|loop_state| {
        loop_state.scheduled_restart = Some(ScheduledRestart {
            at: "2999-01-01T00:00:00+00:00".parse().unwrap(),
            conditions: RestartConditions::default(),
            request: Default::default(),
            postmaster_start_time: None,
        });
    });
    assert_eq!(scene.cycle().line, "waiting for b to restore the cluster");
    assert!(scene.loop_state.scheduled_restart.is_some());
}
