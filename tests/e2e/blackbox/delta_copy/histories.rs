//! Members whose data are not an earlier state of the leader.

use super::{DONE, DeltaCluster, major_or};
use hathi_test_support::absence::remove_wal;
use serde_json::{Value, json};

/// Three members, of which each may take over however far it is behind.
async fn trio(major: u32, local: Value) -> DeltaCluster {
    let it = DeltaCluster::asynchronous_trio(major_or(major), local).await;
    let change = json!({"maximum_lag_on_failover": 1_u64 << 40});
    assert_eq!(
        it.cluster.send(0, "PATCH", "/config", change).await.expect("an answer").status,
        200
    );
    it
}

/// A standby that is ahead of the promoted one, and a killed primary, return without their lost rows, although the
/// archive has none of the WAL. Then a gap in the summaries leaves the old data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_rows_do_not_return_on_18() {
    let mut it =
        trio(18, json!({"postgresql": {"recovery_conf": {"restore_command": "false"}}})).await;
    it.leave(2).await;
    it.run("UPDATE kept SET filler = 'lost' WHERE n % 900 = 0").await;
    it.leave(1).await;
    it.run("DELETE FROM kept WHERE n > 19000\nVACUUM kept").await;
    it.cluster.kill_node(0);
    it.cluster.start_agent(2);
    it.leader = it.cluster.another_leader(0).await;
    it.run("INSERT INTO kept SELECT * FROM kept LIMIT 700").await;
    for member in [1, 0] {
        it.come_back(member).await;
        assert!(!it.log(member).contains("has already been removed"), "{}", it.log(member));
    }

    it.leave(1).await;
    it.cluster.change_file(1, |file| file["postgresql"]["recovery_conf"] = json!({}));
    it.run("ALTER SYSTEM SET summarize_wal = off\nSELECT pg_reload_conf()").await;
    it.value(2, "SELECT 1 FROM pg_get_wal_summarizer_state() WHERE summarizer_pid IS NULL").await;
    it.run("DELETE FROM kept WHERE n < 50").await;
    it.start_late(1).await;
    it.shows(1, "/patroni", "summarize_wal is off there").await;
    assert_eq!(it.value(1, "SELECT count(*) FROM kept").await, "20700");
}

/// The source goes after the copy, and the next leader is older than the copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_lost_history_is_replaced_on_19() {
    let mut it = trio(19, json!({})).await;
    it.leave(1).await;
    remove_wal(&it.cluster, 0).await;
    it.leave(2).await;
    it.run("UPDATE kept SET filler = 'lost' WHERE n % 800 = 0").await;
    it.around_fetch(1, "", "sql 'ALTER ROLE replicator NOLOGIN' || true");
    it.cluster.change_file(1, |file| file["tags"] = json!({"nofailover": true}));
    // The first copy of this member was a full one too.
    std::fs::write(it.cluster.nodes[1].log(), "").expect("the log");
    it.cluster.start_agent(1);
    it.cluster.logged(1, DONE).await;
    it.cluster.stop_agent(0).await;
    it.cluster.start_agent(2);
    it.leader = it.cluster.another_leader(0).await;
    it.cluster.logged(1, "the delta copy is of a leader whose last WAL is lost").await;
    it.cluster.logged(1, "full copy done").await;
    it.compare(1).await;
}
