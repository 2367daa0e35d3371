//! The slots that consumers have created themselves.

use crate::rules::lasting_slots::{self, LASTING_MS};
use crate::rules::slot_loss;
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, standby};
use crate::tests::slots::{logical, physical, with_slots};
use hathi_dcs::{AgentId, Stored, Timeline, Version};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::observation::ServerStatus;
use hathi_model::slot_conditions::SlotCondition;
use hathi_model::slots::{Slot, SlotOrigin};
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// Makes a member with these entries in `slots`, and with these slots besides those of the members.
fn member(scene: Scenario, entries: &Value, slots: Vec<Slot>) -> Scenario {
    with_slots(scene, entries.clone()).set(|script| {
        let config = json!({"slots": entries}).as_object().cloned().unwrap();
        script.settings.slot_names = ClusterSettings::of(&config).slot_names.clone();
        script.view.config = Some(Stored { value: Arc::new(config), version: Version(1) });
        script.pg.slots.extend(slots);
    })
}

fn leader_on(timeline: u32, entries: &Value, slots: Vec<Slot>) -> Scenario {
    member(Scenario::leader(), entries, slots).set(|script| {
        if let ServerStatus::Primary { timeline: current, .. } = &mut script.pg.server {
            *current = Timeline(timeline);
        }
    })
}

/// Returns `slots` as the leader would write it, if all its slots had lasted.
fn entries_after(scene: &Scenario) -> Value {
    let ((settings, pg), view) = (scene.facts(), scene.view());
    let new = lasting_slots::without_entry(&settings, &view, &pg, &Default::default());
    let mut config = Map::clone(&view.config.as_ref().unwrap().value);
    lasting_slots::adjust(&mut config, &settings, &view, &pg, &new);
    config.get("slots").cloned().unwrap_or(json!({}))
}

fn found(timeline: u32) -> Value {
    json!({
        "cdc": {"type": "logical", "database": "app", "plugin": "pgoutput", "found_on_timeline": timeline},
        "barman": {"type": "physical", "found_on_timeline": timeline},
    })
}

fn both() -> Vec<Slot> {
    vec![logical("cdc", 900), physical("barman", 900)]
}

#[test]
fn a_slot_gets_an_entry_when_it_has_lasted() {
    let mut scene = leader_on(1, &json!({}), both());
    assert!(!scene.cycle().did(WriteConfig));
    let mut scene = scene.later(LASTING_MS);
    assert!(scene.cycle().did(WriteConfig));
    assert_eq!(entries_after(&leader_on(1, &json!({}), both())), found(1));
}

#[test]
fn some_slots_get_no_entry() {
    let without_position = Slot { restart_lsn: None, ..physical("unused", 1) };
    let lost = Slot { lost: true, ..logical("lost", 1) };
    let of_table_copy = logical("pg_16390_sync_16385_7301234567890123456", 900);
    let scene = leader_on(1, &json!({}), vec![without_position, lost, of_table_copy]);
    assert_eq!(entries_after(&scene), json!({}));
    let changes: [fn(&mut TestWorld); 3] = [
        |script| script.settings.unknown_slots_ttl = Some(600),
        |script| script.settings.use_slots = false,
        |script| script.settings.ignore_slots = vec![Default::default()],
    ];
    for change in changes {
        assert_eq!(entries_after(&leader_on(1, &json!({}), both()).set(change)), json!({}));
    }
}

#[test]
fn a_consumers_slot_gets_the_option_failover_from_17_on() {
    let converted = |entries: &Value, slot: Slot, change: fn(&mut TestWorld)| {
        let scene = leader_on(1, entries, vec![slot, physical("barman", 900)]).set(|script| {
            script.pg.details.get_or_insert_default().server_version = 170_002;
            for member in &mut script.view.members {
                member.data.agent = Some(AgentId { volume: "v".into(), mount: "m".into() });
            }
        });
        let scene = scene.set(change);
        let ((settings, pg), view) = (scene.facts(), scene.view());
        lasting_slots::to_convert(&settings, &view, &pg, &Default::default())
    };
    let entry = |key: &str, value: Value| {
        let mut entries = found(1);
        entries["cdc"][key] = value;
        entries
    };
    let cdc = || logical("cdc", 900);
    assert_eq!(converted(&json!({}), cdc(), |_| ()), ["cdc"]);
    assert_eq!(converted(&found(1), cdc(), |_| ()), ["cdc"]);
    for (entries, slot) in [
        (entry("failover", false.into()), cdc()),
        (entry("found_on_timeline", Value::Null), cdc()),
        (found(1), Slot { waits_for_standbys: true, ..cdc() }),
        (found(1), Slot { lost: true, ..cdc() }),
        (json!({}), logical("pg_16390_sync_16385_7301234567890123456", 900)),
    ] {
        assert_eq!(converted(&entries, slot, |_| ()), [""; 0], "{entries}");
    }
    let changes: [fn(&mut TestWorld); 4] = [
        |script| script.pg.details.get_or_insert_default().server_version = 160_009,
        |script| script.settings.pause = true,
        |script| script.settings.unknown_slots_ttl = Some(600),
        |script| script.view.members[1].data.agent = None,
    ];
    for change in changes {
        assert_eq!(converted(&json!({}), cdc(), change), [""; 0]);
    }
}

#[test]
fn the_owner_drops_a_slot_and_a_failover_loses_it() {
    assert_eq!(entries_after(&leader_on(2, &found(1), both())), found(2), "it has followed");
    for (timeline, after, condition) in
        [(1, json!({}), None), (2, json!({"cdc": found(1)["cdc"]}), Some(SlotCondition::Lost))]
    {
        let mut scene = leader_on(timeline, &found(1), Vec::new());
        assert_eq!(entries_after(&scene), after, "timeline {timeline}");
        let ((settings, pg), view) = (scene.facts(), scene.view());
        assert_eq!(slot_loss::judge(&settings, &view, &pg).get("cdc").copied(), condition);
        let came = scene.cycle();
        let is_created =
            like!(SetSlots(names) if names.contains(&"barman") || names.contains(&"cdc"));
        assert!(!came.did(is_created), "{:?}", came.done);
    }
}

#[test]
fn a_primary_keeps_a_slot_whose_entry_is_removed_and_a_standby_drops_its_copy() {
    for (scene, is_dropped) in [(Scenario::leader(), false), (Scenario::replica(), true)] {
        let mut scene = member(scene, &found(1), both());
        assert!(!scene.cycle().did(ANY_DROP));
        let mut scene = scene.set(|script| script.settings.slots.clear());
        assert_eq!(scene.cycle().did(ANY_DROP), is_dropped);
    }
}

#[test]
fn a_standby_does_not_take_the_slot_of_its_own_consumer_for_a_copy() {
    for (entries_at_first, is_copy) in [(json!({}), false), (found(1), true)] {
        let mut scene = member(Scenario::replica(), &entries_at_first, both());
        scene.cycle();
        let mut scene = member(scene, &found(1), both());
        scene.cycle();
        let mut scene = scene.set(|script| script.settings.slots.clear());
        assert_eq!(scene.cycle().did(DropSlot("cdc")), is_copy);
    }
}

#[test]
fn a_switchover_in_a_pause_asks_for_a_new_slot_too() {
    let scene = leader_on(1, &json!({}), both()).set(|script| script.settings.pause = true);
    assert_eq!(entries_after(&scene), found(1));
}

#[test]
fn a_replaced_configuration_keeps_the_entries_of_the_leader_alone() {
    let mut entries = found(1);
    entries["declared"] = json!({"type": "physical"});
    let current = json!({"slots": entries}).as_object().cloned().unwrap();
    let mut document = Map::new();
    lasting_slots::carry_over_slots(&current, &mut document);
    assert_eq!(Value::Object(document), json!({"slots": found(1)}));
}

#[test]
fn a_new_agent_drops_only_what_is_left_over() {
    use SlotOrigin::{Agent, Primary};
    for (is_primary, slot, origin, is_dropped) in [
        (true, logical("old", 1), None, false),
        (true, logical("old", 1), Some(Primary), false),
        (true, logical("old", 1), Some(Agent), false),
        (true, physical("old", 1), None, false),
        (true, physical("old", 1), Some(Agent), true),
        (false, logical("old", 1), None, false),
        (false, logical("old", 1), Some(Primary), true),
        (false, logical("old", 1), Some(Agent), true),
    ] {
        let scene = if is_primary { Scenario::leader() } else { Scenario::replica() };
        let mut scene = member(scene, &json!({}), vec![slot.clone()]).set(|script| {
            let note = script.pg.storage.records.get_or_insert_default();
            note.slot_origins.extend(origin.map(|it| ("old".to_owned(), it)));
        });
        assert_eq!(
            scene.cycle().did(DropSlot("old")),
            is_dropped,
            "{is_primary} {slot:?} {origin:?}"
        );
    }
}

#[test]
fn the_origins_are_noted_for_the_next_agent_and_outlast_a_restart_as_a_standby() {
    let mut scene = leader_on(1, &json!({}), vec![logical("cdc", 900)]);
    scene.cycle();
    scene.cycle();
    let noted = scene.facts().1.storage.records.unwrap().slot_origins;
    assert_eq!((noted["cdc"], noted["b"]), (SlotOrigin::Primary, SlotOrigin::Agent));
    let mut scene =
        scene.set(|script| (script.pg.server, script.pg.is_primary) = (standby(1000), false));
    assert!(!scene.cycle().did(ANY_DROP), "no other member leads");
}
