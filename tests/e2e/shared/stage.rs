//! One shared cluster: its set-up, and what is put back after each step.

use super::clients::{self, Clients};
use super::{Step, audit};
use crate::network::network_test::{NetworkTest, options};
use hathi_test_support::etcd::cache_dir;
use hathi_test_support::writers::{TABLE, table_definition};
use hathi_test_support::{Cluster, ClusterOptions, Network, Node, Store, sql};
use serde_json::{Value, json};
use std::sync::Arc;

/// The first version on which a consumer waits for the standbys, and so misses nothing after a failover.
pub const MAJOR: u32 = 17;

pub struct Stage {
    /// The clients end before the cluster does.
    pub clients: Clients,
    pub test: NetworkTest,
    /// The dynamic configuration and the nodes' files with which each step begins.
    config: Value,
    files: Vec<Value>,
    /// The failovers in which each agent has taken part.
    failovers: [usize; 3],
}

impl Stage {
    pub async fn set_up(network: Arc<Network>, store: Store) -> Self {
        let parameters = json!({"wal_level": "logical"});
        let cluster = Cluster::start(ClusterOptions {
            dcs: json!({"slots": clients::slots(), "postgresql": {"parameters": parameters}}),
            has_backups: true,
            // The pgBackRest of Debian 12 does not know this version.
            first_in_path: Some(cache_dir().join("pgbackrest-trixie/usr/bin")),
            ..options(&network, store).postgresql(MAJOR)
        })
        .await;
        let publish = format!("{}; CREATE PUBLICATION rows FOR TABLE {TABLE}", table_definition());
        let primary = cluster.nodes[cluster.healthy().await].pg();
        sql::query(primary, &publish).await.expect("a publication");
        let mut test = NetworkTest::of(network, cluster).await;
        let clients = Clients::start(&test).await;
        let has_backup = || async {
            let (_, said) = test.cluster.run_ctl(test.primary, "events").await;
            if said.contains("verif") { Ok(()) } else { Err(said) }
        };
        test.cluster.wait("a verified backup", has_backup).await;
        audit::settle(&mut test).await;
        let files = test.cluster.nodes.iter().map(Node::file).collect();
        Self { clients, config: config(&test).await, files, failovers: [0; 3], test }
    }

    pub async fn play(&mut self, step: &Step) {
        self.end_series_of_failovers().await;
        self.test.cluster.forget_logs();
        let before = audit::Before::now(&self.test, &self.clients);
        let expected = (step.run)(&mut self.test).await;
        self.put_back().await;
        audit::audit(self, &before, &expected).await;
    }

    /// Restarts each agent that has seen two failovers. After a third one it would disarm the cluster for a ttl, and the
    /// audit would wait for that.
    async fn end_series_of_failovers(&mut self) {
        for (node, count) in self.failovers.iter_mut().enumerate() {
            *count +=
                self.test.cluster.nodes[node].log_text().matches("before the leader race").count();
            if *count >= 2 {
                *count = 0;
                self.test.cluster.kill_agent(node);
                self.test.cluster.start_agent(node);
                audit::settle(&mut self.test).await;
            }
        }
    }

    /// Undoes the step's cuts, its changes of the files and of the dynamic configuration, and its tables.
    async fn put_back(&mut self) {
        let test = &mut self.test;
        test.network.heal_all();
        let changed =
            Vec::from_iter((0..3).filter(|i| test.cluster.nodes[*i].file() != self.files[*i]));
        for node in &changed {
            test.cluster.change_file(*node, |file| *file = self.files[*node].clone());
        }
        test.primary = test.cluster.healthy().await;
        for node in changed {
            test.cluster.await_tags(node, &json!({})).await;
        }
        if config(test).await != self.config {
            let answer = test.cluster.send(test.primary, "PUT", "/config", self.config.clone());
            let answer = answer.await.expect("an answer");
            assert_eq!(answer.status, 200, "{}", answer.body);
        }
        let drop_tables = format!(
            "DO $$ DECLARE name text; BEGIN \
             FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND tablename <> '{TABLE}' \
             LOOP EXECUTE format('DROP TABLE IF EXISTS %I CASCADE', name); END LOOP; END $$"
        );
        let primary = test.cluster.nodes[test.primary].pg();
        sql::query(primary, &drop_tables).await.expect("the step's tables are dropped");
    }
}

async fn config(test: &NetworkTest) -> Value {
    test.cluster.get(test.primary, "/config").await.expect("the configuration").json()
}
