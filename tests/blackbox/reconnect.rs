//! A standby whose primary restarts.

use crate::{SETTLED, options};
use hathi_test_support::{Cluster, Store, sql};
use serde_json::json;

/// Proves PG-624: by itself PostgreSQL would try again after an hour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_back_with_its_primary() {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(17);
    options.nodes = 2;
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy(SETTLED).await;
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    for statement in
        ["ALTER SYSTEM SET wal_retrieve_retry_interval = '1h'", "SELECT pg_reload_conf()"]
    {
        sql::query(standby.pg(), statement).await.expect("a long interval");
    }
    let before = standby.postmaster();
    // PostgreSQL's own retry may serve for the first restart. The second one comes within the same hour.
    for _ in 0..2 {
        let answer = cluster.send(leader, "POST", "/restart", json!({})).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        let streams = || async {
            // A new position changes the leader's record again, in case a busy standby missed the first signal.
            sql::query(primary.pg(), "SELECT pg_create_restore_point('test')").await?;
            cluster.looks_healthy(1).await
        };
        cluster.wait("the standby streams", SETTLED, streams).await;
    }
    assert_eq!(standby.postmaster(), before);
}
