//! What `explain` tells of a live cluster, and a DCS at which nothing listens.

use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{Cluster, ports};
use serde_json::Value;
use std::path::Path;
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;

/// Time limit of one command.
const LIMIT: Duration = Duration::from_secs(60);

/// Runs `hathi ctl` with these arguments.
async fn ctl(home: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(crate::hathi());
    command.arg("ctl").args(arguments).env_clear().env("HOME", home).kill_on_drop(true);
    let ended = tokio::time::timeout(LIMIT, command.output()).await;
    let Ok(ended) = ended else { panic!("{arguments:?} did not end") };
    ended.expect("hathi starts")
}

/// Returns what a command prints with `--json`, by the file of the first node.
async fn document(cluster: &Cluster, command: &[&str]) -> Value {
    let file = cluster.nodes[0].yaml().display().to_string();
    let mut arguments = vec!["-c", file.as_str(), "--json"];
    arguments.extend(command);
    let output = ctl(cluster.dir(), &arguments).await;
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|why| panic!("{command:?}: {why}\n{output:?}"))
}

/// A decision from before the switchover is not told as the present one.
async fn explain_knows_the_new_leader(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    for _ in 0..3 {
        test.ready().await;
        let changed = document(cluster, &["switchover", "--force"]).await;
        assert_eq!(changed["ok"], true, "{changed:#}\n{}", cluster.report());
        let told = document(cluster, &["explain"]).await;
        let members = told["members"].as_array().cloned().unwrap_or_default();
        let (leaders, others): (Vec<Value>, Vec<Value>) =
            members.into_iter().partition(|member| member["is_leader"] == true);
        assert_eq!((leaders.len(), others.len()), (1, 2), "{told:#}");
        let leader = leaders[0]["name"].as_str().expect("a name");
        let message = format!("Successfully switched over to \"{leader}\"");
        assert_eq!(changed["message"], message.as_str(), "{told:#}");
        for other in others {
            let answer = other["reasons"][0]["why"].as_str().expect("a reason");
            assert!(answer.contains(leader), "{told:#}");
        }
    }
    Expected::new_leaders(3)
}

mod quick {
    use super::*;

    /// The time limit is longer than this test waits for a command.
    #[tokio::test]
    async fn a_closed_port_costs_no_time_limit() {
        let home = tempfile::tempdir().expect("a directory");
        let closed = format!("127.0.0.1:{}", ports::free_port());
        let url = format!("etcd3://{closed}");
        let output =
            ctl(home.path(), &["-d", &url, "--time-limit", "3600", "list", "absent"]).await;
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{told}");
        let error = told.lines().last().unwrap_or_default();
        assert!(error.contains(&closed) && error.contains("refused"), "{told}");
    }
}

steps! {
    full: explain_knows_the_new_leader;
}
