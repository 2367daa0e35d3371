//! Small clusters on etcd, and the faults of machines and disks that the tests of the gate, of following, of timelines
//! and of progress share. The first node leads at the beginning, and the table `marks` shows which commits a member has.

use super::options;
use super::problems::shows;
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::process::{alive, belonging_to, none_belongs_to, pause_pid, signal_pid};
use hathi_test_support::{Cluster, Etcd, Store, osuser, sql, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A `ttl` for tests in which a leader lock has to outlive its agent. No test waits for its end.
pub const LONG_TTL: u32 = 100;

/// Prepares the nodes, of which none runs yet. No lag excludes a member, so that only the rule under test decides.
pub async fn prepare(nodes: usize, dcs: Value) -> Cluster {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = nodes;
    options.dcs = json!({"maximum_lag_on_failover": 1_000_000_000});
    yaml::merge(&mut options.dcs, &dcs);
    options.local = json!({"postgresql": {"basebackup": {"checkpoint": "fast"}}});
    Cluster::prepare(options).await
}

/// Starts the first node, and commits the mark `first`.
pub async fn start_leader(cluster: &mut Cluster) {
    cluster.start_agent(0);
    leads(cluster, 0).await;
    execute(cluster, 0, "CREATE TABLE marks (id serial, name text)").await;
    mark(cluster, 0, "first").await;
}

/// Starts all other nodes, and waits until they stream.
pub async fn start_standbys(cluster: &mut Cluster) {
    (1..cluster.nodes.len()).for_each(|i| cluster.start_agent(i));
    assert_eq!(cluster.healthy().await, 0, "{}", cluster.report());
}

pub async fn start(cluster: &mut Cluster) {
    start_leader(cluster).await;
    start_standbys(cluster).await;
}

/// Waits until PostgreSQL and `/sync` both count all standbys as synchronous.
pub async fn all_are_synchronous(cluster: &Cluster) {
    let standbys = &cluster.nodes[1..];
    let count = "SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
    shows(cluster, 0, count, &standbys.len().to_string()).await;
    for standby in standbys {
        key_has(cluster, "sync", &standby.name).await;
    }
}

pub async fn execute(cluster: &Cluster, i: usize, statements: &str) {
    let result = sql::query(cluster.nodes[i].pg(), statements).await;
    result.unwrap_or_else(|why| panic!("{statements}: {why}\n{}", cluster.report()));
}

/// Commits a row with this name on node `i`.
pub async fn mark(cluster: &Cluster, i: usize, name: &str) {
    execute(cluster, i, &format!("INSERT INTO marks (name) VALUES ('{name}')")).await;
}

/// Waits until node `i` has exactly these marks, which are separated by spaces.
pub async fn has_marks(cluster: &Cluster, i: usize, names: &str) {
    shows(cluster, i, "SELECT string_agg(name, ' ' ORDER BY id) FROM marks", names).await;
}

/// Waits until node `i` owns the leader lock and accepts writes.
pub async fn leads(cluster: &Cluster, i: usize) {
    let probe = || async {
        let answer = cluster.get(i, "/primary").await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    };
    cluster.wait(&format!("{} as the leader", cluster.nodes[i].name), probe).await;
    shows(cluster, i, "SELECT pg_is_in_recovery()", "f").await;
}

/// Waits until node `i` reports no problem of its own. Another member may be gone.
pub async fn has_no_problem(cluster: &Cluster, i: usize) {
    let probe = || async {
        let status = cluster.get(i, "/patroni").await?.json();
        let mut own = status["problems"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|it| it["kind"] != "member_gone");
        own.next().map_or(Ok(()), |problem| Err(problem.to_string()))
    };
    cluster.wait("no problems", probe).await;
}

/// Asserts that node `i` has not logged this text so far.
pub fn assert_never_logged(cluster: &Cluster, i: usize, text: &str) {
    assert!(!cluster.nodes[i].log_text().contains(text), "{text}\n{}", cluster.report());
}

pub fn etcd(cluster: &Cluster) -> &Etcd {
    cluster.etcd.as_ref().expect("a cluster on etcd")
}

fn path_of(key: &str) -> String {
    format!("/service/{}/{key}", yaml::SCOPE)
}

/// Reads a key of the cluster, such as `leader`.
pub fn key(cluster: &Cluster, name: &str) -> Option<String> {
    etcd(cluster).value(&path_of(name))
}

/// Waits until a key of the cluster contains this text.
pub async fn key_has(cluster: &Cluster, name: &str, text: &str) {
    let probe = || async {
        let value = key(cluster, name).unwrap_or_default();
        if value.contains(text) { Ok(()) } else { Err(value) }
    };
    cluster.wait(&format!("{text:?} in /{name}"), probe).await;
}

/// Deletes all keys of the cluster.
pub async fn delete_keys(cluster: &Cluster) {
    let [first, end] = ["", "~"].map(|name| BASE64_STANDARD.encode(path_of(name)));
    let range = json!({"key": first, "range_end": end});
    etcd(cluster).gateway("kv/deleterange", &range).await.expect("a deletion");
}

/// Ends the leases of a dead node, which saves the wait for the `ttl`.
pub async fn end_leases(cluster: &Cluster, i: usize) {
    let name = &cluster.nodes[i].name;
    let lock = (key(cluster, "leader").as_ref() == Some(name)).then(|| "leader".to_owned());
    for owned in lock.into_iter().chain([format!("members/{name}")]) {
        let range = json!({"key": BASE64_STANDARD.encode(path_of(&owned))});
        let found = etcd(cluster).gateway("kv/range", &range).await.expect("a read");
        let Some(lease) = found.pointer("/kvs/0/lease") else { continue };
        // The lease may have ended by itself since the read.
        if let Err(why) = etcd(cluster).gateway("lease/revoke", &json!({"ID": lease})).await {
            assert!(why.contains("lease not found"), "{why}");
        }
    }
}

/// Kills all processes of a node, and waits for their end. Its keys stay.
pub async fn power_off(cluster: &mut Cluster, i: usize) {
    cluster.kill_node(i);
    none_belongs_to(&cluster.nodes[i].dir).await.expect("a dead node");
}

/// Kills these nodes, and ends their leases when all are dead.
pub async fn lose(cluster: &mut Cluster, nodes: &[usize]) {
    for i in nodes {
        power_off(cluster, *i).await;
    }
    for i in nodes {
        end_leases(cluster, *i).await;
    }
}

/// Kills all processes of the PostgreSQL of node `i`, and waits for their end.
pub async fn kill_postgres(cluster: &Cluster, i: usize) {
    let is_postgres =
        |pid: &u32| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"postgres\n");
    cluster.kill_postmaster(i);
    let all: Vec<u32> =
        belonging_to(&cluster.nodes[i].dir).into_iter().filter(is_postgres).collect();
    all.iter().for_each(|pid| signal_pid(*pid, Signal::KILL));
    let probe = || async {
        all.iter().find(|pid| alive(**pid)).map_or(Ok(()), |pid| Err(format!("{pid} runs")))
    };
    cluster.wait("the end of PostgreSQL", probe).await;
}

/// Stops the agent of node `i` with SIGSTOP, as if its next cycle were not due yet.
pub fn pause_agent(cluster: &Cluster, i: usize) {
    pause_pid(cluster.nodes[i].agent_pid().expect("a running agent"));
}

/// Stops the process of PostgreSQL with this `backend_type` with SIGSTOP.
pub async fn pause_backend(cluster: &Cluster, i: usize, backend_type: &str) {
    let query = format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{backend_type}'");
    let pid = sql::value(cluster.nodes[i].pg(), &query).await.expect("such a process");
    pause_pid(pid.parse().expect("a pid"));
}

/// A copy of a directory, as a snapshot of its disk would have it.
pub struct Snapshot {
    original: PathBuf,
    copy: PathBuf,
}

impl Snapshot {
    /// Copies a directory to which no process writes meanwhile.
    fn of(cluster: &Cluster, original: PathBuf) -> Self {
        let copy = cluster.dir().join("snapshot");
        let copied = Command::new("cp").arg("-a").arg(&original).arg(&copy).status();
        assert!(copied.is_ok_and(|status| status.success()), "cp -a {}", original.display());
        Self { original, copy }
    }

    /// Copies the data directory of a running node.
    pub fn of_node(cluster: &Cluster, i: usize) -> Self {
        let snapshot = Self::with_paused_agent(cluster, i);
        cluster.signal_agent(i, Signal::CONT);
        snapshot
    }

    /// Does the same and leaves the agent paused, so that the DCS learns nothing newer than the snapshot.
    pub fn with_paused_agent(cluster: &Cluster, i: usize) -> Self {
        let node = &cluster.nodes[i];
        // A process may have been starting while the first list was read.
        for _ in 0..2 {
            belonging_to(&node.dir).into_iter().for_each(pause_pid);
        }
        let snapshot = Self::of(cluster, node.data());
        let others = belonging_to(&node.dir).into_iter().filter(|it| Some(*it) != node.agent_pid());
        others.for_each(|pid| signal_pid(pid, Signal::CONT));
        snapshot
    }

    /// Copies the data directory of etcd.
    pub fn of_store(cluster: &Cluster) -> Self {
        cluster.pause_store();
        let snapshot = Self::of(cluster, etcd(cluster).dir().join("m0"));
        cluster.resume_store();
        snapshot
    }

    /// Puts the copy in the place of the original, whose server must be dead.
    pub fn restore(self) {
        fs::remove_dir_all(&self.original).expect("the original");
        fs::rename(&self.copy, &self.original).expect("the copy");
    }
}

/// Makes a directory that the servers may write to.
pub fn make_directory(path: &Path) {
    fs::create_dir(path).expect("a directory");
    osuser::give(path);
}

/// Puts a file into the data directory of node `i` that no other member has. A rewind or a copy removes it.
pub fn leave_canary(cluster: &Cluster, i: usize) -> PathBuf {
    let canary = cluster.nodes[i].data().join("canary");
    fs::write(&canary, "").expect("a file");
    osuser::give(&canary);
    canary
}

/// Puts a line in front of the pg_hba.conf of node `i` that rejects this database and user over TCP.
pub fn reject(cluster: &Cluster, i: usize, database_and_user: &str) {
    let line = json!(format!("host {database_and_user} all reject"));
    cluster.change_file(i, |file| hba_lines(file).insert(0, line));
}

/// Ends [`reject`].
pub fn admit(cluster: &Cluster, i: usize) {
    cluster.change_file(i, |file| drop(hba_lines(file).remove(0)));
}

fn hba_lines(file: &mut Value) -> &mut Vec<Value> {
    let section = &mut file["postgresql"];
    let first = if section["pg_hba_members"].is_array() { "pg_hba_members" } else { "pg_hba" };
    section[first].as_array_mut().expect("the lines of pg_hba")
}

/// Keeps node `i`, which does not run yet, out of all elections.
pub fn forbid_failover(cluster: &Cluster, i: usize) {
    cluster.change_file(i, |file| file["tags"] = json!({"nofailover": true}));
}
