//! The part of a member in a restore of the whole cluster. This member is `a`.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, member};
use hathi_dcs::{MemberName, Stored, Version};
use hathi_model::observation::DataDirContent;
use hathi_model::peers::FailsafeRequest;
use hathi_model::restore::{RestoreTarget, RestoreWork, WAITS_FOR_RESTORE};
use hathi_model::task::{Task, TaskOutcome};
use serde_json::json;

/// Puts the restore `x` of this member's data into `/config`.
fn record(world: &mut TestWorld, step: &str, member: &str) {
    let key = if matches!(step, "starting" | "done") { "restored" } else { "restore" };
    let system_id = world.pg.system_id.as_ref().map(|id| id.as_str());
    let record = json!({"id": "x", "step": step, "member": member, "system_id": system_id});
    let value = [(key.to_owned(), record)].into_iter().collect();
    world.view.config = Some(Stored { value, version: Version(77) });
}

/// A cluster in which every server is down.
fn stopped(step: &str, restoring: &str) -> Scenario {
    Scenario::leaderless().set(|world| {
        down(&mut world.pg);
        record(world, step, restoring);
        world.view.members =
            vec![member("b", &json!({"waits_for": WAITS_FOR_RESTORE}).to_string())];
    })
}

/// Proves HA-396: the order of the stops, and that nothing begins beside a server that may still run.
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

    let recover = RestoreWork::Recover { id: "x".into(), target: RestoreTarget::default() };
    assert_eq!(stopped("running", "a").cycle().task, Some(Task::Restore(recover)));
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

/// Proves HA-396 and HA-397: a member without data neither creates a cluster nor restores a backup of its own.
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

/// Proves HA-397 and HA-398: the record decides whether a restore that was begun here is kept or undone.
#[test]
fn a_restore_that_was_begun_is_kept_or_undone() {
    let begun = |world: &mut TestWorld| world.pg.storage.restore.begun = Some("x".into());
    let came = stopped("starting", "a").set(begun).cycle();
    assert_eq!(came.task, Some(Task::Restore(RestoreWork::Finish)));
    let came = stopped("running", "a").set(begun).set(|world| world.view.config = None).cycle();
    assert_eq!(came.task, Some(Task::Restore(RestoreWork::Undo { id: "x".into() })));

    let mut refused =
        stopped("starting", "a").set(|world| world.acquire = Err(super::harness::unreachable()));
    let (outcome, _) = refused.perform(Task::Restore(RestoreWork::Finish));
    assert!(matches!(outcome, TaskOutcome::Failed(why) if why.contains("no answer")));
}

/// Proves HA-399 and CFG-546.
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
        |world| world.pg.storage.restore.is_unread = true,
        |world| world.view.config.as_mut().unwrap().value["restored"]["system_id"] = json!("1"),
        |world| world.view.config.as_mut().unwrap().value["restored"]["id"] = json!("../x"),
    ];
    for change in not_old {
        let came = Scenario::leader().set(done).set(change).cycle();
        assert!(came.task.is_none() && came.line.starts_with("no action"), "{came:?}");
    }
}
