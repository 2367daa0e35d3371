//! The records of a cluster in the DCS, as a Patroni member would read them.

use super::{options, ready};
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Cluster, Store, sql};
use serde_json::{Value, json};

/// Every member publishes a version of at least Patroni 4. So no member writes the old key, or takes the
/// positions of members for those of slots. The slot of a member that died is kept, on the members and in
/// `status`: the next leader keeps it too, until its time is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn versions_and_slots_of_members() {
    let mut cluster = Cluster::start(options(Store::Etcd { members: 1 })).await;
    let value = |cluster: &Cluster, name: &str| {
        let text = cluster.etcd.as_ref()?.value(&format!("/service/{SCOPE}/{name}"))?;
        Some(serde_json::from_str::<Value>(&text).unwrap_or(Value::String(text)))
    };
    for node in &cluster.nodes {
        let member = value(&cluster, &format!("members/{}", node.name)).expect("it is there");
        let version = member["version"].as_str().expect("a version");
        let numbers: Vec<u32> =
            version.split('.').map(|part| part.parse().expect("a number")).collect();
        assert!(numbers >= vec![4, 1, 5], "{version}");
    }
    assert_eq!(value(&cluster, "optime/leader"), None, "nobody is older than 2.1");

    let leader = ready(&cluster).await;
    the_log_names_the_method_of_a_copy(&cluster, (leader + 1) % 3).await;
    let (next, dead) = ((leader + 1) % 3, (leader + 2) % 3);
    let slot = cluster.nodes[dead].name.clone();
    let retained = |cluster: &Cluster| {
        let status = value(cluster, "status").unwrap_or_default();
        status["retain_slots"]
            .as_array()
            .is_some_and(|names| names.iter().any(|name| *name == slot))
    };
    cluster.kill_node(dead);
    cluster
        .wait("its record ends with its lease", || async {
            match value(&cluster, &format!("members/{slot}")) {
                None => Ok(()),
                Some(member) => Err(member.to_string()),
            }
        })
        .await;
    assert!(retained(&cluster), "{:?}", value(&cluster, "status"));
    let names = (&cluster.nodes[leader].name, &cluster.nodes[next].name);
    let order = json!({"leader": names.0, "candidate": names.1});
    cluster.switch_over(leader, order).await;
    cluster.wait("the other one leads", || async { cluster.looks_healthy(1).await }).await;
    let count = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let port = cluster.nodes[next].pg_port;
    assert_eq!(sql::value(port, &count).await.as_deref(), Ok("1"), "the new leader keeps it");
    assert!(retained(&cluster), "{:?}", value(&cluster, "status"));

    let answer = cluster.send(next, "PATCH", "/config", json!({"member_slots_ttl": 0})).await;
    assert_eq!(answer.expect("an answer").status, 200);
    cluster
        .wait("nobody keeps it any more", || async {
            match sql::value(port, &count).await?.as_str() {
                "0" if !retained(&cluster) => Ok(()),
                other => Err(format!("{other}, {:?}", value(&cluster, "status"))),
            }
        })
        .await;
}

async fn the_log_names_the_method_of_a_copy(cluster: &Cluster, replica: usize) {
    cluster.logged(replica, "replica has been created using basebackup").await;
}
