//! A cluster with its writers, and the steps that several rows have in common.

use super::{NOT_REACHED, Outcome};
use crate::{Contender, init_options};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::floating_address::ADDRESS;
use hathi_test_support::network::{DelayedLinks, PG_PORT};
use hathi_test_support::process::pause_pid;
use hathi_test_support::wait::{self, PATIENCE};
use hathi_test_support::writers::{Accepted, Pace, TABLE};
use hathi_test_support::{
    Agent, Cluster, ClusterOptions, Network, Store, Writers, check, sql, yaml,
};
use serde_json::json;
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Pause of a writer between two rows.
const PAUSE: Duration = Duration::from_millis(10);
/// Time for which a cluster that is ready is left alone before a measurement.
const SETTLE: Duration = Duration::from_secs(2);
/// Time after the first commit in which another pause of the commits still counts.
const WATCH: Duration = Duration::from_secs(3);

/// The kinds of clusters. Each has three members unless its name says otherwise.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    Switchovers,
    /// `pg_prewarm` would change the other switchovers.
    Prewarm,
    /// Two members in strict mode, which archive their WAL.
    StrictPair,
    Death,
    /// Each node has a disk of its own.
    Disks,
    Sites,
    /// Two members, and a third machine for the store.
    Witness,
    /// A floating address, and a fourth machine for its clients.
    Floating,
}

impl Layout {
    /// False after a death, which the agents remember, and which changes the next failover.
    pub fn is_reused(self) -> bool {
        match self {
            Self::Switchovers | Self::Prewarm | Self::StrictPair => true,
            Self::Death | Self::Disks | Self::Sites | Self::Witness | Self::Floating => false,
        }
    }
}

pub struct Testbed {
    writers: Writers,
    pub cluster: Cluster,
    pub network: Arc<Network>,
    /// Only between sites.
    pub links: Option<DelayedLinks>,
    /// The beginning of the names of the logs that are kept.
    label: String,
}

impl Testbed {
    pub async fn start(
        who: Contender,
        program: &str,
        network: Arc<Network>,
        layout: Layout,
        label: String,
    ) -> Self {
        let mut options = init_options(who, program, &network);
        if who.store != Store::Raft {
            options.store = Store::Etcd { members: 3 };
        }
        options.local = json!({"postgresql": {"parameters": {"shared_buffers": "512MB"}}});
        options.dcs = json!({
            "ignore_slots": [{"name": "consumer"}],
            "postgresql": {"parameters": {"max_wal_size": "4GB", "wal_level": "logical"}},
        });
        let (nodes, more) = match layout {
            Layout::Switchovers
            | Layout::Prewarm
            | Layout::Death
            | Layout::Disks
            | Layout::Sites
            | Layout::Floating => (3, json!({})),
            Layout::Witness => (2, json!({"synchronous_mode": "quorum", "fast_failover": "on"})),
            Layout::StrictPair => {
                let archive = json!({"archive_mode": "on", "archive_command": "test ! -e ../slow || sleep 1"});
                let strict = json!({
                    "synchronous_mode": "quorum", "synchronous_mode_strict": true,
                    "postgresql": {"parameters": archive},
                });
                (2, strict)
            }
        };
        options.nodes = nodes;
        yaml::merge(&mut options.dcs, &more);
        if layout == Layout::Floating {
            admit_floating_address(&mut options);
        }
        let links = (layout == Layout::Sites).then(|| DelayedLinks::lay(&network));
        let links = links.transpose().unwrap_or_else(|why| panic!("{why}"));

        let mut cluster = Cluster::prepare(options).await;
        if layout == Layout::Disks {
            cluster.mount_disks();
        }
        for node in 0..nodes {
            cluster.change_file(node, |file| {
                // The tests have smaller WAL files than users.
                let initdb = file["bootstrap"]["initdb"].as_array_mut().expect("its options");
                initdb.retain(|option| option.get("wal-segsize").is_none());
                if layout == Layout::Sites && who.agent == Agent::Hathi {
                    file["site"] = json!(format!("site{node}"));
                }
            });
            cluster.start_agent(node);
        }
        let primary = cluster.healthy().await;
        if layout == Layout::Witness && who.store == Store::Raft {
            cluster.join_witness(primary).await;
        }
        let writers = Writers::start_at(&cluster, Pace::Constant(PAUSE)).await;
        let bed = Self { writers, cluster, network, links, label };
        assert_eq!(bed.value(primary, "SHOW fsync").await, "on");
        bed
    }

    /// Waits until the cluster is as ready for the loss of its primary as it can be, and returns the primary.
    pub async fn ready(&self) -> usize {
        let primary =
            self.cluster.wait("a cluster that is ready", || looks_ready(&self.cluster)).await;
        self.writers.accepts_after(Instant::now() + SETTLE).await.expect("a commit");
        primary
    }

    pub fn standbys(&self, primary: usize) -> Vec<usize> {
        (0..self.cluster.nodes.len()).filter(|node| *node != primary).collect()
    }

    /// Prints the time of day of an event, by which it is found in the logs, and returns its moment.
    pub fn mark(&self, event: &str) -> Instant {
        eprintln!("{}: {} {event}", self.label, chrono::Local::now().format("%T%.3f"));
        Instant::now()
    }

    pub async fn run(&self, node: usize, statement: &str) {
        sql::query(self.cluster.nodes[node].pg(), statement).await.expect(statement);
    }

    pub async fn value(&self, node: usize, query: &str) -> String {
        sql::value(self.cluster.nodes[node].pg(), query).await.expect(query)
    }

    /// Repeats a query until it returns a row.
    pub async fn await_row(&self, node: usize, query: &str) {
        self.cluster.wait(query, || sql::value(self.cluster.nodes[node].pg(), query)).await;
    }

    /// Waits until these standbys have done `step`, `receive` or `replay`, for all WAL that the primary has now. Returns
    /// the end of that WAL.
    pub async fn await_wal(&self, primary: usize, standbys: &[usize], step: &str) -> String {
        let end = self.value(primary, "SELECT pg_current_wal_insert_lsn()").await;
        for &standby in standbys {
            let query = format!("SELECT 1 WHERE pg_last_wal_{step}_lsn() >= '{end}'");
            self.await_row(standby, &query).await;
        }
        end
    }

    /// Stops the startup process of a standby, and returns its pid.
    pub async fn stop_replay(&self, standby: usize) -> u32 {
        let query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
        let pid = self.value(standby, query).await.parse().expect("a pid");
        pause_pid(pid);
        pid
    }

    /// Returns a command for a client program of PostgreSQL that connects to this node.
    pub fn client(&self, program: &str, node: usize) -> Command {
        self.cluster.nodes[node].client(program)
    }

    /// Creates the tables of pgbench at scale 20, unless they exist.
    pub async fn create_accounts(&self, primary: usize) {
        if self.value(primary, "SELECT to_regclass('pgbench_accounts') IS NULL").await == "t" {
            let mut pgbench = self.client("pgbench", primary);
            let ended = pgbench.args(["-i", "-s", "20", "-I", "dtGvp"]).output().await;
            let ended = ended.expect("pgbench starts");
            assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        }
        self.run(primary, "CHECKPOINT").await;
        self.await_wal(primary, &self.standbys(primary), "replay").await;
    }

    /// Starts reports on each standby that hold its replay: a single one by its lock, and several by their snapshots.
    /// Returns their clients.
    pub async fn start_reports(
        &self,
        primary: usize,
        count: usize,
    ) -> Result<JoinSet<()>, &'static str> {
        const REPORT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET application_name = 'report'; \
                              SELECT count(*) FROM reported";
        let standbys = self.standbys(primary);
        self.run(primary, "CREATE TABLE IF NOT EXISTS reported AS SELECT 1 AS a").await;
        self.await_wal(primary, &standbys, "replay").await;
        let mut reports = JoinSet::new();
        for _ in 0..count {
            for &standby in &standbys {
                let session = sql::connect(self.cluster.nodes[standby].pg(), PATIENCE).await;
                let session = session.expect("a session");
                session.rows(REPORT, PATIENCE).await.expect("a snapshot");
                reports.spawn(async move {
                    let _ = session.rows("SELECT pg_sleep(600)", Duration::from_secs(600)).await;
                });
            }
            self.run(primary, "UPDATE reported SET a = a + 1").await;
        }
        let conflict =
            if count == 1 { "TRUNCATE reported" } else { "VACUUM (TRUNCATE off) reported" };
        self.run(primary, conflict).await;
        let end = self.await_wal(primary, &standbys, "receive").await;
        sleep(Duration::from_millis(300)).await;
        for &standby in &standbys {
            if self.value(standby, &format!("SELECT pg_last_wal_replay_lsn() < '{end}'")).await
                != "t"
            {
                return Err(NOT_REACHED);
            }
        }
        Ok(reports)
    }

    /// Waits until the newest commit is such a one.
    pub async fn await_commit(
        &self,
        is_awaited: impl Fn(&Accepted) -> bool,
    ) -> Result<Accepted, &'static str> {
        let began = Instant::now();
        while began.elapsed() < PATIENCE {
            if let Some(row) = self.writers.last().filter(&is_awaited) {
                return Ok(row);
            }
            sleep(Duration::from_millis(5)).await;
        }
        eprintln!("{}", self.cluster.report());
        Err("no commit")
    }

    /// Asks for a switchover to the next member. Returns when it was asked for, and the new primary's first commit.
    pub async fn switch_over(&self, old: usize) -> Result<(Instant, Accepted), &'static str> {
        let nodes = &self.cluster.nodes;
        let new = (old + 1) % nodes.len();
        let order = json!({"leader": nodes[old].name, "candidate": nodes[new].name});
        let asked =
            self.mark(&format!("switchover from {} to {}", nodes[old].name, nodes[new].name));
        let refusal = async {
            // A switchover that outlasts its request has an unknown status, and goes on.
            match self.cluster.send(old, "POST", "/switchover", order).await {
                Ok(answer) if answer.status >= 400 && !answer.body.contains("unknown") => {
                    self.mark(&format!("answer {}: {}", answer.status, answer.body));
                    sleep(WATCH).await;
                }
                Ok(_) | Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            first = self.await_commit(|row| row.node != old) => first.map(|first| (asked, first)),
            () = refusal => Err("refused"),
        }
    }

    /// Returns the longest time without a commit, from this moment until a little after the `first` commit that ended it.
    pub async fn longest_gap(&self, from: Instant, first: &Accepted) -> Outcome {
        let end = first.acked + WATCH;
        self.await_commit(|row| row.acked > end).await?;
        let gap = self.writers.with_rows(|rows| {
            let to = rows.iter().map(|row| row.acked).find(|acked| *acked > end);
            check::longest_gap(rows, from, to.unwrap_or(end))
        });
        Ok(gap.as_secs_f64())
    }

    /// Looks up the acknowledged rows on the last primary. Returns their number, and how many are missing.
    pub async fn look_up_rows(&self) -> Result<(usize, usize), String> {
        let rows = self.writers.with_rows(<[Accepted]>::to_vec);
        if let Err(why) = check::one_primary(&rows) {
            println!("{}: TWO PRIMARIES: {why}", self.label);
        }
        let primary = self.cluster.nodes[rows.last().ok_or("no commit")?.node].pg();
        let query = format!("SELECT id FROM {TABLE}");
        let limit = Duration::from_secs(20);
        let ids = wait::until_within("the rows", limit, || sql::query(primary, &query)).await?;
        let ids: HashSet<String> = ids.into_iter().flatten().flatten().collect();
        let lost: Vec<&Accepted> =
            rows.iter().filter(|row| !ids.contains(&row.id.to_string())).collect();
        if let Some(first) = lost.first() {
            println!(
                "{}: {} ACKNOWLEDGED ROWS ARE LOST; the first: {first:?}",
                self.label,
                lost.len()
            );
        }
        Ok((rows.len(), lost.len()))
    }
}

/// Prepares the nodes for clients of a floating address.
fn admit_floating_address(options: &mut ClusterOptions) {
    match options.agent {
        Agent::Hathi => options.floating_address = Some(ADDRESS),
        Agent::Patroni => {
            // Debian's vip-manager knows no later API.
            options.store = Store::EtcdV2 { members: 3 };
            // Patroni logs in through localhost if PostgreSQL listens on all addresses.
            let pg_hba = [
                "local all all peer",
                "hostssl replication replicator all scram-sha-256",
                "hostssl all all all scram-sha-256",
            ];
            let section = json!({"listen": format!("0.0.0.0:{PG_PORT}"), "pg_hba": pg_hba});
            yaml::merge(&mut options.local["postgresql"], &section);
        }
    }
}

impl Drop for Testbed {
    /// Keeps the logs, if `HATHI_BENCH_LOGS` names a directory for them.
    fn drop(&mut self) {
        let Some(dir) = std::env::var_os("HATHI_BENCH_LOGS") else { return };
        for node in self.cluster.nodes.iter().chain(&self.cluster.witnesses) {
            let copy = Path::new(&dir).join(format!("{}-{}.log", self.label, node.name));
            let kept =
                std::fs::create_dir_all(&dir).and_then(|()| std::fs::copy(node.log(), &copy));
            if let Err(why) = kept {
                eprintln!("{}: {why}", copy.display());
            }
        }
    }
}
