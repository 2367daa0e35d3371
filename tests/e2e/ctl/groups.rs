//! What `hathi ctl` makes of Citus groups where patronictl has no counterpart. Records need no extension.

use super::programs::{Output, ours_without_file};
use super::records;
use super::scripted_members::ScriptedMembers;
use hathi_test_support::Cluster;
use serde_json::{Value, json};

/// The section `citus` of a node of group 0.
const CITUS: &[(&str, &str)] = &[("PATRONI_CITUS_GROUP", "0"), ("PATRONI_CITUS_DATABASE", "app")];

/// Runs a command for the cluster `demo` with the address of the DCS, these variables, and no file.
async fn call(cluster: &Cluster, variables: &[(&str, &str)], line: &str) -> Output {
    let etcd = cluster.etcd.as_ref().expect("an etcd").hosts();
    let args = shell_words::split(&format!("-d etcd3://{etcd} {line}")).expect("a command line");
    let mut more = vec![("PATRONI_SCOPE", "demo".to_owned())];
    more.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
    ours_without_file(cluster, &args, &more, "").await
}

fn assert_refused(output: &Output, text: &str) {
    assert_eq!((output.code, output.stderr.lines().count()), (1, 1), "{output:?}");
    assert!(output.stderr.contains(text), "{output:?}");
}

/// Group 1 has no leader.
async fn worst_group_counts(cluster: &Cluster, variables: &[(&str, &str)]) {
    let output = call(cluster, variables, "health --group 0").await;
    assert!(matches!(output.code, 0 | 1), "{output:?}");
    let output = call(cluster, variables, "health --json").await;
    let document: Value = serde_json::from_str(&output.stdout).expect("JSON");
    assert_eq!((output.code, &document["health"]), (2, &json!("no_leader")), "{output:?}");
    assert_eq!(document["groups"][1]["group"], 1, "{output:?}");
    assert_eq!(document["groups"][1]["health"], "no_leader", "{output:?}");
    let output = call(cluster, variables, "doctor --all").await;
    assert_eq!(output.code, 2, "{output:?}");
    for text in [": group 0: ", "error: group 1: ", "hathi ctl --group 1 explain"] {
        assert!(output.stdout.contains(text), "{text}: {output:?}");
    }
}

mod quick {
    use super::*;

    /// Both groups have members of the same names.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_cover_all_groups_or_ask_for_one() {
        let cluster = &records::without_agents().await;
        let coordinator = ScriptedMembers::start(cluster, "demo/0").await;
        let worker = ScriptedMembers::start(cluster, "demo/1").await;

        let output = call(cluster, CITUS, "restart demo b --force").await;
        assert_refused(&output, "the Citus groups 0, 1 each have a member b");
        let output = call(cluster, CITUS, "restart demo b --group 1 --force").await;
        assert_eq!(output.code, 0, "{output:?}");
        assert!(coordinator.take_requests().is_empty());
        assert!(worker.take_requests().iter().any(|request| request.line == "POST /restart"));

        let output = call(cluster, CITUS, "dcs save coordinator.json").await;
        assert_eq!(output.code, 0, "{output:?}");
        let output = call(cluster, CITUS, "dcs restore coordinator.json --group 1 --force").await;
        assert_refused(&output, "is of the cluster demo (group 0), not of demo (group 1)");

        records::delete(cluster, "demo/1/leader").await;
        for variables in [CITUS, &[]] {
            worst_group_counts(cluster, variables).await;
            let move_line = "dcs move --to etcd3://127.0.0.1:9 --force";
            for line in ["upgrade --cancel", move_line] {
                assert_refused(&call(cluster, variables, line).await, "on all groups at once");
            }
        }
        for line in [
            "change-passwords --force",
            "rotate-secret --force",
            "restore",
            "backup --repository /r",
        ] {
            assert_refused(
                &call(cluster, CITUS, &format!("{line} --group 1")).await,
                "leave out --group",
            );
        }
        let output = call(cluster, CITUS, "demote-cluster --host 10.0.0.9 --force").await;
        assert_refused(&output, "the --group must");
        let output = call(cluster, &[], "--api-url 127.0.0.1:9 list --group 1").await;
        assert_refused(&output, "--api-url reaches only the Citus group of its member");

        let remove = "remove demo --force --yes-i-am-aware";
        for line in ["pause", "wait leader", remove] {
            assert_refused(&call(cluster, &[], line).await, "has the Citus groups 0, 1");
        }
        let output = call(cluster, CITUS, &format!("{remove} --group 1")).await;
        assert_eq!(output.code, 0, "{output:?}");
        let output = call(cluster, CITUS, "list --json").await;
        let document: Value = serde_json::from_str(&output.stdout).expect("JSON");
        assert_eq!(document["clusters"].as_array().map(Vec::len), Some(1), "{output:?}");
        assert_eq!(document["clusters"][0]["members"].as_array().map(Vec::len), Some(3));
    }
}
