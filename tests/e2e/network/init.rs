//! The promises of a cluster that `hathi init` has made. The first two tests are the patterns for new tests of failures:
//! a step, and a test with a cluster of its own.

use super::fast_failover::outlives_its_primary;
use super::network_test::{NetworkTest, options};
use super::on_machines;
use crate::shared::{Expected, steps};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, ClusterOptions, Store, sql};
use serde_json::json;
use std::time::{Duration, Instant};

/// The client on the unplugged machine goes on writing, and gets no acknowledgement for a row that the successor lacks.
async fn an_unplugged_primary_costs_no_row(test: &mut NetworkTest) -> Expected {
    let (old, cut) = (test.primary, Instant::now());
    test.network.unplug(old);
    test.another_writes(old, cut).await;
    test.network.plug(old);
    Expected::NEW_LEADER
}

/// A cluster that has grown is as quick as one whose members were named at once.
#[test]
fn one_machine_that_two_others_join_fails_over_fast() {
    on_machines(3, |network| async move {
        let options = ClusterOptions { nodes: 1, ..options(&network, Store::Raft) };
        let mut cluster = Cluster::start(options).await;
        for _ in 0..2 {
            cluster.join_node(0);
            cluster.healthy().await;
        }
        let mut test = NetworkTest::of(network, cluster).await;
        let all_vote = || async {
            let (_, said) = test.cluster.run_ctl(0, "dcs status").await;
            if said.contains("3 of 3 voters answer") { Ok(()) } else { Err(said) }
        };
        test.cluster.wait("the new members vote", all_vote).await;
        outlives_its_primary(&mut test).await;
        test.end(&[]).await;
    });
}

/// Waits until each commit waits for so many standbys, and until `/sync` allows an election that relies on that.
async fn commits_wait_for(test: &NetworkTest, count: usize) {
    let standbys = test.cluster.nodes.len() - 1;
    let probe = || async {
        let primary = test.cluster.nodes[test.primary].pg();
        let names = sql::value(primary, "SHOW synchronous_standby_names").await?;
        let is_right =
            names.starts_with(&format!("ANY {count} ")) && names.split(',').count() == standbys;
        if is_right { Ok(()) } else { Err(names) }
    };
    test.cluster.wait(&format!("commits wait for {count} of {standbys} standbys"), probe).await;
    test.ready().await;
}

/// Powers the primary and one standby off together. Commits have to go on without them.
async fn survives_two_deaths(test: &mut NetworkTest, standby: usize) {
    let (old, died) = (test.primary, Instant::now());
    test.network.unplug(standby);
    test.cluster.power_off(old);
    test.cluster.power_off(standby);
    let (new, _) = test.another_writes(old, died).await;
    test.writes(Instant::now()).await;
    test.cluster.power_on(old);
    test.cluster.power_on(standby);
    test.led_by(new).await;
}

/// In strict mode, and where the standby that dies leads the store.
#[test]
fn five_nodes_survive_any_two() {
    on_machines(5, |network| async move {
        let mut test = NetworkTest::start(network, json!({"synchronous_mode_strict": true})).await;
        commits_wait_for(&test, 2).await;
        let standby = test.cluster.store_leader_beside(test.primary).await;
        survives_two_deaths(&mut test, standby).await;
        test.end(&[]).await;
    });
}

/// Three nodes get a fourth one and a witness, survive two deaths, and lose the witness again.
#[test]
fn joins_and_removals_adjust_the_node_count() {
    on_machines(5, |network| async move {
        let options = ClusterOptions { nodes: 3, ..options(&network, Store::Raft) };
        let mut test = NetworkTest::with(network, options).await;
        test.cluster.join_node(test.primary);
        test.writers.add_joined_nodes(&test.cluster);
        commits_wait_for(&test, 1).await;
        test.cluster.join_witness(test.primary).await;
        commits_wait_for(&test, 2).await;
        test.cluster.store_leader_beside(test.primary).await;
        let standby = test.replica();
        survives_two_deaths(&mut test, standby).await;

        let (code, said) = test.cluster.run_ctl(test.primary, "dcs remove --force witness1").await;
        assert_eq!(code, 0, "{said}");
        commits_wait_for(&test, 1).await;
        test.end(&[]).await;
    });
}

/// The standby takes the embedded store with it, so it can neither replace the primary nor be given up.
#[test]
fn the_primary_of_two_keeps_its_sessions_through_a_cut() {
    on_machines(2, |network| async move {
        let test = NetworkTest::start(network, json!({})).await;
        let primary = test.cluster.nodes[test.primary].pg();
        let session = sql::connect(primary, PATIENCE).await.expect("a session");
        test.network.unplug(test.replica());
        // Longer than each limit of fast failover, and shorter than the lease.
        tokio::time::sleep(Duration::from_secs(7)).await;
        test.network.plug(test.replica());
        assert_eq!(test.writes(Instant::now()).await, test.primary, "{}", test.cluster.report());
        assert_eq!(test.ready().await, test.primary, "{}", test.cluster.report());
        let is_open = session.rows("SELECT", PATIENCE).await;
        assert!(is_open.is_ok(), "{is_open:?}\n{}", test.cluster.report());
        test.end(&[]).await;
    });
}

steps! {
    full: an_unplugged_primary_costs_no_row;
}
