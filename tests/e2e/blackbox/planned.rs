//! Planned changes by an operator. None of them may lose an acknowledged row.

use super::{cluster, start_writers};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::{alive, belonging_to};
use hathi_test_support::{Cluster, Store, StoreServers, check, sql};
use serde_json::{Value, json};
use std::time::Instant;

/// Three agents that start at once without data form one cluster, which survives a power cut. SIGTERM leaves no process behind.
pub async fn bootstrap_of_three(store: Store) {
    let mut cluster = cluster(store).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let identity = "SELECT system_identifier FROM pg_control_system()";
    let mut systems = Vec::new();
    for (i, node) in cluster.nodes.iter().enumerate() {
        systems.push(sql::value(node.pg(), identity).await.expect("the system identifier"));
        let expected =
            if i == leader { ("/primary", "/replica") } else { ("/replica", "/primary") };
        assert_eq!(
            cluster.get(i, expected.0).await.expect("an answer").status,
            200,
            "{}",
            node.name
        );
        assert_eq!(
            cluster.get(i, expected.1).await.expect("an answer").status,
            503,
            "{}",
            node.name
        );
        let status = cluster.get(i, "/patroni").await.expect("an answer").json();
        assert_eq!(status["timeline"], 1, "{status}");
        assert_eq!(status["database_system_identifier"], systems[0].as_str(), "{status}");
    }
    assert!(systems.windows(2).all(|w| w[0] == w[1]), "one system everywhere: {systems:?}");

    restart_of_everything(&mut cluster).await;

    for i in (0..cluster.nodes.len()).rev() {
        let postmaster = cluster.nodes[i].postmaster().expect("a running PostgreSQL");
        let status = cluster.stop_agent(i).await;
        assert!(status.success(), "an orderly end is exit 0, not {status}\n{}", cluster.report());
        assert!(!alive(postmaster), "the agent ended before its PostgreSQL");
        // A guard ends a moment after its agent.
        let dir = cluster.nodes[i].dir.clone();
        cluster
            .wait("nothing of the node runs", || async {
                let left = belonging_to(&dir);
                if left.is_empty() { Ok(()) } else { Err(format!("{left:?} still run")) }
            })
            .await;
    }
}

/// Everything loses power, including the DCS. The cluster recovers by itself with every row.
async fn restart_of_everything(cluster: &mut Cluster) {
    let (_, writers) = start_writers(cluster).await;
    let written = writers.stop().await;
    check::same_rows_everywhere(cluster).await;
    for i in 0..cluster.nodes.len() {
        cluster.kill_node(i);
    }
    if let Some(etcd) = &mut cluster.etcd {
        etcd.kill_all();
        etcd.start_all();
        etcd.ready().await;
    }
    for i in 0..cluster.nodes.len() {
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    check::verify(cluster, &written, &[]).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let insert = "INSERT INTO hathi_rows (id, node) VALUES (0, 0)";
    sql::query(cluster.nodes[leader].pg(), insert).await.expect("it takes writes again");
    check::same_rows_everywhere(cluster).await;
}

/// Orders a switchover to `to` through this member, which shows the new leader as soon as it has answered. Waits until
/// `to` accepts writes, and all others follow it.
pub async fn switch_over(test: &mut NetworkTest, through: usize, to: usize) {
    let cluster = &test.cluster;
    let (leader, candidate) = (&cluster.nodes[test.primary].name, &cluster.nodes[to].name);
    let order = json!({"leader": leader, "candidate": candidate});
    let answer = cluster.switch_over(through, order).await;
    assert!(answer.body.contains(candidate.as_str()), "{}", answer.body);
    let view = cluster.get(through, "/cluster").await.expect("an answer").json();
    let leads = |member: &Value| member["role"] == "leader" && member["name"] == *candidate;
    assert!(view["members"].as_array().is_some_and(|all| all.iter().any(leads)), "{view}");
    takes_over(test, to).await;
}

/// Checks that `new` accepts the next row, and waits until the cluster is ready for the loss of this primary.
pub async fn takes_over(test: &mut NetworkTest, new: usize) {
    assert_eq!(test.writes(Instant::now()).await, new, "{}", test.cluster.report());
    assert_eq!(test.ready().await, new, "{}", test.cluster.report());
    test.primary = new;
}

/// The lock moves to the named candidate and back again.
///
/// Proves INV-23.
async fn switchover_to_and_fro(test: &mut NetworkTest) -> Expected {
    let (first, second, third) = (test.primary, test.replica(), test.other_replica());
    switch_over(test, first, second).await;
    switch_over(test, third, first).await;
    Expected::new_leaders(2)
}

/// SIGTERM of the primary's agent: PostgreSQL shuts down cleanly, and another member takes over.
async fn sigterm_of_the_primarys_agent(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    let status = test.cluster.stop_agent(old).await;
    assert!(status.success(), "{status}\n{}", test.cluster.report());
    assert!(test.cluster.nodes[old].postmaster().is_none(), "PostgreSQL outlived its agent");
    let new = test.writes(Instant::now()).await;
    test.cluster.start_agent(old);
    test.led_by(new).await;
    Expected::NEW_LEADER
}

steps! {
    quick: switchover_to_and_fro on each_store;
    full: sigterm_of_the_primarys_agent;
}
