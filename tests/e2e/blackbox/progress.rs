//! Everything that waits has a limit and says what it waits for, and the remains of a crash need no operator.

use super::comparison::prints;
use super::faults::{
    admit, assert_never_logged, delete_keys, etcd, execute, forbid_failover, has_marks,
    has_no_problem, key, key_has, leads, leave_canary, lose, mark, pause_agent, pause_backend,
    power_off, prepare, reject, start, start_leader,
};
use super::gate::{mark_unconfirmed, start_synchronous};
use super::problems::{configure, reports, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{Cluster, yaml};
use serde_json::json;
use std::fs::{self, File};
use std::time::{Duration, Instant, SystemTime};

async fn a_standby_that_cannot_stream_says_why(test: &mut NetworkTest) -> Expected {
    let (cluster, primary, standby) = (&test.cluster, test.primary, test.replica());
    let node = &cluster.nodes[standby];
    cluster.change_file(primary, |file| {
        let lines =
            file["postgresql"]["pg_hba_members"].as_array_mut().expect("the members' lines");
        lines.insert(0, json!(format!("host replication replicator {}/32 reject", node.host)));
    });
    let rules = "SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'reject'";
    shows(cluster, primary, rules, "1").await;
    // The view shows the file, which the agent may not have had reloaded yet.
    execute(cluster, primary, "SELECT pg_reload_conf()").await;
    let end_stream = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = '{}'",
        node.name
    );
    execute(cluster, primary, &end_stream).await;

    let reason = "pg_hba.conf rejects replication connection";
    reports(cluster, standby, "replication", reason).await;
    prints(cluster, "list", 0, reason).await;
    prints(cluster, "health", 1, reason).await;
    let (code, said) = cluster.run_ctl(primary, "doctor").await;
    assert!(code != 0 && said.contains(reason), "{said}");

    admit(cluster, primary);
    test.streams(standby, primary).await;
    has_no_problem(cluster, standby).await;
    let metrics = cluster.get(standby, "/metrics").await.expect("the metrics").body;
    assert!(!metrics.contains("hathi_problem{"), "{metrics}");
    Expected::CALM
}

/// Returns a cluster that the second node leads. The first node is down, and has a commit that only a rewind removes.
async fn with_diverged_primary() -> Cluster {
    let mut cluster = prepare(2, json!({})).await;
    start_synchronous(&mut cluster).await;
    // The agent would go on without its standby, which could then not take over.
    pause_agent(&cluster, 0);
    lose(&mut cluster, &[1]).await;
    mark_unconfirmed(&cluster, 0, "stray").await;
    lose(&mut cluster, &[0]).await;
    cluster.start_agent(1);
    leads(&cluster, 1).await;
    mark(&cluster, 1, "later").await;
    cluster
}

/// The login fails for a while, and its sessions are read-only by default. Neither is a reason to remove the data.
async fn a_rewind_waits_for_its_login(test: &mut NetworkTest) -> Expected {
    let (old, standbys) = (test.primary, [test.replica(), test.other_replica()]);
    let cluster = &test.cluster;
    configure(cluster, json!({"remove_data_directory_on_rewind_failure": true})).await;
    execute(cluster, old, "ALTER ROLE rewind_user SET default_transaction_read_only = on").await;
    for i in standbys {
        reject(cluster, i, "all rewind_user");
        cluster.logged(i, "configuration reloaded").await;
    }
    let canary = leave_canary(cluster, old);
    // The client on that machine leaves a commit that only a rewind removes.
    test.network.unplug(old);
    let new = test.another_writes(old, Instant::now()).await.0;
    test.network.plug(old);
    let name = &cluster.nodes[new].name;
    cluster.logged(old, &format!("waiting for a login to {name} before rewind")).await;
    assert!(canary.exists(), "its data were replaced\n{}", cluster.report());

    admit(cluster, new);
    cluster.logged(old, &format!("running pg_rewind from {name}")).await;
    test.streams(old, new).await;
    assert!(!cluster.nodes[old].log_text().contains("reinitializing"), "{}", cluster.report());
    execute(cluster, new, "ALTER ROLE rewind_user RESET default_transaction_read_only").await;
    Expected::NEW_LEADER
}

/// All attempts of a round fail before they change anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_rewind_is_repeated_after_a_pause() {
    let mut cluster = with_diverged_primary().await;
    let right = "EXECUTE ON FUNCTION pg_read_binary_file(text)";
    execute(&cluster, 1, &format!("REVOKE {right} FROM rewind_user")).await;
    cluster.start_agent(0);
    // The watch reports only after the first round is long over.
    reports(&cluster, 0, "replication", "this member has not streamed").await;
    cluster.logged(0, "permission denied for function pg_read_binary_file").await;

    execute(&cluster, 1, &format!("GRANT {right} TO rewind_user")).await;
    has_marks(&cluster, 0, "first later").await;
    has_no_problem(&cluster, 0).await;
    assert_never_logged(&cluster, 0, "reinitializing");
}

/// Every rewind fails before it changes anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_copy_follows_rewinds_that_fail() {
    let mut cluster = with_diverged_primary().await;
    let revoke = "REVOKE EXECUTE ON FUNCTION pg_read_binary_file(text) FROM rewind_user";
    execute(&cluster, 1, revoke).await;
    cluster.start_agent(0);
    reports(&cluster, 0, "replication", "this member has not streamed").await;
    cluster.logged(0, "reinitializing because nothing else has helped").await;
    has_marks(&cluster, 0, "first later").await;
    has_no_problem(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_whose_wal_is_gone_is_copied_again() {
    let parameters = json!({"max_slot_wal_keep_size": 0, "wal_keep_size": "16MB"});
    let postgresql = json!({"delta_copy": "off", "parameters": parameters});
    let mut cluster = prepare(2, json!({"postgresql": postgresql})).await;
    start(&mut cluster).await;
    lose(&mut cluster, &[1]).await;
    let switch = "SELECT pg_logical_emit_message(true, '', repeat('x', 40000000)), pg_switch_wal()";
    for statement in [switch, "CHECKPOINT", "CHECKPOINT"] {
        execute(&cluster, 0, statement).await;
    }
    mark(&cluster, 0, "later").await;
    cluster.start_agent(1);
    cluster.logged(1, "reinitializing because the WAL that I need is gone").await;
    has_marks(&cluster, 1, "first later").await;
}

/// The receiver goes on showing as streaming, and does not end for a new connection.
async fn a_receiver_that_hangs_is_replaced(test: &mut NetworkTest) -> Expected {
    let (cluster, primary, standby) = (&test.cluster, test.primary, test.replica());
    pause_backend(cluster, standby, "walreceiver").await;
    cluster.logged(standby, &format!("connecting to {} again", cluster.nodes[primary].name)).await;
    execute(cluster, primary, "CREATE TABLE later ()").await;
    shows(cluster, standby, "SELECT count(*) FROM later", "0").await;
    assert!(!cluster.nodes[standby].log_text().contains("reinitializing"), "{}", cluster.report());
    Expected::CALM
}

/// The startup process of the winner stands still, as on a disk that hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_that_never_ends_gives_way() {
    // The limit is that of a cluster without fast failover. `stalled_commits` has the short one.
    let dcs = json!({"synchronous_mode": false, "primary_start_timeout": 12});
    let mut cluster = prepare(3, dcs).await;
    forbid_failover(&cluster, 2);
    start(&mut cluster).await;
    pause_backend(&cluster, 1, "startup").await;
    lose(&mut cluster, &[0]).await;
    key_has(&cluster, "leader", "node2").await;
    cluster.tag(2, &json!({})).await;

    cluster.logged(1, "demoting self because the promotion takes too long").await;
    leads(&cluster, 2).await;
    mark(&cluster, 2, "later").await;
    has_marks(&cluster, 1, "first later").await;
}

/// The page of the guard outlives the processes, as `/dev/shm` of a pod outlives its container.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadline_of_an_earlier_life_stops_no_bootstrap() {
    let mut cluster = prepare(2, yaml::timing(8)).await;
    start_leader(&mut cluster).await;
    power_off(&mut cluster, 0).await;
    // The deadline has passed only if the lease ends by itself.
    let probe = || async { key(&cluster, "leader").map_or(Ok(()), Err) };
    cluster.wait("the end of the lease", probe).await;
    delete_keys(&cluster).await;
    fs::remove_dir_all(cluster.nodes[0].data()).expect("the data");

    cluster.start_agent(0);
    reports(&cluster, 0, "no_data", "the cluster has had data").await;
    let permit = &cluster.nodes[0].file()["bootstrap"]["permit_file"];
    fs::write(permit.as_str().expect("a path"), "").expect("the permit");
    leads(&cluster, 0).await;
    shows(&cluster, 0, "SELECT to_regclass('marks') IS NULL", "t").await;
    assert_never_logged(&cluster, 0, "Failed to bootstrap");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_over_its_quota_is_named() {
    let mut cluster = prepare(2, json!({})).await;
    start_leader(&mut cluster).await;
    let postmaster = cluster.nodes[0].postmaster();
    etcd(&cluster).full(true).await;
    // The new position gives the leader something to write.
    mark(&cluster, 0, "meanwhile").await;
    reports(&cluster, 0, "dcs", "NOSPACE").await;

    etcd(&cluster).full(false).await;
    has_no_problem(&cluster, 0).await;
    leads(&cluster, 0).await;
    assert_eq!(cluster.nodes[0].postmaster(), postmaster, "{}", cluster.report());
}

/// A power cut leaves one lock file with its length and without its content, and the other one empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blank_lock_files_keep_no_member_down() {
    let mut cluster = prepare(2, json!({})).await;
    start_leader(&mut cluster).await;
    power_off(&mut cluster, 0).await;
    let node = &cluster.nodes[0];
    let of_socket = node.dir.join(format!(".s.PGSQL.{}.lock", node.pg_port));
    for (path, length) in [(node.data().join("postmaster.pid"), 90), (of_socket, 0)] {
        let file = File::options().write(true).truncate(true).open(path).expect("a lock file");
        file.set_len(length).expect("its length");
        // A younger file may belong to a server that is starting.
        file.set_modified(SystemTime::now() - Duration::from_secs(240)).expect("its age");
    }

    cluster.start_agent(0);
    leads(&cluster, 0).await;
    mark(&cluster, 0, "later").await;
    has_marks(&cluster, 0, "first later").await;
    has_no_problem(&cluster, 0).await;
}

steps! {
    full: a_standby_that_cannot_stream_says_why, a_rewind_waits_for_its_login, a_receiver_that_hangs_is_replaced;
}
