//! Machines on which a page can be typed as it is: as root, with the package's paths, and with the addresses 10.0.0.N.

use crate::blackbox::book::{Block, Runbook};
use hathi_test_support::process::tail;
use hathi_test_support::{Network, leftovers, osuser, postgresql, wait, yaml};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

const FILE: &str = "/etc/hathi/main.yml";
/// A block of these commands changes nothing. It is repeated until it prints what the page shows, as a reader would do.
const READING: [&str; 16] = [
    "systemctl status",
    "hathi ctl clusters",
    "hathi ctl wait",
    "hathi ctl list",
    "hathi ctl health",
    "hathi ctl doctor",
    "hathi ctl version",
    "hathi ctl show-config",
    "hathi ctl dcs status",
    "hathi witness --check",
    "su - postgres -c 'psql citus -c \"SELECT groupid, ",
    "curl -sS",
    "curl -fsS -o /dev/null",
    "openssl s_client",
    "psql -h 10.0.0.1 -U postgres -c 'SELECT current_user'",
    "su - postgres -c 'psql -c \"SELECT count(*) ",
];

pub struct Machines {
    /// The process `unshare` of each machine, by its number.
    running: BTreeMap<usize, Child>,
    network: Arc<Network>,
    _owner: leftovers::Owner,
    /// The machines see it as `/mnt`.
    pub dir: tempfile::TempDir,
}

impl Machines {
    /// Makes a cluster of db1, db2 and db3 with these options of `hathi init`. db1 leads.
    pub async fn with_cluster(options: &str) -> Self {
        let mut machines = Self::new();
        machines.make_cluster(options).await;
        machines
    }

    pub fn new() -> Self {
        leftovers::clean("hathi-how-to-");
        let dir = osuser::server_dir("hathi-how-to-");
        let owner = leftovers::Owner::of(dir.path()).unwrap();
        Self { running: BTreeMap::new(), network: Network::lay(8).unwrap(), _owner: owner, dir }
    }

    pub fn boot(&mut self, n: usize) {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--ipc", "--pid", "--kill-child", "--mount-proc"]);
        command.arg(crate::checkout().join("tests/e2e/blackbox/how_to/boot")).arg(n.to_string());
        command.arg(self.dir.path()).arg(crate::hathi());
        command
            .args([15, 17].map(|major| postgresql::programs(major).parent().unwrap().to_owned()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = self.network.machine(n - 1).spawn(&mut command).unwrap();
        let said = BufReader::new(child.stdout.take().unwrap()).lines().next();
        self.running.insert(n, child);
        assert_eq!(said.map(Result::unwrap).as_deref(), Some("booted"));
    }

    /// Ends all processes of a machine at once, and loses its disks.
    pub fn destroy(&mut self, n: usize) {
        self.running.remove(&n).unwrap().wait().unwrap();
    }

    /// Ends the agent and PostgreSQL of a machine at once, without a word to the others. The disks stay.
    pub async fn cut_power(&self, n: usize) {
        // The machine has a namespace of processes of its own.
        self.run(n, "ip link set eth0 down; setpriv --reuid postgres bash -c 'kill -KILL -1'")
            .await;
    }

    pub async fn power_on(&self, n: usize) {
        self.run(n, "ip link set eth0 up; systemctl start hathi@main").await;
    }

    pub async fn make_cluster(&mut self, options: &str) {
        if !self.running.contains_key(&1) {
            (1..=3).for_each(|n| self.boot(n));
        }
        let init = "hathi init --yes --start --address 10.0.0.1 --others 10.0.0.2,10.0.0.3 \
                    --clients 10.0.0.0/24 --bin-dir /usr/lib/postgresql/15/bin";
        let said = self.run(1, &format!("{init} {options}")).await;
        self.write(1, "/mnt/init.txt", &said).await;
        self.run(1, &format!("sed -n 's/^# secret: //p' {FILE} >/mnt/secret")).await;
        for (n, line) in (2..).zip(said.lines().filter(|line| line.contains("hathi init --join"))) {
            self.run(n, &format!("{line} </mnt/secret")).await;
        }
        self.lead(1).await;
        self.sql(1, "CREATE TABLE orders AS SELECT 7 AS n").await;
    }

    /// Waits until this node leads a healthy cluster of three.
    pub async fn is_healthy_under(&self, n: usize) {
        self.shows(n, "hathi ctl list | grep Leader", &format!("db{n}")).await;
        self.shows(n, "hathi ctl health", "2 standbys stream").await;
    }

    /// Makes this node the leader of a healthy cluster of three.
    pub async fn lead(&self, n: usize) {
        self.shows(n, "hathi ctl health", "2 standbys stream").await;
        if !self.run(n, "hathi ctl list | grep Leader").await.contains(&format!("db{n}")) {
            if self.run(n, "hathi ctl show-config").await.contains("synchronous_mode") {
                self.shows(n, "hathi ctl list | grep -c 'Quorum Standby'", "2").await;
            }
            self.run(n, &format!("hathi ctl switchover --candidate db{n} --force")).await;
            self.is_healthy_under(n).await;
        }
    }

    /// Runs a line as root, and returns what it printed. Its exit status must be 0, or one that its comment names.
    pub async fn attempt(&self, n: usize, line: &str) -> Result<String, String> {
        let namespaces = format!("/proc/{}/ns", self.running[&n].id());
        let mut command = tokio::process::Command::new("nsenter");
        command.args(["-t", &self.running[&n].id().to_string(), "-m", "-u", "-i", "-n"]);
        command.arg(format!("--pid={namespaces}/pid_for_children"));
        command.args(["bash", "-euo", "pipefail", "-c", &format!("cd; exec 2>&1; {line}")]);
        command.env_clear().envs([("HOME", "/root"), ("LANG", "C.UTF-8")]);
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let expected = line.split_once("# exit status ").map_or("0", |(_, codes)| codes);
        if expected.split([' ', ',']).any(|code| code.parse().ok() == output.status.code()) {
            Ok(text)
        } else {
            Err(format!("db{n}# {line}: {}\n{text}", output.status))
        }
    }

    pub async fn run(&self, n: usize, line: &str) -> String {
        let text = self.attempt(n, line).await.unwrap_or_else(|why| self.fail(&why));
        println!("db{n}# {line}\n{text}");
        text
    }

    /// Repeats a line until it succeeds and prints these words.
    pub async fn shows(&self, n: usize, line: &str, words: &str) -> String {
        let probe = || async {
            let text = self.attempt(n, line).await?;
            if text.contains(words) { Ok(text) } else { Err(text) }
        };
        wait::until(words, probe).await.unwrap_or_else(|why| self.fail(&why))
    }

    /// Waits until a query has this value on the server of a node.
    pub async fn has(&self, n: usize, query: &str, value: &str) {
        self.shows(n, &format!("echo \"<$({})>\"", psql(query)), &format!("<{value}>")).await;
    }

    pub async fn sql(&self, n: usize, statement: &str) {
        self.run(n, &psql(statement)).await;
    }

    /// Types the commands of a section on one node after the other.
    pub async fn follow(&self, page: &mut Runbook, heading: &str, nodes: &[usize]) {
        for &n in nodes {
            for block in page.blocks(heading) {
                self.type_block(n, &block).await;
            }
        }
    }

    /// Types a block. `hathi init` gets the secret, and any other question the answer y.
    pub async fn type_block(&self, n: usize, block: &Block) -> String {
        let once = || async {
            let mut text = String::new();
            for line in &block.commands {
                let input = if line.starts_with("hathi init") { "</mnt/secret" } else { "<<<y" };
                text += &self.attempt(n, &format!("exec {input}; {line}")).await?;
            }
            let text = text.replace("[y/N]: ", "[y/N]: y\n");
            block.check(&text).map(|()| text)
        };
        let only_reads = |line: &String| READING.iter().any(|start| line.starts_with(start));
        let result = if block.commands.iter().all(only_reads) {
            wait::until("the output of the page", once).await
        } else {
            once().await
        };
        let text = result.unwrap_or_else(|why| self.fail(&why));
        println!("db{n}# {}\n{text}", block.commands.join("\n"));
        text
    }

    pub async fn write(&self, n: usize, file: &str, text: &str) {
        let staged = format!("db{n}.staged");
        std::fs::write(self.dir.path().join(&staged), text).unwrap();
        self.run(n, &format!("cat /mnt/{staged} >{file}")).await;
    }

    pub async fn configuration(&self, n: usize) -> serde_json::Value {
        let text = self.attempt(n, &format!("cat {FILE}")).await.unwrap();
        hathi_config::parse_yaml(FILE, &text).unwrap()
    }

    /// Adds keys to the file of a node, and removes those that are null. The file becomes JSON, and keeps its secret.
    pub async fn edit(&self, n: usize, keys: &str) {
        let mut whole = self.configuration(n).await;
        yaml::merge(&mut whole, &hathi_config::parse_yaml("the page", keys).unwrap());
        let secret = self.attempt(n, &format!("grep '^# secret: ' {FILE}")).await.unwrap();
        self.write(n, FILE, &format!("{secret}{whole:#}\n")).await;
    }

    /// On one node after the other, adds the YAML of a section to the file and types the section's commands.
    pub async fn edit_and_follow(&self, page: &mut Runbook, heading: &str, nodes: &[usize]) {
        for &n in nodes {
            self.edit(n, page.example(heading, "yaml")).await;
            self.follow(page, heading, &[n]).await;
        }
    }

    /// Returns the start time of each server of a cluster of three.
    pub async fn server_starts(&self) -> Vec<String> {
        let mut starts = Vec::new();
        for n in 1..=3 {
            starts.push(self.run(n, "head -3 /var/lib/postgresql/hathi-main/postmaster.pid").await);
        }
        starts
    }

    pub fn fail(&self, why: &str) -> ! {
        let log = |n| format!("db{n}:\n{}", tail(&self.dir.path().join(format!("db{n}.log")), 30));
        panic!("{why}\n{}", self.running.keys().map(log).collect::<Vec<_>>().join("\n\n"))
    }
}

pub fn psql(statement: &str) -> String {
    format!("cd /; runuser -u postgres -- psql -XAtc \"{statement}\"")
}

impl Drop for Machines {
    fn drop(&mut self) {
        // This closes the standard input first.
        self.running.values_mut().for_each(|machine| drop(machine.wait()));
    }
}
