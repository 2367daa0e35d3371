//! A cluster of which only the records in the DCS exist. Its members answer no request, and its records do not change
//! between two calls.

use super::records;
use hathi_test_support::Cluster;
use serde_json::{Value, json};

/// Name of the cluster.
const ABSENT: &str = "absent";

/// Writes the records into the etcd of this cluster.
pub async fn write_records(cluster: &Cluster) {
    for (key, value) in all_records() {
        records::write(cluster, &format!("{ABSENT}/{key}"), &value).await;
    }
}

/// A paused cluster in synchronous mode with all that a table can show.
fn all_records() -> Vec<(&'static str, Value)> {
    let member = |host: &str, port: u16, more: Value| {
        let mut member = json!({
            "conn_url": format!("postgres://{host}:{port}/postgres"), "api_url": "http://127.0.0.1:9/patroni",
            "version": "4.1.5", "state": "running", "role": "replica",
        });
        hathi_test_support::yaml::merge(&mut member, &more);
        member
    };
    let reason = json!({
        "max_connections": {"old_value": "100", "new_value": "200"},
        "shared_preload_libraries": {"old_value": "", "new_value": "pg_stat_statements,auto_explain,pg_cron"},
    });
    vec![
        ("initialize", json!("7277694203142172922")),
        ("leader", json!("a")),
        (
            "config",
            json!({
                "ttl": 30, "loop_wait": 10, "pause": true, "synchronous_mode": true,
                "postgresql": {"parameters": {"max_connections": 200, "work_mem": "4MB", "log_line_prefix": "%m é "}},
            }),
        ),
        (
            "history",
            json!([
                [
                    1,
                    50_332_136,
                    "no recovery target specified",
                    "2026-11-23T20:36:24.035490+00:00",
                    "b"
                ],
                [2, 67_109_024, "no recovery target specified", "2026-11-24T08:00:00+00:00"],
                [3, 67_109_124, "é"],
            ]),
        ),
        ("sync", json!({"leader": "a", "sync_standby": "b"})),
        ("status", json!({"optime": 67_125_248, "slots": {}})),
        (
            "failover",
            json!({"leader": "a", "member": "b", "scheduled_at": "2131-01-01T10:00:00+00:00"}),
        ),
        (
            "members/a",
            member(
                "10.0.0.1",
                5432,
                json!({
                    "role": "primary", "timeline": 3, "xlog_location": 67_125_248, "pending_restart": true,
                    "pending_restart_reason": reason,
                }),
            ),
        ),
        (
            "members/b",
            member(
                "10.0.0.2",
                5432,
                json!({
                    "timeline": 3, "replication_state": "streaming", "xlog_location": 65_000_000,
                    "receive_lsn": 67_125_248, "replay_lsn": 65_000_000,
                    "tags": {"nofailover": false, "region": "eu west", "failover_priority": 2},
                    "scheduled_restart": {"schedule": "2131-01-01T12:00:00+00:00", "postgres_version": "17.1"},
                }),
            ),
        ),
        (
            "members/c",
            member(
                "10.0.0.3",
                5433,
                json!({
                    "timeline": 2, "replication_state": "in archive recovery", "xlog_location": 60_000_000,
                    "tags": {"replicatefrom": "b", "nofailover": true},
                }),
            ),
        ),
        ("members/d", member("10.0.0.4", 5432, json!({"state": "stopped"}))),
    ]
}
