use super::OperationStep::*;
use super::*;
use hathi_dcs::{Version, ViewBuilder};
use serde_json::json;

const STEPS: [OperationStep; 8] =
    [Checking, Running, Failed, Starting, Connecting, Analyzing, Done, Finished];

/// A record that both kinds can read.
fn record(id: &str, step: OperationStep) -> Value {
    let bundle = json!({"bytes": 1, "sha256": "", "system_id": "2"});
    json!({"id": id, "step": step, "member": "a", "leader": "a", "system_id": "1", "to": 17, "bundle": bundle})
}

fn map(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap()
}

fn operations(value: &Value) -> Operations {
    map(value).into()
}

fn view(keys: &[(&str, &Value)]) -> ClusterView {
    let mut builder = ViewBuilder::default();
    for (key, value) in keys {
        builder.put(key, &value.to_string(), Version(1));
    }
    builder.build()
}

#[test]
fn only_these_moves_are_legal() {
    let moves = |kind, is_rolled_back: [bool; 2]| {
        let at = |step, is_rolled_back: bool| {
            let mut value = record("1", step);
            value["is_rolled_back"] = json!(is_rolled_back);
            Operation::parse(kind, &value).unwrap()
        };
        let pairs = STEPS.into_iter().flat_map(|from| STEPS.map(|to| (from, to)));
        let legal = pairs.filter(|(from, to)| {
            let (before, after) = (at(*from, is_rolled_back[0]), at(*to, is_rolled_back[1]));
            let is_legal = is_legal_move(&before, &after);
            assert!(is_legal || before != after, "a member could not add its progress");
            assert!(!is_legal || before.position() <= after.position());
            is_legal && before != after
        });
        legal.collect::<Vec<_>>()
    };
    assert_eq!(
        moves(OperationKind::Restore, [false, false]),
        [(Checking, Running), (Running, Failed), (Running, Starting), (Starting, Done)]
    );
    assert_eq!(
        moves(OperationKind::Upgrade, [false, false]),
        [
            (Checking, Running),
            (Running, Failed),
            (Running, Starting),
            (Starting, Connecting),
            (Starting, Analyzing),
            (Connecting, Analyzing),
            (Analyzing, Done),
            (Done, Finished),
        ]
    );
    assert_eq!(
        moves(OperationKind::Upgrade, [false, true]),
        [Starting, Connecting, Analyzing, Done].map(|from| (from, Starting))
    );
    assert!(moves(OperationKind::Upgrade, [true, false]).is_empty());
}

/// The decision empties the one place, and nothing that runs is replaced or undone.
#[test]
fn one_operation_runs_at_a_time() {
    let restore = Restore::parse(&record("3", Checking)).unwrap();
    let upgrade = Upgrade::parse(&record("3", Checking)).unwrap();
    for (field, step, may_restore, may_upgrade) in [
        ("restore", Checking, true, false),
        ("restore", Running, false, false),
        ("restore", Failed, true, false),
        ("restored", Starting, true, true),
        ("upgrade", Checking, true, true),
        ("upgrade", Running, false, false),
        ("upgraded", Connecting, false, false),
        ("upgraded", Done, true, false),
        ("upgraded", Finished, true, true),
    ] {
        let all = operations(&json!({ field: record("2", step) }));
        assert_eq!(all.clone().begin(restore.clone()).is_ok(), may_restore, "{field} {step:?}");
        assert_eq!(all.clone().begin(upgrade.clone()).is_ok(), may_upgrade, "{field} {step:?}");
    }

    let mut all =
        operations(&json!({"restore": record("2", Running), "upgraded": record("1", Done)}));
    let rollback = all.advance("1", |it: &mut Upgrade| {
        (it.is_rolled_back, it.step) = (true, Starting);
        Ok(())
    });
    assert!(rollback.unwrap_err().to_string().contains("a restore is under way"));
    assert!(all.withdraw(OperationKind::Restore, "2", Checking).is_err());
    let decided = all.advance("2", |it: &mut Restore| {
        it.step = Starting;
        Ok(())
    });
    assert_eq!((decided.ok().as_ref(), &all.pending), (all.last::<Restore>(), &None));
    assert!(all.withdraw(OperationKind::Restore, "2", Failed).is_err());
    assert_eq!(serde_json::from_value::<Operations>(json!(all)).unwrap(), all);
}

#[test]
fn an_operation_that_was_undone_does_not_come_back() {
    let at = |id, step| operations(&json!({"restore": record(id, step)}));
    let (mut failed, mut cancelled, mut unconfirmed) =
        (at("2", Running), at("2", Running), at("2", Checking));
    let fail = |it: &mut Restore| {
        it.step = Failed;
        Ok(())
    };
    failed.advance("2", fail).unwrap();
    cancelled.withdraw(OperationKind::Restore, "2", Failed).unwrap();
    unconfirmed.withdraw(OperationKind::Restore, "2", Checking).unwrap();
    assert_eq!(unconfirmed, Operations::default(), "a check leaves no trace");
    for ended in [failed, cancelled] {
        let copy: Operations = serde_json::from_value(json!(ended.without_pending())).unwrap();
        for (id, step, is_dropped) in [
            ("1", Running, true),
            ("2", Checking, true),
            ("2", Running, true),
            ("2", Failed, false),
            ("3", Running, false),
        ] {
            let mut old = at(id, step);
            assert_eq!((old.catch_up(&copy), old.pending.is_none()), (is_dropped, is_dropped));
            assert_eq!(old.next_id("1".into()), "2x", "{id} {step:?}");
        }
    }
}

#[test]
fn the_later_record_counts() {
    let copy = operations(&json!({"restored": record("2", Starting)}));
    for (stored, expected) in [
        (json!({}), Some(json!({}))),
        (json!({"restored": {"id": "3", "step": "unknown"}}), Some(json!({}))),
        (json!({"restored": record("1", Done), "restore": record("2", Running)}), Some(json!({}))),
        (
            json!({"restore": record("3", Checking)}),
            Some(json!({"restore": record("3", Checking)})),
        ),
        (json!({"restored": record("2", Done)}), None),
        (json!({"restored": record("3", Starting)}), None),
    ] {
        let mut all = operations(&stored);
        assert_eq!(all.catch_up(&copy), expected.is_some(), "{stored}");
        let expected = expected.map_or(stored, |mut rest| {
            rest["restored"] = record("2", Starting);
            rest
        });
        assert_eq!(all, operations(&expected));
    }
    assert_eq!([copy.next_id("3".into()), copy.next_id("1".into())], ["3", "2x"]);
}

/// Records in a configuration that was saved before the last restore would stop every member.
#[test]
fn only_the_key_has_records() {
    let config = json!({"restored": record("1", Done), "removed_members": {"b": {"at": ""}}});
    for key in [None, Some(json!("damaged"))] {
        let keys = [("config", &config)].into_iter().chain(key.iter().map(|it| ("operation", it)));
        assert_eq!(Operations::of(&view(&keys.collect::<Vec<_>>())), Operations::default());
    }
    let key = json!({"restored": record("2", Done)});
    let view = view(&[("config", &config), ("operation", &key)]);
    assert_eq!(Operations::of(&view), operations(&key));
    assert_eq!(Restore::last(&view).as_ref(), operations(&key).last::<Restore>());
    assert!(view.removed_members().is_empty());
}

#[test]
fn discarded_wal_outdates_the_logical_slots() {
    use SlotCondition::{Kept, Lost, Outdated};
    let with_slots = |field: &str, step: OperationStep| {
        let slots = json!({"a": "kept", "b": "lost"});
        operations(&json!({field: record("1", step), "logical_slots": slots}))
    };
    let conditions = |all: Operations| {
        let stored = Operations::from(Map::<String, Value>::from(all));
        stored.logical_slots.into_values().collect::<Vec<_>>()
    };
    for (step, expected) in [(Starting, [Outdated, Outdated]), (Failed, [Kept, Lost])] {
        let mut all = with_slots("restore", Running);
        let moved = all.advance("1", |restore: &mut Restore| {
            restore.step = step;
            Ok(())
        });
        moved.unwrap();
        assert_eq!(conditions(all), expected, "{step:?}");
    }
    for (step, expected) in [(Connecting, [Kept, Lost]), (Done, [Outdated, Lost])] {
        let mut all = with_slots("upgraded", step);
        let moved = all.advance("1", |upgrade: &mut Upgrade| {
            (upgrade.step, upgrade.is_rolled_back) = (Starting, true);
            Ok(())
        });
        moved.unwrap();
        assert_eq!(conditions(all), expected, "a rollback from {step:?}");
    }
}

/// What a member has added does not hide the operation.
#[test]
fn an_unknown_value_of_one_member_costs_only_itself() {
    let mut value = record("1", Starting);
    value["progress"] = json!({"a": "upgraded", "b": "of_a_later_version"});
    value["replication"] = json!({"reports": {"a": {"archiving": "of_a_later_version"}}});
    let upgrade = Upgrade::parse(&value).unwrap();
    assert_eq!(upgrade.progress.len(), 1);
    let report = upgrade.replication.reports.values().next().unwrap();
    assert_eq!(report.archiving, Some(replication::Archiving::Unproven));
    value["checks"] = json!({"a": {"refused": "why"}, "b": {"of_a_later_version": 1}});
    assert_eq!(Restore::parse(&value).unwrap().checks.len(), 1);
}

#[test]
fn a_write_keeps_what_this_version_cannot_read() {
    let (mut unreadable, mut extended) = (record("2", Running), record("1", Done));
    (unreadable["step"], extended["later"]) = (json!("of_a_later_version"), json!(1));
    let stored =
        json!({"upgrade": unreadable, "restored": extended, "removed_members": {}, "later": [1]});
    let view = view(&[("operation", &stored)]);
    let (before, mut expected) = (Operations::of(&view), map(&stored));
    let mut after = before.clone();
    after.removed.insert("b".into(), json!({"at": ""}));
    expected["removed_members"] = json!({"b": {"at": ""}});
    assert_eq!(after.clone().into_stored(before.clone(), &view), expected);

    after.begin(Restore::parse(&record("3", Checking)).unwrap()).unwrap();
    let written = after.into_stored(before, &view);
    assert!(written.contains_key("restore") && !written.contains_key("upgrade"), "{written:?}");
}

/// The standby's record would last for a ttl, in which no member accepts writes.
#[test]
fn an_upgrade_does_not_wait_for_a_standby_that_is_gone() {
    use crate::upgrade::{MemberFacts, UpgradeWork, next_work};
    let mut upgrade = record("1", Running);
    upgrade["checks"] = json!({"a": {}, "b": {}, "c": {}});
    upgrade["progress"] = json!({"a": "upgraded", "c": "upgraded"});
    for (gone, ends) in [(json!([]), false), (json!(["b"]), true), (json!(["c"]), false)] {
        let mut builder = ViewBuilder::default();
        builder.put("leader", "a", Version(1));
        builder.put("operation", &json!({"upgrade": upgrade}).to_string(), Version(1));
        builder.put("members/a", &json!({"silent_members": gone}).to_string(), Version(1));
        builder.put("members/b", r#"{"state":"running"}"#, Version(1));
        let me = MemberFacts {
            name: &"a".into(),
            begun: Some("1"),
            system_id: Some("2"),
            is_alive: false,
            is_standby: false,
            holds_lock: true,
            idle_ms: 0,
        };
        let work = next_work(&builder.build(), &me).unwrap();
        assert_eq!(matches!(work, UpgradeWork::Abort(_)), ends, "{gone}: {work:?}");
    }
}
