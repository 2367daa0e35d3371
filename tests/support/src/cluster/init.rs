//! Nodes that run the files which the real `hathi init` writes: with its TLS, its quorum commit and its timing.
//!
//! A file differs from what `init` wrote in these points only: the memory and the WAL files are smaller, the
//! superuser and the REST API have the passwords of the tests, and it has the changes that the test asks for. Nodes
//! without machines of their own share 127.0.0.1, so their members of the embedded store differ by their ports.

use super::{Agent, Cluster, Node, write_private};
use crate::network::{SUBNET, SUBNET_V6};
use crate::process::Process;
use crate::{osuser, rest, sql, yaml};
use serde_json::{Value, json};
use std::io::Write;
use std::process::{Command, Stdio};

/// The beginning of the comment in which a file has the secret of its cluster.
const SECRET: &str = "# secret: ";
/// The sections of the external stores that `init` can write.
const EXTERNAL_STORES: [&str; 4] = ["etcd3", "consul", "zookeeper", "redis"];

impl Node {
    /// Reads its file.
    pub fn file(&self) -> Value {
        let text = self.text();
        // What the harness wrote is JSON, whose strings a YAML parser need not leave alone.
        let body = text.split_once('\n').filter(|_| text.starts_with(SECRET));
        serde_json::from_str(body.map_or(text.as_str(), |(_, body)| body))
            .or_else(|_| serde_saphyr::from_str(&text))
            .unwrap_or_else(|e| panic!("{}: {e}", self.yaml().display()))
    }

    /// Replaces its file atomically. The secret stays, because the agent gives it to nodes that join.
    pub(super) fn write_file(&self, whole: &Value) {
        let heading = self.secret().map(|secret| format!("{SECRET}{secret}\n")).unwrap_or_default();
        let new = self.yaml().with_extension("new");
        write_private(&new, &format!("{heading}{whole}"));
        std::fs::rename(&new, self.yaml()).expect("the node's file");
    }

    /// The secret of the cluster, if the file is from `hathi init`.
    pub fn secret(&self) -> Option<String> {
        self.text().lines().find_map(|line| line.strip_prefix(SECRET)).map(str::to_owned)
    }

    fn text(&self) -> String {
        std::fs::read_to_string(self.yaml()).expect("the node's file")
    }
}

impl Cluster {
    /// Writes the file of one of the first nodes. `store` is the section that a file of the harness would have.
    pub(super) fn initialize(&self, i: usize, store: &Value) {
        let node = &self.nodes[i];
        let mut words = format!("--cluster {}", yaml::SCOPE);
        let others: Vec<String> = if node.machine.is_some() {
            words += &format!(" --clients {SUBNET}");
            let others = self.nodes.iter().filter(|other| other.name != node.name);
            others.map(|other| other.host.to_string()).collect()
        } else {
            words += &format!(" --postgres-port {} --api-port {}", node.pg_port, node.rest_port);
            if let Some(address) = store["raft"]["self_addr"].as_str() {
                words += &format!(" --raft-port {}", super::port(address));
            }
            // `init` needs an address for each node. These only give it their number.
            (2..=self.nodes.len()).map(|last| format!("127.0.0.{last}")).collect()
        };
        if let Some(address) = self.options.floating_address {
            words += &format!(",{SUBNET_V6} --floating-address {address}");
        }
        words += &format!(" --bin-dir {}", self.bin_dir());
        if self.options.has_backups {
            let repository = self.dir().join("repository");
            std::fs::create_dir_all(&repository).expect("the repository");
            osuser::give(&repository);
            words += &format!(" --backup {}", repository.display());
        }
        if !others.is_empty() {
            words += &format!(" --others {}", others.join(","));
        }
        let external = EXTERNAL_STORES.into_iter().find(|name| store.get(name).is_some());
        if let Some(name) = external {
            let hosts = store[name].get("hosts").unwrap_or(&store[name]["host"]);
            let hosts = hosts.to_string().replace(['[', ']', '"'], "");
            words += &format!(" --store {name} --store-hosts {hosts}");
        }
        let secret = (i > 0).then(|| self.nodes[0].secret().expect("the first node's secret"));
        if secret.is_some() {
            words += " --join";
        }
        self.run_init(node, &words, &secret.unwrap_or_default());

        let mut whole = node.file();
        if external.is_none() && store.get("raft").is_none() {
            yaml::merge(&mut whole, &json!({"raft": null}));
            yaml::merge(&mut whole, store);
        } else if let Some(raft) = store.get("raft").filter(|_| node.machine.is_none()) {
            whole["raft"]["partner_addrs"] = raft["partner_addrs"].clone();
        }
        yaml::merge(
            &mut whole,
            &json!({
                "restapi": {"authentication": {"username": rest::USER, "password": rest::PASSWORD}},
                "postgresql": {
                    "authentication": {"superuser": {"password": sql::SUPERUSER_PASSWORD}},
                    "default_parameters": null,
                    "parameters": {"shared_buffers": "16MB"},
                },
            }),
        );
        yaml::merge(&mut whole["bootstrap"]["dcs"], &self.options.dcs);
        let initdb = whole["bootstrap"]["initdb"].as_array_mut().expect("the options of initdb");
        initdb.push(json!({"wal-segsize": "1"}));
        if let Ok(level) = std::env::var("HATHI_TEST_LOG") {
            whole["log"] = json!({"level": level});
        }
        if node.agent == Agent::Patroni {
            yaml::merge(&mut whole, &for_patroni());
        }
        yaml::merge(&mut whole, &self.options.local);
        node.write_file(&whole);
    }

    /// Runs `hathi init --join` on the next free machine, and starts the agent. Returns the number of the new node.
    pub fn join_node(&mut self, member: usize) -> usize {
        let i = self.nodes.len();
        let node = self.node_on_machine(format!("node{}", i + 1), i);
        self.run_join(&node, member, "");
        self.nodes.push(node);
        self.start_agent(i);
        i
    }

    /// Runs `hathi init --join --witness` on the last free machine, and waits until the witness votes. Returns its
    /// number in [`Self::witnesses`].
    pub async fn join_witness(&mut self, member: usize) -> usize {
        let i = self.witnesses.len();
        let witness = self.node_on_machine(format!("witness{}", i + 1), self.machine_of_witness(i));
        self.run_join(&witness, member, " --witness");
        self.witnesses.push(witness);
        self.start_witness(i);
        let voters = self.nodes.len() + self.witnesses.len();
        let all_vote = format!("{voters} of {voters} voters answer");
        self.wait("the witness votes", || async {
            let (_, said) = self.run_ctl(member, "dcs status").await;
            if said.contains(&all_vote) { Ok(()) } else { Err(said) }
        })
        .await;
        i
    }

    /// The number of the machine of witness `i` in the network, for cuts.
    pub fn machine_of_witness(&self, i: usize) -> usize {
        self.options.network.as_ref().expect("a cluster in a network").len() - 1 - i
    }

    pub fn start_witness(&mut self, i: usize) {
        let (witness, mut command) = (&self.witnesses[i], Command::new(&self.hathi));
        command.arg("witness").arg(witness.yaml());
        self.plain_environment(&mut command);
        let process = Process::start_on(witness.machine.as_deref(), command, &witness.log());
        self.witnesses[i].process = Some(process);
    }

    /// Waits until the embedded store has a leader on another machine than that of `primary`, from which it moves
    /// away by itself. Returns the number of that machine.
    pub async fn store_leader_beside(&self, primary: usize) -> usize {
        let probe = || async {
            let (_, said) = self.run_ctl(primary, "dcs status").await;
            let row = said.lines().find(|line| line.contains("| leader")).unwrap_or_default();
            let witnesses = self.witnesses.iter().enumerate();
            let witnesses = witnesses.map(|(i, witness)| (self.machine_of_witness(i), witness));
            let mut all = self.nodes.iter().enumerate().chain(witnesses);
            let leader = all.find(|(_, node)| row.contains(&format!("| {} ", node.name)));
            leader.map(|(machine, _)| machine).filter(|it| *it != primary).ok_or(said.clone())
        };
        self.wait("a leader of the store beside the primary", probe).await
    }

    pub(super) fn bin_dir(&self) -> String {
        let chosen = self.options.local["postgresql"]["bin_dir"].as_str();
        chosen.map_or_else(yaml::bin_dir, str::to_owned)
    }

    fn run_join(&self, node: &Node, member: usize, more: &str) {
        let member = &self.nodes[member];
        let secret = member.secret().expect("a file from `hathi init`");
        let floating = member.file()["floating_address"].as_str().unwrap_or("none").to_owned();
        let words = format!("--join {} --floating-address {floating}{more}", member.host);
        self.run_init(node, &words, &secret);
    }

    /// Runs `hathi init` on the machine of `node`, as the servers' user.
    fn run_init(&self, node: &Node, words: &str, input: &str) {
        let mut command = Command::new(&self.hathi);
        command.args(["init", "--yes", "--name", &node.name, "--address", &node.host.to_string()]);
        command.arg("--directory").arg(&node.dir).arg("--file").arg(node.yaml());
        command.args(words.split(' '));
        self.plain_environment(&mut command);
        osuser::as_server(&mut command);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let child = match &node.machine {
            Some(machine) => machine.spawn(&mut command),
            None => command.spawn(),
        };
        let mut child = child.expect("hathi init starts");
        // The first node reads nothing, and may have ended.
        let _ = writeln!(child.stdin.take().expect("a pipe"), "{input}");
        let output = child.wait_with_output().expect("hathi init ends");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "hathi init {words}: {said}");
    }
}

/// The changes that give Patroni the nearest equal of the file: it knows neither `pg_hba_members` nor fast failover.
fn for_patroni() -> Value {
    json!({
        "bootstrap": {"dcs": {"fast_failover": null, "automatic_node_count": null}},
        "postgresql": {"pg_hba_members": null, "pg_hba": [
            "local all all peer",
            format!("hostssl replication replicator {SUBNET} scram-sha-256"),
            format!("hostssl all all {SUBNET} scram-sha-256"),
        ]},
    })
}
