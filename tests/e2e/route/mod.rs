//! `hathi route` as a user has it: the program, with the real HAProxy and PgBouncer in front of real clusters. Clients
//! write through the balancer all the time, while the primary changes and the router, the balancer or a member fails.
//!
//! A router that is cut off from the members is in tests/e2e/network, which has machines of its own.

mod any_moment;
mod clients;
mod through_haproxy;
mod through_pgbouncer;

#[path = "."]
mod quick {
    mod command;
}

use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Cluster, sql};
use serde_json::{Value, json};

/// Creates the table of the clients.
async fn create_table(cluster: &Cluster) {
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    sql::query(cluster.nodes[leader].pg(), clients::TABLE).await.expect("a table");
}

/// Changes the dynamic configuration.
async fn configure(cluster: &Cluster, change: Value) {
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let answer = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
}

/// Moves the primary to the next member, and returns its number.
async fn switch_over(cluster: &Cluster) -> usize {
    let from = cluster.leader().await.expect("the leader of a healthy cluster");
    let to = (from + 1) % cluster.nodes.len();
    let (leader, candidate) = (&cluster.nodes[from].name, &cluster.nodes[to].name);
    let order = json!({"leader": leader, "candidate": candidate});
    cluster.switch_over(from, order).await;
    to
}

/// Waits until every member follows the new primary, so that the next switchover is possible.
async fn settled(cluster: &Cluster, primary: usize) {
    let leader = cluster.wait("standbys that may take over", || looks_ready(cluster)).await;
    assert_eq!(leader, primary, "{}", cluster.report());
}
