//! Commits stop although every machine answers. The lease is so long that only a revocation explains a takeover.

use super::fast_failover::{
    end_under, execute, lease_end, replaced_before, standbys, wait_for_event, wait_until_armed,
};
use super::network_test::{NetworkTest, options};
use super::on_machines;
use hathi_test_support::network::{PG_PORT, Traffic};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, Network, Store, sql};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::future::ready;
use std::sync::Arc;
use std::time::Instant;

async fn start(network: Arc<Network>, dcs: Value) -> NetworkTest {
    let test = NetworkTest::start(network, dcs).await;
    wait_until_armed(&test).await;
    test
}

/// Lets a fault strike the primary, and ends it when a standby has taken over.
async fn is_replaced(test: NetworkTest, fault: impl Fn(&NetworkTest, bool)) {
    let lease_end = lease_end(&test).await;
    fault(&test, true);
    let new = replaced_before(&test, lease_end).await;
    fault(&test, false);
    end_under(test, new).await;
}

#[test]
fn a_server_that_hangs_is_replaced() {
    on_machines(3, |network| async move {
        let test = start(network, json!({})).await;
        let postmaster = test.cluster.nodes[test.primary].postmaster().expect("a postmaster");
        // Its agent kills it.
        is_replaced(test, |_, begins| {
            if begins {
                pause_pid(postmaster);
                for child in hathi_process::children(postmaster.cast_signed()) {
                    hathi_process::kill(child, Signal::STOP);
                }
            }
        })
        .await;
    });
}

/// PostgreSQL alone would let the standbys sleep for an hour. A failover is right too, if the recovery is slow.
#[test]
fn commits_come_back_after_the_crash_of_a_backend() {
    on_machines(3, |network| async move {
        let parameters = json!({"parameters": {"wal_retrieve_retry_interval": "1h"}});
        let test = start(network, json!({"postgresql": parameters})).await;
        let session = sql::connect(test.cluster.nodes[test.primary].pg(), PATIENCE).await;
        let session = session.expect("a session");
        let row = session.client.query_one("SELECT pg_backend_pid()", &[]).await.expect("a row");
        signal_pid(row.get::<_, i32>(0).cast_unsigned(), Signal::KILL);
        let is_closed = || ready(session.client.is_closed().then_some(()).ok_or("open".to_owned()));
        test.cluster.wait("the end of the session", is_closed).await;
        let primary = test.writes(Instant::now()).await;
        end_under(test, primary).await;
    });
}

/// Its sessions answer, and every new client waits.
#[test]
fn a_postmaster_that_hangs_is_replaced_when_no_commit_passes() {
    on_machines(3, |network| async move {
        let mut test = start(network, json!({})).await;
        let (old, began) = (test.primary, Instant::now());
        let session =
            sql::connect(test.cluster.nodes[old].pg(), PATIENCE).await.expect("a session");
        signal_pid(test.cluster.nodes[old].postmaster().expect("a postmaster"), Signal::STOP);
        let end_writers = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                           WHERE query LIKE 'INSERT%' AND pid <> pg_backend_pid()";
        session.client.simple_query(end_writers).await.expect("the writers end");
        let (new, _) = test.another_writes(old, began).await;
        test.led_by(new).await;
        end_under(test, new).await;
    });
}

/// Only a commit that they ask for shows the standbys whether the server behind a silent agent is idle or stalled.
#[test]
fn an_idle_primary_outlasts_a_stall_of_its_agent() {
    on_machines(3, |network| async move {
        let NetworkTest { cluster, writers, primary, .. } = start(network, json!({})).await;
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
        let test = NetworkTest::of(network, cluster).await;
        let (old, lease_end) = (test.primary, lease_end(&test).await);
        // The checkpoint before the stop waits for this process, so the restart cannot end before the fault.
        let find = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let checkpointer = sql::value(test.cluster.nodes[old].pg(), find).await.expect("a process");
        signal_pid(checkpointer.parse().expect("a number"), Signal::STOP);
        let new = {
            let restart = test.cluster.send(old, "POST", "/restart", json!({}));
            let fault = async {
                test.cluster.logged(old, "restart in progress").await;
                test.cluster.disks[old].set_frozen(true);
                replaced_before(&test, lease_end).await
            };
            let unanswered = async {
                let _ = restart.await;
                std::future::pending().await
            };
            tokio::select! { new = fault => new, never = unanswered => never }
        };
        test.cluster.disks[old].set_frozen(false);
        end_under(test, new).await;
    });
}

/// The kernel goes on accepting connections.
#[test]
fn a_paused_container_is_replaced() {
    on_machines(3, |network| async move {
        is_replaced(start(network, json!({})).await, |test, begins| {
            if begins {
                test.cluster.freeze_node(test.primary);
            } else {
                test.cluster.thaw_node(test.primary);
            }
        })
        .await;
    });
}

#[test]
fn a_primary_without_replication_is_replaced() {
    on_machines(3, |network| async move {
        is_replaced(start(network, json!({})).await, |test, begins| {
            if begins {
                test.network.cut(&test.network.isolation(test.primary, Traffic::Port(PG_PORT)));
            } else {
                test.network.heal_all();
            }
        })
        .await;
    });
}

/// Its machine and its agent are well.
#[test]
fn a_standby_that_confirms_nothing_is_given_up() {
    on_machines(3, |network| async move {
        let parameters = json!({"parameters": {"wal_sender_timeout": 0}});
        // The primary has one such timeout for two reloads and a write to the store, and is rightly replaced after it.
        let dcs =
            json!({"synchronous_mode": true, "fast_failover_timeout": 3, "postgresql": parameters});
        let test = start(network, dcs).await;
        let primary = test.cluster.nodes[test.primary].pg();
        let find = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'";
        let name = sql::value(primary, find).await.expect("a synchronous standby");
        let standby = test.cluster.nodes.iter().find(|node| node.name == name).expect("a node");
        let receiver = sql::value(standby.pg(), "SELECT pid FROM pg_stat_wal_receiver").await;
        let receiver = receiver.expect("a receiver").parse().expect("a process");
        signal_pid(receiver, Signal::STOP);
        assert_eq!(test.writes(Instant::now()).await, test.primary, "{}", test.cluster.report());
        signal_pid(receiver, Signal::CONT);
        let primary = test.primary;
        end_under(test, primary).await;
    });
}

/// The election needs the detachment of both standbys, and each has a process that cannot take part in it.
#[test]
fn standbys_that_hang_do_not_hold_up_an_election() {
    on_machines(3, |network| async move {
        let mut test = start(network, json!({})).await;
        let lease_end = lease_end(&test).await;
        for (standby, process) in standbys(&test).into_iter().zip(["startup", "walreceiver"]) {
            let find = format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{process}'");
            let pid = sql::value(test.cluster.nodes[standby].pg(), &find).await.expect(process);
            signal_pid(pid.parse().expect("a process"), Signal::STOP);
        }
        let old = test.primary;
        test.cluster.power_off(old);
        let new = replaced_before(&test, lease_end).await;
        test.cluster.power_on(old);
        end_under(test, new).await;
    });
}

/// No standby can take over, because none reaches another member.
#[test]
fn an_isolated_primary_turns_its_clients_away_and_admits_them_again() {
    on_machines(3, |network| async move {
        let test = start(network, json!({"ttl": 120})).await;
        let (primary, node) = (test.primary, &test.cluster.nodes[test.primary]);
        let postmaster = node.postmaster();
        let session = sql::connect(node.pg(), PATIENCE).await.expect("a session");
        for member in [primary, test.replica()] {
            test.network.cut(&test.network.isolation(member, Traffic::All));
        }
        wait_for_event(&test, &[primary], "isolated").await;
        let is_turned_away = || async {
            let login = sql::value(node.pg(), "SELECT 1").await;
            let is_refused = login.as_ref().is_err_and(|why| why.contains("pg_hba.conf rejects"));
            if is_refused && session.client.is_closed() {
                Ok(())
            } else {
                Err(format!("{login:?}"))
            }
        };
        test.cluster.wait("no session, and no login", is_turned_away).await;
        assert_eq!(node.postmaster(), postmaster);
        test.network.heal_all();
        test.writes(Instant::now()).await;
        test.cluster.healthy().await;
        test.end(&[]).await;
    });
}

/// Each member has a setting that would keep it from its promotion, and an archive that hangs.
#[test]
fn a_promotion_goes_on_without_what_holds_it_up() {
    on_machines(3, |network| async move {
        let folder = tempfile::tempdir().expect("a directory");
        hathi_test_support::osuser::give(folder.path());
        let hangs = folder.path().join("hangs");
        let command = format!("while test -e {}; do sleep 0.2; done; false", hangs.display());
        let dcs = json!({"postgresql": {"recovery_conf": {"restore_command": command}}});
        let mut test = start(network, dcs).await;
        for standby in standbys(&test) {
            execute(&test, standby, "ALTER SYSTEM SET synchronous_standby_names = 'former'").await;
        }
        std::fs::write(&hangs, "").expect("a file");
        let (old, died) = (test.primary, Instant::now());
        test.cluster.power_off(old);
        let (new, _) = test.another_writes(old, died).await;
        test.cluster.logged(new, "restarting without the archive").await;
        std::fs::remove_file(&hangs).expect("the archive is back");
        test.cluster.power_on(old);
        end_under(test, new).await;
    });
}
