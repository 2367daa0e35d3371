//! A cluster of agents on one machine: each node has a directory, ports and a configuration file.

mod init;
mod template;

use crate::disk::{self, Disk};
use crate::leftovers::{self, Owner};
use crate::network::{self, Machine, Network};
use crate::ports::TestAddress;
use crate::process::{Process, alive, belonging_to, signal_pid, tail};
use crate::program::executable_by_servers;
use crate::rest::{self, Answer, Api};
use crate::{
    Consul, ConsulOptions, Etcd, EtcdOptions, EtcdVersion, Kubernetes, KubernetesOptions, Redis,
    RedisOptions, StoreServers, ZooKeeper, ZooKeeperOptions, dns, osuser, ports, postgresql, sql,
    wait, yaml,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The agent that manages each PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agent {
    Hathi,
    /// Real Patroni, from the virtual environment of scripts/setup.
    Patroni,
}

/// The DCS that the agents share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    /// The embedded raft store of the agents.
    Raft,
    /// A real etcd of this many members, started for the cluster.
    Etcd { members: usize },
    /// The same, through its v2 API.
    EtcdV2 { members: usize },
    /// A real Consul of this many servers, started for the cluster.
    Consul { members: usize },
    /// A real ZooKeeper ensemble of this many servers, started for the cluster.
    ZooKeeper { members: usize },
    /// One Redis server.
    Redis,
    /// An API server with a Pod for each node, in Endpoints or in ConfigMaps.
    Kubernetes { endpoints: bool },
}

/// Options of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub nodes: usize,
    pub agent: Agent,
    pub store: Store,
    /// The hathi binary under test.
    pub hathi: PathBuf,
    /// True if `hathi init` writes the files. Otherwise they are those of [`yaml::node`].
    pub is_from_init: bool,
    /// Changes to `bootstrap.dcs`: to that of `hathi init`, or to [`yaml::default_dcs`].
    pub dcs: Value,
    /// Changes to every node's file.
    pub local: Value,
    pub etcd: EtcdVersion,
    /// Puts each node on a machine of its own, with its member of etcd. Without it, all run on 127.0.0.1.
    pub network: Option<Arc<Network>>,
    /// Name server of the agents, in place of the machine's own name servers (needs root).
    pub name_server: Option<IpAddr>,
    /// Wall clocks that can jump (needs `network` and libfaketime).
    pub wall_clocks: bool,
    /// The option `--floating-address` of `hathi init`. The caller starts the routers ([`crate::floating_address`]).
    pub floating_address: Option<IpAddr>,
    /// Gives `hathi init` the option `--backup`, with the directory `repository` of the cluster.
    pub has_backups: bool,
    /// A directory whose programs the agents find before those of the system.
    pub first_in_path: Option<PathBuf>,
}

impl ClusterOptions {
    /// The cluster that users get: three nodes with the files of `hathi init`.
    pub fn new(agent: Agent, store: Store, hathi: &str) -> Self {
        let (dcs, local) = (json!({}), json!({}));
        let hathi = PathBuf::from(hathi);
        let etcd = EtcdVersion::V35;
        let (network, name_server, wall_clocks) = (None, None, false);
        let (nodes, is_from_init) = (3, true);
        Self {
            nodes,
            agent,
            store,
            hathi,
            is_from_init,
            dcs,
            local,
            etcd,
            network,
            name_server,
            wall_clocks,
            floating_address: None,
            has_backups: false,
            first_in_path: None,
        }
    }

    /// Gives the nodes a file as a user of Patroni has it: no synchronous mode, no TLS, and no fast failover. This is
    /// only for a test that is about those defaults, or has a member with Patroni.
    pub fn with_patronis_defaults(self) -> Self {
        Self { is_from_init: false, ..self }
    }

    /// Puts a node on each machine of `network`, with the file that `hathi init` writes there.
    pub fn initialized_on(self, network: &Arc<Network>) -> Self {
        Self { nodes: network.len(), network: Some(network.clone()), is_from_init: true, ..self }
    }

    /// Uses this major version of PostgreSQL instead of the usual one.
    pub fn postgresql(mut self, major: u32) -> Self {
        let programs = json!({"postgresql": {"bin_dir": postgresql::programs(major)}});
        yaml::merge(&mut self.local, &programs);
        self
    }
}

/// One node: its directory, ports and agent process.
pub struct Node {
    pub name: String,
    pub dir: PathBuf,
    pub host: Ipv4Addr,
    pub pg_port: u16,
    pub rest_port: u16,
    pub agent: Agent,
    is_from_init: bool,
    /// The bytes at the beginning of its log that [`Cluster::forget_logs`] has hidden.
    forgotten_log: usize,
    machine: Option<Arc<Machine>>,
    process: Option<Process>,
}

impl Node {
    /// Address of its PostgreSQL.
    pub fn pg(&self) -> SocketAddr {
        (self.host, self.pg_port).into()
    }

    /// Address of its agent's REST API.
    pub fn rest(&self) -> SocketAddr {
        (self.host, self.rest_port).into()
    }

    /// Its agent's REST API, for the functions of [`rest`].
    pub fn api(&self) -> Api {
        Api { address: self.rest(), is_secured: self.is_from_init }
    }

    /// The certificate of the cluster's authority, if its file is from `hathi init`.
    pub fn authority(&self) -> Option<PathBuf> {
        self.is_from_init.then(|| self.yaml().with_extension("ca.crt"))
    }

    pub(crate) fn machine(&self) -> Option<Arc<Machine>> {
        self.machine.clone()
    }

    pub fn yaml(&self) -> PathBuf {
        self.dir.join("node.yml")
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// The text of its log, since the last [`Cluster::forget_logs`].
    pub fn log_text(&self) -> String {
        let log = std::fs::read(self.log()).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.forgotten_log..).unwrap_or(&log)).into_owned()
    }

    pub fn data(&self) -> PathBuf {
        self.dir.join(if self.is_from_init {
            format!("hathi-{}", yaml::SCOPE)
        } else {
            "data".into()
        })
    }

    /// The directory of its member of the embedded store.
    pub fn store_data(&self) -> PathBuf {
        if self.is_from_init { self.data().with_extension("raft") } else { self.dir.join("raft") }
    }

    /// The agent's pid, if this harness started it and has not ended it.
    pub fn agent_pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// The postmaster's pid from postmaster.pid, if that process lives.
    pub fn postmaster(&self) -> Option<u32> {
        let text = std::fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        let pid = text.lines().next()?.trim().parse().ok()?;
        alive(pid).then_some(pid)
    }

    /// Those of the postmaster and its children whose title has one of these words.
    pub fn server_processes(&self, words: &[&str]) -> Vec<u32> {
        let is_chosen = |pid: &u32| {
            let program = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let title = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            program == "postgres\n" && words.iter().any(|word| title.contains(word))
        };
        belonging_to(&self.dir).into_iter().filter(is_chosen).collect()
    }

    /// Returns a command for a client program of PostgreSQL that connects to this node.
    pub fn client(&self, program: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(Path::new(&yaml::bin_dir()).join(program));
        command.env("PGHOST", self.host.to_string()).env("PGPORT", self.pg_port.to_string());
        command.env("PGUSER", sql::SUPERUSER).env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
        command.env("PGDATABASE", "postgres").kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }
}

/// A running cluster. Dropping it ends all its processes.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Members of the embedded store without PostgreSQL ([`Self::join_witness`]).
    pub witnesses: Vec<Node>,
    pub etcd: Option<Etcd>,
    pub consul: Option<Consul>,
    pub zookeeper: Option<ZooKeeper>,
    pub redis: Option<Redis>,
    pub kubernetes: Option<Kubernetes>,
    /// One for each node, after [`Self::mount_disks`].
    pub disks: Vec<Disk>,
    options: ClusterOptions,
    dir: tempfile::TempDir,
    _owner: Owner,
    hathi: PathBuf,
    started: Instant,
}

fn port(host: impl AsRef<str>) -> u16 {
    let host = host.as_ref();
    let port = host.rsplit(':').next().and_then(|port| port.parse().ok());
    port.unwrap_or_else(|| panic!("{host}: no port"))
}

impl Cluster {
    /// Makes directories, files and ports, and starts the DCS, but no agent yet.
    pub async fn prepare(options: ClusterOptions) -> Self {
        let etcd = match options.store {
            Store::Raft
            | Store::Consul { .. }
            | Store::ZooKeeper { .. }
            | Store::Redis
            | Store::Kubernetes { .. } => None,
            Store::Etcd { members } | Store::EtcdV2 { members } => {
                let v2 = matches!(options.store, Store::EtcdV2 { .. });
                let etcd_options = EtcdOptions { v2, ..EtcdOptions::new(options.etcd, members) };
                Some(Etcd::start_on(etcd_options, options.network.as_deref()).await)
            }
        };
        let consul = match options.store {
            Store::Consul { members } => {
                Some(Consul::start(ConsulOptions { members, ..ConsulOptions::default() }).await)
            }
            _ => None,
        };
        let zookeeper = match options.store {
            Store::ZooKeeper { members } => {
                Some(ZooKeeper::start(ZooKeeperOptions::new(members)).await)
            }
            _ => None,
        };
        let redis = match options.store {
            Store::Redis => Some(Redis::start(RedisOptions::default()).await),
            _ => None,
        };
        let kubernetes = match options.store {
            Store::Kubernetes { .. } => Some(Kubernetes::start(KubernetesOptions::default()).await),
            _ => None,
        };
        let redis_hosts = redis.as_ref().map(Redis::hosts).unwrap_or_default();
        let consul_hosts = consul.as_ref().map(Consul::hosts).unwrap_or_default();
        let zookeeper_hosts = zookeeper.as_ref().map(ZooKeeper::hosts).unwrap_or_default();
        if let Some(network) = &options.network {
            // These servers run in the hub, not on the machines.
            let mut ports: Vec<u16> =
                consul_hosts.iter().chain(&zookeeper_hosts).chain(&redis_hosts).map(port).collect();
            ports.extend(kubernetes.iter().flat_map(Kubernetes::urls).map(|url| port(&url)));
            if !ports.is_empty() {
                network.lend(&ports).unwrap_or_else(|e| panic!("{e}"));
            }
        }
        leftovers::clean("hathi-cluster-");
        let dir = osuser::server_dir("hathi-cluster-");
        let owner = Owner::of(dir.path()).expect("the lock of the run's directory");
        if let Some(kubernetes) = &kubernetes {
            kubernetes.lend_access(dir.path());
        }
        let hathi = executable_by_servers(&options.hathi, dir.path());
        let raft: Vec<SocketAddr> = (0..options.nodes)
            .map(|i| match &options.network {
                Some(network) => (network.machine(i).address, network::RAFT_PORT).into(),
                None => ports::free_port().at(),
            })
            .collect();
        let mut cluster = Self {
            nodes: Vec::new(),
            witnesses: Vec::new(),
            etcd,
            consul,
            zookeeper,
            redis,
            kubernetes,
            disks: Vec::new(),
            options,
            dir,
            _owner: owner,
            hathi,
            started: Instant::now(),
        };
        cluster.nodes = (0..cluster.options.nodes).map(|i| cluster.new_node(i)).collect();
        let options = &cluster.options;
        for (i, node) in cluster.nodes.iter().enumerate() {
            let store = match (&options.store, &cluster.etcd) {
                // Patroni accepts only one address.
                (Store::Consul { members: 1 }, _) => json!({"consul": {"host": consul_hosts[0]}}),
                (Store::Consul { .. }, _) => json!({"consul": {"hosts": consul_hosts}}),
                (Store::ZooKeeper { .. }, _) => json!({"zookeeper": {"hosts": zookeeper_hosts}}),
                (Store::Kubernetes { endpoints }, _) => {
                    let labels = json!({"application": "patroni", "cluster-name": yaml::SCOPE});
                    let pods = cluster.kubernetes.as_ref().expect("started with this store");
                    pods.make_pod("default", &node.name, &labels);
                    json!({"kubernetes": {
                        "context": "golden", "labels": {"application": "patroni"},
                        "use_endpoints": endpoints,
                        "ports": [{"name": "postgresql", "port": node.pg_port}],
                    }})
                }
                (Store::Redis, _) => json!({"redis": {"hosts": redis_hosts}}),
                (Store::Raft, _) | (_, None) => raft_section(&node.dir, &raft, i),
                (Store::Etcd { .. }, Some(etcd)) => json!({"etcd3": {"hosts": etcd.hosts()}}),
                (Store::EtcdV2 { .. }, Some(etcd)) => json!({"etcd": {"hosts": etcd.hosts()}}),
            };
            if options.is_from_init {
                cluster.initialize(i, &store);
            } else {
                cluster.write_plain_file(node, &store);
            }
            if let Some(machine) = node.machine.as_ref().filter(|_| options.wall_clocks) {
                machine.own_wall_clock(&node.dir).unwrap_or_else(|e| panic!("{e}"));
            }
        }
        cluster
    }

    /// Makes the directory of node `i`, and chooses its ports.
    fn new_node(&self, i: usize) -> Node {
        let name = format!("node{}", i + 1);
        if self.options.network.is_some() {
            return self.node_on_machine(name, i);
        }
        Node {
            dir: self.new_directory(&name),
            name,
            host: Ipv4Addr::LOCALHOST,
            pg_port: ports::free_port(),
            rest_port: ports::free_port(),
            agent: self.options.agent,
            is_from_init: self.options.is_from_init,
            forgotten_log: 0,
            machine: None,
            process: None,
        }
    }

    /// Makes the directory of a node on this machine of the network.
    fn node_on_machine(&self, name: String, machine: usize) -> Node {
        let network = self.options.network.as_ref().expect("a cluster in a network");
        let machine = network.machine(machine).clone();
        Node {
            dir: self.new_directory(&name),
            name,
            host: machine.address,
            pg_port: network::PG_PORT,
            rest_port: network::REST_PORT,
            agent: self.options.agent,
            is_from_init: self.options.is_from_init,
            forgotten_log: 0,
            machine: Some(machine),
            process: None,
        }
    }

    fn new_directory(&self, name: &str) -> PathBuf {
        let dir = self.dir().join(name);
        std::fs::create_dir(&dir).expect("a node's directory");
        osuser::give(&dir);
        dir
    }

    fn write_plain_file(&self, node: &Node, store: &Value) {
        let mut dcs = yaml::default_dcs();
        yaml::merge(&mut dcs, &self.options.dcs);
        let places = yaml::Places {
            name: &node.name,
            dir: &node.dir,
            host: node.host,
            clients: if node.machine.is_some() { network::SUBNET } else { "127.0.0.1/32" },
            pg_port: node.pg_port,
            rest_port: node.rest_port,
        };
        let mut whole = yaml::node(&places, store, &dcs);
        yaml::merge(&mut whole, &self.options.local);
        write_private(&node.yaml(), &format!("{whole:#}"));
    }

    /// Puts the directory of each node on a disk of its own, before its agent starts. The log stays outside.
    pub fn mount_disks(&mut self) {
        for node in &self.nodes {
            self.disks.push(Disk::mount(&node.dir, self.dir.path()));
            let log = self.dir.path().join(format!("log-of-{}", node.name));
            std::os::unix::fs::symlink(log, node.log()).expect("a link to the log");
        }
    }

    /// Starts everything and waits until there is a leader and all others stream from it.
    pub async fn start(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options).await;
        cluster.use_template();
        for i in 0..cluster.nodes.len() {
            cluster.start_agent(i);
        }
        cluster.healthy().await;
        cluster
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The DCS that its agents share.
    pub fn store(&self) -> Store {
        self.options.store
    }

    pub fn hathi(&self) -> &Path {
        &self.hathi
    }

    /// Number of the node with this name. Panics if there is none.
    pub fn index(&self, name: &str) -> usize {
        let found = self.nodes.iter().position(|n| n.name == name);
        found.unwrap_or_else(|| panic!("no node {name}"))
    }

    /// The command that runs node `i`'s agent.
    pub fn agent_command(&self, i: usize) -> Command {
        let node = &self.nodes[i];
        let mut command = match node.agent {
            Agent::Hathi => Command::new(&self.hathi),
            Agent::Patroni => Command::new(patroni_bin("patroni")),
        };
        command.arg(node.yaml());
        self.plain_environment(&mut command);
        // All child processes inherit this. It identifies a node's guard, too.
        command.env("HATHI_TEST_NODE", &node.dir);
        if self.options.has_backups {
            // All machines of all tests share /tmp.
            command.env("PGBACKREST_LOCK_PATH", node.dir.join("locks"));
        }
        command
    }

    fn plain_environment(&self, command: &mut Command) {
        let first =
            self.options.first_in_path.as_ref().map_or_default(|it| format!("{}:", it.display()));
        command
            .env_clear()
            .env("PATH", first + "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .env("LANG", "C.UTF-8")
            .env("HOME", self.dir.path())
            .env("RUST_BACKTRACE", "1")
            .env("HATHI_TEST_DIR", self.dir.path())
            .current_dir(self.dir.path());
    }

    pub fn start_agent(&mut self, i: usize) {
        let command = self.agent_command(i);
        let log = self.nodes[i].log();
        let process = match self.options.name_server {
            Some(server) => {
                let dir = self.dir.path();
                Process::start_by(command, &log, |command| dns::spawn_asking(server, dir, command))
            }
            None => Process::start_on(self.nodes[i].machine.as_deref(), command, &log),
        };
        self.nodes[i].process = Some(process);
    }

    /// Starts `hathi ctl` with the file of node `i`, on its machine. The process has a log of its own.
    pub fn start_ctl(&self, i: usize, words: &str) -> Process {
        let (node, mut command) = (&self.nodes[i], Command::new(&self.hathi));
        command.args(["ctl", "--time-limit", "60", "-c"]).arg(node.yaml()).args(words.split(' '));
        self.plain_environment(&mut command);
        let log = node.dir.join(format!("ctl-{}.out", self.started.elapsed().as_micros()));
        Process::start_on(node.machine.as_deref(), command, &log)
    }

    /// Runs such a command to its end, and returns its exit code and all that it printed.
    pub async fn run_ctl(&self, i: usize, words: &str) -> (i32, String) {
        let mut process = self.start_ctl(i, words);
        let wait = move || {
            let code = process.ended().and_then(|status| status.code());
            (code.unwrap_or(-1), std::fs::read_to_string(process.log()).expect("its output"))
        };
        tokio::task::spawn_blocking(wait).await.expect("the waiting thread")
    }

    pub fn agent_running(&mut self, i: usize) -> bool {
        self.nodes[i].process.as_mut().is_some_and(Process::running)
    }

    /// Sends SIGTERM and waits until the agent has ended. PostgreSQL must be down by then.
    pub async fn stop_agent(&mut self, i: usize) -> ExitStatus {
        if let Some(process) = &self.nodes[i].process {
            process.signal(Signal::TERM);
        }
        self.await_end(i).await
    }

    /// Waits until the agent of node `i` has ended by itself.
    pub async fn await_end(&mut self, i: usize) -> ExitStatus {
        let Some(mut process) = self.nodes[i].process.take() else {
            panic!("{} does not run", self.nodes[i].name)
        };
        let (process, ended) = tokio::task::spawn_blocking(move || {
            let ended = process.ended();
            (process, ended)
        })
        .await
        .expect("the waiting thread");
        match ended {
            Some(status) => status,
            None => {
                self.nodes[i].process = Some(process);
                let name = &self.nodes[i].name;
                panic!("{name}'s agent did not end\n{}", self.report())
            }
        }
    }

    /// Kills the agent alone, as `kill -9` does. PostgreSQL and the guard stay.
    pub fn kill_agent(&mut self, i: usize) {
        if let Some(mut process) = self.nodes[i].process.take() {
            process.kill();
        }
    }

    pub fn signal_agent(&self, i: usize, signal: Signal) {
        if let Some(process) = &self.nodes[i].process {
            process.signal(signal);
        }
    }

    /// Kills the postmaster, as `kill -9` does.
    pub fn kill_postmaster(&self, i: usize) {
        let pid = self.nodes[i].postmaster().expect("a running postmaster");
        signal_pid(pid, Signal::KILL);
    }

    /// Kills the whole node: agent, guard, postmaster and all its children at the same moment, and its member
    /// of etcd if each node has one ([`Self::restart_members`]).
    pub fn kill_node(&mut self, i: usize) {
        let all = belonging_to(&self.nodes[i].dir);
        for pid in &all {
            signal_pid(*pid, Signal::STOP);
        }
        for pid in all.into_iter().chain(belonging_to(&self.nodes[i].dir)) {
            signal_pid(pid, Signal::KILL);
        }
        self.kill_agent(i);
        let beside = self.nodes.len();
        if let Some(etcd) = self.etcd.as_mut().filter(|e| e.members() == beside) {
            etcd.kill_member(i);
        }
    }

    /// Kills the machine of node `i`. After [`Self::kill_node`] alone its kernel would still close and refuse connections.
    pub fn power_off(&mut self, i: usize) {
        self.options.network.as_ref().expect("a cluster in a network").unplug(i);
        self.kill_node(i);
    }

    /// Ends [`Self::power_off`].
    pub fn power_on(&mut self, i: usize) {
        self.options.network.as_ref().expect("a cluster in a network").plug(i);
        self.restart_members();
        self.start_agent(i);
    }

    /// Stops all processes of a node with SIGSTOP: agent, guard, PostgreSQL, and its member of etcd.
    pub fn freeze_node(&self, i: usize) {
        // Twice, because a process may have been starting while the first list was read.
        for _ in 0..2 {
            belonging_to(&self.nodes[i].dir).into_iter().for_each(|p| signal_pid(p, Signal::STOP));
        }
        self.member_of(i, Signal::STOP);
    }

    /// Ends [`Self::freeze_node`], in the order in which the processes were started.
    pub fn thaw_node(&self, i: usize) {
        self.member_of(i, Signal::CONT);
        let mut all = belonging_to(&self.nodes[i].dir);
        all.sort_unstable();
        all.into_iter().for_each(|pid| signal_pid(pid, Signal::CONT));
    }

    /// Pauses or resumes the etcd member beside node `i`, if each node has one.
    fn member_of(&self, i: usize, signal: Signal) {
        let Some(etcd) = self.etcd.as_ref().filter(|e| e.members() == self.nodes.len()) else {
            return;
        };
        match signal {
            Signal::STOP => etcd.pause_member(i),
            _ => etcd.resume_member(i),
        }
    }

    /// Starts the etcd members that do not run.
    pub fn restart_members(&mut self) {
        if let Some(etcd) = &mut self.etcd {
            etcd.start_all();
        }
    }

    /// Stops every server of the DCS with SIGSTOP. The embedded store has none.
    pub fn pause_store(&self) {
        self.etcd.iter().for_each(|etcd| etcd.pause());
        self.consul.iter().for_each(|consul| consul.pause());
        self.zookeeper.iter().for_each(|zookeeper| zookeeper.pause());
        self.redis.iter().for_each(|redis| redis.pause());
        self.kubernetes.iter().for_each(Kubernetes::pause_whole);
    }

    /// Ends [`Self::pause_store`].
    pub fn resume_store(&self) {
        self.etcd.iter().for_each(|etcd| etcd.resume());
        self.consul.iter().for_each(|consul| consul.resume());
        self.zookeeper.iter().for_each(|zookeeper| zookeeper.resume());
        self.redis.iter().for_each(|redis| redis.resume());
        self.kubernetes.iter().for_each(Kubernetes::resume_whole);
    }

    /// Kills every server of the DCS, as `kill -9` does.
    pub fn kill_store(&mut self) {
        self.etcd.iter_mut().for_each(|etcd| etcd.kill_all());
        self.consul.iter_mut().for_each(|consul| consul.kill_all());
        self.zookeeper.iter_mut().for_each(|zookeeper| zookeeper.kill_all());
        self.redis.iter_mut().for_each(|redis| redis.kill_all());
        self.kubernetes.iter_mut().for_each(|kubernetes| kubernetes.kill_whole());
    }

    /// Ends [`Self::kill_store`]: starts the servers on their old data and waits until they serve.
    pub async fn restart_store(&mut self) {
        revive(self.etcd.as_mut()).await;
        revive(self.consul.as_mut()).await;
        revive(self.zookeeper.as_mut()).await;
        revive(self.redis.as_mut()).await;
        revive(self.kubernetes.as_mut()).await;
    }

    /// The guard of node `i`, if one runs.
    pub fn guard_pid(&self, i: usize) -> Option<u32> {
        belonging_to(&self.nodes[i].dir).into_iter().find(|pid| {
            let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            words.split(|b| *b == 0).nth(1) == Some(b"guard")
        })
    }

    /// The machine of node `i` in its network.
    pub fn machine(&self, i: usize) -> &Machine {
        self.nodes[i].machine.as_deref().expect("a cluster in a network")
    }

    /// Sends a GET request to the agent of node `i`.
    ///
    /// # Errors
    /// No answer.
    pub async fn get(&self, i: usize, path: &str) -> Result<Answer, String> {
        rest::get(self.nodes[i].api(), path).await
    }

    /// Sends a request with a body to the agent of node `i`. It is sent once, and the answer is the agent's own.
    ///
    /// # Errors
    /// No answer.
    pub async fn send(
        &self,
        i: usize,
        method: &str,
        path: &str,
        body: Value,
    ) -> Result<Answer, String> {
        rest::request(method, self.nodes[i].api(), path, Some(&body), wait::PATIENCE).await
    }

    /// Orders a switchover through the agent of node `i`. A refusal fails the test with its reasons, which are only in
    /// the headers of the answer.
    pub async fn switch_over(&self, i: usize, order: Value) -> Answer {
        match self.send(i, "POST", "/switchover", order).await {
            Ok(answer) if answer.status == 200 => answer,
            refusal => panic!("{refusal:?}\n{}", self.report()),
        }
    }

    /// Waits until the last decision of node `i` was made in a pause, or outside of one. `/patroni` shows a pause
    /// earlier, when the guard may still be armed.
    pub async fn decides_in_pause(&self, i: usize, paused: bool) {
        let what = format!("a decision of {} with pause={paused}", self.nodes[i].name);
        self.wait(&what, || async {
            let last = self.get(i, "/decisions?limit=1").await?.body;
            if last.contains("PAUSE: ") == paused { Ok(()) } else { Err(last) }
        })
        .await;
    }

    /// The node that answers 200 on /primary. Exactly one does.
    ///
    /// # Errors
    /// None or several do.
    pub async fn leader(&self) -> Result<usize, String> {
        self.leader_among(0..self.nodes.len()).await
    }

    /// As [`Self::leader`], among these nodes.
    pub(crate) async fn leader_among(&self, nodes: Range<usize>) -> Result<usize, String> {
        let mut leaders = Vec::new();
        let mut seen = Vec::new();
        for i in nodes {
            let answer = self.get(i, "/primary").await;
            seen.push(format!("{}: {}", self.nodes[i].name, brief(&answer)));
            if answer.is_ok_and(|a| a.status == 200) {
                leaders.push(i);
            }
        }
        match leaders.as_slice() {
            [one] => Ok(*one),
            _ => Err(format!("{} leaders; {}", leaders.len(), seen.join("; "))),
        }
    }

    /// Checks that one leader accepts writes and that `others` members stream from it. Returns the leader.
    ///
    /// # Errors
    /// What is still missing.
    pub async fn looks_healthy(&self, others: usize) -> Result<usize, String> {
        let leader = self.leader().await?;
        let view = self.get(leader, "/cluster").await?.json();
        let members = view["members"].as_array().cloned().unwrap_or_default();
        let streaming = members.iter().filter(|m| m["state"] == "streaming").count();
        let leads = members
            .iter()
            .any(|m| m["name"] == self.nodes[leader].name.as_str() && m["role"] == "leader");
        if streaming != others || !leads {
            return Err(format!("/cluster shows {view}"));
        }
        let port = self.nodes[leader].pg();
        // A sender of logical changes serves no member.
        let count = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' \
                     AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active)";
        let connected = sql::value(port, count).await?;
        if connected != others.to_string() {
            return Err(format!("{connected} walsenders stream from {}", self.nodes[leader].name));
        }
        if sql::value(port, "SELECT pg_is_in_recovery()").await? != "f" {
            return Err(format!("{} is still in recovery", self.nodes[leader].name));
        }
        Ok(leader)
    }

    /// Waits until all members are healthy; returns the leader.
    pub async fn healthy(&self) -> usize {
        let others = self.nodes.len() - 1;
        self.wait("one leader, all others streaming", || self.looks_healthy(others)).await
    }

    /// Waits for a leader other than `old`.
    pub async fn another_leader(&self, old: usize) -> usize {
        self.wait("another leader", || async {
            match self.leader().await? {
                same if same == old => Err(format!("{} still leads", self.nodes[old].name)),
                new => Ok(new),
            }
        })
        .await
    }

    /// Changes the file of node `i` atomically. A running agent reads it after a SIGHUP.
    pub fn change_file(&self, i: usize, change: impl FnOnce(&mut Value)) {
        let mut whole = self.nodes[i].file();
        change(&mut whole);
        self.nodes[i].write_file(&whole);
        if self.nodes[i].agent_pid().is_some() {
            self.signal_agent(i, Signal::HUP);
        }
    }

    /// Gives node `i` exactly these tags, by its file and SIGHUP, and waits until all running agents know
    /// them.
    pub async fn tag(&self, i: usize, tags: &Value) {
        self.change_file(i, |file| file["tags"] = tags.clone());
        self.await_tags(i, tags).await;
    }

    /// Waits until all running agents know that node `i` has exactly these tags.
    pub async fn await_tags(&self, i: usize, tags: &Value) {
        let name = self.nodes[i].name.as_str();
        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_some()) {
            self.wait("the tags on every member", || async {
                let shown = self.get(node, "/cluster").await?.json();
                let members = shown["members"].as_array().cloned().unwrap_or_default();
                let mine = members.iter().find(|member| member["name"] == name);
                let mine = mine.and_then(|member| member.get("tags")).cloned();
                let mine = mine.unwrap_or_else(|| json!({}));
                if mine == *tags { Ok(()) } else { Err(shown.to_string()) }
            })
            .await;
        }
    }

    /// Waits until `probe` succeeds. A timeout fails the test with the tail of every log.
    pub async fn wait<T, F, Fut>(&self, what: &str, probe: F) -> T
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<T, String>>,
    {
        match wait::until(what, probe).await {
            Ok(value) => value,
            Err(e) => panic!("{e}\n{}", self.report()),
        }
    }

    /// Waits until the agent of node `i` has logged a line with this text, and returns the line. The agent writes its
    /// log a moment after the event.
    pub async fn logged(&self, i: usize, text: &str) -> String {
        let what = format!("{text:?} in the log of {}", self.nodes[i].name);
        self.wait(&what, || async {
            let log = self.nodes[i].log_text();
            let line = log.lines().find(|line| line.contains(text));
            line.map(str::to_owned).ok_or_else(|| "no such line".to_owned())
        })
        .await
    }

    /// Hides the lines so far from [`Self::logged`] and [`Node::log_text`], so that a test sees only its own.
    pub fn forget_logs(&mut self) {
        for node in &mut self.nodes {
            node.forgotten_log = std::fs::metadata(node.log()).map_or(0, |it| it.len() as usize);
        }
    }

    /// Report for a failed test: each node's processes and last log lines.
    pub fn report(&self) -> String {
        let mut text = format!(
            "after {:.1} s, {:?} on {:?}\n",
            self.started.elapsed().as_secs_f64(),
            self.options.agent,
            self.options.store
        );
        for node in self.nodes.iter().chain(&self.witnesses) {
            let (agent, postmaster) = (node.agent_pid(), node.postmaster());
            text += &format!(
                "--- {} (PostgreSQL {}, REST {}; agent {agent:?}, postmaster {postmaster:?})\n{}\n",
                node.name,
                node.pg(),
                node.rest(),
                tail(&node.log(), lines_of_a_report())
            );
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() && std::env::var_os("HATHI_TEST_KEEP").is_some() {
            eprintln!("kept: {}", self.dir.path().display());
            let _ = copy_logs(self.dir.path(), &self.nodes);
            let _ = copy_logs(self.dir.path(), &self.witnesses);
        }
        self.nodes.iter().take(self.disks.len()).for_each(|node| disk::repair(&node.dir));
        for node in self.nodes.iter_mut().chain(&mut self.witnesses) {
            drop(node.process.take());
        }
        // Guards next, or they would act while this function does; then PostgreSQL, by SIGQUIT so that it
        // removes its shared memory.
        let postmasters: Vec<u32> = self.nodes.iter().filter_map(Node::postmaster).collect();
        for pid in &postmasters {
            signal_pid(*pid, Signal::QUIT);
            signal_pid(*pid, Signal::CONT);
        }
        let started = Instant::now();
        while postmasters.iter().any(|p| alive(*p)) && started.elapsed() < Duration::from_secs(30) {
            std::thread::sleep(Duration::from_millis(20));
        }
        leftovers::end_processes(self.dir.path());
    }
}

fn raft_section(dir: &Path, members: &[SocketAddr], me: usize) -> Value {
    let others = members.iter().enumerate().filter(|(i, _)| *i != me);
    let partners: Vec<String> = others.map(|(_, address)| address.to_string()).collect();
    json!({"raft": {
        "self_addr": members[me].to_string(), "partner_addrs": partners,
        "data_dir": dir.join("raft"), "password": "dummy-raft"
    }})
}

/// Path of a program of the Patroni environment.
pub fn patroni_bin(program: &str) -> PathBuf {
    let path = crate::etcd::cache_dir().join("patroni-4.1.6/bin").join(program);
    assert!(path.exists(), "{} is not there: run scripts/setup", path.display());
    path
}

async fn revive(servers: Option<&mut impl StoreServers>) {
    if let Some(servers) = servers {
        servers.start_all();
        servers.ready().await;
    }
}

fn brief(answer: &Result<Answer, String>) -> String {
    match answer {
        Ok(a) => format!("{} {}", a.status, a.body.chars().take(200).collect::<String>()),
        Err(e) => e.clone(),
    }
}

fn lines_of_a_report() -> usize {
    std::env::var("HATHI_TEST_LOG_LINES").ok().and_then(|v| v.parse().ok()).unwrap_or(40)
}

fn copy_logs(dir: &Path, nodes: &[Node]) -> std::io::Result<()> {
    let kept = std::env::temp_dir().join("hathi-kept-logs");
    std::fs::create_dir_all(&kept)?;
    let run = dir.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
    for node in nodes {
        std::fs::copy(node.log(), kept.join(format!("{run}-{}.log", node.name)))?;
    }
    Ok(())
}

/// Writes the file of a node, which has passwords, for the user of the servers alone.
fn write_private(file: &Path, text: &str) {
    std::fs::write(file, text).expect("a node's file");
    std::fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .expect("our file");
    osuser::give(file);
}
