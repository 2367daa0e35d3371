//! `restart --rolling` of a cluster in which the third member runs Patroni.

use super::programs;
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, sql};
use serde_json::{Value, json};

/// Starts a cluster that the first node leads.
async fn cluster() -> Cluster {
    let store = Store::Etcd { members: 1 };
    let mut options =
        ClusterOptions::new(Agent::Hathi, store, crate::hathi()).with_patronis_defaults();
    // Short cycles, and records that outlive their agent for long.
    options.dcs = json!({"loop_wait": 1, "ttl": 600});
    let mut cluster = Cluster::prepare(options).await;
    cluster.start_agent(0);
    cluster.wait("the first leader", || cluster.leader()).await;
    cluster.nodes[2].agent = Agent::Patroni;
    for i in [1, 2] {
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    cluster
}

/// Returns the exit code and the document of `restart --rolling` with these options.
async fn restart(cluster: &Cluster, options: &[&str]) -> (i32, Value) {
    let line = format!("--json restart {SCOPE} --rolling --force {}", options.join(" "));
    let output = programs::ours(cluster, &line).await;
    let document = serde_json::from_str(&output.stdout);
    let document = document.unwrap_or_else(|why| panic!("{why}: {output:?}"));
    (output.code, document)
}

/// Checks that all steps are done, in this order.
fn assert_done(cluster: &Cluster, (code, document): &(i32, Value), expected: [&str; 3]) {
    let steps = document["steps"].as_array().cloned().unwrap_or_default();
    let is_done = steps.iter().all(|step| step["result"] == "done");
    let order: Vec<&str> = steps.iter().filter_map(|step| step["member"].as_str()).collect();
    assert!(*code == 0 && is_done, "{document:#}\n{}", cluster.report());
    assert_eq!(order, expected, "{document:#}");
}

/// Changes `max_connections`, and waits until all members wait for a restart.
async fn change_limit(cluster: &Cluster, value: u32) {
    let change = json!({"postgresql": {"parameters": {"max_connections": value}}});
    let answer = cluster.send(0, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{answer:?}");
    cluster
        .wait("members that wait for a restart", || async {
            let view = cluster.get(0, "/cluster").await?.json();
            let members = view["members"].as_array().cloned().unwrap_or_default();
            let waiting = members
                .iter()
                .filter(|m| m["pending_restart_reason"]["max_connections"].is_object());
            if waiting.count() == cluster.nodes.len() { Ok(()) } else { Err(view.to_string()) }
        })
        .await;
}

async fn assert_limit(cluster: &Cluster, expected: &str) {
    for node in &cluster.nodes {
        let value = sql::value(node.pg(), "SHOW max_connections").await;
        assert_eq!(value.as_deref(), Ok(expected), "{}\n{}", node.name, cluster.report());
    }
}

/// A raised limit, a lowered one, a switchover, and a member that does not answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_follows_the_parameters_and_stops_at_a_doubt() {
    let mut cluster = cluster().await;
    change_limit(&cluster, 70).await;
    let raised = restart(&cluster, &["--pending"]).await;
    assert_done(&cluster, &raised, ["node2", "node3", "node1"]);
    assert_limit(&cluster, "70").await;
    let plan = raised.1["messages"].to_string();
    assert!(plan.contains("1. node2 restarts: max_connections raised: "), "{plan}");
    assert!(raised.1["plan"]["earlier_write_stops"].is_array(), "{:#}", raised.1);
    change_limit(&cluster, 50).await;
    let lowered = restart(&cluster, &["--pending"]).await;
    assert_done(&cluster, &lowered, ["node1", "node2", "node3"]);
    assert_limit(&cluster, "50").await;
    let switched = restart(&cluster, &["--switchover"]).await;
    assert_done(&cluster, &switched, ["node2", "node3", "node1"]);
    let leader = cluster.healthy().await;
    assert_ne!(leader, 0, "{:#}", switched.1);
    cluster.kill_agent(0);
    let postmaster = cluster.nodes[leader].postmaster();
    let (code, refused) = restart(&cluster, &[]).await;
    let error = refused["error"].as_str().unwrap_or_default();
    let expected = "no member was restarted: node1 does not answer";
    assert!(code == 1 && error.starts_with(expected), "{refused:#}");
    assert_eq!(cluster.nodes[leader].postmaster(), postmaster, "{refused:#}");
}

/// A script needs no pause between its commands.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pending_restart_is_known_right_after_the_change() {
    let mut options = ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi());
    (options.nodes, options.dcs) = (1, json!({"loop_wait": 300, "ttl": 900}));
    let cluster = Cluster::start(options).await;
    for (line, code) in [
        ("edit-config --force -p max_files_per_process=700", 0),
        ("wait no-pending-restart --timeout 0", 1),
        ("edit-config --force -p max_files_per_process=null", 0),
        ("wait no-pending-restart", 0),
        ("edit-config --force -p max_connections=77", 0),
        ("restart hathi-test --pending --force", 0),
    ] {
        let output = programs::ours(&cluster, line).await;
        assert_eq!(output.code, code, "{line}: {output:?}\n{}", cluster.report());
    }
    assert_limit(&cluster, "77").await;

    // The reason follows a value that changes again before the restart. A query for it that has failed is repeated.
    let (set, reload) = ("ALTER SYSTEM SET max_files_per_process =", "SELECT pg_reload_conf()");
    let hide = "ALTER VIEW pg_file_settings RENAME TO hidden";
    for (statements, value) in [
        (&[format!("{set} 800").as_str(), reload][..], "800"),
        (&[format!("{set} 900").as_str(), reload][..], "900"),
        (&[hide, format!("{set} 950").as_str(), reload][..], "?"),
        (&["ALTER VIEW hidden RENAME TO pg_file_settings"][..], "950"),
    ] {
        for statement in statements {
            sql::query(cluster.nodes[0].pg(), statement).await.expect("a new value");
        }
        let is_shown = || async {
            let reasons = &cluster.get(0, "/patroni").await?.json()["pending_restart_reason"];
            if reasons["max_files_per_process"]["new_value"] == value {
                Ok(())
            } else {
                Err(reasons.to_string())
            }
        };
        cluster.wait("the new value", is_shown).await;
    }
}
