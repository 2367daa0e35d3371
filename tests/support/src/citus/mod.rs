//! A formation of Citus: several groups under one scope in one store, on the real extension or on a stand-in.

pub mod stand_in;

use crate::cluster::{Cluster, ClusterOptions};
use crate::fast_failover::metric;
use crate::wait::PATIENCE;
use crate::writers::{Pace, TABLE, Writers, Written};
use crate::{Agent, sql, yaml};
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

/// The extension that the servers load as `citus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extension {
    /// Tables and functions of our own making, which is enough for all that an agent does.
    StandIn,
    /// Citus, in the PostgreSQL whose programs are in this directory.
    Real(PathBuf),
}

/// Lists the directories of `HATHI_CITUS_BIN`: the programs of each PostgreSQL that has Citus.
pub fn installations() -> Vec<PathBuf> {
    let list = std::env::var("HATHI_CITUS_BIN").unwrap_or_default();
    list.split(':').filter(|dir| !dir.is_empty()).map(PathBuf::from).collect()
}

/// The body of the trigger that sends a row to each worker. As Citus does, it waits while a group is paused, and then
/// uses the address in `pg_dist_node`.
const SEND_BY_STAND_IN: &str = "PERFORM pg_advisory_xact_lock_shared(k); \
     PERFORM dblink_exec(format('host=%s port=%s dbname=postgres user=%s %s', nodename, nodeport, rolename, authinfo), \
                         format('INSERT INTO hathi_parts VALUES (%s, %s)', k, NEW.id)) \
     FROM pg_dist_node, pg_dist_authinfo WHERE groupid = k AND noderole = 'primary'";
const SEND_BY_CITUS: &str = "EXECUTE format('INSERT INTO hathi_parts VALUES (%s, %s)', k, NEW.id)";

/// The groups of a formation. Group 0 is the coordinator.
pub struct Formation {
    /// The nodes of all groups, and the store. Its methods that look for the one leader do not apply.
    pub cluster: Cluster,
    /// The numbers of the nodes of each group.
    pub groups: Vec<Range<usize>>,
    /// The value of `citus.database`: that of `options.local`, or else `postgres`, which the writers need.
    database: String,
    extension: Extension,
}

impl Formation {
    /// Prepares groups of these sizes, and starts the store, but no agent yet.
    pub async fn prepare(
        mut options: ClusterOptions,
        extension: Extension,
        sizes: &[usize],
    ) -> Self {
        let database = options.local["citus"]["database"].as_str().unwrap_or("postgres").to_owned();
        let mut groups = Vec::new();
        options.nodes = 0;
        for size in sizes {
            groups.push(options.nodes..options.nodes + size);
            options.nodes += size;
        }
        if options.is_from_init {
            // `hathi init` takes all nodes for members of one cluster.
            options.dcs["synchronous_node_count"] = json!(1);
        } else if options.dcs.get("synchronous_mode").is_none() {
            // The default of Patroni for Citus.
            options.dcs["synchronous_mode"] = json!("quorum");
        }
        let cluster = Cluster::prepare(options).await;
        let programs = match &extension {
            Extension::StandIn => stand_in::install(&cluster.dir().join("stand-in")),
            Extension::Real(programs) => programs.clone(),
        };
        for (group, members) in groups.iter().enumerate() {
            let keys = json!({
                "citus": {"group": group, "database": database},
                "postgresql": {"bin_dir": programs},
            });
            for i in members.clone() {
                cluster.change_file(i, |file| yaml::merge(file, &keys));
                if let Some(kubernetes) = &cluster.kubernetes {
                    let pod = format!("/api/v1/namespaces/default/pods/{}", cluster.nodes[i].name);
                    let label = json!({"metadata": {"labels": {"citus-group": group.to_string()}}});
                    kubernetes.api("PATCH", &pod, Some(&label)).expect("the label of a Pod");
                }
            }
        }
        Self { cluster, groups, database, extension }
    }

    /// Prepares the groups, and starts their agents.
    pub async fn start(options: ClusterOptions, extension: Extension, sizes: &[usize]) -> Self {
        let mut formation = Self::prepare(options, extension, sizes).await;
        formation.start_agents().await;
        formation
    }

    /// Starts all agents so that the first node of each group leads, and waits until the formation is [`Self::ready`].
    pub async fn start_agents(&mut self) {
        for members in &self.groups {
            self.cluster.start_agent(members.start);
        }
        for group in 0..self.groups.len() {
            let leader = self.leader(group).await;
            for standby in leader + 1..self.groups[group].end {
                self.cluster.start_agent(standby);
            }
        }
        self.ready().await;
    }

    /// Waits until one node of a group answers as its primary, and returns that node.
    pub async fn leader(&self, group: usize) -> usize {
        let probe = || self.cluster.leader_among(self.groups[group].clone());
        self.cluster.wait(&format!("a leader of group {group}"), probe).await
    }

    /// Runs statements in the Citus database of node `i`, and returns the values of all rows.
    ///
    /// # Errors
    /// As [`sql::query`].
    pub async fn query(&self, i: usize, statements: &str) -> Result<Vec<String>, String> {
        let rows = sql::query_in(self.cluster.nodes[i].pg(), &self.database, statements).await?;
        Ok(rows.into_iter().flatten().flatten().collect())
    }

    /// As [`Self::query`], but an error fails the test.
    pub async fn execute(&self, i: usize, statements: &str) -> Vec<String> {
        let result = self.query(i, statements).await;
        result.unwrap_or_else(|why| panic!("{statements}: {why}\n{}", self.cluster.report()))
    }

    /// Waits until all standbys may take over, and `pg_dist_node` has each node with its role and nothing else.
    pub async fn ready(&self) {
        self.cluster.wait("each node in pg_dist_node", || self.looks_ready()).await;
    }

    async fn looks_ready(&self) -> Result<(), String> {
        let (mut leaders, mut expected) = (Vec::new(), Vec::new());
        for (group, members) in self.groups.iter().enumerate() {
            let leader = self.looks_protected(members.clone()).await?;
            leaders.push(leader);
            for i in members.clone() {
                let role = if i == leader { "primary" } else { "secondary" };
                expected.push(format!("{group} {} {role}", self.cluster.nodes[i].pg()));
            }
        }
        expected.sort();
        let ask =
            "SELECT format('%s %s:%s %s', groupid, nodename, nodeport, noderole) FROM pg_dist_node";
        // Only Citus copies the table to the workers.
        let copies = if self.extension == Extension::StandIn { 1 } else { leaders.len() };
        for &leader in &leaders[..copies] {
            let mut rows = self.query(leader, ask).await?;
            rows.sort();
            if rows != expected {
                let name = &self.cluster.nodes[leader].name;
                return Err(format!("{name} has {rows:?}, and not {expected:?}"));
            }
        }
        let ask =
            "SELECT groupid FROM pg_dist_node WHERE noderole = 'primary' AND NOT metadatasynced";
        let behind = self.query(leaders[0], ask).await?;
        if behind.is_empty() { Ok(()) } else { Err(format!("groups {behind:?} are out of sync")) }
    }

    /// Checks that the standbys of a group are in its quorum, and that fast failover is armed if it is on and the group
    /// is not paused. Returns the leader.
    async fn looks_protected(&self, members: Range<usize>) -> Result<usize, String> {
        let leader = self.cluster.leader_among(members.clone()).await?;
        let view = self.cluster.get(leader, "/cluster").await?.json();
        let shown = view["members"].as_array().cloned().unwrap_or_default();
        let standbys =
            shown.iter().filter(|it| it["role"] == "quorum_standby" && it["state"] == "streaming");
        if shown.len() != members.len() || standbys.count() + 1 != members.len() {
            return Err(format!("/cluster shows {view}"));
        }
        let config = self.cluster.get(leader, "/config").await?.json();
        if members.len() > 1 && config["fast_failover"] == "on" && config["pause"] != true {
            for i in members {
                if metric(&self.cluster, i, "hathi_fast_failover_armed", "").await? < 1.0 {
                    return Err(format!("{} is not armed", self.cluster.nodes[i].name));
                }
            }
        }
        Ok(leader)
    }

    /// Switches a group over to its next node, and returns that node.
    pub async fn switch_over(&self, group: usize) -> usize {
        let (old, members) = (self.leader(group).await, &self.groups[group]);
        let new = if old + 1 == members.end { members.start } else { old + 1 };
        let nodes = &self.cluster.nodes;
        let order = json!({"leader": nodes[old].name, "candidate": nodes[new].name});
        let answer = self.cluster.send(old, "POST", "/switchover", order).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}\n{}", answer.body, self.cluster.report());
        new
    }

    /// Makes new tables, and starts a client on each of these nodes of the coordinator. Returns after the first row.
    ///
    /// A trigger sends a part of each row to each worker, so with Citus every commit has two phases. The clients wait for
    /// an answer as long as any wait of a test does: a pause is no error.
    pub async fn start_writers(&self, nodes: Range<usize>, pace: Pace) -> Writers {
        let coordinator = self.leader(0).await;
        let parts = "CREATE TABLE hathi_parts (key int, id bigint)";
        self.execute(coordinator, &format!("DROP TABLE IF EXISTS {TABLE}")).await;
        self.execute(coordinator, "DROP TABLE IF EXISTS hathi_parts").await;
        let (keys, send) = if self.extension == Extension::StandIn {
            self.execute(coordinator, "CREATE EXTENSION IF NOT EXISTS dblink").await;
            for group in 1..self.groups.len() {
                let worker = self.leader(group).await;
                self.execute(worker, &format!("DROP TABLE IF EXISTS hathi_parts; {parts}")).await;
            }
            ("SELECT DISTINCT groupid FROM pg_dist_node WHERE groupid > 0", SEND_BY_STAND_IN)
        } else {
            let distribute =
                "SELECT create_distributed_table('hathi_parts', 'key', shard_count => 4)";
            self.execute(coordinator, parts).await;
            self.execute(coordinator, distribute).await;
            let keys = "SELECT min(k) FROM generate_series(1, 100) k JOIN pg_dist_placement \
                        ON shardid = get_shard_id_for_distribution_column('hathi_parts', k) GROUP BY groupid";
            (keys, SEND_BY_CITUS)
        };
        let keys = self.execute(coordinator, keys).await;
        assert_eq!(keys.len() + 1, self.groups.len(), "not one key for each worker: {keys:?}");
        let function = format!(
            "CREATE OR REPLACE FUNCTION hathi_send() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE k int; \
             BEGIN FOREACH k IN ARRAY ARRAY[{}] LOOP {send}; END LOOP; RETURN NEW; END $$",
            keys.join(", ")
        );
        // Citus commits each statement of an AFTER trigger at once, unless the client has begun a transaction.
        let table = format!(
            "CREATE TABLE {TABLE} (id bigint PRIMARY KEY, node int); \
             CREATE TRIGGER send BEFORE INSERT ON {TABLE} FOR EACH ROW EXECUTE FUNCTION hathi_send()"
        );
        self.execute(coordinator, &function).await;
        self.execute(coordinator, &table).await;
        let places = self.cluster.nodes[nodes].iter().map(|node| (node.machine(), node.pg()));
        let writers = Writers::on_places(places, pace, PATIENCE);
        self.writes(&writers).await;
        writers
    }

    /// Waits for a row that is sent from now on.
    pub async fn writes(&self, writers: &Writers) {
        if let Err(why) = writers.accepts_after(Instant::now()).await {
            panic!("{why}\n{}", self.cluster.report());
        }
    }

    /// Checks that the coordinator has each acknowledged row, that each of its rows has a part on each worker and no
    /// other part exists, and that no transaction is prepared. After a failure, Citus needs up to a minute for that.
    ///
    /// # Errors
    /// What is still wrong.
    pub async fn looks_consistent(&self, written: &Written) -> Result<(), String> {
        let coordinator = self.cluster.leader_among(self.groups[0].clone()).await?;
        let rows = self.query(coordinator, &format!("SELECT id FROM {TABLE}")).await?;
        let workers = self.groups.len() as i64 - 1;
        let mut missing: BTreeMap<_, _> = rows.into_iter().map(|id| (id, workers)).collect();
        let lost = written.accepted.iter().find(|row| !missing.contains_key(&row.id.to_string()));
        if let Some(lost) = lost {
            return Err(format!("an acknowledged row is gone: {lost:?}"));
        }
        for (group, members) in self.groups.iter().enumerate() {
            let leader = self.cluster.leader_among(members.clone()).await?;
            let prepared = self.query(leader, "SELECT gid FROM pg_prepared_xacts").await?;
            if !prepared.is_empty() {
                return Err(format!("group {group} has the prepared transactions {prepared:?}"));
            }
            // Citus shows the parts of all workers at the coordinator.
            let has_parts = (group > 0) == (self.extension == Extension::StandIn);
            if has_parts {
                for id in self.query(leader, "SELECT id FROM hathi_parts").await? {
                    *missing.entry(id).or_default() -= 1;
                }
            }
        }
        missing.retain(|_, parts| *parts != 0);
        if missing.is_empty() { Ok(()) } else { Err(format!("parts missing, by row: {missing:?}")) }
    }

    /// Waits for one more row, stops the writers, and waits until the formation [`Self::looks_consistent`].
    pub async fn verify(&self, writers: Writers) -> Written {
        self.writes(&writers).await;
        let written = writers.stop().await;
        self.cluster.wait("all rows, and whole", || self.looks_consistent(&written)).await;
        written
    }

    /// Replaces the agent of the standby and switches over to it, twice.
    pub async fn move_from_patroni(&mut self, group: usize) {
        for standby in self.groups[group].clone().rev() {
            self.cluster.stop_agent(standby).await;
            self.cluster.nodes[standby].agent = Agent::Hathi;
            self.cluster.start_agent(standby);
            self.ready().await;
            if group == 0 {
                self.switch_over(0).await;
                self.ready().await;
            } else {
                self.switch_over_unnoticed(group).await;
            }
            assert_eq!(self.leader(group).await, standby);
        }
    }

    /// Restarts the primary of a worker while a client writes at the coordinator, which must get no error.
    pub async fn restart_unnoticed(&self, group: usize) {
        let (coordinator, primary) = (self.leader(0).await, self.leader(group).await);
        let writers = self.start_writers(coordinator..coordinator + 1, Pace::Adaptive).await;
        let answer =
            self.cluster.send(primary, "POST", "/restart", json!({})).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}\n{}", answer.body, self.cluster.report());
        self.ready().await;
        let written = self.verify(writers).await;
        assert_eq!((written.refused, written.in_doubt), (0, 0), "{}", self.cluster.report());
    }

    /// Switches a worker over while a client writes at the coordinator, which must get no error.
    pub async fn switch_over_unnoticed(&self, group: usize) {
        let coordinator = self.leader(0).await;
        let writers = self.start_writers(coordinator..coordinator + 1, Pace::Adaptive).await;
        let new = self.switch_over(group).await;
        self.ready().await;
        assert_eq!(self.leader(group).await, new, "{}", self.cluster.report());
        let written = self.verify(writers).await;
        assert_eq!((written.refused, written.in_doubt), (0, 0), "{}", self.cluster.report());
    }
}
