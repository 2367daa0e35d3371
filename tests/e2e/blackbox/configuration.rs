//! The configuration on a live cluster: what a member refuses, and where each value comes from.

use super::options;
use super::problems::{ready, reload, reports};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{Cluster, Store, sql, yaml};
use serde_json::{Value, json};
use std::time::Instant;

/// Waits until PostgreSQL of this node uses the value.
async fn uses(cluster: &Cluster, node: usize, parameter: &str, expected: &str) {
    cluster
        .wait("the new value", || async {
            let found = sql::value(cluster.nodes[node].pg(), &format!("SHOW {parameter}")).await?;
            if found == expected { Ok(()) } else { Err(format!("{parameter} is {found}")) }
        })
        .await;
}

/// Returns the text with which a change is refused. A member that cannot check it in time stores it, so then the change is
/// taken back and sent again.
pub async fn refusal(cluster: &Cluster, node: usize, change: &Value) -> String {
    let before = cluster.wait("the configuration", || cluster.get(node, "/config")).await.json();
    let is_refused = || async {
        let answer = cluster.send(node, "PATCH", "/config", change.clone()).await?;
        if answer.status == 422 {
            return Ok(answer.body);
        }
        cluster.send(node, "PUT", "/config?force=true", before.clone()).await?;
        Err(format!("{answer:?}"))
    };
    cluster.wait("a refusal", is_refused).await
}

async fn a_node_can_be_told_to_store_every_change(test: &mut NetworkTest) -> Expected {
    let (cluster, node) = (&test.cluster, test.replica());
    reload(cluster, node, |file| file["restapi"]["force_config"] = json!(true)).await;
    let change = json!({"postgresql": {"parameters": {"wrok_mem": "9MB"}}});
    let answer = cluster.send(node, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    assert_eq!(answer.json()["postgresql"]["parameters"]["wrok_mem"], "9MB");
    Expected::CALM
}

/// Waits until the member has these tags.
async fn has_tags(cluster: &Cluster, node: usize, expected: &Value) {
    cluster
        .wait("the tags", || async {
            let shown = cluster.get(node, "/patroni").await?.json();
            if shown["tags"] == *expected { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
}

/// A change that no member's PostgreSQL accepts is refused with the reason. With `force` it is stored, and each member
/// shows what it does not use. A change with one good value takes effect. `/settings` names the place of each value.
async fn a_change_that_no_member_accepts_is_refused(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    let parameters = |parameters: Value| json!({"postgresql": {"parameters": parameters}});
    let typo = parameters(json!({"wrok_mem": "9MB", "deadlock_timeout": "1 sec"}));

    for node in 0..3 {
        let text = refusal(cluster, node, &typo).await;
        for words in ["wrok_mem", "unrecognized", "deadlock_timeout", "Valid units"] {
            assert!(text.contains(words), "{words}: {text}");
        }
    }
    for (name, value, words) in [
        ("max_wal_senders", "plenty", "plenty is out of range"),
        ("Max_Replication_Slots", "2", "2 is out of range"),
        ("wal_level", "minimal", "minimal is out of range"),
        ("shared_preload_libraries", "not_installed", "not_installed"),
        ("session_preload_libraries", "auto_explain, not_installed", "not_installed"),
    ] {
        let text = refusal(cluster, 0, &parameters(json!({name: value}))).await;
        assert!(text.contains(words), "{name}: {text}");
    }
    for (value, words) in [("x".repeat(200_000), "the limit is"), ("***".into(), "stands for")] {
        let answer = cluster.send(0, "PATCH", "/config?force=true", json!({"notes": value})).await;
        let answer = answer.expect("an answer");
        assert!(answer.status == 422 && answer.body.contains(words), "{answer:?}");
    }
    let unreadable = json!({"check_timeline": "ture", "max_timelines_history": 9});
    let text = refusal(cluster, 0, &unreadable).await;
    assert!(text.contains("check_timeline: is \"ture\""), "{text}");
    let config = cluster.get(0, "/config").await.expect("an answer").json();
    assert!(config["postgresql"]["parameters"]["wrok_mem"].is_null(), "{config}");

    let mixed = parameters(json!({"wrok_mem": "9MB", "work_mem": "6MB"}));
    let answer = cluster.send(0, "PATCH", "/config", mixed).await.expect("an answer");
    assert_eq!((answer.status, answer.warnings.len()), (200, 1), "{}", answer.body);
    for node in 0..3 {
        uses(cluster, node, "work_mem", "6MB").await;
        cluster
            .wait("the refused value in the status document", || async {
                let shown = cluster.get(node, "/patroni").await?.json();
                let refused = shown["refused_settings"].as_array().cloned().unwrap_or_default();
                match refused.as_slice() {
                    [one] if one.to_string().contains("wrok_mem") => Ok(()),
                    _ => Err(shown.to_string()),
                }
            })
            .await;
    }

    let forced = parameters(json!({"jit": "offf"}));
    let answer = cluster.send(1, "PATCH", "/config?force=true", forced).await.expect("an answer");
    assert_eq!((answer.status, answer.warnings.len()), (200, 1), "{}", answer.body);

    let shown = cluster.get(0, "/settings").await.expect("an answer").json();
    let file = format!("{}:", cluster.nodes[0].yaml().display());
    for (path, found, origin) in [
        ("ttl", json!(yaml::INIT_TTL), "dynamic configuration"),
        ("postgresql.parameters.work_mem", json!("6MB"), "dynamic configuration"),
        ("postgresql.parameters.shared_buffers", json!("16MB"), file.as_str()),
        ("postgresql.authentication.superuser.password", json!("***"), file.as_str()),
        ("pause", json!(false), "default"),
    ] {
        let value = &shown["values"][path];
        assert_eq!(value["value"], found, "{path}: {shown}");
        let place = value["origin"].as_str().unwrap_or_default();
        assert!(place.starts_with(origin), "{path}: {place}");
    }
    sql::query(cluster.nodes[0].pg(), "ALTER SYSTEM SET work_mem = '77MB'")
        .await
        .expect("a superuser");
    let shown = cluster.get(0, "/settings").await.expect("an answer").json();
    let altered = &shown["values"]["postgresql.parameters.work_mem"];
    assert_eq!([&altered["value"], &altered["overrides"]], ["77MB", "6MB"], "{altered}");
    assert!(altered["origin"].to_string().contains("postgresql.auto.conf:"), "{altered}");
    for statement in ["ALTER SYSTEM RESET work_mem", "SELECT pg_reload_conf()"] {
        sql::query(cluster.nodes[0].pg(), statement).await.expect("a superuser");
    }
    Expected::CALM
}

/// The settings of a role go with the role.
async fn settings_follow_the_role(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    let own = json!({"postgresql": {
        "parameters_primary": {"work_mem": "9MB"}, "parameters_replica": {"work_mem": "3MB"},
    }});
    let answer = cluster.send(0, "PATCH", "/config", own).await.expect("an answer");
    assert_eq!((answer.status, answer.warnings.len()), (200, 0), "{}", answer.body);
    for _ in 0..2 {
        let leader = test.ready().await;
        assert_eq!(test.writes(Instant::now()).await, leader);
        uses(cluster, leader, "work_mem", "9MB").await;
        for standby in (0..3).filter(|it| *it != leader) {
            uses(cluster, standby, "work_mem", "3MB").await;
        }
        let switchover = json!({"leader": cluster.nodes[leader].name});
        cluster.switch_over(leader, switchover).await;
    }
    let refused = json!({"postgresql": {"parameters_replica": {"max_connections": 40}}});
    let answer = cluster.send(0, "PATCH", "/config", refused).await.expect("an answer");
    let told = answer.warnings.concat();
    assert!(told.contains("must be the same on all members"), "{told}");
    Expected::new_leaders(2)
}

/// SIGHUP and `POST /reload` apply a changed file, one that cannot be read changes nothing, and the running
/// agent and its server stay.
async fn a_changed_file_is_applied(test: &mut NetworkTest) -> Expected {
    let (cluster, i) = (&test.cluster, test.primary);
    let node = &cluster.nodes[i];
    let (agent, server) = (node.agent_pid(), node.postmaster());

    // SIGHUP (`change_file` sends it).
    cluster.change_file(i, |file| {
        file["tags"] = json!({"rack": 1});
        file["postgresql"]["parameters"]["work_mem"] = json!("5MB");
    });
    uses(cluster, i, "work_mem", "5MB").await;
    has_tags(cluster, i, &json!({"rack": 1})).await;

    // A file that is no YAML: the log names the line, and what was in force stays.
    let good = std::fs::read_to_string(node.yaml()).expect("the node's file");
    std::fs::write(node.yaml(), "scope: [\n").expect("the node's file");
    let answer = cluster.send(i, "POST", "/reload", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 202, "{}", answer.body);
    cluster
        .wait("the refused file in the log", || async {
            let log = node.log_text();
            let is_told = |line: &str| {
                line.contains("configuration not reloaded") && line.contains("node.yml:")
            };
            if log.lines().any(is_told) { Ok(()) } else { Err("not told yet".to_owned()) }
        })
        .await;
    has_tags(cluster, i, &json!({"rack": 1})).await;

    // POST /reload.
    std::fs::write(node.yaml(), good.replace(r#""rack":1"#, r#""rack":2"#))
        .expect("the node's file");
    let answer = cluster.send(i, "POST", "/reload", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 202, "{}", answer.body);
    has_tags(cluster, i, &json!({"rack": 2})).await;

    uses(cluster, i, "work_mem", "5MB").await;
    assert_eq!((node.agent_pid(), node.postmaster()), (agent, server), "{}", cluster.report());
    Expected::CALM
}

/// Commands, programs and memory that no machine has are refused. Stored by force, they keep neither a former primary
/// nor a new member from starting. The operator's `custom_conf` stays in force.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_document_keeps_a_member_down() {
    let mut two_nodes = options(Store::Etcd { members: 1 });
    two_nodes.nodes = 2;
    // A template would need a `bin_name` in the files, which hides that of the document.
    two_nodes.local = json!({"bootstrap": {}});
    let mut cluster = Cluster::start(two_nodes).await;
    let custom = cluster.dir().join("own.conf");
    std::fs::write(&custom, "temp_buffers = '5MB'\n").expect("a file");
    for node in 0..2 {
        cluster.change_file(node, |file| {
            file["postgresql"]["custom_conf"] = json!(custom);
            file["postgresql"]["parameters"]
                .as_object_mut()
                .expect("a map")
                .remove("shared_buffers");
        });
    }
    for wrong in [
        json!({"parameters": {"restore_command": "barman-wal-restor host main %f %p"}}),
        json!({"bin_name": {"postgres": "postmaster9"}}),
        json!({"parameters": {"shared_buffers": "7TB"}}),
    ] {
        let change = json!({"postgresql": wrong});
        refusal(&cluster, 0, &change).await;
        let answer =
            cluster.send(0, "PATCH", "/config?force=true", change).await.expect("an answer");
        assert_eq!(answer.status, 200, "{wrong}: {}", answer.body);
    }
    // No check sees through a wrapper.
    let wrapped = json!({"postgresql": {"parameters": {"restore_command": "env A=b wal-gg wal-fetch %f %p"}}});
    assert_eq!(cluster.send(0, "PATCH", "/config", wrapped).await.expect("an answer").status, 200);
    let old = cluster.healthy().await;
    cluster.stop_agent(1 - old).await;
    std::fs::remove_dir_all(cluster.nodes[1 - old].data()).expect("the data");
    cluster.start_agent(1 - old);
    ready(&cluster).await;
    let switchover = json!({"leader": cluster.nodes[old].name});
    cluster.switch_over(old, switchover).await;
    assert_eq!(cluster.healthy().await, 1 - old);
    for node in 0..2 {
        cluster.logged(node, "restore_command. The reason").await;
        uses(&cluster, node, "temp_buffers", "5MB").await;
    }
    let refused = cluster.get(old, "/patroni").await.expect("an answer").json()["refused_settings"]
        .to_string();
    assert!(refused.contains("restore_command") && refused.contains("postmaster9"), "{refused}");
    reports(&cluster, old, "parameters", "shared_buffers").await;
    let shown = cluster.get(old, "/settings").await.expect("an answer").json();
    let used = &shown["values"]["postgresql.parameters.shared_buffers"];
    assert_eq!(used["origin"], "the last successful start", "{used}");
}

steps! {
    quick: a_changed_file_is_applied;
    full: a_change_that_no_member_accepts_is_refused, a_node_can_be_told_to_store_every_change,
        settings_follow_the_role;
}
