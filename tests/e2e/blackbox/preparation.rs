//! A planned stop waits for what is behind, while the primary still serves.

use super::faults::{
    all_are_synchronous, execute, has_marks, key_has, leads, mark, prepare, start_standbys,
};
use super::problems::shows;
use super::{configure, planned};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::{Cluster, sql, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Starts two nodes in strict mode, where nothing can be committed before the second one streams.
async fn strict_pair(parameters: Value) -> Cluster {
    let dcs = json!({"synchronous_mode_strict": true, "catch_up_timeout": 100});
    let mut cluster = prepare(2, dcs).await;
    cluster.change_file(0, |file| yaml::merge(&mut file["postgresql"]["parameters"], &parameters));
    cluster.start_agent(0);
    leads(&cluster, 0).await;
    start_standbys(&mut cluster).await;
    all_are_synchronous(&cluster).await;
    cluster
}

async fn switch_over(cluster: &Cluster) {
    let order = json!({"leader": cluster.nodes[0].name, "candidate": cluster.nodes[1].name});
    cluster.switch_over(0, order).await;
    leads(cluster, 1).await;
}

/// PostgreSQL would let the report hold the replay for an hour.
async fn a_report_is_ended_before_the_cut(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    let parameters = json!({"max_standby_streaming_delay": -1});
    configure(cluster, json!({"postgresql": {"parameters": parameters}})).await;
    shows(cluster, new, "SHOW max_standby_streaming_delay", "-1").await;
    execute(cluster, old, "CREATE TABLE marks (id serial, name text)").await;
    mark(cluster, old, "first").await;
    has_marks(cluster, new, "first").await;
    let report = sql::query(cluster.nodes[new].pg(), "SELECT pg_sleep(3600) FROM marks");
    let operator = async {
        let (cluster, count) = (&test.cluster, "SELECT count(*) FROM pg_stat_activity WHERE");
        shows(cluster, new, &format!("{count} wait_event = 'PgSleep'"), "1").await;
        execute(cluster, old, "ALTER TABLE marks ADD COLUMN note text").await;
        mark(cluster, old, "second").await;
        let is_held = format!("{count} backend_type = 'startup' AND wait_event_type = 'Lock'");
        shows(cluster, new, &is_held, "1").await;
        planned::switch_over(test, old, new).await;
    };
    let (report, ()) = tokio::join!(report, operator);
    assert!(report.is_err(), "the report was ended");
    test.cluster.logged(new, "the leader waits for my replay").await;
    has_marks(&test.cluster, new, "first second").await;
    Expected::NEW_LEADER
}

async fn a_refusal_names_the_backlog_and_changes_nothing(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    configure(cluster, json!({"catch_up_timeout": 8})).await;
    let startup = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
    let startup = sql::value(cluster.nodes[new].pg(), startup).await.expect("a process");
    let (startup, before) = (startup.parse().expect("a pid"), cluster.nodes[old].postmaster());
    pause_pid(startup);
    execute(cluster, old, "CREATE TABLE bulk AS SELECT generate_series(1, 50000)").await;
    let name = &cluster.nodes[new].name;
    let (code, said) =
        cluster.run_ctl(old, &format!("switchover --force --candidate {name}")).await;
    signal_pid(startup, Signal::CONT);
    assert_eq!(code, 1, "{said}\n{}", cluster.report());
    assert!(said.contains(&format!("still serves, and waits: {name} has")), "{said}");
    assert!(said.contains("of WAL to replay: that did not catch up in time"), "{said}");
    assert_eq!(cluster.nodes[old].postmaster(), before);
    test.streams(new, old).await;
    planned::switch_over(test, old, new).await;
    Expected::NEW_LEADER
}

/// Only the former primary can confirm the commits of its successor, and it cannot stop before its archiver is done.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_pair_serves_until_its_archiver_is_done() {
    let command = "while test -e ../slow; do sleep 0.2; done";
    let cluster = strict_pair(json!({"archive_mode": "on", "archive_command": command})).await;
    key_has(&cluster, "status", "archived").await;
    let slow = cluster.nodes[0].dir.join("slow");
    std::fs::write(&slow, "").expect("a file");
    execute(&cluster, 0, "CREATE TABLE marks (id serial, name text)").await;
    execute(&cluster, 0, "SELECT pg_switch_wal()").await;
    mark(&cluster, 0, "before").await;
    let archive = async {
        key_has(&cluster, "members/node1", "the archiver is").await;
        key_has(&cluster, "failover", "scheduled_at").await;
        mark(&cluster, 0, "during").await;
        std::fs::remove_file(&slow).expect("the archiver goes on");
    };
    tokio::join!(switch_over(&cluster), archive);
    mark(&cluster, 1, "after").await;
    has_marks(&cluster, 0, "before during after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_standby_restarts_from_a_new_checkpoint() {
    let cluster = strict_pair(json!({"max_wal_size": "1GB"})).await;
    let bulk = "CREATE TABLE bulk AS SELECT repeat('x', 900) FROM generate_series(1, 50000)";
    execute(&cluster, 0, bulk).await;
    let end = sql::value(cluster.nodes[0].pg(), "SELECT pg_current_wal_flush_lsn()").await;
    let end = end.expect("a position");
    let answer = cluster.send(1, "POST", "/restart", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}\n{}", answer.body, cluster.report());
    let is_later = format!("SELECT redo_lsn >= '{end}' FROM pg_control_checkpoint()");
    let is_later = sql::value(cluster.nodes[1].pg(), &is_later).await;
    assert_eq!(is_later.as_deref(), Ok("t"), "{}", cluster.report());
}

steps! {
    full: a_report_is_ended_before_the_cut, a_refusal_names_the_backlog_and_changes_nothing;
}
