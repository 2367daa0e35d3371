//! A standby whose stream ends does not sleep for `wal_retrieve_retry_interval`.

use super::faults::execute;
use super::planned::switch_over;
use super::{options, ready};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{Cluster, Store, process, sql};
use rustix::process::Signal;
use serde_json::json;
use std::time::Instant;

async fn set_retry_interval(cluster: &Cluster, node: usize, value: &str) {
    execute(cluster, node, &format!("ALTER SYSTEM SET wal_retrieve_retry_interval = {value}"))
        .await;
    execute(cluster, node, "SELECT pg_reload_conf()").await;
}

/// By itself PostgreSQL would try again after an hour.
async fn a_standby_is_back_with_its_primary(test: &mut NetworkTest) -> Expected {
    let (cluster, leader) = (&test.cluster, test.primary);
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[test.replica()]);
    set_retry_interval(cluster, test.replica(), "'1h'").await;
    let before = standby.postmaster();
    // PostgreSQL's own retry may serve for the first restart. The second one comes within the same hour.
    for _ in 0..2 {
        let answer = cluster.send(leader, "POST", "/restart", json!({})).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        let streams = || async {
            // A new position changes the leader's record again, in case a busy standby missed the first signal.
            sql::query(primary.pg(), "SELECT pg_create_restore_point('test')").await?;
            cluster.looks_healthy(2).await
        };
        cluster.wait("the standby streams", streams).await;
        test.writes(Instant::now()).await;
    }
    assert_eq!(standby.postmaster(), before);
    set_retry_interval(cluster, test.replica(), "DEFAULT").await;
    Expected::INTERRUPTION
}

/// The log has each step of a switchover, up to the first standby.
async fn the_steps_of_a_switchover_are_logged(test: &mut NetworkTest) -> Expected {
    let (old, new, other) = (test.primary, test.replica(), test.other_replica());
    for node in [old, new, other] {
        test.cluster
            .change_file(node, |file| file["log"]["loggers"]["hathi::step"] = json!("DEBUG"));
        test.cluster.logged(node, "configuration reloaded").await;
    }
    switch_over(test, old, new).await;
    for (node, step) in [
        (old, "the signal to stop is sent"),
        (new, "store: acquire leader took "),
        (new, "promote took "),
        (other, "history of the leader took "),
        (other, "follow took "),
        (new, "the first standby, "),
    ] {
        test.cluster.logged(node, step).await;
    }
    Expected::NEW_LEADER
}

/// The test holds the startup process, so that the end of the stream and the request reach it together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_does_not_wait_for_the_next_attempt_to_stream() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    // The switchover would wait for the startup process.
    options.dcs["catch_up_timeout"] = json!(0);
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    // PostgreSQL counts the interval from the end of the last stream.
    let receiver = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    let first = sql::value(standby.pg(), receiver).await.expect("a receiver");
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    sql::query(primary.pg(), end).await.expect("the stream ends");
    let streams_again = || async {
        let now = sql::value(standby.pg(), receiver).await?;
        if now == first { Err(format!("still {now}")) } else { Ok(()) }
    };
    cluster.wait("a new stream", streams_again).await;
    set_retry_interval(&cluster, 1 - leader, "'1h'").await;
    ready(&cluster).await;

    let startup = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
    let startup =
        sql::value(standby.pg(), startup).await.expect("a process").parse().expect("a pid");
    process::pause_pid(startup);
    let order = json!({"leader": primary.name, "candidate": standby.name});
    let switchover = cluster.send(leader, "POST", "/switchover", order);
    let promoted = async {
        process::until_pending(startup, Signal::USR2).await;
        // The postmaster repeats the request whenever one of its children signals it, and would hide the sleep.
        let postmaster = standby.postmaster().expect("it runs");
        process::pause_pid(postmaster);
        process::signal_pid(startup, Signal::CONT);
        let history = standby.data().join("pg_wal/00000002.history");
        let exists = || async { history.metadata().map(drop).map_err(|why| why.to_string()) };
        cluster.wait("the new timeline", exists).await;
        process::signal_pid(postmaster, Signal::CONT);
    };
    let (_, ()) = tokio::join!(switchover, promoted);
    let writes = || sql::query(standby.pg(), "CREATE TABLE IF NOT EXISTS promoted ()");
    cluster.wait("a write on the new primary", writes).await;
}

steps! {
    quick: a_standby_is_back_with_its_primary;
    full: the_steps_of_a_switchover_are_logged;
}
