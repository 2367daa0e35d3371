//! Declared logical slots that are lost, or that a candidate lacks.

use crate::switchover::failover_slots::report_missing_slots;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld};
use hathi_dcs::{Failover, Lsn, Role, Stored, Timeline, Version};
use hathi_model::observation::{ConsumerPosition, ServerStatus};
use hathi_model::operation::Operations;
use hathi_model::problem::ProblemKind;
use hathi_model::rule::Rule;
use hathi_model::settings::{PermanentSlot, RemotePrimary};
use hathi_model::slots::{LogicalSlot, Slot};
use hathi_model::task::{Demotion, Task};
use serde_json::json;
use std::sync::Arc;

fn cdc() -> Slot {
    let logical = LogicalSlot {
        database: "app".into(),
        plugin: "pgoutput".into(),
        confirmed: Some(Lsn(900)),
        safe_with: Some("b".into()),
    };
    let restart_lsn = Some(Lsn(900));
    Slot { name: "cdc".into(), restart_lsn, logical: Some(logical), ..Slot::default() }
}

/// The logical slot cdc is declared, and has this condition in the DCS. The server has `slot`.
fn declared(scene: Scenario, condition: Option<&str>, slot: Option<Slot>) -> Scenario {
    scene.set(|script| {
        let entry = json!({"database": "app", "plugin": "pgoutput"});
        script.settings.slots =
            [("cdc".to_owned(), PermanentSlot::parse("cdc", &entry).unwrap())].into();
        script.settings.use_slots = true;
        script.pg.slots = slot.into_iter().collect();
        script.view.operation = condition.map(|condition| {
            let value = json!({"logical_slots": {"cdc": condition}});
            Stored { value: value.as_object().cloned().unwrap(), version: Version(1) }
        });
    })
}

/// The leader b is a primary, and has the slot.
fn publish(script: &mut TestWorld) {
    script.view.status.slots = [("cdc".to_owned(), Lsn(900))].into();
    script.view.members[1].data.role = Some(Role::Primary);
}

fn creates(came: &CycleOutcome) -> bool {
    came.did(KeepLogical("cdc", "app", None))
}

fn records(came: &CycleOutcome, condition: &str) -> bool {
    let entry = format!(r#""cdc":"{condition}""#);
    came.done.iter().any(|it| matches!(it, WriteOperation(json) if json.contains(&entry)))
}

fn problem(scene: &Scenario) -> Option<ProblemKind> {
    scene.loop_state.slot_maintenance.missing.problem().map(|problem| problem.kind)
}

/// What the leader does, records and reports.
#[test]
fn a_lost_slot_waits_for_the_operator() {
    let invalid = || Some(Slot { lost: true, ..cdc() });
    // The condition and the slot before; whether it is created, dropped and reported; the new condition.
    for (condition, slot, expected, written) in [
        (None, None, [true, false, false], None),
        (None, Some(cdc()), [false, false, false], Some("kept")),
        (Some("kept"), Some(cdc()), [false, false, false], None),
        (Some("kept"), None, [false, false, true], Some("lost")),
        (Some("kept"), invalid(), [false, false, true], Some("lost")),
        (Some("lost"), Some(cdc()), [false, false, true], None),
        (Some("a word of a later version"), None, [false, false, true], None),
        (Some("outdated"), Some(Slot { active: true, ..cdc() }), [false, true, true], None),
        (Some("accepted"), None, [true, false, false], None),
        (Some("accepted"), invalid(), [true, false, false], None),
        (Some("accepted"), Some(cdc()), [false, false, false], Some("kept")),
    ] {
        let mut scene = declared(Scenario::leader(), condition, slot);
        let came = scene.cycle();
        let is_reported = problem(&scene) == Some(ProblemKind::SlotLost);
        let done = [creates(&came), came.did(DropSlot("cdc")), is_reported];
        assert_eq!(done, expected, "{condition:?}: {came:?}");
        match written {
            Some(written) => assert!(records(&came, written), "{condition:?}: {came:?}"),
            None => assert!(!came.did(like!(WriteOperation(_))), "{condition:?}: {came:?}"),
        }
    }
    let mut scene = declared(Scenario::leader(), Some("lost"), None);
    scene.cycle();
    let mut scene = scene.set(|script| script.settings.slots.clear());
    let came = scene.cycle();
    assert!(came.did(like!(WriteOperation(json) if !json.contains("cdc"))), "{came:?}");
    assert_eq!(problem(&scene), None, "it is not declared any more");
}

/// The harness begins the timeline 2 at the position 100.
#[test]
fn a_consumer_that_is_ahead_loses_its_slot() {
    let at = |requested: Option<u64>| {
        move |script: &mut TestWorld| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
            let position = ConsumerPosition { confirmed: Lsn(90), requested: requested.map(Lsn) };
            script.pg.replication.consumers = [("cdc".to_owned(), position)].into();
        }
    };
    for (requested, is_lost) in [(100, false), (101, true)] {
        let mut scene = declared(Scenario::leader(), Some("kept"), Some(cdc())).set(at(None));
        assert!(!records(&scene.cycle(), "lost"));
        let mut scene = scene.set(at(Some(requested)));
        let came = scene.cycle();
        assert_eq!(
            [records(&came, "lost"), came.fired(Rule::ConsumerIsAhead)],
            [is_lost; 2],
            "{came:?}"
        );
        let mut scene = declared(scene, Some("accepted"), Some(cdc()));
        assert!(records(&scene.cycle(), "kept"), "the operator's word ends the loss");
        let came = declared(scene, Some("kept"), Some(cdc())).cycle();
        assert!(!records(&came, "lost"), "{came:?}");
    }
}

#[test]
fn a_slot_without_a_position_is_neither_published_nor_copied() {
    let logical = cdc().logical.map(|it| LogicalSlot { confirmed: None, ..it });
    let begun = Slot { active: true, logical, ..cdc() };
    let mut scene = declared(Scenario::leader(), None, Some(begun));
    let came = scene.cycle();
    assert!(!came.done.status_record().unwrap().contains("cdc"), "{came:?}");
    assert!(!came.did(like!(WriteOperation(_))) && problem(&scene).is_none(), "{came:?}");
    let mut scene = scene.later(60_000);
    scene.hold_lease();
    scene.cycle();
    assert_eq!(problem(&scene), Some(ProblemKind::SlotCreation));

    for (position, copies) in [(0, false), (900, true)] {
        let scene = declared(Scenario::replica(), None, None).set(publish);
        let mut scene = scene
            .set(|script| script.view.status.slots = [("cdc".to_owned(), Lsn(position))].into());
        scene.cycle();
        assert_eq!(scene.loop_state.slot_maintenance.announces_copy, copies, "{position}");
    }
}

#[test]
fn a_declared_slot_is_a_failover_slot() {
    let copy = Slot { waits_for_standbys: true, ..cdc() };
    let mut scene = declared(Scenario::replica(), Some("kept"), Some(copy)).set(publish);
    assert!(!scene.cycle().did(DropSlot("cdc")));
    let mut scene = scene.set(|script| {
        script.settings.slots.clear();
        script.pg.slots = vec![Slot { unsynced: true, ..cdc() }];
    });
    assert!(scene.cycle().did(DropSlot("cdc")));

    let scene = declared(Scenario::leader(), None, None);
    let ((settings, pg), mut view) = (scene.facts(), scene.view());
    for has_patroni in [true, false] {
        view.members.truncate(usize::from(has_patroni));
        view.members.iter_mut().for_each(|member| member.data.agent = None);
        let (state, now) = (&mut Default::default(), hathi_dcs::Millis(0));
        let plan = crate::rules::slots::plan(&settings, &view, &pg, state, true, true, now);
        assert_eq!(plan.slots.logical["cdc"].failover, !has_patroni);
    }
}

#[test]
fn no_slot_is_created_without_the_dcs() {
    let mut scene = declared(super::failsafe::cut_off(12_000), None, None);
    let came = scene.cycle();
    assert!(came.fired(Rule::FailsafeAccepted) && !creates(&came), "{came:?}");
}

/// After a conflict the change is made again, on the records of the other writer.
#[test]
fn a_write_of_the_key_is_repeated_after_a_conflict() {
    let other = json!({"removed_members": {"gone": {"at": ""}}});
    let other = Stored { value: other.as_object().cloned().unwrap(), version: Version(5) };
    let mut scene = declared(Scenario::leader(), None, Some(cdc()))
        .set(|script| script.operation_of_another = Some(other));
    let came = scene.cycle();
    let has_both =
        came.did(like!(WriteOperation(json) if json.contains("gone") && json.contains("kept")));
    assert!(has_both, "{came:?}");
}

#[test]
fn a_loss_is_known_without_a_recorded_condition() {
    let came = declared(Scenario::leader(), None, None).set(publish).cycle();
    assert!(!creates(&came) && records(&came, "lost"), "Patroni has led: {came:?}");
    assert!(came.done.status_record().unwrap().contains(r#""cdc":900"#), "{came:?}");

    let mut scene = declared(Scenario::leader(), Some("kept"), None).set(|script| {
        script.pg.storage.operations = Some(Arc::new(Operations::of(&script.view)));
        script.view.operation = None;
    });
    let came = scene.cycle();
    assert!(!creates(&came) && records(&came, "lost"), "the DCS has lost the key: {came:?}");

    let scene = declared(Scenario::replica(), None, None);
    let (mut settings, pg) = scene.facts();
    settings.standby_cluster = Some(RemotePrimary { conn_url: None });
    assert!(crate::rules::slot_loss::judge(&settings, &scene.view(), &pg).contains_key("cdc"));
}

/// No tag costs the last copy of a slot.
#[test]
fn a_tag_drops_no_slot() {
    let nofailover: fn(&mut TestWorld) = |script| script.settings.nofailover = true;
    let nostream: fn(&mut TestWorld) = |script| script.settings.nostream = true;
    let drops = |scene: Scenario, tag: fn(&mut TestWorld)| {
        let mut scene = declared(scene, Some("kept"), Some(cdc()));
        scene.cycle();
        scene.set(tag).cycle().did(DropSlot("cdc"))
    };
    for tag in [nofailover, nostream] {
        assert!(!drops(Scenario::leader(), tag) && !drops(Scenario::replica(), tag));
    }
    assert!(!drops(Scenario::replica().set(publish), nofailover));
    assert!(drops(Scenario::replica().set(publish), nostream), "its rows are not protected");
}

#[test]
fn a_candidate_without_the_slot_is_a_problem() {
    for (slot, nofailover, expected) in
        [(None, false, Some(ProblemKind::SlotCopy)), (None, true, None), (Some(cdc()), false, None)]
    {
        let scene = declared(Scenario::replica(), Some("kept"), slot).set(publish);
        let mut scene = scene.set(|script| script.settings.nofailover = nofailover);
        scene.cycle();
        assert_eq!(problem(&scene), None, "the copy takes a while");
        let mut scene = scene.later(60_000);
        scene.cycle();
        assert_eq!(problem(&scene), expected);
    }
}

#[test]
fn a_switchover_does_not_lose_a_declared_slot() {
    let request = |leader: Option<&str>| Failover {
        leader: leader.map(Into::into),
        candidate: Some("c".into()),
        ..Failover::default()
    };
    let asked = |leader: Option<&str>, on_candidate: Vec<String>| {
        declared(Scenario::leader(), Some("kept"), Some(cdc())).set(|script| {
            script.view.failover = Some(Stored { value: request(leader), version: Version(7) });
            script.failover_slots = [("c", on_candidate)].into();
        })
    };
    let demotion = Some(Task::Demote(Demotion::Graceful));
    assert_eq!(asked(Some("a"), vec!["cdc".into()]).cycle().task, demotion);
    assert_eq!(asked(None, Vec::new()).cycle().task, demotion, "a failover does not wait");

    let mut scene = asked(Some("a"), Vec::new());
    let came = scene.cycle();
    assert!(came.task.is_none() && !came.did(like!(WriteFailover(_))), "it waits: {came:?}");
    let mut scene = scene.later(10_000);
    scene.hold_lease();
    let came = scene.cycle();
    assert!(came.task.is_none() && came.fired(Rule::LacksDeclaredSlots), "{came:?}");
    assert!(came.did(like!(WriteFailover(_))), "the request is deleted: {came:?}");

    let scene = declared(Scenario::replica(), Some("kept"), None).set(publish);
    let scene = scene.set(|script| script.failover_slots = [("c", Vec::new())].into());
    let (ports, view, request) = (scene.ports(), scene.view(), request(Some("b")));
    let lines = futures::executor::block_on(report_missing_slots(&ports, &view, &request));
    assert!(lines.concat().starts_with("c lacks the logical slots cdc"), "{lines:?}");
}
