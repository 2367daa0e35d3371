//! What `explain` and `doctor` tell of a live cluster, and a DCS at which nothing listens.

use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, ports, sql};
use serde_json::{Value, json};
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;

/// Time limit of one command.
const LIMIT: Duration = Duration::from_secs(60);

/// Runs `hathi ctl` with these arguments.
async fn ctl(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = Command::new(cluster.hathi());
    command.arg("ctl").args(arguments).env_clear().env("HOME", cluster.dir()).kill_on_drop(true);
    let ended = tokio::time::timeout(LIMIT, command.output()).await;
    let Ok(ended) = ended else { panic!("{arguments:?} did not end\n{}", cluster.report()) };
    ended.expect("hathi starts")
}

/// Returns what a command prints with `--json`, by the file of the first node.
async fn document(cluster: &Cluster, command: &[&str]) -> Value {
    let file = cluster.nodes[0].yaml().display().to_string();
    let mut arguments = vec!["-c", file.as_str(), "--json"];
    arguments.extend(command);
    let output = ctl(cluster, &arguments).await;
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|why| panic!("{command:?}: {why}\n{output:?}"))
}

/// The tests of this file share a cluster of PostgreSQL 17.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_and_doctor_tell_the_present_state() {
    let store = Store::Etcd { members: 1 };
    let hathi = crate::hathi();
    let mut options = ClusterOptions::new(Agent::Hathi, store, hathi).postgresql(17);
    options.nodes = 2;
    let parameters = json!({
        "wal_level": "logical", "hot_standby_feedback": "on", "sync_replication_slots": "on",
    });
    options.dcs = json!({"postgresql": {"parameters": parameters}});
    let cluster = Cluster::start(options).await;
    doctor_names_ready_failover_slots(&cluster).await;
    explain_knows_the_new_leader(&cluster).await;
    a_closed_port_costs_no_time_limit(&cluster).await;
}

async fn doctor_names_ready_failover_slots(cluster: &Cluster) {
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let (port, standby) = (cluster.nodes[leader].pg_port, 1 - leader);
    let create = "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput', false, false, true)";
    sql::value(port, create).await.expect("a slot");
    cluster
        .wait("a failover slot that is ready on the standby", || async {
            // The standby's slot is ready once the leader's has moved past its position.
            sql::value(port, "SELECT pg_log_standby_snapshot()").await?;
            let advance = "SELECT pg_replication_slot_advance('cdc', pg_current_wal_lsn())";
            sql::value(port, advance).await?;
            let slots = "SELECT count(*) FROM pg_replication_slots WHERE synced AND NOT temporary";
            let ready = sql::value(cluster.nodes[standby].pg_port, slots).await?;
            if ready == "1" { Ok(()) } else { Err(ready) }
        })
        .await;
    let is_expected = |finding: &Value| {
        finding["where"] == cluster.nodes[standby].name.as_str()
            && finding["severity"] == "ok"
            && finding["what"] == "failover slots that are ready: cdc"
    };
    // The record of each member tells it after its next cycle.
    cluster
        .wait("a finding about the slot", || async {
            let told = document(cluster, &["doctor"]).await;
            let findings = told["findings"].as_array().cloned().unwrap_or_default();
            if findings.iter().any(is_expected) { Ok(()) } else { Err(format!("{told:#}")) }
        })
        .await;
}

/// A decision from before the switchover is not told as the present one.
async fn explain_knows_the_new_leader(cluster: &Cluster) {
    for _ in 0..3 {
        cluster.healthy().await;
        let changed = document(cluster, &["switchover", "--force"]).await;
        assert_eq!(changed["ok"], true, "{changed:#}\n{}", cluster.report());
        let told = document(cluster, &["explain"]).await;
        let members = told["members"].as_array().cloned().unwrap_or_default();
        let (leaders, others): (Vec<Value>, Vec<Value>) =
            members.into_iter().partition(|member| member["is_leader"] == true);
        assert_eq!((leaders.len(), others.len()), (1, 1), "{told:#}");
        let leader = leaders[0]["name"].as_str().expect("a name");
        let message = format!("Successfully switched over to \"{leader}\"");
        assert_eq!(changed["message"], message.as_str(), "{told:#}");
        let answer = others[0]["reasons"][0]["why"].as_str().expect("a reason");
        assert!(answer.contains(leader), "{told:#}");
    }
}

/// The time limit is longer than this test waits for a command.
async fn a_closed_port_costs_no_time_limit(cluster: &Cluster) {
    let closed = format!("127.0.0.1:{}", ports::free_port());
    let url = format!("etcd3://{closed}");
    let output = ctl(cluster, &["-d", &url, "--time-limit", "3600", "list", "absent"]).await;
    let told = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{told}");
    let error = told.lines().last().unwrap_or_default();
    assert!(error.contains(&closed) && error.contains("refused"), "{told}");
}
