//! Commits stop although every machine answers. The lease is so long that only a revocation explains a takeover.

use super::baseline::Baseline;
use super::network_test::{NetworkTest, options};
use super::on_machines;
use crate::shared::{Expected, check_gaps, steps};
use hathi_test_support::network::{PG_PORT, Traffic};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, Store, sql};
use rustix::process::Signal;
use serde_json::json;
use std::future::ready;
use std::time::{Duration, Instant};

/// Stops the primary's postmaster and all its children. Its agent kills them in the end.
pub fn hang_server(test: &NetworkTest) {
    let postmaster = test.cluster.nodes[test.primary].postmaster().expect("a postmaster");
    pause_pid(postmaster);
    for child in hathi_process::children(postmaster.cast_signed()) {
        hathi_process::kill(child, Signal::STOP);
    }
}

async fn a_server_that_hangs_is_replaced(test: &mut NetworkTest) -> Expected {
    // Tools for Patroni write this key, which must not replace the times of fast failover.
    test.configure(json!({"primary_start_timeout": 300})).await;
    let before = Baseline::now(test).await;
    hang_server(test);
    before.replaced(test).await;
    Expected::NEW_LEADER
}

/// PostgreSQL alone would let the standbys sleep for an hour. A failover is right too, if the recovery is slow.
async fn commits_come_back_after_the_crash_of_a_backend(test: &mut NetworkTest) -> Expected {
    let parameters = json!({"parameters": {"wal_retrieve_retry_interval": "1h"}});
    test.configure(json!({"postgresql": parameters})).await;
    let session = sql::connect(test.cluster.nodes[test.primary].pg(), PATIENCE).await;
    let session = session.expect("a session");
    let row = session.client.query_one("SELECT pg_backend_pid()", &[]).await.expect("a row");
    signal_pid(row.get::<_, i32>(0).cast_unsigned(), Signal::KILL);
    let is_closed = || ready(session.client.is_closed().then_some(()).ok_or("open".to_owned()));
    test.cluster.wait("the end of the session", is_closed).await;
    test.writes(Instant::now()).await;
    Expected::CRASH
}

/// Its sessions answer, and every new client waits.
async fn a_postmaster_that_hangs_is_replaced_when_no_commit_passes(
    test: &mut NetworkTest,
) -> Expected {
    let (old, began) = (test.primary, Instant::now());
    let session = sql::connect(test.cluster.nodes[old].pg(), PATIENCE).await.expect("a session");
    signal_pid(test.cluster.nodes[old].postmaster().expect("a postmaster"), Signal::STOP);
    let end_writers = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                           WHERE query LIKE 'INSERT%' AND pid <> pg_backend_pid()";
    session.client.simple_query(end_writers).await.expect("the writers end");
    test.another_writes(old, began).await;
    Expected::NEW_LEADER
}

/// Only a commit that they ask for shows the standbys whether the server behind a silent agent is idle or stalled.
#[test]
fn an_idle_primary_outlasts_a_stall_of_its_agent() {
    on_machines(3, |network| async move {
        let NetworkTest { cluster, writers, primary, .. } =
            NetworkTest::start(network, json!({})).await;
        writers.stop().await;
        let next = "SELECT pg_snapshot_xmax(pg_current_snapshot())";
        let commits = async || {
            let next = sql::value(cluster.nodes[primary].pg(), next).await?;
            next.parse::<u64>().map_err(|why| why.to_string())
        };
        let before = commits().await.expect("a number");
        cluster.signal_agent(primary, Signal::STOP);
        // Each standby asks about once a second.
        let has_served = || async {
            let made = commits().await? - before;
            if made >= 12 { Ok(()) } else { Err(format!("{made} commits")) }
        };
        cluster.wait("the commits of the standbys", has_served).await;
        cluster.signal_agent(primary, Signal::CONT);
        assert_eq!(cluster.healthy().await, primary, "{}", cluster.report());
    });
}

#[test]
fn a_primary_whose_disk_hangs_in_its_restart_is_replaced() {
    on_machines(3, |network| async move {
        let mut cluster = Cluster::prepare(options(&network, Store::Raft)).await;
        cluster.mount_disks();
        (0..3).for_each(|node| cluster.start_agent(node));
        let mut test = NetworkTest::of(network, cluster).await;
        let (old, before) = (test.primary, Baseline::now(&test).await);
        // The checkpoint before the stop waits for this process, so the restart cannot end before the fault.
        let find = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let checkpointer = sql::value(test.cluster.nodes[old].pg(), find).await.expect("a process");
        signal_pid(checkpointer.parse().expect("a number"), Signal::STOP);
        let new = {
            let restart = test.cluster.send(old, "POST", "/restart", json!({}));
            let fault = async {
                test.cluster.logged(old, "restart in progress").await;
                test.cluster.disks[old].set_frozen(true);
                before.replaced(&test).await
            };
            let unanswered = async {
                let _ = restart.await;
                std::future::pending().await
            };
            tokio::select! { new = fault => new, never = unanswered => never }
        };
        test.cluster.disks[old].set_frozen(false);
        test.led_by(new).await;
        check_gaps(&test, before.at, &Expected::NEW_LEADER);
        test.end(&[]).await;
    });
}

/// The kernel goes on accepting connections.
async fn a_paused_container_is_replaced(test: &mut NetworkTest) -> Expected {
    let before = Baseline::now(test).await;
    test.cluster.freeze_node(test.primary);
    before.replaced(test).await;
    test.cluster.thaw_node(test.primary);
    Expected::NEW_LEADER
}

async fn a_primary_without_replication_is_replaced(test: &mut NetworkTest) -> Expected {
    let before = Baseline::now(test).await;
    test.network.cut(&test.network.isolation(test.primary, Traffic::Port(PG_PORT)));
    before.replaced(test).await;
    Expected::NEW_LEADER
}

/// Its machine and its agent are well.
async fn a_standby_that_confirms_nothing_is_given_up(test: &mut NetworkTest) -> Expected {
    let parameters = json!({"parameters": {"wal_sender_timeout": 0}});
    test.configure(json!({"synchronous_mode": true, "postgresql": parameters})).await;
    let primary = test.cluster.nodes[test.primary].pg();
    let find = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'";
    let name = test.cluster.wait("a synchronous standby", || sql::value(primary, find)).await;
    let standby = test.cluster.nodes.iter().find(|node| node.name == name).expect("a node");
    let receiver = sql::value(standby.pg(), "SELECT pid FROM pg_stat_wal_receiver").await;
    let receiver = receiver.expect("a receiver").parse().expect("a process");
    pause_pid(receiver);
    assert_eq!(test.writes(Instant::now()).await, test.primary, "{}", test.cluster.report());
    signal_pid(receiver, Signal::CONT);
    Expected::INTERRUPTION
}

/// The election needs the detachment of both standbys, and each has a process that cannot take part in it.
async fn standbys_that_hang_do_not_hold_up_an_election(test: &mut NetworkTest) -> Expected {
    let before = Baseline::now(test).await;
    for (standby, process) in test.standbys().into_iter().zip(["startup", "walreceiver"]) {
        let find = format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{process}'");
        let pid = sql::value(test.cluster.nodes[standby].pg(), &find).await.expect(process);
        signal_pid(pid.parse().expect("a process"), Signal::STOP);
    }
    test.cluster.power_off(test.primary);
    before.replaced(test).await;
    test.cluster.power_on(test.primary);
    Expected::NEW_LEADER
}

/// No standby can take over while none reaches another member.
async fn an_isolated_primary_turns_its_clients_away_and_admits_them_again(
    test: &mut NetworkTest,
) -> Expected {
    let before = Baseline::now(test).await;
    let (primary, node) = (test.primary, &test.cluster.nodes[test.primary]);
    let postmaster = node.postmaster();
    let session = sql::connect(node.pg(), PATIENCE).await.expect("a session");
    for member in [primary, test.replica()] {
        test.network.cut(&test.network.isolation(member, Traffic::All));
    }
    before.wait_for_event(test, &[primary], "isolated").await;
    let is_turned_away = || async {
        let login = sql::value(node.pg(), "SELECT 1").await;
        let is_refused = login.as_ref().is_err_and(|why| why.contains("pg_hba.conf rejects"));
        if is_refused && session.client.is_closed() { Ok(()) } else { Err(format!("{login:?}")) }
    };
    test.cluster.wait("no session, and no login", is_turned_away).await;
    assert_eq!(node.postmaster(), postmaster);
    test.network.heal_all();
    let held = before.at.elapsed();
    test.writes(Instant::now()).await;
    // When the links return, the standbys may reach the store sooner than the primary does.
    Expected::up_to_new_leaders(1).held_for(held)
}

/// Each member has a setting that would keep it from its promotion, and an archive that hangs.
async fn a_promotion_goes_on_without_what_holds_it_up(test: &mut NetworkTest) -> Expected {
    /// The time for which a promotion waits for one `restore_command`.
    const WAIT_FOR_THE_ARCHIVE: Duration = Duration::from_secs(3);
    let hangs = test.cluster.dir().join("archive-hangs");
    let command = format!("while test -e {}; do sleep 0.2; done; false", hangs.display());
    test.configure(json!({"postgresql": {"recovery_conf": {"restore_command": command}}})).await;
    for standby in test.standbys() {
        test.shows(standby, "SHOW restore_command", &command).await;
        test.execute(standby, "ALTER SYSTEM SET synchronous_standby_names = 'former'").await;
    }
    std::fs::write(&hangs, "").expect("a file");
    let (old, died) = (test.primary, Instant::now());
    test.cluster.power_off(old);
    let (new, _) = test.another_writes(old, died).await;
    test.cluster.logged(new, "restarting without the archive").await;
    std::fs::remove_file(&hangs).expect("the archive is back");
    test.cluster.power_on(old);
    test.led_by(new).await;
    for node in 0..3 {
        test.execute(node, "ALTER SYSTEM RESET synchronous_standby_names").await;
        test.execute(node, "SELECT pg_reload_conf()").await;
    }
    Expected::NEW_LEADER.held_for(WAIT_FOR_THE_ARCHIVE)
}

steps! {
    quick: a_server_that_hangs_is_replaced;
    full: a_primary_without_replication_is_replaced, commits_come_back_after_the_crash_of_a_backend,
        a_postmaster_that_hangs_is_replaced_when_no_commit_passes, a_paused_container_is_replaced,
        a_standby_that_confirms_nothing_is_given_up, standbys_that_hang_do_not_hold_up_an_election,
        an_isolated_primary_turns_its_clients_away_and_admits_them_again,
        a_promotion_goes_on_without_what_holds_it_up;
}
