//! Records of clusters without agents, written into the etcd of a test.

use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::{Agent, Cluster, ClusterOptions, Node, Store};
use serde_json::{Value, json};

/// Prepares a DCS, a directory, and the file of one node, whose agent is not started.
pub async fn without_agents() -> Cluster {
    let store = Store::Etcd { members: 1 };
    let mut options = ClusterOptions::new(Agent::Hathi, store, crate::hathi());
    options.nodes = 1;
    Cluster::prepare(options).await
}

/// Writes a record, such as `demo/leader`. A string is written as it is, everything else as JSON.
pub async fn write(cluster: &Cluster, key: &str, value: &Value) {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let body = json!({"key": encoded(key), "value": BASE64_STANDARD.encode(text)});
    send(cluster, "kv/put", &body).await;
}

/// Returns the record of a member whose PostgreSQL is that of a live node.
pub fn of_node(node: &Node, role: &str) -> Value {
    let url = format!("postgres://{}/postgres", node.pg());
    json!({"conn_url": url, "state": "running", "role": role, "timeline": 1})
}

/// Deletes a record.
pub async fn delete(cluster: &Cluster, key: &str) {
    send(cluster, "kv/deleterange", &json!({"key": encoded(key)})).await;
}

/// Reads a record; `None`: there is none, or it is no JSON.
pub async fn read(cluster: &Cluster, key: &str) -> Option<Value> {
    let answer = send(cluster, "kv/range", &json!({"key": encoded(key)})).await;
    let value = BASE64_STANDARD.decode(answer.pointer("/kvs/0/value")?.as_str()?).ok()?;
    serde_json::from_slice(&value).ok()
}

fn encoded(key: &str) -> String {
    BASE64_STANDARD.encode(format!("/service/{key}"))
}

async fn send(cluster: &Cluster, path: &str, body: &Value) -> Value {
    let etcd = cluster.etcd.as_ref().expect("an etcd");
    etcd.gateway(path, body).await.unwrap_or_else(|why| panic!("{path} {body}: {why}"))
}
