//! The gate before every primary: disks and stores that have gone back in time, WAL that is not replayed, and storage that
//! is not complete.

use super::faults::{
    LONG_TTL, Snapshot, all_are_synchronous, assert_never_logged, execute, has_marks,
    has_no_problem, key, key_has, kill_postgres, leads, leave_canary, lose, make_directory, mark,
    pause_agent, pause_backend, power_off, prepare, start, start_leader, start_standbys,
};
use super::problems::{reports, shows};
use hathi_test_support::{Cluster, sql, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;

/// Prepares two nodes on which the leader lock outlasts a dead or frozen primary. Fast failover would replace that
/// primary before it comes to the gate.
pub async fn with_lasting_lock(mut dcs: Value) -> Cluster {
    yaml::merge(&mut dcs, &json!({"ttl": LONG_TTL, "fast_failover": "off"}));
    prepare(2, dcs).await
}

/// Starts all nodes, and waits until each standby may take over.
pub async fn start_synchronous(cluster: &mut Cluster) {
    start(cluster).await;
    all_are_synchronous(cluster).await;
}

/// Loses these nodes so that none of them reacts to the loss of another.
pub async fn lose_at_once(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|i| pause_agent(cluster, *i));
    lose(cluster, nodes).await;
}

/// Commits a mark that waits for no standby.
pub async fn mark_unconfirmed(cluster: &Cluster, i: usize, name: &str) {
    let insert =
        format!("SET synchronous_commit = local; INSERT INTO marks (name) VALUES ('{name}')");
    execute(cluster, i, &insert).await;
}

/// Waits until the position at this place of `/status` covers all that the first node has flushed.
async fn is_published(cluster: &Cluster, pointer: &str) {
    let flushed = sql::value(cluster.nodes[0].pg(), "SELECT pg_current_wal_flush_lsn() - '0/0'");
    let flushed: u64 = flushed.await.expect("a position").parse().expect("a number");
    let probe = || async {
        let text = key(cluster, "status").unwrap_or_default();
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        let published = status.pointer(pointer).and_then(Value::as_u64);
        if published >= Some(flushed) { Ok(()) } else { Err(text) }
    };
    cluster.wait(&format!("{flushed} at {pointer} of /status"), probe).await;
}

/// Asks for a failover to node `i` by name, and waits until that node leads.
pub async fn fail_over_to(cluster: &Cluster, i: usize) {
    let name = &cluster.nodes[i].name;
    key_has(cluster, &format!("members/{name}"), "api_url").await;
    // The record may be that of the member's previous agent.
    cluster.wait("its REST API", || cluster.get(i, "/patroni")).await;
    let answer = cluster.send(i, "POST", "/failover", json!({"candidate": name})).await;
    let answer = answer.expect("an answer");
    // On a slow machine the answer comes before the outcome, so only a refusal is a failure.
    assert!(!(400..500).contains(&answer.status), "{}\n{}", answer.body, cluster.report());
    leads(cluster, i).await;
}

/// Does the same, and waits until the node reports no problem.
pub async fn overrule(cluster: &Cluster, i: usize) {
    fail_over_to(cluster, i).await;
    has_no_problem(cluster, i).await;
}

/// A delayed standby has replayed less than the other one, and is the only one that has confirmed the last commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_standby_runs_with_the_wal_on_its_disk() {
    let mut cluster = prepare(3, json!({})).await;
    let delay = json!({"recovery_min_apply_delay": "3h"});
    cluster.change_file(1, |file| file["postgresql"]["recovery_conf"] = delay);
    start_synchronous(&mut cluster).await;
    mark(&cluster, 0, "shared").await;
    has_marks(&cluster, 2, "first shared").await;
    pause_backend(&cluster, 2, "walreceiver").await;
    mark(&cluster, 0, "confirmed").await;
    has_marks(&cluster, 1, "first").await;

    lose_at_once(&mut cluster, &[0, 1, 2]).await;
    cluster.start_agent(2);
    cluster.start_agent(1);
    assert_eq!(cluster.another_leader(0).await, 1, "{}", cluster.report());
    for i in [1, 2] {
        has_marks(&cluster, i, "first shared confirmed").await;
    }
}

/// `/sync` names the standby, but its slot in `/status` shows that it once had more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_standby_from_a_snapshot_leads_only_by_order() {
    let mut cluster = prepare(2, json!({})).await;
    start_synchronous(&mut cluster).await;
    let snapshot = Snapshot::of_node(&cluster, 1);
    // The primary gives up a standby that has stood still for a second.
    all_are_synchronous(&cluster).await;
    mark(&cluster, 0, "confirmed").await;
    is_published(&cluster, "/slots/node2").await;

    lose_at_once(&mut cluster, &[0, 1]).await;
    snapshot.restore();
    cluster.start_agent(1);
    cluster.logged(1, "not the healthiest node: I have confirmed WAL up to").await;
    reports(&cluster, 1, "ineligible", "I have confirmed WAL up to").await;
    assert_eq!(key(&cluster, "leader"), None, "{}", cluster.report());
    overrule(&cluster, 1).await;
    has_marks(&cluster, 1, "first").await;
}

/// The primary boots with an empty mount point, and finds its leader lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_its_tablespace_stays_down() {
    let mut cluster = with_lasting_lock(json!({})).await;
    let [volume, of_standby] = [0, 1].map(|i| cluster.nodes[i].dir.join("volume"));
    let mapping = json!(format!("{}={}", volume.display(), of_standby.display()));
    cluster.change_file(1, |file| file["postgresql"]["basebackup"]["tablespace-mapping"] = mapping);
    make_directory(&volume);
    start_leader(&mut cluster).await;
    execute(&cluster, 0, &format!("CREATE TABLESPACE cold LOCATION '{}'", volume.display())).await;
    execute(&cluster, 0, "ALTER TABLE marks SET TABLESPACE cold").await;
    start_standbys(&mut cluster).await;
    all_are_synchronous(&cluster).await;

    power_off(&mut cluster, 0).await;
    let unmounted = volume.with_extension("unmounted");
    fs::rename(&volume, &unmounted).expect("the volume");
    make_directory(&volume);
    cluster.start_agent(0);
    leads(&cluster, 1).await;
    mark(&cluster, 1, "later").await;
    reports(&cluster, 0, "ineligible", "of a tablespace is missing").await;
    assert_eq!(cluster.nodes[0].postmaster(), None, "{}", cluster.report());

    // A directory replaces only an empty one.
    fs::rename(&unmounted, &volume).expect("nothing was written to the mount point");
    has_marks(&cluster, 0, "first later").await;
    has_no_problem(&cluster, 0).await;
}

/// Checks that the standby takes over with the mark `newer`, and that the former primary streams what it has lost.
async fn the_standby_takes_over(cluster: &Cluster) {
    leads(cluster, 1).await;
    mark(cluster, 1, "later").await;
    for i in [1, 0] {
        has_marks(cluster, i, "first newer later").await;
    }
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
    for i in [0, 1] {
        assert_never_logged(cluster, i, "running pg_rewind");
        has_no_problem(cluster, i).await;
    }
}

mod quick {
    use super::*;

    /// The DCS has not heard of the last commit, so only the standby can tell that the primary has lost it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_primary_from_a_snapshot_gives_up_its_lock() {
        let mut cluster = with_lasting_lock(json!({})).await;
        start_synchronous(&mut cluster).await;
        let snapshot = Snapshot::with_paused_agent(&cluster, 0);
        mark(&cluster, 0, "newer").await;
        has_marks(&cluster, 1, "first newer").await;

        power_off(&mut cluster, 0).await;
        snapshot.restore();
        let canary = leave_canary(&cluster, 0);
        cluster.start_agent(0);
        cluster.logged(0, "released leader key: ").await;
        the_standby_takes_over(&cluster).await;
        assert!(canary.exists(), "its data were replaced\n{}", cluster.report());
    }
}

/// To the agent this looks like a crash, after which a primary starts in place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_goes_back_under_a_running_agent() {
    let mut cluster = with_lasting_lock(json!({})).await;
    start_synchronous(&mut cluster).await;
    let snapshot = Snapshot::of_node(&cluster, 0);
    mark(&cluster, 0, "newer").await;

    pause_agent(&cluster, 0);
    kill_postgres(&cluster, 0).await;
    snapshot.restore();
    let canary = leave_canary(&cluster, 0);
    cluster.signal_agent(0, Signal::CONT);
    the_standby_takes_over(&cluster).await;
    assert!(canary.exists(), "its data were replaced\n{}", cluster.report());
}

/// No other member runs, so `/status` is the only evidence, and only an operator can accept the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_primary_from_a_snapshot_leads_only_by_order() {
    let mut cluster = prepare(2, json!({"ttl": LONG_TTL})).await;
    start_leader(&mut cluster).await;
    let snapshot = Snapshot::of_node(&cluster, 0);
    mark(&cluster, 0, "lost").await;
    is_published(&cluster, "/optime").await;

    power_off(&mut cluster, 0).await;
    snapshot.restore();
    cluster.start_agent(0);
    cluster.logged(0, "not starting PostgreSQL: ").await;
    reports(&cluster, 0, "ineligible", "the store knows my timeline 1 up to").await;
    let state = (key(&cluster, "leader"), cluster.nodes[0].postmaster());
    assert_eq!(state, (None, None), "{}", cluster.report());
    overrule(&cluster, 0).await;
    has_marks(&cluster, 0, "first").await;
}

/// All machines are down when the backup is restored. It has the lock of the first leader, and nothing of the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_from_a_backup_brings_no_former_leader_back() {
    let mut cluster = with_lasting_lock(json!({})).await;
    start_synchronous(&mut cluster).await;
    let backup = Snapshot::of_store(&cluster);
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    mark(&cluster, 1, "newer").await;

    power_off(&mut cluster, 1).await;
    cluster.kill_store();
    backup.restore();
    cluster.restart_store().await;
    assert_eq!(key(&cluster, "leader").as_deref(), Some("node1"));
    cluster.start_agent(1);
    has_marks(&cluster, 1, "first newer").await;
    shows(&cluster, 1, "SELECT pg_is_in_recovery()", "t").await;
    cluster.start_agent(0);
    cluster.logged(0, "released leader key: ").await;
    leads(&cluster, 1).await;
    mark(&cluster, 1, "later").await;
    for i in [1, 0] {
        has_marks(&cluster, i, "first newer later").await;
    }
}
