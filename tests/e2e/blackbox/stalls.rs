//! Members that run, and whose WAL does not move: commits that wait, and an archive that gives nothing.

use super::faults::has_no_problem;
use super::problems::{reports, shows, two_nodes};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::{Cluster, osuser, sql};
use rustix::process::Signal;
use serde_json::json;
use std::fs;

/// Starts both agents. Returns the leader and the standby.
async fn start(cluster: &mut Cluster) -> (usize, usize) {
    (0..2).for_each(|i| cluster.start_agent(i));
    let leader = cluster.healthy().await;
    (leader, 1 - leader)
}

/// The standby's agent answers, so nothing else shows the fault.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_waits_names_its_standby() {
    // Fast failover gives such a standby up before a commit has waited for long.
    let mut cluster = two_nodes(json!({"fast_failover": "off"})).await;
    let (leader, standby) = start(&mut cluster).await;
    let is_synchronous = || async {
        let answer = cluster.get(standby, "/quorum").await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    };
    cluster.wait("a synchronous standby", is_synchronous).await;
    let receiver = sql::value(cluster.nodes[standby].pg(), "SELECT pid FROM pg_stat_wal_receiver");
    let receiver: u32 = receiver.await.expect("a WAL receiver").parse().expect("a pid");
    pause_pid(receiver);

    let operator = async {
        let words = format!("for {}, which has not confirmed it", cluster.nodes[standby].name);
        reports(&cluster, leader, "commit_wait", &words).await;
        let (code, said) = cluster.run_ctl(leader, "health").await;
        assert!(code != 0 && said.contains(&words), "{code}: {said}");
        signal_pid(receiver, Signal::CONT);
    };
    let client = sql::query(cluster.nodes[leader].pg(), "CREATE TABLE waited AS SELECT 7");
    tokio::join!(client, operator).0.expect("the commit");
    has_no_problem(&cluster, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_command_that_fails_is_reported_without_its_output() {
    let mut cluster =
        two_nodes(json!({"postgresql": {"parameters": {"archive_mode": "on"}}})).await;
    let archive = cluster.dir().join("archive");
    fs::create_dir(&archive).expect("the archive");
    osuser::give(&archive);
    let at = archive.display();
    let store = format!("cp %p {at}/%f.new && mv {at}/%f.new {at}/%f");
    // A missing file has the same exit status.
    let fetch =
        format!("if test -e {at}/denied; then echo dummy-key >&2; exit 1; fi; cp {at}/%f %p");
    for i in 0..2 {
        cluster.change_file(i, |file| {
            file["postgresql"]["parameters"]["archive_command"] = json!(store);
            file["postgresql"]["recovery_conf"] = json!({"restore_command": fetch});
        });
    }
    let (leader, standby) = start(&mut cluster).await;
    cluster.tag(standby, &json!({"nostream": true})).await;
    shows(&cluster, standby, "SELECT count(*) FROM pg_stat_wal_receiver", "0").await;
    for statement in ["CREATE TABLE archived AS SELECT 7", "SELECT pg_switch_wal()"] {
        sql::query(cluster.nodes[leader].pg(), statement).await.expect(statement);
    }
    shows(&cluster, standby, "TABLE archived", "7").await;

    fs::write(archive.join("denied"), "").expect("a file");
    reports(&cluster, standby, "archive_recovery", "restore_command failed: exit status: 1").await;
    let status = cluster.get(standby, "/patroni").await.expect("the status").body;
    assert!(!status.contains("dummy-key"), "{status}");
    fs::remove_file(archive.join("denied")).expect("the file");
    has_no_problem(&cluster, standby).await;
}
