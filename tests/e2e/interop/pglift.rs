//! pglift, a tool that was written for Patroni, manages a cluster of hathi through links with Patroni's names.

use hathi_test_support::ports::free_port;
use hathi_test_support::process::{self, Process, tail};
use hathi_test_support::{Cluster, Store, etcd, rest, sql, wait, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Command;

/// A directory with the settings of pglift, and with all that it creates.
struct Pglift {
    dir: PathBuf,
}

impl Pglift {
    /// Uses the directory of the first node and the etcd of a cluster whose agents never start.
    fn install(cluster: &Cluster) -> Self {
        let dir = cluster.nodes[0].dir.clone();
        for name in ["patroni", "patronictl"] {
            std::os::unix::fs::symlink(cluster.hathi(), dir.join(name)).expect("a link");
        }
        let settings = json!({
            "prefix": dir, "run_prefix": dir.join("run"),
            "patroni": {
                "execpath": dir.join("patroni"), "ctlpath": dir.join("patronictl"),
                "etcd": {"hosts": [cluster.etcd.as_ref().expect("its etcd").hosts()]},
            },
            "postgresql": {
                "versions": [{"version": "15", "bindir": yaml::bin_dir()}], "default_version": "15",
                "replrole": "replication", "auth": {"host": "scram-sha-256"},
            },
        });
        std::fs::write(dir.join("settings.yaml"), settings.to_string()).expect("the settings");
        // pglift's own templates admit no standby, and take a quarter of the memory.
        let rules = "local all all trust\nhost all,replication all 127.0.0.1/32 {auth.host}\n";
        let parameters =
            "unix_socket_directories = {settings.socket_directory}\nshared_buffers = 16MB\n";
        std::fs::create_dir(dir.join("postgresql")).expect("a directory");
        for (name, template) in [("pg_hba.conf", rules), ("postgresql.conf", parameters)] {
            std::fs::write(dir.join("postgresql").join(name), template).expect("a template");
        }
        let pglift = Self { dir };
        pglift.run("site-configure install");
        pglift
    }

    /// Runs a command that must succeed, and returns what it printed.
    fn run(&self, words: &str) -> String {
        let program = etcd::cache_dir().join("pglift-3.3.0/bin/pglift");
        assert!(program.exists(), "{} is not there: run scripts/setup", program.display());
        let mut command = Command::new(program);
        command.arg("--non-interactive").args(words.split(' ')).current_dir(&self.dir);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
        command.env("HOME", &self.dir).env("PGLIFT_CONFIG_DIR", &self.dir);
        let log = self.dir.join("pglift.out");
        let _ = std::fs::remove_file(&log);
        let status = Process::start(command, &log).ended();
        let said = std::fs::read_to_string(&log).expect("its output");
        let logs = ["one", "two"]
            .map(|name| tail(&self.dir.join(format!("log/patroni/15-{name}/patroni.log")), 40));
        assert!(status.is_some_and(|it| it.success()), "{words}: {said}\n{}", logs.join("\n---\n"));
        said
    }

    /// Creates a member, and returns the ports of its PostgreSQL and of its REST API.
    fn create(&self, name: &str) -> (u16, u16) {
        let (pg, api, password) = (free_port(), free_port(), sql::SUPERUSER_PASSWORD);
        self.run(&format!(
            "instance create {name} --port {pg} --surole-password {password} --replrole-password dummy-repl \
             --patroni-cluster lifted --patroni-node {name} --patroni-postgresql-connect-host 127.0.0.1 \
             --patroni-restapi-connect-address 127.0.0.1:{api}"
        ));
        (pg, api)
    }

    /// Waits until pglift, asked about the member `name`, shows these roles of `one` and `two`.
    async fn shows_roles(&self, name: &str, expected: [&str; 2]) {
        let probe = || async {
            let shown = self.run(&format!("instance get {name} -o json"));
            let shown: Value = serde_json::from_str(&shown).expect("a document");
            let members = shown["patroni"]["cluster_members"].as_array().expect("the members");
            let roles: Vec<_> = members.iter().map(|member| &member["role"]).collect();
            if roles == expected { Ok(()) } else { Err(shown.to_string()) }
        };
        wait::until("both roles", probe).await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Kills the agent and the postmaster of a member.
    fn kill(&self, name: &str) {
        let agent = format!("run/patroni/15-{name}.pid");
        for file in [agent, format!("srv/pgsql/15/{name}/data/postmaster.pid")] {
            let text = std::fs::read_to_string(self.dir.join(file)).expect("a file with a pid");
            let pid = text.lines().next().and_then(|line| line.parse().ok());
            process::signal_pid(pid.expect("a pid"), Signal::KILL);
        }
    }
}

async fn wait_for_value(port: u16, query: &str, expected: &str) {
    let probe = || async {
        let value = sql::value(port, query).await?;
        if value == expected { Ok(()) } else { Err(value) }
    };
    wait::until(query, probe).await.unwrap_or_else(|why| panic!("{why}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_managed_from_its_creation_to_its_end() {
    let cluster = Cluster::prepare(super::options(Store::Etcd { members: 1 })).await;
    let pglift = Pglift::install(&cluster);

    let (primary, api) = pglift.create("one");
    let (standby, _) = pglift.create("two");
    let is_hathi = rest::get(api, "/decisions").await.expect("an answer").status == 200;
    assert!(is_hathi);
    pglift.shows_roles("one", ["leader", "quorum_standby"]).await;

    pglift.run("pgconf -i one set work_mem=9MB shared_buffers=20MB");
    wait_for_value(primary, "SHOW work_mem", "9MB").await;
    let pending = "SELECT pending_restart FROM pg_settings WHERE name = 'shared_buffers'";
    wait_for_value(primary, pending, "t").await;
    pglift.run("instance restart one");
    assert_eq!(sql::value(primary, "SHOW shared_buffers").await.as_deref(), Ok("20MB"));
    sql::query(primary, "CREATE TABLE lifted AS SELECT 7 AS n").await.expect("a write");
    wait_for_value(standby, "TABLE lifted", "7").await;

    pglift.shows_roles("one", ["leader", "quorum_standby"]).await;
    let order = json!({"leader": "one", "candidate": "two"});
    let answer = rest::request("POST", api, "/switchover", Some(&order), wait::PATIENCE).await;
    assert!(answer.as_ref().is_ok_and(|it| it.status == 200), "{answer:?}");
    pglift.shows_roles("two", ["quorum_standby", "leader"]).await;
    sql::query(standby, "UPDATE lifted SET n = 8").await.expect("a write");

    pglift.kill("two");
    wait_for_value(primary, "SELECT pg_is_in_recovery()", "f").await;
    assert_eq!(sql::value(primary, "TABLE lifted").await.as_deref(), Ok("8"));
    pglift.run("instance start two");
    pglift.shows_roles("one", ["leader", "quorum_standby"]).await;

    pglift.run("instance drop two");
    pglift.run("instance drop one");
    process::none_belongs_to(&pglift.dir).await.unwrap_or_else(|why| panic!("{why}"));
    assert!(!pglift.dir.join("srv/pgsql/15/one/data").exists());
}
