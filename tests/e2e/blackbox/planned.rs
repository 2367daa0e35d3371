//! Planned changes by an operator. None of them may lose an acknowledged row.

use super::cluster;
use hathi_test_support::process::{alive, belonging_to};
use hathi_test_support::{Cluster, Store, StoreServers, Writers, check, sql};
use serde_json::json;
use std::time::Instant;

/// Three agents that start at once without data form one cluster. SIGTERM leaves no process behind.
pub async fn bootstrap_of_three(store: Store) {
    let mut cluster = cluster(store).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let identity = "SELECT system_identifier FROM pg_control_system()";
    let mut systems = Vec::new();
    for (i, node) in cluster.nodes.iter().enumerate() {
        systems.push(sql::value(node.pg_port, identity).await.expect("the system identifier"));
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

    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;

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

/// The lock moves to the named candidate and back again.
///
/// Proves INV-23.
pub async fn switchover_to_and_fro(store: Store) {
    let cluster = cluster(store).await;
    let first = cluster.leader().await.expect("the leader of a healthy cluster");
    let second = (first + 1) % cluster.nodes.len();
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    for (from, to) in [(first, second), (second, first)] {
        switch(&cluster, from, to).await;
        writers.accepts_after(Instant::now()).await.expect("a write");
        assert_eq!(cluster.healthy().await, to, "{}", cluster.report());
    }
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

async fn switch(cluster: &Cluster, from: usize, to: usize) {
    let (leader, candidate) = (&cluster.nodes[from].name, &cluster.nodes[to].name);
    let order = json!({"leader": leader, "candidate": candidate});
    let answer = cluster.switch_over(from, order).await;
    assert!(answer.body.contains(candidate.as_str()), "{}", answer.body);
}

/// SIGTERM of the primary's agent: PostgreSQL shuts down cleanly, and another member takes over.
pub async fn sigterm_of_the_primarys_agent(store: Store) {
    let mut cluster = cluster(store).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let status = cluster.stop_agent(old).await;
    assert!(status.success(), "{status}\n{}", cluster.report());
    assert!(cluster.nodes[old].postmaster().is_none(), "PostgreSQL outlived its agent");
    let new = cluster.another_leader(old).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    cluster.start_agent(old);
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Everything loses power, including the DCS. The cluster recovers by itself with every row.
pub async fn restart_of_everything(store: Store) {
    let mut cluster = cluster(store).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let written = writers.stop().await;
    check::same_rows_everywhere(&cluster).await;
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
    check::verify(&cluster, &written, &[]).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let insert = "INSERT INTO hathi_rows (id, node) VALUES (0, 0)";
    sql::query(cluster.nodes[leader].pg_port, insert).await.expect("it takes writes again");
    check::same_rows_everywhere(&cluster).await;
}
