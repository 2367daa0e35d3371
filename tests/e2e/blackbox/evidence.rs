//! What PostgreSQL already knows counts: a damaged page, a value that it refuses, a login that would fail.

use super::comparison::prints;
use super::faults::{execute, power_off};
use super::problems::{reports, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::sql;
use rustix::process::Signal;
use serde_json::json;
use std::os::unix::fs::FileExt;
use std::time::Instant;

async fn a_damaged_page_counts_until_the_data_are_replaced(test: &mut NetworkTest) -> Expected {
    let (primary, i, cluster) = (test.primary, test.replica(), &mut test.cluster);
    let [leader, name] = [primary, i].map(|i| cluster.nodes[i].name.clone());
    let standby = cluster.nodes[i].pg();
    // No later image of the page may repair it.
    for statement in [
        "CREATE TABLE ledger AS SELECT generate_series(1, 5000)",
        "VACUUM FREEZE ledger",
        "CHECKPOINT",
    ] {
        execute(cluster, primary, statement).await;
    }
    let end = sql::value(cluster.nodes[primary].pg(), "SELECT pg_current_wal_lsn()").await.unwrap();
    shows(cluster, i, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t").await;
    let path = sql::value(standby, "SELECT pg_relation_filepath('ledger')").await.unwrap();
    cluster.stop_agent(i).await;
    let file = std::fs::File::options().write(true).open(cluster.nodes[i].data().join(path));
    file.unwrap().write_all_at(b"rot", 5 * 8192 - 50).unwrap();
    cluster.start_agent(i);
    cluster.healthy().await;
    let count = "SELECT count(*) FROM ledger";
    assert!(sql::value(standby, count).await.unwrap_err().contains("invalid page"));
    reports(cluster, i, "damaged_page", "damaged in the database postgres").await;
    let forecast = format!("explain --if-lost {leader}");
    prints(cluster, &forecast, 0, &format!("{name} has a damaged page")).await;

    // The crash ends PostgreSQL's counter, and the agent's memory.
    power_off(cluster, i).await;
    cluster.start_agent(i);
    shows(cluster, i, "SELECT coalesce(sum(checksum_failures), 0) FROM pg_stat_database", "0")
        .await;
    cluster.healthy().await;
    reports(cluster, i, "damaged_page", "damaged in the database postgres").await;

    let (code, said) =
        cluster.run_ctl(primary, &format!("reinit hathi-test {name} --force --wait")).await;
    assert_eq!(code, 0, "{said}");
    shows(cluster, i, count, "5000").await;
    Expected::CALM
}

async fn a_value_that_is_not_in_force_is_a_problem(test: &mut NetworkTest) -> Expected {
    let (cluster, primary) = (&test.cluster, test.primary);
    let restart = format!("restart hathi-test {} --force", cluster.nodes[primary].name);
    let edit = async |change: &str, warning: &str| {
        let (code, said) = cluster.run_ctl(1, &format!("edit-config --force {change}")).await;
        assert!(code == i32::from(!warning.is_empty()) && said.contains(warning), "{said}");
        assert_eq!(said.contains("not in force"), !warning.is_empty(), "{said}");
    };
    edit("-p session_preload_libraries=auto_explain", "").await;
    let refusal = "PostgreSQL refuses the value of auto_explain.log_min_duration";
    edit("-p auto_explain.log_min_duration=5sec", refusal).await;
    reports(cluster, 1, "parameters", refusal).await;
    edit("-p auto_explain.log_min_duration=5s", "").await;
    // PostgreSQL's view of the files has an error for each of these, and yet they are right.
    edit("-p default_text_search_config=public.of_another_database", "").await;
    edit("-p max_files_per_process=900", "").await;
    let (code, said) = cluster.run_ctl(primary, &restart).await;
    assert_eq!(code, 0, "{said}");
    test.writes(Instant::now()).await;
    edit("-p max_files_per_process=null", "").await;
    let (code, said) = cluster.run_ctl(primary, &restart).await;
    assert_eq!(code, 0, "{said}");
    prints(cluster, "health", 0, "is healthy").await;

    cluster.change_file(primary, |file| {
        let mut rules = file["bootstrap"]["dcs"]["postgresql"]["pg_hba"].clone();
        let lacks_mask = json!("host all report 127.0.0.9 scram-sha-256");
        rules.as_array_mut().expect("the rules").push(lacks_mask);
        file["postgresql"]["pg_hba"] = rules;
    });
    reports(cluster, primary, "parameters", "postgresql.pg_hba: PostgreSQL refuses a line").await;
    Expected::INTERRUPTION
}

async fn an_open_stream_proves_no_login(test: &mut NetworkTest) -> Expected {
    let (cluster, primary) = (&test.cluster, test.primary);
    execute(cluster, primary, "ALTER ROLE replicator NOLOGIN").await;
    let name = &cluster.nodes[test.replica()].name;
    let words = format!("cannot log in to PostgreSQL on {name} as replicator");
    reports(cluster, primary, "unreachable", &words).await;
    execute(cluster, primary, "ALTER ROLE replicator LOGIN").await;
    Expected::CALM
}

async fn a_replay_that_hangs_is_a_problem(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.replica());
    let query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
    let startup = sql::value(cluster.nodes[i].pg(), query).await.unwrap().parse().unwrap();
    pause_pid(startup);
    let probe = || async {
        let unfit = cluster.get(i, "/patroni").await?.json()["unfit"].to_string();
        if unfit.contains("replay") { Ok(()) } else { Err(unfit) }
    };
    cluster.wait("the standby comes last", probe).await;
    reports(cluster, i, "replication", "its replay does not advance").await;
    signal_pid(startup, Signal::CONT);
    Expected::CALM
}

steps! {
    full: a_damaged_page_counts_until_the_data_are_replaced,
        a_value_that_is_not_in_force_is_a_problem, an_open_stream_proves_no_login, a_replay_that_hangs_is_a_problem;
}
