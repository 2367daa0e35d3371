//! `hathi ctl dcs remove` with the external stores. The embedded one is in `store_changes`.

use super::problems::shows;
use super::{options, ready};
use hathi_test_support::{Cluster, Store, sql};
use serde_json::{Value, json};

/// The node that is removed. It is the first synchronous standby, and the first node leads.
const LEAVING: usize = 2;
/// The address that it publishes, so that it has lines of its own in pg_hba.conf.
const ADDRESS: &str = "127.0.0.2";

/// Counts the standbys whose confirmation counts.
const SYNCHRONOUS: &str =
    "SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";

async fn start(store: Store, dcs: Value) -> Cluster {
    let mut options = options(store);
    options.dcs = dcs;
    let mut cluster = Cluster::prepare(options).await;
    let address = format!("{ADDRESS}:{}", cluster.nodes[LEAVING].pg_port);
    cluster.change_file(LEAVING, |file| file["postgresql"]["connect_address"] = json!(address));
    cluster.start_agent(0);
    cluster.wait("the first leader", || cluster.leader()).await;
    cluster.start_agent(LEAVING);
    shows(&cluster, 0, SYNCHRONOUS, "1").await;
    cluster.start_agent(1);
    ready(&cluster).await;
    cluster
}

async fn ctl(cluster: &Cluster, words: &str, code: i32, expected: &str) {
    let (actual, said) = cluster.run_ctl(0, words).await;
    assert!(
        actual == code && said.contains(expected),
        "{words}: {actual}: {said}\n{}",
        cluster.report()
    );
}

/// Waits until the primary has the slot and the lines in pg_hba.conf of the leaving node, or neither.
async fn wait_for_traces(cluster: &Cluster, count: &str) {
    let name = &cluster.nodes[LEAVING].name;
    let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
    shows(cluster, 0, &slots, count).await;
    let lines = format!(
        "SELECT count(DISTINCT address) FROM pg_hba_file_rules WHERE address = '{ADDRESS}'"
    );
    shows(cluster, 0, &lines, count).await;
}

/// Removes the node, and checks that the cluster goes on without it.
async fn remove(cluster: &Cluster) {
    wait_for_traces(cluster, "1").await;
    let name = &cluster.nodes[LEAVING].name;
    ctl(cluster, &format!("dcs remove --force {name}"), 0, "is removed.").await;
    assert!(!cluster.run_ctl(0, "list").await.1.contains(&format!("| {name} ")));
    wait_for_traces(cluster, "0").await;
    let is_healthy = || async {
        let (code, said) = cluster.run_ctl(0, "health").await;
        if code == 0 { Ok(()) } else { Err(said) }
    };
    cluster.wait("a healthy cluster of two", is_healthy).await;
    ctl(cluster, "clusters", 0, "their problems.\nhathi-test  healthy  ").await;
    sql::query(cluster.nodes[0].pg(), "CREATE TABLE t (); DROP TABLE t").await.unwrap();
}

async fn a_node_is_removed_taken_back_and_replaced(store: Store) {
    let mut cluster = start(store, json!({})).await;
    let name = cluster.nodes[LEAVING].name.clone();
    let leader = format!("dcs remove --force {}", cluster.nodes[0].name);
    ctl(&cluster, &leader, 1, "has the leader lock").await;
    ctl(&cluster, "dcs remove --force typo", 1, "has no member typo").await;

    remove(&cluster).await;
    assert_eq!(cluster.nodes[LEAVING].postmaster(), None);
    assert!(!cluster.await_end(LEAVING).await.success());
    ctl(&cluster, &format!("dcs remove {name}"), 0, "is removed already").await;
    cluster.start_agent(LEAVING);
    assert!(!cluster.await_end(LEAVING).await.success());
    let log = std::fs::read_to_string(cluster.nodes[LEAVING].log()).unwrap();
    let reason = format!("hathi: {name} was removed from the cluster at");
    assert_eq!(log.matches(&reason).count(), 2, "{log}");
    assert_eq!(cluster.nodes[LEAVING].postmaster(), None);

    ctl(&cluster, &format!("dcs remove --undo {name}"), 0, "may join again").await;
    cluster.start_agent(LEAVING);
    cluster.healthy().await;

    // A dead node still has its record. Its successor has an empty data directory.
    cluster.kill_node(LEAVING);
    remove(&cluster).await;
    std::fs::remove_dir_all(cluster.nodes[LEAVING].data()).unwrap();
    cluster.start_agent(LEAVING);
    assert_eq!(cluster.healthy().await, 0);
    wait_for_traces(&cluster, "1").await;
    let all = super::restore::operations(&cluster, 0).await.expect("an answer");
    assert_eq!(all["removed_members"], serde_json::json!({}));
}

macro_rules! with_stores {
    ($($name:ident: $store:expr),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn $name() {
            a_node_is_removed_taken_back_and_replaced($store).await;
        })*
    };
}

with_stores!(with_etcd: Store::Etcd { members: 1 });

mod long {
    use super::*;

    with_stores! {
        with_etcd_v2: Store::EtcdV2 { members: 1 },
        with_consul: Store::Consul { members: 1 },
        with_zookeeper: Store::ZooKeeper { members: 1 },
        with_redis: Store::Redis,
    }
}

/// The node stops, commits go on, and the slot waits for the end of the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_synchronous_standby_is_removed_in_a_pause() {
    let mut cluster = start(Store::Etcd { members: 1 }, json!({"synchronous_mode": true})).await;
    ctl(&cluster, "pause --wait", 0, "paused").await;
    let command = format!("dcs remove --force {}", cluster.nodes[LEAVING].name);
    ctl(&cluster, &command, 0, "stays until you resume").await;
    cluster.await_end(LEAVING).await;
    assert_eq!(cluster.nodes[LEAVING].postmaster(), None);
    shows(&cluster, 0, SYNCHRONOUS, "1").await;
    sql::query(cluster.nodes[0].pg(), "CREATE TABLE t ()").await.unwrap();
    ctl(&cluster, "resume --wait", 0, "resumed").await;
    wait_for_traces(&cluster, "0").await;
}
