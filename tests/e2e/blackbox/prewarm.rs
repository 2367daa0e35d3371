//! A switchover loads the primary's pages on the candidate, if `pg_prewarm` is installed.

use super::planned::switch_over;
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::sql;
use serde_json::json;

/// Counts the pages of the table that a server has in its buffers.
const BUFFERED: &str = "SELECT count(*) FROM pg_buffercache \
                        WHERE relfilenode = pg_relation_filenode('hot') AND relforknumber = 0";

async fn the_new_primary_has_the_pages_of_the_old_one(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    let (primary, candidate) = (cluster.nodes[old].pg(), cluster.nodes[new].pg());
    for statement in [
        "CREATE SCHEMA \"My tools\"; CREATE EXTENSION pg_prewarm SCHEMA \"My tools\"",
        "CREATE EXTENSION pg_buffercache",
        // A standby has no file of this table, which must not cost the other one its pages.
        "CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 1000) AS a",
        "CREATE TABLE hot WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 20000) AS a",
        "VACUUM FREEZE hot",
        "CHECKPOINT",
    ] {
        sql::query(primary, statement).await.expect(statement);
    }

    // The replay has loaded the pages too. After a restartpoint, a restart does not replay them again.
    let end = sql::value(primary, "SELECT pg_current_wal_flush_lsn()").await.expect("a position");
    let has_replayed = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{end}'");
    cluster.wait("the replay", || sql::value(candidate, &has_replayed)).await;
    sql::query(candidate, "CHECKPOINT").await.expect("a restartpoint");
    // The primary forgets the pages of earlier steps, which would leave no room for the table on the candidate.
    for node in [old, new] {
        let answer = cluster.send(node, "POST", "/restart", json!({})).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        test.ready().await;
    }
    assert_eq!(sql::value(candidate, BUFFERED).await.expect("a count"), "0");

    sql::query(primary, "SELECT \"My tools\".pg_prewarm('hot')")
        .await
        .expect("the table is loaded");
    // The primary's file may end with empty pages, which no standby has.
    let with_rows = "SELECT count(DISTINCT (ctid::text::point)[0]) FROM hot";
    let pages = sql::value(primary, with_rows).await.expect("a count");
    switch_over(test, old, new).await;
    assert_eq!(sql::value(candidate, BUFFERED).await.expect("a count"), pages);
    assert!(!test.cluster.nodes[old].data().join("autoprewarm.blocks").exists());

    let give_away = "CREATE ROLE app; ALTER SCHEMA \"My tools\" OWNER TO app";
    sql::query(candidate, give_away).await.expect("another owner");
    switch_over(test, new, old).await;
    test.cluster.logged(new, "must belong to a superuser").await;
    let undo = "DROP SCHEMA \"My tools\" CASCADE; DROP ROLE app; DROP EXTENSION pg_buffercache";
    sql::query(primary, undo).await.expect(undo);
    Expected::new_leaders(2)
}

steps! {
    full: the_new_primary_has_the_pages_of_the_old_one;
}
