//! Electing and following need no more than streaming does: no ordinary login, no catalog, and no trust in an address.

use super::faults::{
    LONG_TTL, assert_never_logged, end_leases, execute, has_marks, key_has, leads, leave_canary,
    lose, mark, power_off, prepare, reject, start, start_leader, start_standbys,
};
use super::gate::start_synchronous;
use super::problems::{configure, prepare_with_patronis_defaults, set_mode, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{osuser, sql};
use serde_json::json;
use std::fs;
use std::time::Instant;

/// No member admits the user for pg_rewind. After a switchover the former primary and the other standby both follow.
/// This is no step, because the check of the consumers' slots before a switchover needs that user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replication_login_is_enough_to_follow() {
    let mut cluster = prepare(3, json!({})).await;
    (0..3).for_each(|i| reject(&cluster, i, "all rewind_user"));
    start_synchronous(&mut cluster).await;
    let order = json!({"leader": "node1", "candidate": "node3"});
    cluster.switch_over(0, order).await;
    assert_eq!(cluster.healthy().await, 2, "{}", cluster.report());
    mark(&cluster, 2, "later").await;
    for i in [0, 1] {
        has_marks(&cluster, i, "first later").await;
    }
}

/// As after Pigsty's restore: the standbys' data are a backup without WAL, and no `restore_command` is configured.
/// One of them is first started in vain, which changes its control file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_wal_gets_it_from_the_leader() {
    let mut cluster = prepare(3, json!({})).await;
    start(&mut cluster).await;
    let login = &cluster.nodes[0].file()["postgresql"]["authentication"]["replication"];
    let password = login["password"].as_str().expect("a password");
    let mut canaries = Vec::new();
    for i in [1, 2] {
        cluster.stop_agent(i).await;
        let data = cluster.nodes[i].data();
        fs::remove_dir_all(&data).expect("the old data");
        let mut backup = cluster.nodes[0].client("pg_basebackup");
        backup.args(["-c", "fast", "-X", "none", "-N", "-U", "replicator", "-D"]).arg(&data);
        backup.env("PGPASSWORD", password);
        osuser::as_server(backup.as_std_mut());
        assert!(backup.status().await.expect("pg_basebackup runs").success());
        canaries.push(leave_canary(&cluster, i));
    }
    fs::write(cluster.nodes[2].log(), "").expect("the log");
    cluster.change_file(2, |file| file["tags"]["nostream"] = json!(true));
    cluster.start_agent(2);
    cluster.logged(2, "waiting for WAL to become available").await;
    cluster.stop_agent(2).await;
    cluster.change_file(2, |file| file["tags"]["nostream"] = json!(false));

    start_standbys(&mut cluster).await;
    mark(&cluster, 0, "later").await;
    for (i, canary) in (1..).zip(canaries) {
        has_marks(&cluster, i, "first later").await;
        assert!(canary.exists(), "the data were replaced: {}", cluster.report());
        assert_never_logged(&cluster, i, "has made no progress");
    }
}

/// The primary of another cluster gets both addresses of the dead leader. It even has the same scope and name.
/// With TLS its certificate would give it away, and with fast failover the election would be over before it starts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_at_the_old_address_stops_no_election() {
    let mut cluster = prepare_with_patronis_defaults(2, json!({"ttl": LONG_TTL})).await;
    start(&mut cluster).await;
    mark(&cluster, 0, "ours").await;
    has_marks(&cluster, 1, "first ours").await;
    power_off(&mut cluster, 0).await;

    let mut other = prepare_with_patronis_defaults(2, json!({})).await;
    let dead = &cluster.nodes[0];
    (other.nodes[0].rest_port, other.nodes[0].pg_port) = (dead.rest_port, dead.pg_port);
    other.change_file(0, |file| {
        for (section, address) in [("restapi", dead.rest()), ("postgresql", dead.pg())] {
            file[section]["listen"] = json!(address.to_string());
            file[section]["connect_address"] = json!(address.to_string());
        }
    });
    start_leader(&mut other).await;

    end_leases(&cluster, 0).await;
    leads(&cluster, 1).await;
    has_marks(&cluster, 1, "first ours").await;
    assert_never_logged(&cluster, 1, "still running as a primary");
}

/// The agent of the upstream lives, and its PostgreSQL cannot start. Without `member_slots_ttl` the leader has no slot for
/// the standby behind it until it comes to the same result as that standby.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_without_a_server_is_passed_over() {
    let mut cluster = prepare(3, json!({"member_slots_ttl": 0})).await;
    start(&mut cluster).await;
    cluster.tag(2, &json!({"replicatefrom": "node2"})).await;
    let senders = "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'node3'";
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'node3'";
    shows(&cluster, 1, senders, "1").await;
    shows(&cluster, 0, slots, "0").await;

    let needed = cluster.nodes[1].data().join("pg_notify");
    set_mode(&needed, 0);
    cluster.kill_postmaster(1);
    shows(&cluster, 0, &format!("{slots} AND active"), "1").await;
    mark(&cluster, 0, "direct").await;
    has_marks(&cluster, 2, "first direct").await;

    set_mode(&needed, 0o700);
    shows(&cluster, 1, senders, "1").await;
    shows(&cluster, 0, senders, "0").await;
    mark(&cluster, 0, "cascaded").await;
    has_marks(&cluster, 2, "first direct cascaded").await;
}

/// An empty member joins while `pre_promote` holds the owner of the leader lock back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_copy_begins_during_a_promotion() {
    let mut cluster = prepare(3, json!({})).await;
    let hold = cluster.nodes[1].dir.join("hold");
    fs::write(&hold, "").expect("a file");
    let script = json!(format!("sh -c 'while test -e {}; do sleep 0.1; done'", hold.display()));
    cluster.change_file(1, |file| file["postgresql"]["pre_promote"] = script);
    start_leader(&mut cluster).await;
    cluster.start_agent(1);
    cluster.wait("a standby", || cluster.looks_healthy(1)).await;
    key_has(&cluster, "sync", "node2").await;
    lose(&mut cluster, &[0]).await;
    key_has(&cluster, "leader", "node2").await;

    cluster.start_agent(2);
    cluster.logged(2, "waiting for the promotion of node2").await;
    let data = cluster.nodes[2].data();
    assert!(!data.join("PG_VERSION").exists(), "{}", cluster.report());
    fs::remove_file(&hold).expect("the file");
    has_marks(&cluster, 2, "first").await;
    let label = fs::read_to_string(data.join("backup_label.old")).expect("the label of the copy");
    assert!(label.contains("START TIMELINE: 2"), "{label}");
}

/// The lock blocks every new login on the standby, and its new agent has no session from before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_lock_of_the_dead_primary_stops_no_promotion() {
    let mut cluster = prepare(2, json!({})).await;
    start_synchronous(&mut cluster).await;
    mark(&cluster, 0, "confirmed").await;
    let holder = sql::connect(cluster.nodes[0].pg(), PATIENCE).await.expect("a session");
    let watcher = sql::connect(cluster.nodes[1].pg(), PATIENCE).await.expect("a session");
    // The switch flushes the record of the lock.
    let lock = "BEGIN; LOCK TABLE pg_database IN ACCESS EXCLUSIVE MODE; SELECT pg_switch_wal()";
    holder.rows(lock, PATIENCE).await.expect("the lock");
    let held = "SELECT pid FROM pg_locks \
                WHERE relation = 'pg_database'::regclass AND mode = 'AccessExclusiveLock'";
    let probe = || async {
        let rows = watcher.rows(held, PATIENCE).await?;
        if rows.is_empty() { Err("no lock".to_owned()) } else { Ok(()) }
    };
    cluster.wait("the lock on the standby", probe).await;

    let postmaster = cluster.nodes[1].postmaster();
    cluster.kill_agent(1);
    lose(&mut cluster, &[0]).await;
    cluster.start_agent(1);
    leads(&cluster, 1).await;
    mark(&cluster, 1, "later").await;
    has_marks(&cluster, 1, "first confirmed later").await;
    assert_eq!(cluster.nodes[1].postmaster(), postmaster, "{}", cluster.report());
}

/// PostgreSQL would let the reader hold back the replay for ever, and with it the change of the upstream.
async fn a_reader_does_not_keep_a_standby_from_the_new_leader(test: &mut NetworkTest) -> Expected {
    let (old, new, held) = (test.primary, test.replica(), test.other_replica());
    let cluster = &test.cluster;
    let parameters = json!({"max_standby_streaming_delay": -1, "max_standby_archive_delay": -1});
    configure(cluster, json!({"parameters": parameters})).await;
    cluster.tag(held, &json!({"nofailover": true})).await;
    shows(cluster, held, "SHOW max_standby_streaming_delay", "-1").await;
    execute(cluster, old, "CREATE TABLE report ()").await;
    shows(cluster, held, "SELECT count(*) FROM report", "0").await;
    let reader = sql::connect(cluster.nodes[held].pg(), PATIENCE).await.expect("a session");
    reader.rows("BEGIN; TABLE report", PATIENCE).await.expect("a lock");
    execute(cluster, old, "DROP TABLE report").await;
    let replay = "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'";
    shows(cluster, held, replay, "Lock").await;
    shows(cluster, new, "SELECT to_regclass('report') IS NULL", "t").await;

    let postmaster = cluster.nodes[held].postmaster();
    // A member that may not lead confirms no commit while another one does.
    let names = format!("ANY 1 ({})", cluster.nodes[new].name);
    shows(cluster, old, "SHOW synchronous_standby_names", &names).await;
    test.cluster.power_off(old);
    assert_eq!(test.another_writes(old, Instant::now()).await.0, new);
    test.streams(held, new).await;
    assert!(reader.rows("SELECT 1", PATIENCE).await.is_err(), "the reader was not ended");
    assert_eq!(test.cluster.nodes[held].postmaster(), postmaster, "{}", test.cluster.report());
    test.cluster.power_on(old);
    Expected::NEW_LEADER
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_standby_is_healthy_after_a_switchover() {
    let mut cluster = prepare(3, json!({})).await;
    cluster.change_file(2, |file| {
        file["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"});
        file["tags"] = json!({"nofailover": true, "nosync": true});
    });
    start(&mut cluster).await;
    key_has(&cluster, "sync", "node2").await;
    sql::query(cluster.nodes[0].pg(), "CREATE TABLE delayed ()").await.expect("a commit");
    let (code, said) = cluster.run_ctl(0, "switchover --candidate node2 --force").await;
    assert_eq!(code, 0, "{said}\n{}", cluster.report());
    let names_delay = || async {
        let (code, said) = cluster.run_ctl(0, "health").await;
        let is_named = said.contains("node3 waits for its recovery_min_apply_delay");
        if code == 0 && is_named { Ok(()) } else { Err(said) }
    };
    cluster.wait("a healthy cluster", names_delay).await;
    let answer = cluster.send(2, "POST", "/reinitialize", json!({})).await.expect("an answer");
    assert!(answer.status == 409 && answer.body.contains("delayed"), "{}", answer.body);
}

steps! {
    full: a_reader_does_not_keep_a_standby_from_the_new_leader;
}
