//! The cluster of a scene, and what all measuring functions do with it.

use crate::rows::{Front, Scene};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::floating_address::ADDRESS;
use hathi_test_support::network::{DelayedLinks, PG_PORT};
use hathi_test_support::process::{Process, tail};
use hathi_test_support::{
    Agent, Cluster, ClusterOptions, Network, Store, neighbours, postgresql, rest, sql, yaml,
};
use serde_json::json;
use std::cell::RefCell;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The major version to which a cluster is upgraded.
const NEXT_MAJOR: u32 = 17;
/// The pause between two looks at a cluster. A look costs each member a login.
const LOOK: Duration = Duration::from_millis(100);

pub struct Bed {
    pub cluster: Cluster,
    pub network: Arc<Network>,
    pub scene: Scene,
    pub agent: Agent,
    pub is_smoke: bool,
    /// False if the cluster serves for one round, and needs no repair.
    pub is_reused: bool,
    /// The changes of the leader that the rows on memory have made.
    pub changes: usize,
    /// When the cluster was ready for its first row.
    pub started: Instant,
    /// The last answer of a wait, for the report of a row that hangs.
    last_seen: RefCell<String>,
    links: Option<DelayedLinks>,
}

impl Bed {
    /// The machines of the members, a free one, and that of the witness.
    pub fn machines(scene: Scene) -> usize {
        scene.members + 1 + usize::from(scene.has_witness)
    }

    pub async fn start(
        mut scene: Scene,
        agent: Agent,
        program: &Path,
        network: Arc<Network>,
        is_smoke: bool,
    ) -> Self {
        if is_smoke {
            (scene.megabytes, scene.databases) = (scene.megabytes.min(15), scene.databases.min(2));
        }
        // Tables also have their WAL, and the old data that a restore keeps.
        let needed = scene.members as u64 * u64::from(4 * scene.megabytes + 10 * scene.databases);
        let disk = rustix::fs::statvfs(std::env::temp_dir()).expect("the temporary directory");
        assert!((disk.f_bavail * disk.f_frsize) >> 20 > needed, "TMPDIR lacks {needed} MB");
        let links = (scene.round_trip_ms > 0).then(|| DelayedLinks::lay(&network).expect("links"));
        let cluster = Cluster::prepare(options(scene, agent, program, &network)).await;
        let mut bed = Self {
            cluster,
            network,
            scene,
            agent,
            is_smoke,
            is_reused: true,
            changes: 0,
            started: Instant::now(),
            last_seen: RefCell::default(),
            links,
        };
        bed.start_agents();
        let primary = bed.cluster.healthy().await;
        if scene.has_witness && agent == Agent::Hathi {
            bed.cluster.join_witness(primary).await;
        }
        if scene.megabytes + scene.databases > 0 {
            bed.shell(&format!("fill {} {}", scene.megabytes, scene.databases)).await;
        }
        bed.links.iter().for_each(|links| links.set_round_trip_ms(scene.round_trip_ms));
        let primary = bed.ready().await;
        bed.await_row(primary, "SELECT 1 WHERE current_setting('fsync') = 'on'").await;
        let timeline = "SELECT 1 FROM pg_control_checkpoint() WHERE timeline_id >=";
        bed.await_row(primary, &format!("{timeline} {}", scene.timelines)).await;
        Self { started: Instant::now(), ..bed }
    }

    fn start_agents(&mut self) {
        std::fs::write(self.path("tools.sh"), include_str!("tools.sh")).expect("the tools");
        let timelines = self.scene.timelines;
        let initdb = self.program("initdb", &format!("initdb_on_timeline {timelines} \"$@\""));
        if self.scene.has_disks {
            self.cluster.mount_disks();
        }
        for node in 0..self.scene.members {
            self.cluster.change_file(node, |file| {
                // The tests have smaller WAL files than users.
                let options = file["bootstrap"]["initdb"].as_array_mut().expect("its options");
                options.retain(|option| option.get("wal-segsize").is_none());
                if timelines > 1 {
                    file["postgresql"]["bin_name"]["initdb"] = json!(initdb);
                }
                if self.scene.round_trip_ms > 0 && self.agent == Agent::Hathi {
                    file["site"] = json!(format!("site{node}"));
                }
            });
            self.cluster.start_agent(node);
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Writes a program for the agents to call, which can use `tools.sh`.
    pub fn program(&self, name: &str, code: &str) -> PathBuf {
        let (file, dir, bin) = (self.path(name), self.cluster.dir().display(), yaml::bin_dir());
        let text = format!("#!/bin/bash\nWORK={dir} PATH={bin}:$PATH\n. $WORK/tools.sh\n{code}\n");
        std::fs::write(&file, text).expect("a program");
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).expect("our file");
        file
    }

    /// Repeats a probe until it succeeds. The time limit is that of the row.
    pub async fn until<T>(&self, probe: impl AsyncFn() -> Result<T, String>) -> T {
        loop {
            match probe().await {
                Ok(value) => return value,
                Err(seen) => _ = self.last_seen.replace(seen),
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until the cluster is as ready for the loss of its primary as it can be, and returns the primary.
    pub async fn ready(&self) -> usize {
        self.until(async || looks_ready(&self.cluster).await).await
    }

    pub async fn await_row(&self, node: usize, query: &str) {
        self.until(async || sql::value(self.cluster.nodes[node].pg(), query).await).await;
    }

    pub async fn run(&self, node: usize, statement: &str) {
        sql::query(self.cluster.nodes[node].pg(), statement).await.expect(statement);
    }

    /// The other members, beginning with the one after `primary`.
    pub fn standbys(&self, primary: usize) -> Vec<usize> {
        let count = self.cluster.nodes.len();
        (1..count).map(|after| (primary + after) % count).collect()
    }

    /// Runs code over `tools.sh` as the servers' user, and returns its output. It runs on the machine of the last standby,
    /// which no script stops.
    pub async fn shell(&self, code: &str) -> String {
        let (nodes, leader) = (&self.cluster.nodes, self.ready().await);
        let standbys = self.standbys(leader);
        let (standby, here) = (&nodes[standbys[0]], standbys[standbys.len() - 1]);
        let each = |word: fn(&hathi_test_support::Node) -> String| {
            Vec::from_iter(nodes.iter().map(word)).join(" ")
        };
        let (hathi, text) = (self.cluster.hathi().display(), |it: &Path| it.display().to_string());
        let (ctl, unchecked) = match self.agent {
            Agent::Hathi => (format!("{hathi} ctl"), "--no-source-check"),
            Agent::Patroni => (text(&patroni_bin("patronictl")), ""),
        };
        let mut command = Command::new("bash");
        command.args(["-c", &format!(". ./tools.sh\n{code}")]).current_dir(self.cluster.dir());
        command.env_clear().envs([
            ("PATH", format!("{}:/usr/bin:/bin", yaml::bin_dir())),
            ("LANG", "C.UTF-8".to_owned()),
            ("HOME", text(self.cluster.dir())),
            ("WORK", text(self.cluster.dir())),
            ("SMOKE", if self.is_smoke { "yes" } else { "" }.to_owned()),
            ("HATHI", hathi.to_string()),
            ("CTL", ctl),
            ("UNCHECKED", unchecked.to_owned()),
            ("ETCD", text(&neighbours::ETCD.path())),
            ("NEXT_MAJOR", NEXT_MAJOR.to_string()),
            ("NEXT_BIN", text(&postgresql::programs(NEXT_MAJOR))),
            ("CLUSTER", yaml::SCOPE.to_owned()),
            ("LATER", "2037-01-01T00:00+00:00".to_owned()),
            ("HERE", nodes[here].name.clone()),
            ("LEADER", nodes[leader].name.clone()),
            ("STANDBY", standby.name.clone()),
            ("STANDBY_HOST", standby.host.to_string()),
            ("HOSTS", each(|node| node.host.to_string())),
            ("AGENTS", each(|node| node.agent_pid().expect("it runs").to_string())),
            ("LOGIN", format!("{}:{}", rest::USER, rest::PASSWORD)),
            ("PGHOST", nodes[leader].host.to_string()),
            ("PGPASSWORD", sql::SUPERUSER_PASSWORD.to_owned()),
        ]);
        let log = self.path("shell.log");
        std::fs::write(&log, "").expect("an empty log");
        let mut shell = Process::start_on(Some(self.cluster.machine(here)), command, &log);
        while shell.running() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let is_good = shell.ended().is_some_and(|status| status.success());
        assert!(is_good, "{code}: {}", tail(&log, 3).replace('\n', " "));
        tail(&log, usize::MAX)
    }

    pub fn report(&self) -> String {
        let (seen, shell) = (self.last_seen.borrow(), tail(&self.path("shell.log"), 30));
        format!("{}--- the last script\n{shell}\n--- last seen: {seen}", self.cluster.report())
    }

    /// Copies the logs so far, if `HATHI_BENCH_LOGS` names a directory for them.
    pub fn keep_logs(&self, label: &str) {
        let Some(dir) = std::env::var_os("HATHI_BENCH_LOGS") else { return };
        for node in &self.cluster.nodes {
            let copy =
                Path::new(&dir).join(format!("{}-{}.log", label.replace('/', "-"), node.name));
            let kept =
                std::fs::create_dir_all(&dir).and_then(|()| std::fs::copy(node.log(), &copy));
            if let Err(why) = kept {
                eprintln!("{}: {why}", copy.display());
            }
        }
    }
}

fn options(scene: Scene, agent: Agent, program: &Path, network: &Arc<Network>) -> ClusterOptions {
    let store = match (scene.is_on_etcd || agent == Agent::Patroni, scene.has_witness) {
        (false, _) => Store::Raft,
        (true, false) => Store::Etcd { members: 3 },
        (true, true) => Store::Etcd { members: scene.members + 1 },
    };
    let program = program.to_str().expect("a plain path");
    let mut options = ClusterOptions::new(agent, store, program).initialized_on(network);
    options.nodes = scene.members;
    // `hathi init` would size each member for the whole machine.
    let buffers = format!("{}MB", (scene.megabytes / 4).max(128));
    options.local = json!({"postgresql": {"parameters": {"shared_buffers": buffers}}});
    options.dcs = json!({"postgresql": {"parameters": {"max_wal_size": "2GB"}}});
    match (scene.front, agent) {
        (Some(Front::FloatingAddress), Agent::Hathi) => options.floating_address = Some(ADDRESS),
        (Some(Front::FloatingAddress), Agent::Patroni) => {
            // Patroni logs in through localhost if PostgreSQL listens on all addresses.
            let pg_hba = [
                "local all all peer",
                "hostssl replication replicator all scram-sha-256",
                "hostssl all all all scram-sha-256",
            ];
            let section = json!({"listen": format!("0.0.0.0:{PG_PORT}"), "pg_hba": pg_hba});
            yaml::merge(&mut options.local["postgresql"], &section);
        }
        // As `hathi init --balancer pgbouncer` sets it.
        (Some(Front::Pgbouncer), _) => options.dcs["router_pause_timeout"] = json!(3),
        (Some(Front::Haproxy) | None, _) => {}
    }
    options
}
