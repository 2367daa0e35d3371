//! Tags of a node on real servers: which members may take over, from which member a new node is copied, and
//! from which member a replica streams.

use super::faults::leads;
use super::planned::takes_over;
use super::{configure, options, ready};
use crate::network::network_test::NetworkTest;
use crate::network::on_machines;
use crate::shared::{Expected, check_gaps};
use hathi_test_support::{Cluster, Store, sql};
use serde_json::{Value, json};
use std::time::Instant;

async fn ask(cluster: &Cluster, i: usize, sql: &str) -> Result<String, String> {
    sql::value(cluster.nodes[i].pg(), sql).await
}

/// Waits until a query on PostgreSQL of node `i` has this result.
async fn says(cluster: &Cluster, i: usize, sql: &str, expected: &str) {
    let what = format!("{expected:?} from {} on {sql}", cluster.nodes[i].name);
    cluster
        .wait(&what, || async {
            let said = ask(cluster, i, sql).await?;
            if said == expected { Ok(()) } else { Err(format!("{said:?}")) }
        })
        .await;
}

/// The standbys that stream from node `i`, by name.
const STREAMING_STANDBYS_QUERY: &str = "SELECT coalesce(string_agg(application_name, ',' ORDER BY 1), '') \
                       FROM pg_stat_replication WHERE state = 'streaming'";

/// The leader's node dies while both replicas have all of its WAL. The preferred replica takes over, and an
/// excluded one never does, although it has the same position. A writer would make the positions differ.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_preferred_replica_takes_over() {
    let mut cluster = Cluster::start(options(Store::Raft)).await;
    for nobody in [0, -1] {
        let leader = ready(&cluster).await;
        let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
        // First with the lower of two priorities, then excluded.
        let low =
            if nobody == 0 { json!({"failover_priority": 1}) } else { json!({"nofailover": true}) };
        cluster.tag(first, &low).await;
        cluster.tag(second, &json!({"failover_priority": 2})).await;
        let end =
            ask(&cluster, leader, "SELECT pg_current_wal_flush_lsn()").await.expect("it leads");
        for replica in [first, second] {
            // Its receiver may have started again at a position before the WAL that it has replayed already.
            let all = format!(
                "SELECT greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) >= '{end}'"
            );
            says(&cluster, replica, &all, "t").await;
        }
        cluster.kill_node(leader);
        let new = cluster.another_leader(leader).await;
        assert_eq!(new, second, "{}", cluster.report());
        cluster.start_agent(leader);
        cluster.healthy().await;
        for node in [first, second] {
            cluster.tag(node, &json!({})).await;
        }
    }
}

/// The promotions of the last day delay or prevent a failback, so no shared cluster will do.
#[test]
fn the_leader_goes_back_to_the_preferred_node() {
    on_machines(3, async |network| {
        let mut test = NetworkTest::start(network, json!({})).await;
        let (cluster, old, preferred) = (&test.cluster, test.primary, test.replica());
        let began = Instant::now();
        configure(cluster, json!({"failback_after": 1})).await;
        cluster.tag(preferred, &json!({"failover_priority": 2})).await;
        leads(cluster, preferred).await;
        let reason = "it has a higher failover_priority, and it has been healthy for 1 s";
        cluster.logged(old, reason).await;
        takes_over(&mut test, preferred).await;
        let is_on_record = || async {
            let history = test.cluster.get(preferred, "/history").await?.json();
            let rows = history.as_array();
            let last = rows.and_then(|rows| rows.last()).map_or_default(Value::to_string);
            let is_it =
                last.contains("switchover") && last.contains(&test.cluster.nodes[preferred].name);
            if is_it { Ok(()) } else { Err(last) }
        };
        test.cluster.wait("the switchover in the history", is_on_record).await;
        check_gaps(&test, began, &Expected::NEW_LEADER);
        test.end(&[]).await;
    });
}

/// A third node is copied from the replica that offers itself. It streams from the configured member, from
/// the leader while that member is down, and from no server with `nostream`. The slots follow.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn replicas_stream_from_the_configured_member() {
    let mut cluster = Cluster::prepare(options(Store::Etcd { members: 1 })).await;
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.looks_healthy(0)).await;
    cluster.start_agent(1);
    cluster.wait("one replica", || cluster.looks_healthy(1)).await;
    cluster.tag(1, &json!({"clonefrom": true})).await;
    let names: Vec<String> = cluster.nodes.iter().map(|node| node.name.clone()).collect();

    cluster.change_file(2, |file| file["tags"] = json!({"replicatefrom": names[1]}));
    cluster.start_agent(2);
    says(&cluster, 1, STREAMING_STANDBYS_QUERY, &names[2]).await;
    says(&cluster, 0, STREAMING_STANDBYS_QUERY, &names[1]).await;
    let label = std::fs::read_to_string(cluster.nodes[2].data().join("backup_label.old"));
    let label = label.expect("what the copy began with");
    assert!(label.contains("BACKUP FROM: standby"), "{label}");
    // Its slot is in use on its upstream. It also moves on at the leader, which would be its next upstream.
    let slot = format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{}'", names[2]);
    says(&cluster, 1, &slot, "t").await;
    says(&cluster, 0, &slot, "f").await;
    let wrote = "CREATE TABLE tagged AS SELECT generate_series(1, 1000) AS n";
    sql::query(cluster.nodes[0].pg(), wrote).await.expect("it leads");
    says(&cluster, 2, "SELECT count(*) FROM tagged", "1000").await;
    let end = ask(&cluster, 0, "SELECT pg_current_wal_lsn()").await.expect("it leads");
    let moved = format!(
        "SELECT restart_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = '{}'",
        names[2]
    );
    says(&cluster, 0, &moved, "t").await;

    cluster.kill_node(1);
    says(&cluster, 0, STREAMING_STANDBYS_QUERY, &names[2]).await;
    cluster.start_agent(1);
    says(&cluster, 1, STREAMING_STANDBYS_QUERY, &names[2]).await;
    says(&cluster, 0, STREAMING_STANDBYS_QUERY, &names[1]).await;

    cluster.tag(2, &json!({"nostream": true})).await;
    says(&cluster, 1, STREAMING_STANDBYS_QUERY, "").await;
    says(&cluster, 2, "SELECT count(*) FROM pg_stat_wal_receiver", "0").await;
    says(&cluster, 2, "SHOW primary_conninfo", "").await;
    says(&cluster, 0, STREAMING_STANDBYS_QUERY, &names[1]).await;
    cluster
        .wait("all see that it does not stream", || async {
            let shown = cluster.get(0, "/cluster").await?.json();
            let members = shown["members"].as_array().cloned().unwrap_or_default();
            let third = members.iter().find(|member| member["name"] == names[2].as_str());
            match third {
                Some(third) if third["state"] == "running" => Ok(()),
                _ => Err(shown.to_string()),
            }
        })
        .await;
    cluster.tag(2, &json!({})).await;
    cluster.healthy().await;
}
