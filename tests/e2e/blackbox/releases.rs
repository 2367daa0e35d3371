//! The most common release of PostgreSQL, with a configuration that was written for others.

use super::options;
use super::problems::ready;
use hathi_test_support::{Cluster, Store, sql};
use serde_json::json;

/// Parameters that PostgreSQL 17 does not know or accept are left out and reported, at the first start, on a change and
/// at a restart. A promoted member is ready for the next command as soon as it has a synchronous standby.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn parameters_of_other_releases_stop_no_member() {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(17);
    options.nodes = 2;
    // Removed in 15, removed in 17, and not there yet.
    let old = json!({"stats_temp_directory": "/tmp", "old_snapshot_threshold": -1, "io_method": "worker"});
    options.dcs = json!({"postgresql": {"parameters": old}});
    let cluster = Cluster::start(options).await;
    let first = cluster.leader().await.expect("the leader of a healthy cluster");

    let parameters = json!({"maintainance_work_mem": "1GB", "work_mem": "9MB", "jit": "offf"});
    let change = json!({"postgresql": {"parameters": parameters}});
    let answer = cluster.send(first, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    let told = answer.warnings.join("\n");
    assert!(told.contains("maintainance_work_mem") && told.contains("jit"), "{told}");
    assert_eq!(answer.warnings.len(), 2, "what was there before is not told again: {told}");
    for node in &cluster.nodes {
        let arrived = || async {
            let now = sql::value(node.pg(), "SHOW work_mem").await?;
            if now == "9MB" { Ok(()) } else { Err(now) }
        };
        cluster.wait("the rest of the change arrives", arrived).await;
    }

    let second = 1 - first;
    for i in [second, first] {
        let answer = cluster.send(i, "POST", "/restart", json!({})).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}\n{}", answer.body, cluster.report());
    }
    assert_eq!(ready(&cluster).await, first, "{}", cluster.report());
    for (from, to) in [(first, second), (second, first)] {
        let names = (&cluster.nodes[from].name, &cluster.nodes[to].name);
        let order = json!({"leader": names.0, "candidate": names.1});
        cluster.switch_over(from, order).await;
        assert_eq!(ready(&cluster).await, to, "{}", cluster.report());
    }
}
