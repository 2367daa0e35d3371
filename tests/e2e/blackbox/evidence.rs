//! What PostgreSQL already knows counts: a damaged page, a value that it refuses, a login that would fail.

use super::comparison::prints;
use super::problems::{reports, shows};
use super::{faults, options};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::{Cluster, Store, sql};
use rustix::process::Signal;
use serde_json::json;
use std::os::unix::fs::FileExt;

async fn start(nodes: usize) -> Cluster {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(17);
    options.nodes = nodes;
    let mut cluster = Cluster::prepare(options).await;
    faults::start(&mut cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_page_counts_until_the_data_are_replaced() {
    let mut cluster = start(2).await;
    let (primary, standby) = (cluster.nodes[0].pg(), cluster.nodes[1].pg());
    // No later image of the page may repair it.
    for statement in [
        "CREATE TABLE ledger AS SELECT generate_series(1, 5000)",
        "VACUUM FREEZE ledger",
        "CHECKPOINT",
    ] {
        sql::query(primary, statement).await.unwrap();
    }
    let end = sql::value(primary, "SELECT pg_current_wal_lsn()").await.unwrap();
    shows(&cluster, 1, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t").await;
    let path = sql::value(standby, "SELECT pg_relation_filepath('ledger')").await.unwrap();
    cluster.stop_agent(1).await;
    let file = std::fs::File::options().write(true).open(cluster.nodes[1].data().join(path));
    file.unwrap().write_all_at(b"rot", 5 * 8192 - 50).unwrap();
    cluster.start_agent(1);
    cluster.healthy().await;
    let count = "SELECT count(*) FROM ledger";
    assert!(sql::value(standby, count).await.unwrap_err().contains("invalid page"));
    reports(&cluster, 1, "damaged_page", "damaged in the database postgres").await;
    prints(&cluster, "explain --if-lost node1", 0, "node2 has a damaged page").await;

    // The crash ends PostgreSQL's counter, and the agent's memory.
    faults::lose(&mut cluster, &[1]).await;
    cluster.start_agent(1);
    shows(&cluster, 1, "SELECT coalesce(sum(checksum_failures), 0) FROM pg_stat_database", "0")
        .await;
    cluster.healthy().await;
    reports(&cluster, 1, "damaged_page", "damaged in the database postgres").await;

    let (code, said) = cluster.run_ctl(0, "reinit hathi-test node2 --force --wait").await;
    assert_eq!(code, 0, "{said}");
    shows(&cluster, 1, count, "5000").await;
    prints(&cluster, "health", 0, "is healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_is_not_in_force_is_a_problem() {
    let cluster = start(2).await;
    let edit = async |cluster: &Cluster, change: &str, warning: &str| {
        let (code, said) = cluster.run_ctl(1, &format!("edit-config --force {change}")).await;
        assert!(code == i32::from(!warning.is_empty()) && said.contains(warning), "{said}");
        assert_eq!(said.contains("not in force"), !warning.is_empty(), "{said}");
    };
    edit(&cluster, "-p session_preload_libraries=auto_explain", "").await;
    let refusal = "PostgreSQL refuses the value of auto_explain.log_min_duration";
    edit(&cluster, "-p auto_explain.log_min_duration=5sec", refusal).await;
    reports(&cluster, 1, "parameters", refusal).await;
    edit(&cluster, "-p auto_explain.log_min_duration=5s", "").await;
    // PostgreSQL's view of the files has an error for each of these, and yet they are right.
    edit(&cluster, "-p default_text_search_config=public.of_another_database", "").await;
    edit(&cluster, "-p max_files_per_process=900", "").await;
    let (code, said) = cluster.run_ctl(0, "restart hathi-test node1 --force").await;
    assert_eq!(code, 0, "{said}");
    edit(&cluster, "-p max_files_per_process=null", "").await;
    let (code, said) = cluster.run_ctl(0, "restart hathi-test node1 --force").await;
    assert_eq!(code, 0, "{said}");
    prints(&cluster, "health", 0, "is healthy").await;

    let rules = std::fs::read_to_string(cluster.nodes[0].data().join("pg_hba.conf")).unwrap();
    let rules = Vec::from_iter(rules.lines().filter(|line| !line.starts_with('#')));
    let lacks_mask = [&rules[..], &["host all report 127.0.0.9 scram-sha-256"]].concat();
    cluster.change_file(0, |file| file["postgresql"]["pg_hba"] = json!(lacks_mask));
    reports(&cluster, 0, "parameters", "postgresql.pg_hba: PostgreSQL refuses a line").await;
    cluster.change_file(0, |file| file["postgresql"]["pg_hba"] = json!(rules));
    prints(&cluster, "health", 0, "is healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_stream_proves_no_login() {
    let cluster = start(2).await;
    let primary = cluster.nodes[0].pg();
    let role =
        sql::value(primary, "SELECT usename FROM pg_stat_replication LIMIT 1").await.unwrap();
    sql::query(primary, &format!("ALTER ROLE {role} NOLOGIN")).await.unwrap();
    let words = format!("cannot log in to PostgreSQL on node2 as {role}");
    reports(&cluster, 0, "unreachable", &words).await;
    sql::query(primary, &format!("ALTER ROLE {role} LOGIN")).await.unwrap();
    prints(&cluster, "health", 0, "is healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_that_hangs_is_a_problem() {
    let cluster = start(2).await;
    let query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
    let startup = sql::value(cluster.nodes[1].pg(), query).await.unwrap().parse().unwrap();
    pause_pid(startup);
    let probe = || async {
        sql::query(cluster.nodes[0].pg(), "SELECT pg_logical_emit_message(true, 'a', 'b')").await?;
        let unfit = cluster.get(1, "/patroni").await?.json()["unfit"].to_string();
        if unfit.contains("replay") { Ok(()) } else { Err(unfit) }
    };
    cluster.wait("the standby comes last", probe).await;
    reports(&cluster, 1, "replication", "its replay does not advance").await;
    signal_pid(startup, Signal::CONT);
    prints(&cluster, "health", 0, "is healthy").await;
}
