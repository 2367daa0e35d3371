//! The promises of a cluster that `hathi init` has made. The first test is the pattern for new tests of failures.

use super::network_test::{NetworkTest, options};
use super::on_machines;
use hathi_test_support::{ClusterOptions, Store, sql};
use serde_json::json;
use std::time::Instant;

/// The client on the unplugged machine goes on writing, and gets no acknowledgement for a row that the successor lacks.
#[test]
fn an_unplugged_primary_costs_no_row() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({})).await;
        let (old, cut) = (test.primary, Instant::now());
        test.network.unplug(old);
        let (new, _) = test.another_writes(old, cut).await;
        test.network.plug(old);
        test.led_by(new).await;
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
