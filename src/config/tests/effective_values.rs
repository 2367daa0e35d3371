//! Tests of the list of values in force.

use super::super::*;
use super::{environment, loaded, with};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

fn document(path: &str, value: Value) -> Map<String, Value> {
    let nested = |value, key: &str| json!({ key: value });
    path.rsplit('.').fold(value, nested).as_object().cloned().expect("a path has keys")
}

/// A default that is written out changes nothing.
#[test]
fn each_listed_default_is_the_default() {
    let (plain, _) = loaded(json!({}));
    let (defaults, _) = effective(&plain, &Map::new());
    for (path, value) in crate::effective_values::defaults() {
        let written = document(path, value);
        if keys::dynamic().unused(&written).is_empty() {
            assert_eq!(effective(&plain, &written).0, defaults, "{path}");
            continue;
        }
        assert_eq!(keys::local().unused(&written), [""; 0], "{path} is no key");
        let (local, _) = loaded(Value::Object(written));
        assert_eq!((&local.scope, &local.log), (&plain.scope, &plain.log), "{path}");
        assert_eq!((&local.restapi, &local.ctl), (&plain.restapi, &plain.ctl), "{path}");
        assert_eq!((&local.watchdog, local.guard), (&plain.watchdog, plain.guard), "{path}");
        assert_eq!(local.postgresql, plain.postgresql, "{path}");
    }
}

/// Each value has the place that sets it, a corrected one shows both values, and what a file
/// replaces is not shown.
#[test]
fn each_value_has_its_origin() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yml");
    let change = json!({
        "log": {"level": "DEBUG"}, "ttl": 99,
        "postgresql": {"parameters": {"work_mem": "7MB", "max_connections": 7}, "pg_hba": ["local"],
                       "parameters_replica": {"jit": "off"}},
    });
    std::fs::write(&file, with(change).to_string()).unwrap();
    let variables = environment(&[("PATRONI_LOG_LEVEL", "ERROR"), ("HOME", "/home/x")]);
    let (local, _) = load(Some(&file), &variables, ALL_STORES).unwrap();
    let dynamic = json!({
        "ttl": 15, "master_start_timeout": 50, "typo": 1, "slots": {"feed": {"type": "physical"}},
        "postgresql": {"pg_hba": ["host"], "krbsrvname": "pg", "pg_hba_primary": ["local", "host"],
                       "parameters_replica": {"Work_Mem": "3MB", "jit": "on", "max_connections": 9},
                       "parameters": {"Max_Connections": 200, "max_wal_senders": 1, "work_mem": "1MB"}},
    });
    let of_cluster = |_: &str| Some(Origin::Dynamic);
    let listed = effective_values(&local, dynamic.as_object().unwrap(), &of_cluster);
    let paths: Vec<&String> = listed.iter().map(|value| &value.path).collect();
    assert!(paths.is_sorted(), "{paths:?}");
    let listed: BTreeMap<_, _> =
        listed.iter().map(|value| (value.path.as_str(), value.to_json())).collect();
    let line = format!("{}:1", file.display());
    let cluster = "dynamic configuration";
    for (path, expected) in [
        ("name", json!({"value": "a", "origin": line})),
        ("log.level", json!({"value": "ERROR", "origin": "PATRONI_LOG_LEVEL"})),
        ("log.type", json!({"value": "plain", "origin": "default"})),
        ("ttl", json!({"value": 20, "origin": cluster, "configured": 15})),
        ("pause", json!({"value": false, "origin": "default"})),
        ("primary_start_timeout", json!({"value": 50, "origin": cluster})),
        ("slots.feed.type", json!({"value": "physical", "origin": cluster})),
        ("postgresql.krbsrvname", json!({"value": "pg", "origin": cluster})),
        ("postgresql.pg_hba", json!({"value": ["local"], "origin": line})),
        ("postgresql.parameters.work_mem", json!({"value": "7MB", "origin": line})),
        ("postgresql.parameters.max_connections", json!({"value": "200", "origin": cluster})),
        (
            "postgresql.parameters.max_wal_senders",
            json!({"value": "10", "origin": cluster, "configured": 1}),
        ),
        ("postgresql.parameters.wal_log_hints", json!({"value": "on", "origin": "default"})),
        ("postgresql.parameters_replica.work_mem", json!({"value": "3MB", "origin": cluster})),
        ("postgresql.parameters_replica.jit", json!({"value": "off", "origin": line})),
        ("postgresql.pg_hba_primary", json!({"value": ["local", "host"], "origin": cluster})),
        ("postgresql.authentication.superuser.password", json!({"value": "***", "origin": line})),
    ] {
        assert_eq!(listed.get(path), Some(&expected), "{path}");
    }
    let ignored = "postgresql.parameters_replica.max_connections";
    for absent in ["typo", "master_start_timeout", "slots", "bootstrap.dcs", ignored] {
        assert!(!listed.contains_key(absent), "{absent}");
    }
    assert!(!format!("{listed:?}").contains("geheim"));
}

/// Before there is a copy of `/config`, the values of `bootstrap.dcs` count, with their place in the file.
#[test]
fn a_value_is_one_line() {
    let (local, _) = loaded(json!({"bootstrap": {"dcs": {"ttl": 15, "pause": "on"}}}));
    let line = |copy: Option<&std::path::Path>, path: &str| {
        let values = local.values_at_start(&local.first_dynamic(), copy);
        let found = values.iter().find(|value| value.path == path);
        found.map(ToString::to_string).unwrap_or_default()
    };
    let ttl = line(None, "ttl");
    assert!(ttl.starts_with("ttl: 20  # ") && ttl.ends_with(".yml:1, which says 15"), "{ttl}");
    let copy = std::path::Path::new("/data/patroni.dynamic.json");
    assert_eq!(line(Some(copy), "pause"), "pause: true  # /data/patroni.dynamic.json");
    assert_eq!(line(None, "log.level"), "log.level: INFO  # default");
    assert_eq!(line(None, "check_timeline"), "check_timeline: true  # default");
}

/// The value in force is shown, and beside it another spelling or an unreadable value.
#[test]
fn a_value_is_shown_as_it_is_read() {
    let (local, warnings) = loaded(json!({
        "backup": {"repository": "/r", "retention_days": "90d"},
        "postgresql": {"script_timeout": "2min"},
    }));
    assert_eq!(warnings, [""; 0]);
    let dynamic = json!({
        "synchronous_mode_strict": "y", "check_timeline": "ture", "master_start_timeout": "soon",
        "router_pause_timeout": 60, "maximum_lag_on_failover": "2kB",
    });
    let listed = effective_values(&local, dynamic.as_object().unwrap(), &|_| None);
    for (path, value, configured) in [
        ("backup.retention_days", json!(90), json!("90d")),
        ("postgresql.script_timeout", json!(120), json!("2min")),
        ("synchronous_mode_strict", json!(true), json!("y")),
        ("check_timeline", json!(true), json!("ture")),
        ("primary_start_timeout", json!(300), json!("soon")),
        ("router_pause_timeout", json!(10), json!(60)),
        ("maximum_lag_on_failover", json!(2048), json!("2kB")),
    ] {
        let shown = listed.iter().find(|it| it.path == path).expect(path);
        assert_eq!((&shown.value, &shown.configured), (&value, &Some(configured)), "{path}");
    }
}
