//! Delta copies between real servers of PostgreSQL 17 to 19. After each one, all databases are compared by content
//! and all pages by LSN.

mod comparison;
mod faults;
mod histories;
mod situations;
#[path = "."]
mod long {
    use super::*;

    mod random;
}

use crate::blackbox::options;
use hathi_test_support::absence::remove_wal;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, ClusterOptions, Store, postgresql, sql, yaml};
use serde_json::{Value, json};
use std::path::PathBuf;

const DONE: &str = "delta copy done";
const STAGE: &str = "pgsql_tmp.hathi.delta";

/// A cluster that soon removes its WAL. Its first member leads at first.
struct DeltaCluster {
    cluster: Cluster,
    major: u32,
    leader: usize,
}

/// Returns the version for a test that runs on one. `scripts/test --long` sets `DELTA_MAJOR` to each in turn.
fn major_or(usual: u32) -> u32 {
    std::env::var("DELTA_MAJOR").map_or(usual, |text| text.parse().expect("DELTA_MAJOR"))
}

impl DeltaCluster {
    /// `local`: changes to the file of each member.
    async fn prepare(major: u32, nodes: usize, local: Value) -> Self {
        let mut options =
            ClusterOptions { nodes, ..options(Store::Etcd { members: 1 }).postgresql(major) };
        options.dcs = json!({"postgresql": {"parameters": {
            "wal_keep_size": "16MB", "max_wal_size": "1GB", "autovacuum": "off",
        }}});
        // For databases as small as these a full copy would be chosen.
        options.local["postgresql"]["reinitialize_without_wal"] = false.into();
        yaml::merge(&mut options.local, &local);
        Self { cluster: Cluster::prepare(options).await, major, leader: 0 }
    }

    /// Three members with asynchronous replication, so that the leader alone confirms rows, which a failover loses.
    async fn asynchronous_trio(major: u32, mut local: Value) -> Self {
        yaml::merge(&mut local, &json!({"bootstrap": {"dcs": {"synchronous_mode": false}}}));
        Self::prepare(major, 3, local).await.start().await
    }

    async fn start(mut self) -> Self {
        self.cluster.start_agent(0);
        self.cluster.wait("a leader", || self.cluster.leader()).await;
        self.run("CREATE TABLE kept AS SELECT n, repeat('k', 200) AS filler FROM generate_series(1, 20000) n").await;
        self.run("VACUUM FREEZE kept").await;
        (1..self.cluster.nodes.len()).for_each(|i| self.cluster.start_agent(i));
        self.cluster.healthy().await;
        self
    }

    /// Runs each line on the leader, in a transaction of its own.
    async fn run(&self, script: &str) {
        let session =
            sql::connect(self.cluster.nodes[self.leader].pg(), PATIENCE).await.expect("a session");
        for line in script.lines() {
            let done = session.rows(line, PATIENCE).await;
            done.unwrap_or_else(|why| panic!("{line}: {why}\n{}", self.cluster.report()));
        }
    }

    async fn value(&self, i: usize, query: &str) -> String {
        self.cluster.wait(query, || sql::value(self.cluster.nodes[i].pg(), query)).await
    }

    /// Waits until the standby has on its disk what the leader has now.
    async fn catch_up(&self, i: usize) {
        let end = self.value(self.leader, "CHECKPOINT; SELECT pg_current_wal_flush_lsn()").await;
        self.value(i, &format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{end}'")).await;
        self.value(i, "CHECKPOINT; SELECT 1").await;
    }

    async fn leave(&mut self, i: usize) {
        self.catch_up(i).await;
        self.cluster.stop_agent(i).await;
    }

    /// Starts an absent member, with an empty log, after the leader has removed its WAL.
    async fn start_late(&mut self, i: usize) {
        remove_wal(&self.cluster, self.leader).await;
        std::fs::write(self.cluster.nodes[i].log(), "").expect("the log");
        self.cluster.start_agent(i);
    }

    /// Lets an absent member return by a delta copy, and compares it with the leader.
    async fn come_back(&mut self, i: usize) {
        self.start_late(i).await;
        self.cluster.logged(i, DONE).await;
        self.compare(i).await;
    }

    async fn switch_over(&mut self, to: usize) {
        let nodes = &self.cluster.nodes;
        let order = json!({"leader": nodes[self.leader].name, "candidate": nodes[to].name});
        self.order(self.leader, "/switchover", order).await;
        self.leader = self.cluster.another_leader(self.leader).await;
    }

    /// Repeats a command until the member accepts it.
    async fn order(&self, i: usize, path: &str, body: Value) {
        let accepted = || async {
            let answer = self.cluster.send(i, "POST", path, body.clone()).await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.body) }
        };
        self.cluster.wait(path, accepted).await;
    }

    /// Waits until the member's answer contains this text.
    async fn shows(&self, i: usize, path: &str, text: &str) {
        let shown = || async {
            let body = self.cluster.get(i, path).await?.body;
            if body.contains(text) { Ok(()) } else { Err(body) }
        };
        self.cluster.wait(text, shown).await;
    }

    async fn file_of(&self, i: usize, table: &str) -> PathBuf {
        let path =
            self.value(self.leader, &format!("SELECT pg_relation_filepath('{table}')")).await;
        self.cluster.nodes[i].data().join(path)
    }

    /// Lets a member run these shell commands around each pg_basebackup. `sql` runs statements on the first member.
    fn around_fetch(&self, i: usize, before: &str, after: &str) {
        let (programs, first) = (postgresql::programs(self.major), &self.cluster.nodes[0]);
        let (programs, place, port) = (programs.display(), first.dir.display(), first.pg_port);
        let text = format!(
            "#!/bin/sh -e\nsql() {{ {programs}/psql -XqU postgres -h {place} -p {port} -d postgres -c \"$1\"; }}\n\
             {before}\n{programs}/pg_basebackup \"$@\"\n{after}\n"
        );
        let (draft, script) =
            (self.cluster.dir().join("draft"), self.cluster.nodes[i].dir.join("fetch"));
        std::fs::write(&draft, text).expect("a file");
        // Another program copies it: a file that this process has written may still be open in a fork.
        let installed = std::process::Command::new("install").args([&draft, &script]).status();
        assert!(installed.expect("install").success());
        self.cluster.change_file(i, |file| {
            file["postgresql"]["bin_name"] = json!({"pg_basebackup": script})
        });
    }

    fn log(&self, i: usize) -> String {
        std::fs::read_to_string(self.cluster.nodes[i].log()).expect("the log")
    }

    /// Kills the agent as soon as this is true of its data directory, at the latest after its delta copy.
    fn kill_when(&mut self, i: usize, is_time: impl Fn(&std::path::Path) -> bool) {
        let (data, began) = (self.cluster.nodes[i].data(), std::time::Instant::now());
        while !is_time(&data) && !self.log(i).contains(DONE) {
            assert!(
                began.elapsed() < hathi_test_support::wait::PATIENCE,
                "{}",
                self.cluster.report()
            );
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        self.cluster.kill_agent(i);
    }
}
