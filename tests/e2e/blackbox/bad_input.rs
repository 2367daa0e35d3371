//! Reactions to bad input: one clear line that names the problem, its place and the remedy; a non-zero exit;
//! and nothing is changed.

use crate::blackbox::options;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hathi_test_support::process::{Process, none_belongs_to};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Cluster, Store, Writers, ports, yaml};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A node that is not started; `change` is merged into its file.
async fn node(change: Value) -> Cluster {
    let mut options = options(Store::Raft);
    options.nodes = 1;
    let cluster = Cluster::prepare(options).await;
    cluster.change_file(0, |file| yaml::merge(file, &change));
    cluster
}

/// Every file below `dir` with its size, except for the log that this test itself writes.
fn files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(dir) = open.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let meta = entry.metadata().expect("a file's metadata");
            if meta.is_dir() {
                open.push(entry.path());
            }
            found.insert(entry.path(), if meta.is_dir() { 0 } else { meta.len() });
        }
    }
    found.retain(|path, _| path.extension().is_none_or(|e| e != "log"));
    found
}

/// Starts the only node and expects a refusal that contains every one of `words`.
async fn refused(cluster: &mut Cluster, words: &[&str]) {
    let before = files(cluster.dir());
    let command = cluster.agent_command(0);
    let log = cluster.dir().join("refused.log");
    let mut process = Process::start(command, &log);
    let ended = tokio::task::spawn_blocking(move || process.ended());
    let status = ended.await.expect("the waiting thread").unwrap_or_else(|| {
        panic!("it did not end:\n{}", std::fs::read_to_string(&log).unwrap_or_default())
    });
    let text = std::fs::read_to_string(cluster.dir().join("refused.log")).expect("the output");
    assert!(!status.success(), "it ended with {status}: {text}");
    assert_eq!(text.trim_end().lines().count(), 1, "one line, not:\n{text}");
    for word in words {
        assert!(text.contains(word), "{word:?} is not named in: {text}");
    }
    assert_eq!(files(cluster.dir()), before, "something was touched: {text}");
    none_belongs_to(cluster.dir()).await.expect("nothing is left running");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_no_yaml() {
    let mut cluster = node(json!({})).await;
    let file = cluster.nodes[0].yaml();
    std::fs::write(&file, "scope: a\nname: [b\nrestapi:\n\tlisten: x\n").expect("the file");
    refused(&mut cluster, &["node.yml"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_of_the_wrong_kind() {
    let mut cluster = node(json!({"restapi": {"listen": "127.0.0.1:port"}})).await;
    refused(&mut cluster, &["node.yml", "restapi.listen"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_key() {
    let mut cluster = node(json!({"scope": null})).await;
    refused(&mut cluster, &["node.yml", "scope", "add it"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_not_there() {
    let mut cluster = node(json!({})).await;
    std::fs::remove_file(cluster.nodes[0].yaml()).expect("the file goes");
    refused(&mut cluster, &["node.yml"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_backend() {
    let mut cluster = node(json!({"raft": null, "exhibitor": {"hosts": "h"}})).await;
    // The message also names the replacement.
    refused(&mut cluster, &["node.yml", "exhibitor", "zookeeper, hosts: [host:2181]"]).await;
}

/// Outside of a Pod and without a kubeconfig, the address of the API server is unknown. One line lists what
/// was looked for, and the agent waits, because either may appear later.
#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_cannot_be_found() {
    let section = json!({"labels": {"application": "patroni"}});
    let mut cluster = node(json!({"raft": null, "kubernetes": section})).await;
    cluster.start_agent(0);
    let log = cluster.nodes[0].log();
    let waits = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let lines = text.lines().filter(|line| line.contains("waiting for the store (kubernetes)"));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    cluster
        .wait("it says what it waits for", || async {
            if waits().is_empty() { Err("nothing yet".to_owned()) } else { Ok(()) }
        })
        .await;
    for word in ["KUBERNETES_SERVICE_HOST", "~/.kube/config", "cannot be read"] {
        assert!(waits()[0].contains(word), "{word:?} is not named in: {}", waits()[0]);
    }
    assert!(cluster.agent_running(0), "it gave up\n{}", cluster.report());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backend() {
    let mut cluster = node(json!({"raft": null})).await;
    refused(&mut cluster, &["node.yml", "raft", "etcd3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_that_cannot_be_written() {
    let mut cluster = node(json!({"postgresql": {"data_dir": "/proc/hathi/data"}})).await;
    refused(&mut cluster, &["postgresql.data_dir", "/proc/hathi/data"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_postgresql() {
    let mut cluster = node(json!({"postgresql": {"bin_dir": "/usr/share"}})).await;
    refused(&mut cluster, &["/usr/share", "bin_dir"]).await;
}

/// The agent of the new cluster could never log in.
#[tokio::test(flavor = "multi_thread")]
async fn a_pg_hba_that_locks_the_agent_out() {
    let hba = json!(["host all all 10.0.0.0/24 scram-sha-256"]);
    let mut cluster = node(json!({"postgresql": {"pg_hba": hba, "pg_hba_members": null}})).await;
    refused(&mut cluster, &["postgresql.pg_hba", "add: host postgres", "127.0.0.1/32"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rest_port_in_use() {
    let port = ports::free_port();
    let listen = format!("127.0.0.1:{port}");
    let _holder = TcpListener::bind(&listen).expect("a port of our own");
    let change = json!({"restapi": {"listen": listen, "connect_address": listen}});
    let mut cluster = node(change).await;
    refused(&mut cluster, &["restapi.listen", &listen, "in use"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stores_port_in_use() {
    let port = ports::free_port();
    let listen = format!("127.0.0.1:{port}");
    let _holder = TcpListener::bind(&listen).expect("a port of our own");
    let mut cluster = node(json!({"raft": {"self_addr": listen}})).await;
    refused(&mut cluster, &["raft", &listen, "in use"]).await;
}

mod full {
    use super::*;

    /// An agent does not join, start or change the data directory of another cluster. An agent with the name and
    /// the address of the leader ends before it changes the leader lock.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn the_data_directory_of_another_cluster() {
        let mut one_node = options(Store::Raft);
        one_node.nodes = 1;
        let mut theirs = Cluster::start(one_node).await;
        let status = theirs.stop_agent(0).await;
        assert!(status.success(), "{status}\n{}", theirs.report());

        let mut ours = Cluster::start(options(Store::Etcd { members: 1 })).await;
        let leader = ours.leader().await.expect("the leader of a healthy cluster");
        let writers = Writers::start(&ours).await;
        let replica = (leader + 1) % 3;
        let _ = ours.stop_agent(replica).await;
        ours.change_file(replica, |file| {
            file["postgresql"]["data_dir"] = json!(theirs.nodes[0].data())
        });

        let before = files(&theirs.nodes[0].data());
        ours.start_agent(replica);
        let status = ours.await_end(replica).await;
        assert!(!status.success(), "{status}");
        let log = std::fs::read_to_string(ours.nodes[replica].log()).expect("the log");
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains("system identifier") || last.contains("system ID"), "{log}");
        assert_eq!(files(&theirs.nodes[0].data()), before, "the other cluster's data was touched");

        // The leader's file on another machine: only the addresses and the data directory were changed.
        let [mut copied, whole] = [leader, replica].map(|i| ours.nodes[i].file());
        copied["restapi"]["listen"] = whole["restapi"]["listen"].clone();
        copied["postgresql"]["listen"] = whole["postgresql"]["listen"].clone();
        copied["postgresql"]["data_dir"] = json!(ours.nodes[replica].dir.join("copied"));
        ours.change_file(replica, |file| *file = copied);
        let holder = |cluster: &Cluster| {
            cluster.etcd.as_ref().and_then(|etcd| etcd.value(&format!("/service/{SCOPE}/leader")))
        };
        let name = ours.nodes[leader].name.clone();
        ours.start_agent(replica);
        let started = Instant::now();
        while ours.agent_running(replica) {
            assert!(started.elapsed() < PATIENCE, "it goes on\n{}", ours.report());
            assert_eq!(holder(&ours).as_ref(), Some(&name), "the key moved");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!ours.await_end(replica).await.success());
        let log = std::fs::read_to_string(ours.nodes[replica].log()).expect("the log");
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains(&name) && last.contains("another name"), "{log}");
        assert_eq!(holder(&ours), Some(name));
        writers.accepts_after(Instant::now()).await.expect("ours serves on");
    }
}

/// The power has failed when the beginning of the node's file was overwritten. In a Pod the agent outlasts
/// its REST API, which it closes after the stop of PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn a_pod_starts_from_a_torn_file_and_ends_late() {
    let cluster = node(json!({})).await;
    let file = cluster.nodes[0].yaml();
    let old = std::fs::read(&file).expect("the node's file");
    let new = vec![b'['; old.len()];
    let [of_old, of_new] = [&old, &new].map(|content| STANDARD.encode(content));
    let record = format!("\n# unfinished change by hathi: {of_old} {of_new} end\n");
    std::fs::write(&file, [&new[..40], &old[40..], record.as_bytes()].concat()).expect("a file");
    let mut command = cluster.agent_command(0);
    command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    let mut agent = Process::start(command, &cluster.nodes[0].log());
    cluster.logged(0, "a change was interrupted, and is undone").await;
    assert_eq!(std::fs::read(&file).expect("the node's file"), old);
    cluster.wait("a leader", || cluster.leader()).await;

    // Each look that finds the port open has begun before it was closed, so a slow machine only lengthens the time.
    let began = Instant::now();
    let mut open_at = began;
    agent.signal(rustix::process::Signal::TERM);
    while agent.running() {
        let now = Instant::now();
        assert!(now < began + PATIENCE, "it does not end: {}", cluster.report());
        if std::net::TcpStream::connect(cluster.nodes[0].rest()).is_ok() {
            open_at = now;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(open_at.elapsed() >= Duration::from_secs(2), "{}", cluster.report());
}
