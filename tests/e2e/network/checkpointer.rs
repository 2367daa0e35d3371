//! A checkpointer that does not read the configuration, as during a long checkpoint.

use super::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_process::ProcessId;
use hathi_test_support::fast_failover::{looks_armed, looks_protected};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::sql;
use rustix::process::Signal;
use serde_json::json;
use std::time::Instant;

const WAITING_COMMIT: &str = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Stops the checkpointer of a node when it rests, and so holds no lock. Returns its pid.
async fn stop_checkpointer(test: &NetworkTest, node: usize) -> u32 {
    let rests = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'CheckpointerMain'";
    let node = &test.cluster.nodes[node];
    test.cluster.wait("the checkpointer rests", || sql::value(node.pg(), rests)).await;
    let postmaster = node.postmaster().and_then(|pid| ProcessId::of(pid.cast_signed()));
    let pid = postmaster.and_then(hathi_process::checkpointer).expect("it runs").pid;
    pause_pid(pid.cast_unsigned());
    pid.cast_unsigned()
}

async fn set_mode(test: &NetworkTest, mode: &str) {
    let change = json!({"synchronous_mode": mode});
    let answer = test.cluster.send(test.primary, "PATCH", "/config", change).await;
    answer.expect("an answer");
}

/// The commits of a successor wait although its checkpointer has read nothing.
async fn a_successor_waits_without_its_checkpointer(test: &mut NetworkTest) -> Expected {
    let stopped = [
        stop_checkpointer(test, test.replica()).await,
        stop_checkpointer(test, test.other_replica()).await,
    ];
    let (old, died) = (test.primary, Instant::now());
    test.cluster.power_off(old);
    let (new, _) = test.another_writes(old, died).await;
    let pg = test.cluster.nodes[new].pg();
    let standby = &test.cluster.nodes[3 - old - new];
    let receiver = hathi_process::wal_receiver(standby.postmaster().unwrap().cast_signed());
    let receiver = receiver.expect("the standby has confirmed a row").pid.cast_unsigned();
    pause_pid(receiver);
    test.cluster.wait("a commit that waits", || sql::value(pg, WAITING_COMMIT)).await;
    stopped.into_iter().chain([receiver]).for_each(|pid| signal_pid(pid, Signal::CONT));
    test.cluster.power_on(old);
    Expected::NEW_LEADER
}

/// The first names count when the checkpointer has read them.
async fn first_names_wait_for_the_checkpointer(test: &mut NetworkTest) -> Expected {
    let (cluster, pg) = (&test.cluster, test.cluster.nodes[test.primary].pg());
    set_mode(test, "off").await;
    let no_names = "SELECT 1 WHERE current_setting('synchronous_standby_names') = ''";
    cluster.wait("no names", || sql::value(pg, no_names)).await;
    // Without names a commit ends only if the checkpointer has read that.
    let commit = "SET synchronous_commit = on; CREATE TABLE unprotected ()";
    sql::query(pg, commit).await.expect("a commit");
    let checkpointer = stop_checkpointer(test, test.primary).await;
    set_mode(test, "quorum").await;
    cluster.logged(test.primary, "problem (synchronous):").await;
    let view = cluster.get(test.primary, "/cluster").await.expect("an answer").body;
    assert!(!view.contains("quorum_standby"), "{view}");
    assert!(looks_armed(cluster).await.is_err(), "{}", cluster.report());
    signal_pid(checkpointer, Signal::CONT);
    cluster.wait("standbys that may take over", || looks_protected(cluster)).await;
    cluster.logged(test.primary, "problem (synchronous) has ended").await;
    Expected::CALM
}

steps! {
    full: a_successor_waits_without_its_checkpointer, first_names_wait_for_the_checkpointer;
}
