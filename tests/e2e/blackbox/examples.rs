//! Uses each file of config-examples/ unchanged, except for its addresses and paths: two agents start with it,
//! on the real DCS and with real PostgreSQL, and make a cluster whose fast failover is armed.

use hathi_test_support::process::{Process, tail};
use hathi_test_support::{
    Consul, ConsulOptions, Etcd, EtcdVersion, Kubernetes, KubernetesOptions, Redis, RedisOptions,
    ZooKeeper, ZooKeeperOptions, leftovers, osuser, ports, program, rest, wait,
};
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;

struct Example {
    dir: tempfile::TempDir,
    _owner: leftovers::Owner,
    /// The program, at a place where the OS user of the servers can start it.
    hathi: PathBuf,
    text: String,
    rest: u16,
    pg: u16,
    processes: Vec<Process>,
}

impl Example {
    fn new(name: &str) -> Self {
        let file = crate::checkout().join("config-examples").join(name);
        let text = std::fs::read_to_string(file).expect("the example");
        leftovers::clean("hathi-example-");
        let dir = osuser::server_dir("hathi-example-");
        let owner = leftovers::Owner::of(dir.path()).expect("the lock of the run's directory");
        let hathi = program::copy(Path::new(crate::hathi()), dir.path());
        let (rest, pg) = (ports::free_port(), ports::free_port());
        let mut example = Self { dir, _owner: owner, hathi, text, rest, pg, processes: Vec::new() };
        let home = example.dir.path().display().to_string();
        for (there, here) in [
            ("0.0.0.0:8008", format!("127.0.0.1:{rest}")),
            ("10.0.0.1:8008", format!("127.0.0.1:{rest}")),
            ("0.0.0.0:5432", format!("127.0.0.1:{pg}")),
            ("10.0.0.1:5432", format!("127.0.0.1:{pg}")),
            ("/var/lib/postgresql/15/hathi", format!("{home}/data")),
            ("/var/lib/postgresql/hathi.pgpass", format!("{home}/pgpass")),
            ("10.0.0.0/24", "127.0.0.0/8".to_owned()),
            ("/var/run/postgresql", home.clone()),
            ("/usr/lib/postgresql/15/bin", hathi_test_support::yaml::bin_dir()),
        ] {
            example.here(there, &here);
        }
        example
    }

    /// Replaces an address or a path of the example by the one of this test.
    fn here(&mut self, there: &str, here: &str) {
        assert!(self.text.contains(there), "{there} is not in the example any more");
        self.text = self.text.replace(there, here);
    }

    fn start(&mut self, name: &str, words: &[&str], text: &str) {
        let dir = self.dir.path();
        let file = dir.join(format!("{name}.yml"));
        std::fs::write(&file, text).expect("a file can be written");
        osuser::give(&file);
        let mut command = Command::new(&self.hathi);
        command
            .args(words)
            .arg(&file)
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("LANG", "C.UTF-8");
        command.env("HOME", dir).env("HATHI_TEST_DIR", dir).current_dir(dir);
        let log = dir.join(format!("{name}.log"));
        self.processes.push(Process::start(command, &log));
    }

    /// Starts the agents of two nodes, waits until they are armed, and stops them as an operator does. `text` is the
    /// file with the second node's place in the store.
    async fn is_armed_with(&mut self, text: &str) {
        let (home, rest) = (self.dir.path().display().to_string(), ports::free_port());
        let second = text
            .replace("name: node1", "name: node2")
            .replace(&format!("127.0.0.1:{}", self.rest), &format!("127.0.0.1:{rest}"))
            .replace(
                &format!("127.0.0.1:{}", self.pg),
                &format!("127.0.0.1:{}", ports::free_port()),
            )
            .replace(&format!("{home}/data"), &format!("{home}/data2"))
            .replace(&format!("{home}/pgpass"), &format!("{home}/pgpass2"));
        self.start("node1", &[], &self.text.clone());
        self.start("node2", &[], &second);
        let is_armed = || async {
            let mut leader = None;
            for (i, port) in [self.rest, rest].into_iter().enumerate() {
                let metrics = rest::get(port, "/metrics").await?.body;
                let line = metrics.lines().find(|it| it.starts_with("hathi_fast_failover_armed{"));
                line.filter(|it| it.ends_with(" 1")).ok_or_else(|| format!("{line:?}"))?;
                leader = leader.or((rest::get(port, "/primary").await?.status == 200).then_some(i));
            }
            leader.ok_or_else(|| "no leader".to_owned())
        };
        let logs = || {
            ["node1", "node2"]
                .map(|it| tail(Path::new(&format!("{home}/{it}.log")), 40))
                .join("\n---\n")
        };
        let leader = wait::until("they are armed", is_armed).await;
        let leader = leader.unwrap_or_else(|why| panic!("{why}\n{}", logs()));
        let mut agents = self.processes.split_off(self.processes.len() - 2);
        // The standby stops first.
        agents.swap(leader, 1);
        for mut agent in agents {
            agent.signal(Signal::TERM);
            let ended = tokio::task::spawn_blocking(move || agent.ended()).await;
            let status = ended.expect("the waiting thread");
            assert!(status.is_some_and(|s| s.success()), "{status:?}\n{}", logs());
        }
    }

    /// The same on an external store.
    async fn is_armed(&mut self) {
        self.is_armed_with(&self.text.clone()).await;
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        self.processes.clear();
        leftovers::end_processes(self.dir.path());
    }
}

/// Adds a witness, which only votes, with the same file.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn raft_yml() {
    let mut example = Example::new("raft.yml");
    let members: Vec<String> =
        ports::free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    example.here("0.0.0.0:2222", &members[0]);
    for (n, there) in ["10.0.0.1:2222", "10.0.0.2:2222", "10.0.0.3:2222"].iter().enumerate() {
        example.here(there, &members[n]);
    }
    let store = example.dir.path().join("raft").display().to_string();
    example.here("/var/lib/postgresql/hathi-raft", &store);
    // Each has its own place in the list, and a directory of its own.
    let [second, witness] = [1, 2].map(|n| {
        let text = example.text.replace(&members[0], "the first");
        let text = text.replace(&members[n], &members[0]).replace("the first", &members[n]);
        text.replace(&store, &format!("{store}{n}"))
    });
    example.start("witness", &["witness"], &witness.replace("name: node1", "name: witness"));
    example.is_armed_with(&second).await;
}

#[test]
fn witness_yml() {
    let file = crate::checkout().join("config-examples/witness.yml");
    let validate = |options: &[&str]| {
        let output = std::process::Command::new(crate::hathi())
            .arg("validate-config")
            .args(options)
            .arg(&file)
            .output()
            .unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (is_valid, said) = validate(&["-i"]);
    assert!(is_valid && said.contains("only `hathi witness`"), "{said}");
    let (is_valid, said) = validate(&[]);
    assert!(!is_valid && said.contains("cannot listen on 10.0.0.3:2222"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn etcd_yml() {
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let mut example = Example::new("etcd.yml");
    let host = etcd.hosts();
    for there in ["10.0.0.11:2379", "10.0.0.12:2379", "10.0.0.13:2379"] {
        example.here(there, &host);
    }
    example.is_armed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn consul_yml() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let mut example = Example::new("consul.yml");
    example.here("127.0.0.1:8500", &consul.hosts()[0]);
    example.is_armed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn zookeeper_yml() {
    let zookeeper = ZooKeeper::start(ZooKeeperOptions::new(1)).await;
    let mut example = Example::new("zookeeper.yml");
    for there in ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"] {
        example.here(there, &zookeeper.hosts()[0]);
    }
    example.is_armed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn redis_yml() {
    let redis = Redis::start(RedisOptions::default()).await;
    let mut example = Example::new("redis.yml");
    // Includes the other servers, which the example lists in a comment.
    example.here("10.0.0.11:6379", &redis.hosts()[0]);
    example.is_armed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn kubernetes_yml() {
    let kubernetes = Kubernetes::start(KubernetesOptions::default()).await;
    let labels = serde_json::json!({"application": "patroni", "cluster-name": "main"});
    for name in ["node1", "node2"] {
        kubernetes.make_pod("default", name, &labels);
    }
    let mut example = Example::new("kubernetes.yml");
    kubernetes.lend_access(example.dir.path());
    example.is_armed().await;
}
