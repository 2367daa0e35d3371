//! Common parts of every scenario: a cluster from `hathi init` on its machines, writers, and the checks at the end.

use hathi_test_support::check::{self, Loss};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Network, Store, Writers, sql, yaml};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The lease that `hathi init` writes.
pub const TTL: Duration = Duration::from_secs(yaml::INIT_TTL as u64);
/// Duration of a fault that outlasts the lease.
pub const PAST_THE_LEASE: Duration = Duration::from_secs(yaml::INIT_TTL as u64 + 6);

/// Settings for a test in which the successor has no standby. By default three members are strict, and it would wait.
pub fn not_strict() -> Value {
    json!({"synchronous_mode_strict": false})
}

pub struct NetworkTest {
    pub network: Arc<Network>,
    pub cluster: Cluster,
    pub writers: Writers,
    /// The primary at the beginning, or after the last call of [`Self::led_by`].
    pub primary: usize,
}

/// Returns the options for a node on each machine, with the file that `hathi init` writes there.
pub fn options(network: &Arc<Network>, store: Store) -> ClusterOptions {
    let agent = match std::env::var("HATHI_TEST_AGENT").as_deref() {
        Ok("patroni") => Agent::Patroni,
        Ok(_) | Err(_) => Agent::Hathi,
    };
    ClusterOptions::new(agent, store, crate::hathi()).initialized_on(network)
}

impl NetworkTest {
    /// Starts the cluster that `hathi init` makes of these machines, with these changes to its dynamic configuration.
    pub async fn start(network: Arc<Network>, dcs: Value) -> Self {
        Self::start_on(network, Store::Raft, dcs).await
    }

    /// As [`Self::start`], with this store.
    pub async fn start_on(network: Arc<Network>, store: Store, dcs: Value) -> Self {
        let options = ClusterOptions { dcs, ..options(&network, store) };
        Self::with(network, options).await
    }

    /// Starts such a cluster on all machines but the last one, on which a witness joins.
    pub async fn start_with_witness(network: Arc<Network>, dcs: Value) -> Self {
        let nodes = network.len() - 1;
        let options = ClusterOptions { nodes, dcs, ..options(&network, Store::Raft) };
        let mut cluster = Cluster::start(options).await;
        cluster.join_witness(0).await;
        Self::of(network, cluster).await
    }

    pub async fn new(network: Arc<Network>, store: Store) -> Self {
        let options = options(&network, store);
        Self::with(network, options).await
    }

    pub async fn with(network: Arc<Network>, options: ClusterOptions) -> Self {
        Self::of(network, Cluster::start(options).await).await
    }

    /// Starts the writers, and waits until the cluster is ready for the loss of its primary.
    pub async fn of(network: Arc<Network>, cluster: Cluster) -> Self {
        let primary = cluster.healthy().await;
        let writers = Writers::start(&cluster).await;
        let test = Self { network, cluster, writers, primary };
        assert_eq!(test.ready().await, primary, "{}", test.cluster.report());
        test.writes(Instant::now()).await;
        test
    }

    /// Waits until the standbys may take over, and until fast failover is armed if it is on. Returns the leader.
    pub async fn ready(&self) -> usize {
        self.cluster.wait("standbys that may take over", || looks_ready(&self.cluster)).await
    }

    pub fn replica(&self) -> usize {
        (self.primary + 1) % self.cluster.nodes.len()
    }

    pub fn other_replica(&self) -> usize {
        (self.primary + 2) % self.cluster.nodes.len()
    }

    pub fn standbys(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).filter(|node| *node != self.primary).collect()
    }

    /// Waits until the cluster is ready for the next fault, under whichever member leads now.
    pub async fn recovers(&mut self) {
        self.primary = self.ready().await;
        assert_eq!(self.writes(Instant::now()).await, self.primary, "{}", self.cluster.report());
    }

    /// Changes the dynamic configuration, and waits until each member has applied that and the cluster is ready.
    pub async fn configure(&self, mut change: Value) {
        // Few keys show anywhere that a member has read them, so a parameter goes with them.
        let mark = self.writers.last().expect("a row").id.to_string();
        yaml::merge(&mut change, &json!({"postgresql": {"parameters": {"test.change": mark}}}));
        let answer = self.cluster.send(self.primary, "PATCH", "/config", change).await;
        assert_eq!(answer.as_ref().map(|answer| answer.status), Ok(200), "{answer:?}");
        for node in 0..self.cluster.nodes.len() {
            self.shows(node, "SELECT current_setting('test.change', true)", &mark).await;
        }
        assert_eq!(self.ready().await, self.primary, "{}", self.cluster.report());
        self.writes(Instant::now()).await;
    }

    pub async fn execute(&self, node: usize, statement: &str) {
        sql::query(self.cluster.nodes[node].pg(), statement).await.expect(statement);
    }

    /// Waits until a query on this node returns `expected`.
    pub async fn shows(&self, node: usize, query: &str, expected: &str) {
        let probe = || async {
            let value = sql::value(self.cluster.nodes[node].pg(), query).await?;
            if value == expected { Ok(()) } else { Err(value) }
        };
        self.cluster.wait(query, probe).await;
    }

    /// Waits for a row that was sent after `after`; returns the node that accepted it.
    pub async fn writes(&self, after: Instant) -> usize {
        match self.writers.accepts_after(after).await {
            Ok(row) => row.node,
            Err(e) => panic!("{e}\n{}", self.cluster.report()),
        }
    }

    /// Waits until another node than `old` accepts writes. Returns that node, and the stretch in which `old`
    /// may have acknowledged rows that no other node has. It begins with the fault, because a cut primary
    /// serves clients without replication until its lease ends.
    pub async fn another_writes(&self, old: usize, fault: Instant) -> (usize, Loss) {
        let new = self
            .cluster
            .wait("another node takes writes", || async {
                match self.writers.last() {
                    Some(last) if last.node != old => Ok(last),
                    other => Err(format!("the last write was {other:?}")),
                }
            })
            .await;
        (new.node, Loss { to: new.sent, ..Loss::just_before(fault) })
    }

    /// Waits until all members follow `new`, which is the primary from now on.
    pub async fn led_by(&mut self, new: usize) {
        assert_eq!(self.cluster.healthy().await, new, "{}", self.cluster.report());
        self.primary = new;
    }

    /// Waits until a node accepts no writes any more (it may be down).
    pub async fn gives_up(&self, node: usize) {
        self.cluster
            .wait("the node gives up", || async {
                let seen = sql::value(self.cluster.nodes[node].pg(), "SELECT pg_is_in_recovery()");
                match seen.await.as_deref() {
                    Ok("f") => Err("it is a primary still".to_owned()),
                    Ok(_) | Err(_) => Ok(()),
                }
            })
            .await;
    }

    /// Waits until `replica` streams from `primary`, as the primary sees it, and has all earlier rows.
    pub async fn streams(&self, replica: usize, primary: usize) {
        let (of, name) = (self.cluster.nodes[primary].pg(), &self.cluster.nodes[replica].name);
        let behind = format!(
            "SELECT pg_wal_lsn_diff(pg_current_wal_flush_lsn(), replay_lsn) FROM pg_stat_replication \
             WHERE application_name = '{name}' AND state = 'streaming'"
        );
        self.cluster
            .wait("the replica streams", || async {
                let bytes = sql::value(of, &behind).await?;
                let bytes: u64 = bytes.parse().map_err(|e| format!("{bytes}: {e}"))?;
                if bytes < 16_384 { Ok(()) } else { Err(format!("{bytes} bytes behind")) }
            })
            .await;
    }

    /// End of a standby's WAL, in bytes. Waits until the node answers as a standby.
    pub async fn position(&self, node: usize) -> u64 {
        let ask = "SELECT pg_wal_lsn_diff(greatest(pg_last_wal_receive_lsn(), \
                   pg_last_wal_replay_lsn()), '0/0')";
        self.cluster
            .wait("a standby's position", || async {
                let bytes = sql::value(self.cluster.nodes[node].pg(), ask).await?;
                bytes.parse().map_err(|e| format!("{bytes}: {e}"))
            })
            .await
    }

    /// Checks for this long that `node` keeps accepting writes without a gap longer than `gap`. What the machine
    /// itself delayed does not count.
    pub async fn keeps_writing(&self, node: usize, how_long: Duration, gap: Duration) {
        let end = Instant::now() + how_long;
        while Instant::now() < end {
            let accepted = self.writers.accepts_within(gap).await.map(|row| row.node);
            assert_eq!(accepted, Ok(node), "{}", self.cluster.report());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until PostgreSQL on `node` shows a wall clock this far ahead.
    pub async fn shows_wall_clock(&self, node: usize, ahead_secs: i64) {
        self.cluster
            .wait("the wall clock jumps", || async {
                let ask = "SELECT extract(epoch FROM clock_timestamp())::bigint";
                let shown = sql::value(self.cluster.nodes[node].pg(), ask).await?;
                let shown: i64 = shown.parse().map_err(|e| format!("{e}"))?;
                let truth = std::time::SystemTime::now();
                let truth = truth.duration_since(std::time::UNIX_EPOCH).expect("after 1970");
                let ahead = shown - truth.as_secs() as i64;
                if (ahead - ahead_secs).abs() < 30 { Ok(()) } else { Err(format!("{ahead} s")) }
            })
            .await;
    }

    /// Ends a scenario after all faults are healed. Checks that all members are healthy, that no more than
    /// `permitted` was lost, that there never were two primaries, and that all nodes have the same rows.
    pub async fn end(self, permitted: &[Loss]) {
        let Self { cluster, writers, .. } = self;
        cluster.healthy().await;
        let written = writers.stop().await;
        check::verify(&cluster, &written, permitted).await;
        check::same_rows_everywhere(&cluster).await;
    }
}
