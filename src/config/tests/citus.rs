//! The section `citus`.

use super::{load_text, loaded, settings, with};
use crate::{ALL_STORES, CitusSection, Environment, ServerRole, load_ctl, load_witness, merge};
use hathi_dcs::CitusGroup;
use serde_json::{Value, json};

/// Returns the change that makes a node a member of group 2, with `more` merged over it.
fn in_group(more: Value) -> Value {
    let mut change = json!({"etcd3": {"host": "h:2379"}, "citus": {"group": 2, "database": "app"}});
    merge(change.as_object_mut().unwrap(), more.as_object().unwrap().clone());
    change["raft"] = Value::Null;
    change
}

fn as_variable(document: &Value) -> Environment {
    [("PATRONI_CONFIGURATION".to_owned(), document.to_string())].into()
}

/// The group is a part of a node's scope, and an operator's tool reads it too.
#[test]
fn a_node_belongs_to_its_group() {
    let expected = Some(CitusSection { group: CitusGroup(2), database: "app".into() });
    let (local, warnings) = loaded(in_group(json!({})));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(local.citus, expected);
    assert_eq!((local.scope.scope(), local.scope.group()), ("batman", Some(CitusGroup(2))));
    let environment = as_variable(&with(in_group(json!({}))));
    assert_eq!(load_ctl(None, &environment, None, ALL_STORES).unwrap().citus, expected);
}

#[test]
fn an_incomplete_section_is_ignored_with_a_warning() {
    for section in [
        json!({"group": "1", "database": "app"}),
        json!({"group": 1, "database": 1}),
        json!({"database": "app"}),
        json!({"group": 1}),
    ] {
        let (local, warnings) = loaded(json!({"citus": section}));
        assert_eq!((local.citus, local.scope.group()), (None, None), "{section}");
        assert_eq!(warnings.len(), 1, "{section}: {warnings:?}");
        assert!(warnings[0].contains("citus: is ignored"), "{section}: {warnings:?}");
    }
}

/// What cannot work is one line.
#[test]
fn an_impossible_section_is_refused() {
    let embedded = json!({"citus": {"group": 0, "database": "app"}});
    for (change, expected) in [
        (in_group(json!({"citus": {"group": -1}})), "citus.group: is -1"),
        (in_group(json!({"citus": {"group": 2_147_483_648_i64}})), "citus.group: is 2147483648"),
        (in_group(json!({"citus": {"database": ""}})), "citus.database: is empty"),
        (embedded.clone(), "citus: does not work with the embedded store"),
    ] {
        let line = load_text(&with(change).to_string()).unwrap_err().to_string();
        assert!(line.contains(expected) && line.lines().count() == 1, "{line}");
    }
    let line = load_witness(None, &as_variable(&with(embedded))).unwrap_err().to_string();
    assert!(line.contains("citus: does not work with the embedded store"), "{line}");
}

#[test]
fn a_new_cluster_or_group_has_quorum_commit_unless_told_otherwise() {
    let mut without_section = in_group(json!({}));
    without_section["bootstrap"] = Value::Null;
    let off = json!({"bootstrap": {"dcs": {"synchronous_mode": false}}});
    for (change, expected) in [
        (in_group(json!({})), Some(json!("quorum"))),
        (without_section, Some(json!("quorum"))),
        (in_group(off), Some(json!(false))),
        (json!({"postgresql": {"parameters": {"synchronous_standby_names": "b"}}}), None),
        (json!({}), Some(json!("quorum"))),
    ] {
        let (local, _) = loaded(change.clone());
        assert_eq!(local.first_dynamic().get("synchronous_mode"), expected.as_ref(), "{change}");
    }
}

#[test]
fn each_role_has_the_parameters_that_citus_needs() {
    let names = ["shared_preload_libraries", "wal_level", "max_prepared_transactions"];
    for (given, expected) in [
        (json!({}), ["citus", "logical", "200"]),
        (json!({"max_connections": 30, "wal_level": "replica"}), ["citus", "logical", "60"]),
        (
            json!({"shared_preload_libraries": "a, citus,, b", "max_prepared_transactions": 7}),
            ["citus,a,b", "logical", "7"],
        ),
    ] {
        let dynamic = json!({"postgresql": {
            "parameters": given,
            "parameters_primary": {"work_mem": "9MB"},
            "parameters_replica": {"shared_preload_libraries": "c"},
        }});
        let section = settings(in_group(json!({})), dynamic).0.postgresql;
        assert_eq!(names.map(|name| section.parameters[name].as_str()), expected, "{given}");
        let of_role = |role: ServerRole| section.by_role[&role].parameters.get(names[0]).cloned();
        assert_eq!(of_role(ServerRole::Replica).as_deref(), Some("citus,c"));
        assert_eq!(of_role(ServerRole::Primary), None);
    }
    let plain = settings(json!({}), json!({})).0.postgresql.parameters;
    assert_eq!((plain.get(names[0]), plain[names[2]].as_str()), (None, "0"));
}
