//! A hung primary is replaced, and a healthy one is not, on the files of `hathi init`.

use super::network_test::NetworkTest;
use super::on_machines;
use super::stalled_commits::hang_server;
use crate::shared::{Expected, events, steps};
use hathi_test_support::network::{Traffic, pair};
use hathi_test_support::process::signal_pid;
use hathi_test_support::{sql, yaml};
use rustix::process::Signal;
use serde_json::json;
use std::time::{Duration, Instant};

/// Checks that the first primary still runs in the same process, and accepts writes on the first timeline.
async fn assert_primary_stayed(test: &NetworkTest, postmaster: Option<u32>) {
    let node = test.writes(Instant::now()).await;
    let timeline = test.writers.last().expect("a row").timeline;
    let now = (node, timeline, test.cluster.nodes[test.primary].postmaster());
    assert_eq!(now, (test.primary, 1, postmaster), "{}", test.cluster.report());
}

/// Without fast failover, and with a `primary_start_timeout` that is less than the ttl.
#[test]
fn a_hung_primary_is_replaced_after_the_ttl() {
    on_machines(3, |network| async move {
        let mut dcs = json!({"ttl": 12, "loop_wait": 2, "retry_timeout": 4});
        yaml::merge(&mut dcs, &json!({"fast_failover": "off", "primary_start_timeout": 1}));
        let mut test = NetworkTest::start(network, dcs).await;
        let (old, hung) = (test.primary, Instant::now());
        hang_server(&test);
        let checks = || async {
            let primary = test.cluster.get(old, "/primary").await?.status;
            let leader = test.cluster.get(old, "/leader").await?.status;
            if (primary, leader) == (503, 200) {
                Ok(())
            } else {
                Err(format!("{primary}, {leader}"))
            }
        };
        test.cluster.wait("the leader turns its clients away", checks).await;
        let (new, loss) = test.another_writes(old, hung).await;
        assert!(loss.to - hung >= Duration::from_secs(11), "{}", test.cluster.report());
        test.led_by(new).await;
        let is_listed = || async {
            let listed = events(&test).await?;
            let ms = listed.iter().filter_map(|entry| entry["writes_stopped_ms"].as_u64()).max();
            if ms >= Some(11_000) { Ok(()) } else { Err(json!(listed).to_string()) }
        };
        test.cluster.wait("an entry that begins with the hang", is_listed).await;
        test.end(&[]).await;
    });
}

/// The server answers, and neither its checkpoint nor its fast stop can end. The stop gets ten seconds, which is more
/// than a step may cost.
#[test]
fn a_failover_does_not_wait_for_a_stopped_checkpointer() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({})).await;
        let (old, new, asked) = (test.primary, test.replica(), Instant::now());
        let find = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let pid = sql::value(test.cluster.nodes[old].pg(), find).await.expect("a checkpointer");
        signal_pid(pid.parse().expect("a number"), Signal::STOP);
        let words = format!("failover --force --candidate {}", test.cluster.nodes[new].name);
        let (code, said) = test.cluster.run_ctl(new, &words).await;
        assert_eq!((code, test.another_writes(old, asked).await.0), (0, new), "{said}");
        test.led_by(new).await;
        test.end(&[]).await;
    });
}

/// The rewrite of the lock has to go through the witness, or through that standby. Each link of the primary fails in
/// turn, so one of them is that to the store's leader.
#[test]
fn no_single_link_stops_the_primary() {
    on_machines(3, |network| async move {
        let dcs = json!({"ttl": 8, "loop_wait": 2, "retry_timeout": 3});
        let test = NetworkTest::start_with_witness(network, dcs).await;
        let (primary, postmaster) = (test.primary, test.cluster.nodes[test.primary].postmaster());
        for other in [test.replica(), test.cluster.machine_of_witness(0)] {
            test.cluster.store_leader_beside(primary).await;
            test.network.cut(&pair(primary, other, Traffic::All));
            // The fault outlasts the lease.
            tokio::time::sleep(Duration::from_secs(10)).await;
            let (code, said) = test.cluster.run_ctl(primary, "show-config").await;
            assert_eq!(code, 0, "{said}");
            test.network.heal_all();
            assert_primary_stayed(&test, postmaster).await;
            test.ready().await;
        }
        test.end(&[]).await;
    });
}

/// The primary misses the pings of the standby that led the store.
async fn the_primary_reports_a_dead_leader_of_the_store(test: &mut NetworkTest) -> Expected {
    let standby = test.cluster.store_leader_beside(test.primary).await;
    test.cluster.power_off(standby);
    test.cluster.logged(test.primary, "the store's leader is reported as silent").await;
    assert_eq!(test.writes(Instant::now()).await, test.primary, "{}", test.cluster.report());
    test.cluster.power_on(standby);
    Expected::CALM
}

/// The lease is shorter than the store's usual election.
#[test]
fn the_death_of_the_stores_leader_does_not_stop_the_primary() {
    on_machines(3, |network| async move {
        let dcs = json!({"ttl": 5, "loop_wait": 1, "retry_timeout": 2});
        let mut test = NetworkTest::start(network, dcs).await;
        let postmaster = test.cluster.nodes[test.primary].postmaster();
        let standby = test.cluster.store_leader_beside(test.primary).await;
        test.cluster.power_off(standby);
        // The fault outlasts the lease.
        tokio::time::sleep(Duration::from_secs(8)).await;
        assert_primary_stayed(&test, postmaster).await;
        test.cluster.power_on(standby);
        test.end(&[]).await;
    });
}

steps! {
    quick: the_primary_reports_a_dead_leader_of_the_store;
}
