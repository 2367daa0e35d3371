//! A query that is repeated while another member becomes the leader.

use super::{programs, records};
use hathi_test_support::Cluster;
use hathi_test_support::wait::PATIENCE;
use serde_json::json;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};

/// Each round runs on the member that leads then. Only the record of the leader changes.
pub async fn follows_the_leader(cluster: &Cluster) {
    for (member, role, node) in [("a", "primary", 0), ("b", "replica", 1)] {
        let record = records::of_node(&cluster.nodes[node], role);
        records::write(cluster, &format!("moving/members/{member}"), &record).await;
    }
    let mut arguments = programs::file_of_node(cluster);
    let query = ["query", "moving", "-w", "0.5", "-c", "SHOW port"];
    arguments.extend(query.map(str::to_owned));
    records::write(cluster, "moving/leader", &json!("a")).await;
    let mut command = programs::command(cluster, &arguments, &[]);
    let mut watch =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("hathi starts");
    let mut printed = BufReader::new(watch.stdout.take().expect("its stdout")).lines();
    for (leader, node) in [("a", 0), ("b", 1)] {
        records::write(cluster, "moving/leader", &json!(leader)).await;
        let port = cluster.nodes[node].pg_port.to_string();
        let is_printed = async {
            while let Ok(Some(line)) = printed.next_line().await {
                if line == port {
                    return;
                }
            }
            panic!("the watch ended before it showed {port}");
        };
        let waited = tokio::time::timeout(PATIENCE, is_printed).await;
        assert!(waited.is_ok(), "the watch never showed {port}, the port of {leader}");
    }
}
