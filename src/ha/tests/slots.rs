//! The replication slots that a server has.

use crate::rules::slots;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, running, standby};
use hathi_dcs::{Lsn, Timeline};
use hathi_model::rule::Rule;
use hathi_model::settings::{IgnoredSlot, PermanentSlot};
use hathi_model::slots::{LogicalSlot, Slot};
use hathi_model::task::Task;
use hathi_model::upstream::FollowChange;
use serde_json::json;
use std::collections::BTreeMap;

fn declared(entries: serde_json::Value) -> BTreeMap<String, PermanentSlot> {
    let entries = entries.as_object().unwrap().clone();
    let parse = |(name, value): (String, serde_json::Value)| {
        let slot = PermanentSlot::parse(&name, &value).unwrap();
        (name, slot)
    };
    entries.into_iter().map(parse).collect()
}

pub(super) fn physical(name: &str, lsn: u64) -> Slot {
    Slot { name: name.into(), restart_lsn: Some(Lsn(lsn)), ..Slot::default() }
}

pub(super) fn logical(name: &str, confirmed: u64) -> Slot {
    let logical = LogicalSlot {
        database: "app".into(),
        plugin: "pgoutput".into(),
        confirmed: Some(Lsn(confirmed)),
        safe_with: Some("b".into()),
    };
    Slot { logical: Some(logical), ..physical(name, confirmed) }
}

/// Runs a cycle, and the next one if the first only announced a copy of slots.
fn turn(scene: &mut Scenario) -> CycleOutcome {
    let came = scene.cycle();
    if scene.loop_state.slot_maintenance.announces_copy { scene.cycle() } else { came }
}

pub(super) fn with_slots(scene: Scenario, entries: serde_json::Value) -> Scenario {
    scene.set(|script| {
        script.settings.use_slots = true;
        script.settings.slots = declared(entries);
        script.pg.slots = vec![physical("b", 1000), physical("c", 1000)];
        script.pg.details = Some(hathi_model::observation::ServerDetails {
            postmaster_start_time: "today".into(),
            ..Default::default()
        });
    })
}

fn both() -> serde_json::Value {
    json!({"keep": null, "cdc": {"type": "logical", "database": "app", "plugin": "pgoutput"}})
}

#[test]
fn what_an_entry_means() {
    let parse = |value: serde_json::Value| PermanentSlot::parse("s", &value);
    for (value, logical) in [
        (json!(null), false),
        (json!({"type": "physical"}), false),
        (json!({"cluster_type": "standby"}), false),
        (json!({"database": "a", "plugin": "p"}), true),
        (json!({"type": "logical", "database": "a", "plugin": "p"}), true),
    ] {
        let slot = parse(value.clone()).unwrap();
        let is = !slot.is(&Slot::default());
        assert_eq!(is, logical, "{value}");
    }
    for value in [
        json!({"type": "logical"}),
        json!({"type": "x"}),
        json!({"cluster_type": "x"}),
        json!({"database": "a", "plugin": "p", "failover": "perhaps"}),
    ] {
        assert!(parse(value.clone()).is_err(), "{value}");
    }
    for name in ["", "A", "a-b", &"x".repeat(64)] {
        assert!(PermanentSlot::parse(name, &json!(null)).is_err(), "{name}");
    }
}

/// The leader creates both kinds and publishes their positions.
#[test]
fn a_leader_creates_and_publishes() {
    let mut scene = with_slots(Scenario::leader(), both());
    let came = scene.cycle();
    assert!(came.did(SetSlots(&["b", "c", "keep"])), "{:?}", came.done);
    assert!(came.did(KeepLogical("cdc", "app", None)), "{:?}", came.done);
    let mut scene = scene.set(|script| {
        script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
    });
    let came = scene.cycle();
    let status = came.done.status_record().unwrap();
    for part in [r#""keep":900"#, r#""cdc":800"#, r#""a":1000"#, r#""retain_slots":["a","b","c"]"#]
    {
        assert!(status.contains(part), "{part} in {status}");
    }
    let (mut settings, pg) = scene.facts();
    settings.member_slots_ttl = 0;
    let view = hathi_dcs::ClusterView::default();
    let only = slots::status(&settings, &view, &pg, &scene.loop_state.slots, scene.now()).unwrap();
    assert_eq!(only.slots.keys().collect::<Vec<_>>(), ["cdc", "keep"]);
    assert!(only.retain_slots.is_empty());
}

/// A logical slot cannot have the name of a member's slot. A slot of another database stays until its loss is accepted.
#[test]
fn slots_that_cannot_be_created() {
    let taken = json!({"b": {"database": "app", "plugin": "pgoutput"}});
    let came = with_slots(Scenario::leader(), taken).cycle();
    assert!(came.fired(Rule::SlotConflict) && !came.did(like!(KeepLogical("b", ..))), "{came:?}");
    let mut scene = with_slots(Scenario::leader(), both()).set(|script| {
        let mut other = logical("cdc", 1);
        other.logical.as_mut().unwrap().database = "another".into();
        script.pg.slots.push(other);
    });
    let came = scene.cycle();
    assert!(
        !came.did(DropSlot("cdc")) && !came.did(like!(KeepLogical("cdc", ..))),
        "{:?}",
        came.done
    );
    let mut scene = scene.set(|script| {
        let value = json!({"logical_slots": {"cdc": "accepted"}}).as_object().cloned().unwrap();
        script.view.operation = Some(hathi_dcs::Stored { value, version: hathi_dcs::Version(1) });
    });
    assert!(scene.cycle().did(DropSlot("cdc")));
}

/// On a replica, existing slots move with the leader's, and never beyond the replayed WAL. A task copies
/// missing slots from the leader.
#[test]
fn a_replica_follows_and_copies() {
    let known = |scene: Scenario| {
        scene.set(|script| {
            script.view.status.slots =
                [("keep".to_owned(), Lsn(950)), ("cdc".to_owned(), Lsn(2000))].into();
        })
    };
    let came = turn(&mut known(with_slots(Scenario::replica(), both())));
    let Some(Task::CopySlots { source, names }) = &came.task else { panic!("{came:?}") };
    assert_eq!((source.name.as_str(), names.as_slice()), ("b", ["cdc".to_owned()].as_slice()));
    let mut scene = known(with_slots(Scenario::replica(), both())).set(|script| {
        script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
    });
    let came = scene.cycle();
    assert!(came.task.is_none() && came.did(SetSlots(&["b", "c", "keep"])), "{came:?}");
    assert!(came.did(KeepLogical("cdc", "app", Some(Lsn(1000)))), "{:?}", came.done);
    let came = with_slots(Scenario::replica(), both()).cycle();
    assert!(came.task.is_none(), "without a position nothing is copied: {came:?}");
    for stop in [
        |script: &mut TestWorld| script.settings.pause = true,
        |script: &mut TestWorld| script.settings.nostream = true,
        |script: &mut TestWorld| script.settings.nofailover = true,
        |script: &mut TestWorld| script.settings.standby_cluster = Some(far()),
    ] {
        let came = turn(&mut known(with_slots(Scenario::replica(), both())).set(stop));
        assert!(!matches!(came.task, Some(Task::CopySlots { .. })), "{came:?}");
    }
    let (mut scene, task) = (known(with_slots(Scenario::replica(), both())), came_task());
    let (outcome, done) = scene.perform(task);
    assert_eq!(outcome, hathi_model::task::TaskOutcome::Done);
    assert_eq!(done, [ReadSlots(&["cdc"], "b"), RestartWithSlots(&["cdc"])]);
}

fn came_task() -> Task {
    let mut scene = with_slots(Scenario::replica(), both()).set(|script| {
        script.view.status.slots = [("cdc".to_owned(), Lsn(1))].into();
    });
    turn(&mut scene).task.expect("to copy")
}

fn far() -> hathi_model::settings::RemotePrimary {
    hathi_model::settings::RemotePrimary { conn_url: Some("postgres://far:5432/postgres".into()) }
}

/// `cluster_type` is honoured. There is no such slot on a node that never leads, nor under this
/// node's own name.
#[test]
fn where_a_permanent_slot_belongs() {
    let entries =
        json!({"p": {"cluster_type": "primary"}, "s": {"cluster_type": "standby"}, "a": null});
    let came = with_slots(Scenario::leader(), entries.clone()).cycle();
    assert!(came.did(SetSlots(&["b", "c", "p"])), "{:?}", came.done);
    let mut scene = with_slots(Scenario::replica(), entries.clone()).set(|script| {
        script.settings.standby_cluster = Some(far());
        script.view.members[1] = running("b", "standby_leader");
    });
    assert!(scene.cycle().did(SetSlots(&["b", "c", "s"])));
    let mut scene = with_slots(Scenario::replica(), entries);
    scene = scene.set(|script| script.settings.nofailover = true);
    let came = scene.cycle();
    assert!(!came.did(like!(WriteStatus(json) | WriteMember(json) if json.contains(r#""p""#))));
    assert!(!came.did(like!(SetSlots(names) if names.contains(&"p"))), "{:?}", came.done);
}

/// With `unknown_slots_ttl: 0`, an unknown slot is dropped once in the lifetime of a server, and again after a pause.
/// It stays during a pause, if it is ignored, and while it has a reader.
#[test]
fn unknown_slots() {
    let strange = |scene: Scenario| {
        with_slots(scene, json!({})).set(|script| {
            script.settings.unknown_slots_ttl = Some(0);
            let active = Slot { active: true, ..physical("read", 1) };
            script.pg.slots.extend([physical("old", 1), physical("theirs", 1), active]);
            script.settings.ignore_slots = vec![IgnoredSlot::parse(&json!({"name": "theirs"}))];
        })
    };
    let mut scene = strange(Scenario::leader());
    let came = scene.cycle();
    assert_eq!(came.done.only(ANY_DROP), [DropSlot("old")]);
    assert!(!scene.cycle().did(ANY_DROP), "once");
    let mut scene = scene.set(|script| script.settings.pause = true);
    assert!(!scene.cycle().did(ANY_DROP));
    let mut scene = scene.set(|script| script.settings.pause = false);
    assert!(scene.cycle().did(DropSlot("old")), "after the pause");
    let mut scene = scene.set(|script| {
        let details = script.pg.details.as_mut().unwrap();
        details.postmaster_start_time = "tomorrow".into();
    });
    assert!(scene.cycle().did(DropSlot("old")), "another server");
    let mut scene = strange(Scenario::leaderless()).set(|script| script.pg.server = standby(1000));
    assert!(!scene.cycle().did(ANY_DROP), "nobody leads: nobody knows who is there");
    let entry = IgnoredSlot::parse(&json!({"type": "logical", "database": "app"}));
    assert!(entry.matches(&logical("x", 1)) && !entry.matches(&physical("x", 1)));
}

/// An unknown slot is reported when it is first seen. With a grace period it is dropped after that time without a
/// reader, whenever the server was started.
#[test]
fn unknown_slots_have_a_grace_period() {
    let scene = |ttl: u32| {
        with_slots(Scenario::replica(), json!({})).set(|script| {
            script.settings.unknown_slots_ttl = Some(ttl);
            script.pg.slots.push(physical("old", 1));
        })
    };
    assert!(scene(0).cycle().did(DropSlot("old")), "no grace period");
    let mut scene = scene(600);
    let came = scene.cycle();
    assert!(came.fired(Rule::UnknownSlot) && !came.did(ANY_DROP), "{came:?}");
    assert_eq!(scene.loop_state.slots.unknown_names().len(), 1);
    let read = |scene: Scenario, active: bool| {
        scene.set(|script| script.pg.slots.iter_mut().for_each(|slot| slot.active = active))
    };
    let mut scene = read(scene.later(599_000), true);
    assert!(!scene.cycle().did(ANY_DROP));
    let mut scene = read(scene.later(599_000), false);
    assert!(!scene.cycle().did(ANY_DROP), "it had a reader until now");
    let mut scene = scene.later(600_000);
    assert!(scene.cycle().did(DropSlot("old")));
    let mut scene = scene.set(|script| {
        script.pg.slots.retain(|slot| slot.name != "old");
    });
    assert!(!scene.cycle().fired(Rule::UnknownSlot));
    assert!(scene.loop_state.slots.unknown_names().is_empty());
}

/// A slot that an operator drops in a pause is not reported any more.
#[test]
fn an_unknown_slot_is_forgotten_in_a_pause() {
    let mut scene = with_slots(Scenario::replica(), json!({})).set(|script| {
        script.settings.unknown_slots_ttl = Some(600);
        script.pg.slots.push(physical("old", 1));
    });
    scene.cycle();
    let mut scene = scene.set(|script| script.settings.pause = true);
    scene.cycle();
    assert_eq!(scene.loop_state.slots.unknown_names().len(), 1);
    let mut scene = scene.set(|script| script.pg.slots.retain(|slot| slot.name != "old"));
    scene.cycle();
    assert!(scene.loop_state.slots.unknown_names().is_empty());
}

/// A member that streams from another standby does not read its slot here, so the slot moves with the
/// member's position. A slot that the member reads here waits for it, whatever the leader's position.
#[test]
fn slots_of_cascading_members_move_with_them() {
    let behind_b = r#"{"state":"running","role":"replica","tags":{"replicatefrom":"b"},"replay_lsn":1500,"receive_lsn":1600}"#;
    let plan = |scene: Scenario, me: &str, leader_says: Option<u64>| {
        let (mut settings, pg) = scene.facts();
        (settings.use_slots, settings.me) = (true, me.into());
        let mut view = scene.view();
        view.members.retain(|one| one.name.as_str() != "c");
        view.members.push(crate::tests::harness::member("c", behind_b));
        view.status.slots = leader_says.map(|lsn| ("c".to_owned(), Lsn(lsn))).into_iter().collect();
        let now = hathi_dcs::Millis(1_000_000);
        let plan = slots::plan(&settings, &view, &pg, &mut Default::default(), false, true, now);
        plan.slots.physical["c"]
    };
    assert_eq!(plan(Scenario::leader(), "a", Some(900)), Some(Lsn(1500)), "the leader");
    // A server that is neither the leader nor the member's upstream, which is b.
    for (published, expected) in [(None, 1500), (Some(900), 1500), (Some(1700), 1700)] {
        assert_eq!(plan(Scenario::leader(), "x", published), Some(Lsn(expected)), "a bystander");
    }
    assert_eq!(plan(Scenario::leader(), "b", Some(1700)), None, "its upstream");
}

/// A slot that PostgreSQL invalidated, one that keeps no WAL, one of the other kind, and one that keeps dead
/// rows without a reader.
#[test]
fn a_useless_slot_is_created_again() {
    type Change = fn(&mut Slot);
    let nothing: Change = |_| {};
    let works = |scene: fn() -> Scenario, name: &str, change: Change| {
        let mut scene = with_slots(scene(), both()).set(|script| {
            script.view.status.slots = [("b", 1000), ("c", 1000), ("keep", 900), ("cdc", 800)]
                .map(|(name, lsn)| (name.to_owned(), Lsn(lsn)))
                .into();
            script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
            change(script.pg.slots.iter_mut().find(|slot| slot.name == name).unwrap());
        });
        let came = turn(&mut scene);
        (came.did(like!(SetSlots(_))), came.task.is_some())
    };
    for name in ["c", "keep"] {
        for scene in [Scenario::leader, Scenario::replica] {
            assert_eq!(works(scene, name, nothing), (false, false), "{name}: all is well");
            let broken: [Change; 3] = [
                |slot| slot.lost = true,
                |slot| slot.restart_lsn = None,
                |slot| slot.logical = logical("x", 1).logical,
            ];
            for change in broken {
                assert_eq!(works(scene, name, change), (true, false), "{name}");
            }
            let read: Change = |slot| (slot.active, slot.restart_lsn) = (true, None);
            assert_eq!(works(scene, name, read), (false, false), "{name} has a reader");
        }
        let held: [Change; 2] = [|slot| slot.holds_rows = true, |slot| slot.expires = true];
        for change in held {
            assert_eq!(
                works(Scenario::replica, name, change),
                (true, false),
                "{name} is idle here"
            );
            assert_eq!(works(Scenario::leader, name, change), (false, false), "{name} may be read");
        }
    }
    let lost: Change = |slot| slot.lost = true;
    assert_eq!(works(Scenario::leader, "cdc", lost), (false, false), "it waits for the operator");
    assert_eq!(works(Scenario::replica, "cdc", lost), (false, true), "copied by the others");
    assert_eq!(works(Scenario::replica, "cdc", |slot| slot.expires = true), (true, false));
    let pause = |scene: Scenario, change: Change| {
        let mut scene = with_slots(scene, both()).set(|script| {
            script.settings.pause = true;
            script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
            script.pg.slots.iter_mut().for_each(change);
        });
        scene.cycle()
    };
    // In pause a reader may come back to the remains of its slot.
    let came = pause(Scenario::leader(), |slot| slot.lost = slot.logical.is_some());
    assert!(!came.did(like!(KeepLogical("cdc", ..))), "{came:?}");
}

/// No member copies it or moves with it.
#[test]
fn a_lost_slot_is_not_published() {
    let mut scene = with_slots(Scenario::leader(), both()).set(|script| {
        script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
        script.pg.slots.iter_mut().for_each(|slot| slot.lost = true);
    });
    let came = scene.cycle();
    let status = came.done.status_record().unwrap();
    assert!(status.contains(r#""slots":{"a":1000},"retain_slots":["a","b","c"]"#), "{status}");
}

/// It stays in pause, if it is ignored, while it has a reader, and if this agent never managed it.
#[test]
fn a_slot_goes_with_its_declaration() {
    let drops = |came: &CycleOutcome| -> Vec<Text> {
        let name = |effect| if let DropSlot(name) = effect { name } else { panic!("{came:?}") };
        came.done.only(ANY_DROP).into_iter().map(name).collect()
    };
    for scene in [Scenario::leader, Scenario::replica] {
        let declared = || {
            let mut scene = with_slots(scene(), both()).set(|script| {
                script.pg.slots.extend([physical("keep", 900), logical("cdc", 800)]);
            });
            assert!(drops(&scene.cycle()).is_empty());
            // Created by another program meanwhile.
            scene.set(|script| script.pg.slots.push(physical("theirs", 1)))
        };
        let all = ["keep", "cdc"];
        let mut scene = declared().set(|script| script.settings.slots.clear());
        assert_eq!(drops(&scene.cycle()), all);
        // The drop may have failed because of a reader, so it is tried again.
        assert_eq!(drops(&scene.cycle()), all);
        let mut scene =
            scene.set(|script| script.pg.slots.retain(|slot| !all.contains(&slot.name.as_str())));
        assert!(drops(&scene.cycle()).is_empty());
        // The new slot of that name belongs to another program.
        let mut scene = scene.set(|script| script.pg.slots.push(physical("keep", 1000)));
        assert!(drops(&scene.cycle()).is_empty());

        let mut scene = declared().set(|script| {
            script.settings.slots.clear();
            script.settings.ignore_slots = vec![IgnoredSlot::parse(&json!({"type": "logical"}))];
        });
        assert_eq!(drops(&scene.cycle()), ["keep"]);
        let mut scene = declared().set(|script| {
            script.settings.slots.clear();
            script.settings.pause = true;
        });
        assert!(drops(&scene.cycle()).is_empty());
        let mut scene = declared().set(|script| script.settings.use_slots = false);
        let leads = scene.view().leader_name().is_some_and(|name| name.as_str() == "a");
        let expected = if leads { vec!["b", "c", "keep"] } else { vec!["b", "c", "keep", "cdc"] };
        assert_eq!(drops(&scene.cycle()), expected);
        let mut scene = declared().set(|script| script.settings.nofailover = true);
        // The standbys and the consumers of a leader need their slots, whatever its tags are.
        let expected = if leads { Vec::new() } else { vec!["b", "c", "keep"] };
        assert_eq!(drops(&scene.cycle()), expected);
    }
}

/// A member that never leads has no slots for the members of other upstreams, however many the leader lists.
/// It keeps the slot of its own reader, even if the reader is gone for a moment.
#[test]
fn a_member_that_never_leads_keeps_only_its_readers() {
    let mut scene = with_slots(Scenario::replica(), json!({})).set(|script| {
        script.settings.nofailover = true;
        script.view.status.retain_slots = vec!["a".into(), "b".into(), "c".into(), "gone".into()];
        script
            .view
            .members
            .push(crate::tests::harness::member("d", r#"{"tags":{"replicatefrom":"a"}}"#));
        script.pg.slots.clear();
    });
    assert!(scene.cycle().did(SetSlots(&["d"])));
    let mut scene = scene.set(|script| {
        script.view.members.pop();
    });
    assert!(scene.cycle().did(SetSlots(&["d"])));
    let mut scene = scene.later(1_800_001);
    assert!(!scene.cycle().did(like!(SetSlots(_))));
}

/// A declared slot is not among the retained slots of members. Without its declaration it stays while the
/// member exists, and is dropped with it.
#[test]
fn a_member_with_a_declared_slot() {
    let entries = json!({"b": null, "c": null, "a": null});
    let mut scene = with_slots(Scenario::leader(), entries);
    let came = scene.cycle();
    let retained = |came: &CycleOutcome| {
        let status = came.done.status_record().unwrap();
        status.split_once("retain_slots").map(|(_, names)| names.to_owned())
    };
    assert_eq!(retained(&came), None);
    let mut scene = scene.set(|script| {
        script.view.members.retain(|member| member.name.as_str() != "c");
    });
    assert!(!scene.cycle().did(ANY_DROP));
    let mut scene = scene.set(|script| script.settings.slots.clear());
    let came = scene.cycle();
    assert!(came.did(DropSlot("c")) && !came.did(DropSlot("b")), "{came:?}");
    assert_eq!(retained(&came).as_deref(), Some(r#"":["a","b"]}"#));
}

/// An unchanged list does not start the time again, and a new leader starts it once.
#[test]
fn how_long_the_slot_of_an_absent_member_stays() {
    let listed = |scene: Scenario, names: &[&str]| {
        scene.set(|script| {
            script.view.status.retain_slots = names.iter().map(|name| (*name).to_owned()).collect();
        })
    };
    let keeps = |scene: &mut Scenario| {
        scene.cycle();
        let (settings, pg) = scene.facts();
        let (view, now) = (scene.view(), scene.now());
        let plan = slots::plan(&settings, &view, &pg, &mut scene.loop_state.slots, true, true, now);
        plan.slots.physical.contains_key("gone")
    };
    let mut replica = listed(with_slots(Scenario::replica(), json!({})), &["a", "b", "c", "gone"]);
    assert!(keeps(&mut replica));
    let mut replica = replica.later(3_600_000);
    assert!(keeps(&mut replica), "the leader says so");
    assert!(!keeps(&mut listed(replica, &["a", "b", "c"])), "and now it does not");

    let mut leader = listed(with_slots(Scenario::leader(), json!({})), &["a", "b", "c", "gone"]);
    assert!(keeps(&mut leader));
    for (later, expected) in [(1_799_000, true), (2_000, false), (10_000, false)] {
        leader = leader.later(later);
        leader.hold_lease();
        assert_eq!(keeps(&mut leader), expected, "{later}");
    }
}

/// If a member's upstream is gone, the server that it streams from has its slot.
#[test]
fn without_retention_a_member_whose_upstream_is_gone_has_a_slot() {
    for (upstream, expected) in
        [("b", SetSlots(&["b"])), ("nobody", SetSlots(&["b", "c"])), ("c", SetSlots(&["b", "c"]))]
    {
        let mut scene = with_slots(Scenario::leader(), json!({})).set(|script| {
            script.settings.member_slots_ttl = 0;
            script.pg.slots.clear();
            let tags = format!(r#"{{"tags":{{"replicatefrom":"{upstream}"}}}}"#);
            script.view.members[2] = crate::tests::harness::member("c", &tags);
        });
        let came = scene.cycle();
        assert!(came.did(expected), "{upstream}: {came:?}");
    }
}

/// A leader of Patroni before 4.0 publishes only permanent slots.
/// The others move with the members' own positions, or the WAL would be kept for ever.
#[test]
fn slots_beside_an_old_leader_move() {
    for (version, expected) in
        [("3.3.2", KeepPhysical("c", Some(1700))), ("4.1.5", KeepPhysical("c", None))]
    {
        let mut scene = with_slots(Scenario::replica(), json!({})).set(|script| {
            script.view.members[1].data.version = Some(version.into());
            script.view.members[2].data.xlog_location = Some(Lsn(1700));
            script.pg.slots.clear();
        });
        let came = scene.cycle();
        assert!(came.did(expected), "{version}: {came:?}");
    }
}

/// A standby keeps the WAL that the leader has not archived, but no more than a gigabyte of it.
#[test]
fn a_standby_keeps_what_the_leader_has_not_archived() {
    const END: u64 = 5 << 30;
    // In an outage of the DCS the positions of the slots come from the leader, and are ahead of `optime`.
    for (archived, optime, expected) in [
        (None, END, END),
        (Some(END), END, END),
        (Some(END - 64), END, END - 64),
        (Some(64), END, 4 << 30),
        (Some(128), 128, END),
        (Some(64), 128, 4 << 30),
    ] {
        let mut scene = with_slots(Scenario::replica(), json!({})).set(|script| {
            script.view.status.optime = Lsn(optime);
            script.view.status.slots = [("c".to_owned(), Lsn(END))].into();
            script.view.status.archived = archived.map(Lsn);
            script.pg.slots.clear();
        });
        let came = scene.cycle();
        assert!(came.did(KeepPhysical("c", Some(expected))), "{archived:?}: {came:?}");
    }
}

/// PostgreSQL does not copy a failover slot while this server still has one of that name from its time as a
/// primary. The old slot is dropped if the leader has one. A reader or a pause keeps it.
#[test]
fn failover_slots_of_a_former_primary() {
    let scene = |active: bool, pause: bool| {
        with_slots(Scenario::replica(), json!({})).set(|script| {
            let slot = Slot { unsynced: true, active, ..logical("fo", 900) };
            script.pg.slots.push(slot);
            script.settings.pause = pause;
        })
    };
    let came = scene(false, false).cycle();
    assert!(came.did(DropUnsynced(&["fo"], "b")) && !came.did(DropSlot("fo")), "{came:?}");
    for (active, pause) in [(true, false), (false, true)] {
        let came = scene(active, pause).cycle();
        assert!(!came.did(ANY_DROP), "{came:?}");
    }
}

/// Proves INV-40: a logical slot does not follow a position that may lie on another timeline.
#[test]
fn a_logical_slot_advances_only_in_shared_wal() {
    let target = |change: fn(&mut TestWorld)| {
        let scene = with_slots(Scenario::replica(), both()).set(|script| {
            script.view.status.slots = [("cdc".to_owned(), Lsn(950))].into();
            script.pg.slots.push(logical("cdc", 800));
        });
        let came = scene.set(change).cycle();
        let position =
            |it: &Effect| if let KeepLogical("cdc", "app", at) = *it { Some(at) } else { None };
        came.done.iter().find_map(position).flatten()
    };
    assert_eq!(target(|_| {}), Some(Lsn(950)));
    let streams_elsewhere = target(|script| script.follow = FollowChange::Reload);
    assert_eq!(streams_elsewhere, None);
    let without_leader = target(|script| {
        script.view.leader = None;
        script.view.status.optime = Lsn(1 << 40);
    });
    assert_eq!(without_leader, Some(Lsn(800)));
    let elsewhere = target(|script| script.view.members[1].data.timeline = Some(Timeline(2)));
    assert_eq!(elsewhere, Some(Lsn(800)));
    let of_former_leader =
        target(|script| script.view.status.slots.extend([("b".to_owned(), Lsn(900))]));
    assert_eq!(of_former_leader, Some(Lsn(900)));
}

/// Proves INV-40: a leader that was copied while a member was away does not make the standbys remove the WAL
/// of that member.
#[test]
fn a_leader_publishes_no_position_that_a_member_never_reached() {
    let publishes = |scene: &mut Scenario, entry: &str| {
        scene.cycle().done.iter().any(|it| matches!(it, WriteStatus(json) if json.contains(entry)))
    };
    let leader = || {
        with_slots(Scenario::leader(), json!({})).set(|script| {
            script.view.status.slots = [("c".to_owned(), Lsn(500))].into();
            script.pg.slots[1] = physical("c", 800);
        })
    };
    let mut scene = leader();
    assert!(publishes(&mut scene, r#""c":500"#));
    assert!(publishes(&mut scene, r#""c":500"#), "also in later cycles");
    let mut moved = scene.set(|script| script.pg.slots[1] = physical("c", 900));
    assert!(publishes(&mut moved, r#""c":900"#), "an operator can free the WAL");
    let mut read = leader().set(|script| script.pg.slots[1].active = true);
    assert!(publishes(&mut read, r#""c":800"#));
}

#[test]
fn a_standby_restarts_once_for_slots_that_appear_one_by_one() {
    for (published, later_ms, expected) in
        [(1, 5_000, 0), (3, 5_000, 3), (1, 20_000, 1), (2, 20_000, 0)]
    {
        let names = ["cdc", "cdc2", "cdc3"].map(str::to_owned);
        let mut scene = with_slots(Scenario::replica(), both()).set(|script| {
            let slot = script.settings.slots["cdc"].clone();
            script.settings.slots.extend(names.clone().map(|name| (name, slot.clone())));
            script.view.status.slots = [("cdc".to_owned(), Lsn(1))].into();
        });
        assert!(turn(&mut scene).fired(Rule::AwaitsLeadersSlots));
        let mut scene = scene.later(later_ms).set(|script| {
            script
                .view
                .status
                .slots
                .extend(names.into_iter().take(published).map(|it| (it, Lsn(1))));
        });
        let copied = match turn(&mut scene).task {
            Some(Task::CopySlots { names, .. }) => names.len(),
            _ => 0,
        };
        assert_eq!(copied, expected, "{published} after {later_ms} ms");
    }
}

mod full {
    use super::*;

    /// A slot that is lost again after each copy costs a standby few restarts, even if PostgreSQL loses it at once.
    #[test]
    fn useless_copies_become_rare() {
        let mut scene = with_slots(Scenario::replica(), both()).set(|script| {
            script.view.status.slots = [("cdc".to_owned(), Lsn(800))].into();
            script.pg.slots.push(Slot { lost: true, ..logical("cdc", 800) });
        });
        let (mut restarts, mut waited) = (Vec::new(), 0);
        for second in (0..3600).step_by(2) {
            let came = turn(&mut scene);
            match came.task {
                Some(Task::CopySlots { .. }) => {
                    restarts.push(second);
                    let now = scene.now();
                    scene.loop_state.slots.on_copy_ended(true, now);
                }
                Some(_) => panic!("{came:?}"),
                None => {
                    assert!(came.fired(Rule::UnusableSlotCopy), "it is said: {came:?}");
                    waited += 1;
                }
            }
            scene = scene.later(2_000);
        }
        assert_eq!(restarts, [0, 20, 60, 140, 300, 620, 1220, 1820, 2420, 3020], "{waited}");
        // Attempts that stopped no server do not count: the leader had no slot to copy, or did not answer.
        let mut scene = scene.later(3_600_000);
        for _ in 0..3 {
            assert!(turn(&mut scene).task.is_some());
            let now = scene.now();
            scene.loop_state.slots.on_copy_ended(false, now);
        }
        let mut scene = scene.set(|script| {
            let why = "cdc is lost there".to_owned();
            script.slot_files =
                Err(hathi_model::effects::PgError::Failed { what: "logical slots", why });
        });
        let (outcome, done) = scene.perform(came_task());
        assert!(matches!(outcome, hathi_model::task::TaskOutcome::Failed(_)), "{outcome:?}");
        assert_eq!(done, [ReadSlots(&["cdc"], "b")], "neither a restart nor a word to the others");
    }
}
