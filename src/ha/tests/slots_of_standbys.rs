//! Dead rows that slots keep for standbys, and the turns of standbys that copy logical slots.

use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld};
use hathi_dcs::Lsn;
use hathi_model::rule::Rule;
use hathi_model::settings::PermanentSlot;
use hathi_model::slots::{LogicalSlot, RowRelease, Slot};
use hathi_model::task::Task;
use serde_json::json;

fn physical(name: &str) -> Slot {
    Slot { name: name.into(), restart_lsn: Some(Lsn(1000)), holds_rows: true, ..Slot::default() }
}

fn with_slots(scene: Scenario, slots: Vec<Slot>) -> Scenario {
    scene.set(|script| {
        script.settings.use_slots = true;
        script.pg.slots = slots;
    })
}

/// The logical slot cdc is declared, and the leader has it.
fn with_consumer(scene: Scenario) -> Scenario {
    scene.set(|script| {
        let entry = json!({"database": "app", "plugin": "pgoutput"});
        let declared = PermanentSlot::parse("cdc", &entry).unwrap();
        script.settings.slots = [("cdc".to_owned(), declared)].into();
        script.settings.use_slots = true;
        script.view.status.slots = [("cdc".to_owned(), Lsn(900))].into();
    })
}

fn copied_from(leader: Option<&str>) -> Slot {
    let logical = LogicalSlot {
        database: "app".into(),
        plugin: "pgoutput".into(),
        confirmed: Some(Lsn(900)),
        safe_with: leader.map(Into::into),
    };
    Slot { logical: Some(logical), holds_rows: false, ..physical("cdc") }
}

fn releases(came: &CycleOutcome) -> Vec<Effect> {
    came.done.only(like!(ReleaseRows(..)))
}

/// The slot of a member keeps dead rows for one more minute after its record is gone. Then it keeps only those
/// of the catalogs, and its WAL.
#[test]
fn the_slot_of_an_absent_member_stops_keeping_rows() {
    let mut scene = with_slots(Scenario::leader(), vec![physical("b"), physical("c")]);
    assert_eq!(releases(&scene.cycle()), [], "both are there");
    let mut scene = scene.set(|script| script.view.members.truncate(2));
    assert_eq!(releases(&scene.cycle()), [], "c may come back at once");
    let mut scene = scene.later(59_000);
    scene.hold_lease();
    assert_eq!(releases(&scene.cycle()), []);
    let mut scene = scene.later(2_000);
    scene.hold_lease();
    let came = scene.cycle();
    assert_eq!(releases(&came), [ReleaseRows("c", RowRelease::AllButCatalog)]);
    assert!(came.did(KeepPhysical("c", None)) && !came.did(ANY_DROP), "its WAL stays: {came:?}");
    let changes: [fn(&mut Slot); 3] = [
        |slot| slot.active = true,
        |slot| (slot.holds_rows, slot.holds_catalog) = (false, true),
        |slot| slot.lost = true,
    ];
    for change in changes {
        let slots = || {
            let mut slot = physical("c");
            change(&mut slot);
            vec![slot]
        };
        scene = scene.set(|script| script.pg.slots = slots());
        assert_eq!(releases(&scene.cycle()), [], "{:?}", slots());
    }
}

/// A slot that no member reads on this standby keeps no rows. Through the feedback of this standby the primary
/// would keep them, too.
#[test]
fn an_idle_slot_of_a_standby_keeps_no_rows() {
    let published = |scene: Scenario| {
        scene.set(|script| {
            script.view.status.slots = [("c".to_owned(), Lsn(900))].into();
        })
    };
    let came = published(with_slots(Scenario::replica(), vec![physical("c")])).cycle();
    assert_eq!(releases(&came), [ReleaseRows("c", RowRelease::All)]);
    let catalog = Slot { holds_rows: false, holds_catalog: true, ..physical("c") };
    let came = published(with_slots(Scenario::replica(), vec![catalog])).cycle();
    assert_eq!(releases(&came), [ReleaseRows("c", RowRelease::All)]);
    let nothing = Slot { holds_rows: false, ..physical("c") };
    let came = published(with_slots(Scenario::replica(), vec![nothing])).cycle();
    assert_eq!(releases(&came), []);
}

/// A standby compares a copied slot with the leader's until it is safe, and again with the next leader.
#[test]
fn a_promotion_warns_of_a_slot_that_is_not_safe() {
    let compared = |safe_with: Option<&str>, change: fn(&mut TestWorld)| {
        let scene = with_slots(with_consumer(Scenario::replica()), vec![copied_from(safe_with)]);
        let came = scene.set(change).cycle();
        came.done.only(like!(CompareSlots(..))).first().copied()
    };
    let unchanged: fn(&mut TestWorld) = |_| {};
    let through = |slot: Text| Some(CompareSlots(&["cdc"], "b", slot));
    assert_eq!(compared(None, unchanged), through("a"));
    assert_eq!(compared(Some("c"), unchanged), through("a"), "c led before");
    assert_eq!(compared(Some("b"), unchanged), None);
    assert_eq!(compared(None, |script| script.settings.pause = true), None);
    let behind_c: fn(&mut TestWorld) = |script| script.settings.replicatefrom = Some("c".into());
    assert_eq!(compared(None, behind_c), through("c"), "its rows are protected through c");

    let promoted = |safe_with: Option<&str>| {
        let mut scene = with_consumer(Scenario::leader()).set(|script| {
            script.pg.server = crate::tests::harness::standby(1000);
            script.pg.is_primary = false;
            script.pg.slots = vec![copied_from(safe_with)];
        });
        scene.cycle()
    };
    let came = promoted(None);
    assert!(came.task == Some(Task::Promote) && came.fired(Rule::UnsafeSlots), "{came:?}");
    let came = promoted(Some("b"));
    assert!(came.task == Some(Task::Promote) && !came.fired(Rule::UnsafeSlots), "{came:?}");
}

/// A standby says that it is about to restart, and restarts when no other one says so.
#[test]
fn a_standby_announces_that_it_copies_slots() {
    let says = |came: &CycleOutcome| {
        came.done.member_records().pop().map(|record| record.contains(r#""copies_slots":true"#))
    };
    let mut scene = with_consumer(Scenario::replica());
    let came = scene.cycle();
    assert_eq!((came.task.is_some(), says(&came)), (false, Some(true)), "{came:?}");
    assert_eq!(came.again_at, Some(scene.now()), "at once");
    let copies = |came: &CycleOutcome| matches!(came.task, Some(Task::CopySlots { .. }));
    assert!(copies(&scene.cycle()));

    // Another member said it at the same time. a is the first by name, and stays announced.
    let mut scene = with_consumer(Scenario::replica());
    scene.cycle();
    let mut scene = scene.set(|script| script.view.members[2].data.copies_slots = true);
    let came = scene.cycle();
    assert!(came.task.is_none() && came.fired(Rule::AwaitsSlotCopy), "{came:?}");
    assert!(scene.loop_state.slot_maintenance.announces_copy);
    let mut scene = scene.set(|script| script.view.members[2].data.copies_slots = false);
    assert!(copies(&scene.cycle()));

    // It comes second, and takes its announcement back.
    let mut scene =
        with_consumer(Scenario::replica()).set(|script| script.settings.me = "d".into());
    scene.cycle();
    let mut scene = scene.set(|script| script.view.members[2].data.copies_slots = true);
    let came = scene.cycle();
    assert_eq!((came.task.is_some(), says(&came)), (false, Some(false)), "{came:?}");
}

/// A declared slot that PostgreSQL synchronizes is neither created again nor copied. An older copy of it would be
/// in the way. It goes with its declaration.
#[test]
fn postgresql_synchronizes_a_declared_slot() {
    let mut scene = with_consumer(Scenario::leader()).set(|script| {
        script.pg.replication.failover.ready = vec!["cdc".into()];
    });
    let came = scene.cycle();
    assert!(!came.did(like!(KeepLogical("cdc", ..))) && !came.did(ANY_DROP), "{came:?}");
    let mut scene = scene.set(|script| script.settings.slots.clear());
    assert!(scene.cycle().did(DropSlot("cdc")));

    let synchronized = |slots: Vec<Slot>| {
        with_slots(with_consumer(Scenario::replica()), slots).set(|script| {
            script.view.members[1].data.failover_slots = vec!["cdc".into()];
        })
    };
    let mut scene = synchronized(Vec::new());
    let came = scene.cycle();
    assert!(came.task.is_none() && !scene.loop_state.slot_maintenance.announces_copy, "{came:?}");
    let came = synchronized(vec![copied_from(Some("b"))]).cycle();
    assert!(came.did(DropSlot("cdc")) && came.task.is_none(), "{came:?}");
    let mut alone = synchronized(vec![copied_from(Some("b"))])
        .set(|script| script.pg.replication.failover.is_copying_off = true);
    assert!(!alone.cycle().did(DropSlot("cdc")), "PostgreSQL would bring no other one");
}
