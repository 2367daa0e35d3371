//! `hathi init` as an ordinary user, with a home directory and a loopback address for each machine.

mod converge;
mod old_store;
mod rotation;

use hathi_test_support::process::{Process, signal_pid, tail};
use hathi_test_support::{Etcd, EtcdVersion, leftovers, osuser, ports, program, stall, wait, yaml};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

struct Machines {
    dir: tempfile::TempDir,
    _owner: leftovers::Owner,
    /// The directory of the program.
    bin: PathBuf,
    postgres_port: u16,
    api_port: u16,
    raft_port: u16,
    /// `hathi init` with free ports.
    init: String,
}

impl Machines {
    fn new() -> Self {
        leftovers::clean("hathi-init-");
        let dir = osuser::server_dir("hathi-init-");
        let owner = leftovers::Owner::of(dir.path()).unwrap();
        let mut bin = program::executable_by_servers(Path::new(crate::hathi()), dir.path());
        bin.pop();
        let [postgres, api_port, raft] = [(); 3].map(|()| ports::free_port());
        let init = format!(
            "hathi init --postgres-port {postgres} --api-port {api_port} --raft-port {raft}"
        );
        let machines = Self {
            dir,
            _owner: owner,
            bin,
            postgres_port: postgres,
            api_port,
            raft_port: raft,
            init,
        };
        for n in 0..6 {
            std::fs::create_dir(machines.home(n)).unwrap();
            osuser::give(&machines.home(n));
        }
        machines
    }

    fn home(&self, n: usize) -> PathBuf {
        self.dir.path().join(n.to_string())
    }

    fn shell(&self, n: usize, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("exec {line}")]).env_clear().current_dir(self.home(n));
        command.env("PATH", format!("{}:/usr/bin:/bin", self.bin.display()));
        command.env("HOME", self.home(n)).env("HATHI_TEST_DIR", self.dir.path());
        command
    }

    /// Returns stdout, or stderr after a failure.
    fn run(&self, n: usize, line: &str, input: &str) -> Result<String, String> {
        let mut command = self.shell(n, line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = osuser::as_server(&mut command).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Answers the questions on the first machine, and from then on runs only what was printed.
    async fn make_cluster(&self, store_and_tls: &str) -> Vec<Process> {
        let answers =
            format!("orders\n127.0.0.1\n127.0.0.2, 127.0.0.3\n{store_and_tls}\n192.0.2.0/24\n\n");
        let first = self.run(0, &self.init, &answers).unwrap();
        std::fs::write(self.home(0).join("said"), &first).unwrap();
        let secret = self.run(0, line_after(&first, "reads a secret"), "").unwrap();
        let second = self.run(1, line_after(&first, "On 127.0.0.2"), &secret).unwrap();
        let third = self.run(2, line_after(&first, "On 127.0.0.3"), &secret).unwrap();
        let mut agents = Vec::new();
        for (n, said) in [&first, &second, &third].into_iter().enumerate() {
            let file = self.home(n).join("hathi-orders.yml");
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            let text = std::fs::read_to_string(file).unwrap();
            let mut seen = vec![secret.trim()];
            for password in text.lines().filter_map(|line| line.trim().strip_prefix("password: ")) {
                let password = password.trim_matches('"');
                assert!(password.len() == 32 && !seen.contains(&password), "{text}");
                seen.push(password);
            }
            assert!(seen.len() >= 5 && !seen.iter().any(|secret| said.contains(secret)), "{said}");
            let start = self.shell(n, line_after(said, "Start this node"));
            agents.push(Process::start(start, &self.home(n).join("log")));
        }
        let streaming = wait::until("two standbys stream, and fast failover is armed", || async {
            let shown = self.run(2, line_after(&third, "When all nodes run"), "")?;
            let is_armed = shown.contains(" Fast failover: on, armed\n");
            if is_armed && shown.matches("| streaming").count() == 2 { Ok(()) } else { Err(shown) }
        });
        if let Err(why) = streaming.await {
            let logs: Vec<_> = agents.iter().map(|agent| tail(agent.log(), 30)).collect();
            panic!("{why}\n{}", logs.join("\n\n"));
        }
        agents
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        leftovers::end_processes(self.dir.path());
    }
}

fn line_after<'a>(said: &'a str, heading: &str) -> &'a str {
    let line = said.lines().skip_while(|line| !line.contains(heading)).nth(1);
    line.unwrap_or_else(|| panic!("no {heading:?} in\n{said}")).trim()
}

/// Fails if the agent has logged something that sounds like a fault, or has made PostgreSQL do so.
fn assert_calm_log(agent: &Process) {
    let log = std::fs::read_to_string(agent.log()).unwrap();
    let is_alarming = |line: &&str| {
        let (_, message) = line.split_once(" INFO: ").unwrap_or_default();
        let message = message.replace("failover", "");
        let words = ["fail", "error", "warning", "cannot", "Some(", "HA-", "PG-", "DCS-"];
        words.iter().any(|word| message.contains(word))
            || [" WARNING: ", " ERROR: ", "receive data from client"]
                .iter()
                .any(|word| line.contains(word))
    };
    assert_eq!(log.lines().filter(is_alarming).collect::<Vec<_>>(), [""; 0], "{log}");
}

const CTL: &str = "hathi ctl -c hathi-orders.yml";

/// A cluster from `hathi init`, whose nodes come and go. Machine `n` has 127.0.0.`n + 1`.
struct Nodes {
    agents: BTreeMap<usize, Process>,
    /// The machine of the primary, which stays, and gives the commands.
    primary: usize,
    machines: Machines,
}

impl Nodes {
    /// Runs `hathi init --join` on machine `on`, with the address of machine `address`.
    fn init(&self, on: usize, address: usize, more: &str, input: &str) -> Result<String, String> {
        let member = format!("127.0.0.{}:{}", self.primary + 1, self.machines.api_port);
        let line = format!("hathi init --join {member} --address 127.0.0.{} -y", address + 1);
        self.machines.run(on, &format!("{line} {more}"), input)
    }

    fn remove(&self, n: usize) {
        let line = format!("{CTL} dcs remove node-127-0-0-{} --force", n + 1);
        self.machines.run(self.primary, &line, "").unwrap();
    }

    fn join(&mut self, n: usize, more: &str, credential: &str) -> String {
        let said = self.init(n, n, more, credential).unwrap();
        let start = self.machines.shell(n, line_after(&said, "Start this node"));
        self.agents.insert(n, Process::start(start, &self.machines.home(n).join("log")));
        said
    }

    /// Repeats a command on the primary's machine until it prints these words, whatever its exit code.
    async fn shows(&self, line: &str, words: &str) -> String {
        let probe = || async {
            let said =
                self.machines.run(self.primary, &format!("sh -c \"{line} 2>&1; true\""), "")?;
            if said.contains(words) { Ok(said) } else { Err(said) }
        };
        wait::until(words, probe).await.unwrap_or_else(|why| {
            let logs: Vec<_> = self.agents.values().map(|agent| tail(agent.log(), 30)).collect();
            panic!("{why}\n{}", logs.join("\n\n"))
        })
    }

    fn postmaster(&self, n: usize) -> Option<u32> {
        let file =
            std::fs::read_to_string(self.machines.home(n).join("hathi-orders/postmaster.pid"))
                .ok()?;
        file.lines().next()?.parse().ok()
    }
}

/// Three nodes become five, one of them is replaced by a witness, and two leave. One session of psql writes all the
/// time, through the printed connection string.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_come_and_go_under_a_writer() {
    let machines = Machines::new();
    let agents = machines.make_cluster("\n").await.into_iter().enumerate().collect();
    let leader = machines.run(0, &format!("{CTL} dsn"), "").unwrap();
    let primary = (0..3).find(|n| leader.contains(&format!("127.0.0.{} ", n + 1))).unwrap();
    let mut nodes = Nodes { agents, primary, machines };
    let [stays, lost] = [(primary + 1) % 3, (primary + 2) % 3];
    let file = nodes.machines.home(primary).join("hathi-orders.yml");
    let text = std::fs::read_to_string(&file).unwrap();
    let password =
        text.lines().skip_while(|line| !line.contains("username: postgres")).nth(1).unwrap();
    let password = password.trim().trim_start_matches("password: ").trim_matches('"');
    let said = std::fs::read_to_string(nodes.machines.home(0).join("said")).unwrap();
    let psql = format!(
        "env PGPASSWORD={password} {} -qAt -v ON_ERROR_STOP=1",
        line_after(&said, "connects to the primary")
    );
    let script =
        "CREATE TABLE beats (at timestamptz);\nINSERT INTO beats VALUES (now()) \\watch 0.05\n";
    std::fs::write(nodes.machines.home(0).join("writer.sql"), script).unwrap();
    let mut writer = Process::start(
        nodes.machines.shell(0, &format!("{psql} -f writer.sql")),
        &nodes.machines.home(0).join("writer"),
    );
    let (began, postmasters) = (Instant::now(), [primary, stays].map(|n| nodes.postmaster(n)));

    // A new node gets the file as it is today.
    std::fs::write(
        &file,
        format!("{text}log: {{level: INFO, max_queue_size: 777}}\ntags: {{clonefrom: true}}\n"),
    )
    .unwrap();
    let secret = text.lines().find_map(|line| line.strip_prefix("# secret: ")).unwrap();
    let token = nodes.machines.run(primary, &format!("{CTL} dcs token"), "").unwrap();
    assert!(nodes.init(3, 3, "", "wrong").unwrap_err().contains("does not accept"));
    assert!(
        nodes
            .init(3, stays, "", secret)
            .unwrap_err()
            .contains("needs another --name and --address")
    );
    nodes.join(3, "", secret);
    nodes.join(4, "", &token);
    let joined = std::fs::read_to_string(nodes.machines.home(4).join("hathi-orders.yml")).unwrap();
    assert!(
        joined.contains("777") && !joined.contains("clonefrom") && joined.contains(secret),
        "{joined}"
    );
    nodes.shows(&format!("{CTL} health"), "4 standbys stream").await;
    nodes.shows(&format!("{CTL} dcs status"), "5 of 5 voters answer").await;
    nodes.machines.run(4, &format!("{CTL} dcs status"), "").unwrap();
    let hba = nodes.shows("cat hathi-orders/pg_hba.conf", "127.0.0.5/32").await;
    assert!(hba.contains("hostssl all all 192.0.2.0/24"), "{hba}");

    nodes.agents.remove(&lost).unwrap().kill();
    signal_pid(nodes.postmaster(lost).unwrap(), Signal::QUIT);
    nodes
        .shows(&format!("{CTL} health"), &format!("node-127-0-0-{} is gone since", lost + 1))
        .await;
    nodes.remove(lost);
    let said = nodes.join(5, "--witness", &token);
    let witness = std::fs::read_to_string(nodes.machines.home(5).join("hathi-orders.yml")).unwrap();
    assert!(!witness.contains(secret) && !witness.contains(password), "{witness}");
    nodes.shows(&format!("{CTL} dcs status"), "(witness)").await;
    let check = line_after(&said, "Its health check");
    wait::until("the witness votes", || async { nodes.machines.run(5, check, "") }).await.unwrap();

    for n in [3, 4] {
        nodes.remove(n);
        let mut agent = nodes.agents.remove(&n).unwrap();
        assert!(
            agent.ended().is_some() && tail(agent.log(), 5).contains("was removed"),
            "{}",
            tail(agent.log(), 30)
        );
        assert_eq!(nodes.postmaster(n), None);
    }
    nodes.shows(&format!("{CTL} health"), "is healthy").await;
    nodes.shows(&format!("{CTL} dcs status"), "3 of 3 voters answer").await;
    nodes.shows("grep -c -e 127.0.0.4/ -e 127.0.0.5/ hathi-orders/pg_hba.conf", "0").await;
    let slots =
        format!("{psql} -c \"SELECT string_agg(slot_name, ' ') FROM pg_replication_slots\"");
    let only_slot = || async {
        nodes
            .machines
            .run(0, &slots, "")
            .and_then(|all| if all.contains(' ') { Err(all) } else { Ok(()) })
    };
    wait::until("one slot is left", only_slot).await.unwrap();

    nodes.agents.remove(&5).unwrap().kill();
    assert!(nodes.machines.run(5, check, "").is_err());
    nodes
        .shows(&format!("{CTL} health"), "2 of 3 voters answer: the next failure stops writes")
        .await;

    assert!(writer.running(), "{}", tail(writer.log(), 5));
    let gap = "SELECT max(gap) FROM (SELECT extract(epoch FROM at - lag(at) OVER (ORDER BY at)) gap FROM beats) gaps";
    let gap: f64 =
        nodes.machines.run(0, &format!("{psql} -c '{gap}'"), "").unwrap().trim().parse().unwrap();
    assert!(
        gap < 2.0 + stall::allowance(began, Instant::now()).as_secs_f64(),
        "no write for {gap} s"
    );
    assert_eq!([primary, stays].map(|n| nodes.postmaster(n)), postmasters);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_name_is_an_address() {
    let machines = Machines::new();
    let said = machines.run(0, &format!("{} -y --address localhost", machines.init), "").unwrap();
    let agent = Process::start(
        machines.shell(0, line_after(&said, "Start this node")),
        &machines.home(0).join("log"),
    );
    let probe = || async { machines.run(0, "hathi ctl -c hathi-main.yml health", "") };
    let health = wait::until("a leader", probe)
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", tail(agent.log(), 30)));
    assert!(health.contains("localhost leads"), "{health}");
    let said = machines.run(
        0,
        "hathi ctl -c hathi-main.yml edit-config --force -s postgresql.pg_hba_members=[x] 2>&1",
        "",
    );
    assert!(said.unwrap().contains("pg_hba_members: has no effect on this node"));
}

#[tokio::test(flavor = "multi_thread")]
async fn three_commands_make_a_cluster_on_etcd() {
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    Machines::new().make_cluster(&format!("etcd\n{}\nno", etcd.hosts())).await;
}

#[test]
fn a_mistake_is_one_line_and_writes_nothing() {
    let machines = Machines::new();
    let init = |options: &str| format!("{} --address 127.0.0.1 {options}", machines.init);
    machines.run(1, &init("-y"), "").unwrap();
    let secret = machines.run(1, "sed -n 's/^# secret: //p' hathi-main.yml", "").unwrap();
    assert!(machines.run(1, &init("-y"), "").unwrap().contains("unchanged"));
    std::fs::create_dir(machines.home(2).join("hathi-main")).unwrap();
    assert!(machines.run(2, &init("-y"), "").unwrap_err().contains("exists already"));

    let refused = |options: &str, input: &str, expected: &str| {
        let said = machines.run(0, &init(options), input).unwrap_err();
        assert!(said.contains(expected) && said.lines().count() == 1, "{options}: {said}");
        assert_eq!(std::fs::read_dir(machines.home(0)).unwrap().count(), 0, "{options}");
    };
    for (options, input, expected) in [
        ("", "", "--yes"),
        ("-y --cluster ../x", "", "letters"),
        ("-y --others db2", "", "neither an IP address"),
        ("-y --others 127.0.0.2,127.0.0.2", "", "twice"),
        ("-y --others 192.0.2.1", "", "loopback"),
        ("-y --others ::1", "", "IPv4 for all"),
        ("-y --name ''", "", "written: name"),
        ("-y --file /usr/hathi.yml", "", "may not write to /usr;"),
        ("-y --clients 10.0.0.0/33", "", "not a network"),
        ("-y --tls perhaps", "", "neither yes nor no"),
        ("-y --store files", "", "none of"),
        ("-y --store consul", "", "--store-hosts"),
        ("-y --bin-dir /nowhere", "", "no postgres"),
        ("-y --directory /usr", "", "may not write to /usr;"),
        ("-y --tls no --directory /usr", "", "may not write to /usr;"),
        ("-y --start", "", "needs root"),
        ("-y --witness", "", "--join"),
        ("-y --join 127.0.0.1", &secret, "a member that runs"),
        ("-y --join 127.0.0.1 --clients none", &secret, "leave out"),
        ("-y --join", "", "not the secret"),
        ("-y --join", &secret[1..], "not the secret"),
        ("-y --join --cluster other", &secret, "not the secret"),
    ] {
        refused(options, input, expected);
    }
    for store in ["etcd3", "consul", "zookeeper", "redis"] {
        let options = format!("-y --store {store} --store-hosts 127.0.0.1:{}", ports::free_port());
        refused(&options, "", "no server accepts");
    }
    let _taken = std::net::TcpListener::bind(("127.0.0.1", machines.api_port)).unwrap();
    refused("-y", "", "in use");
}

/// The other server listens on no address, so only its socket is in the way.
#[test]
fn the_socket_of_another_server_is_found() {
    let machines = Machines::new();
    let (programs, port) = (yaml::bin_dir(), machines.postgres_port);
    let start = format!(
        "{programs}/pg_ctl -D old -l old/log -o '-h \"\" -p {port} -k {}' -t 240 start",
        machines.home(0).display()
    );
    machines.run(0, &format!("{programs}/initdb -N old"), "").unwrap();
    machines.run(0, &start, "").unwrap();
    let init = format!("{} --address 127.0.0.1 -y", machines.init);
    let said = machines.run(0, &init, "").unwrap_err();
    assert!(said.contains(&format!("{}/old has the socket", machines.home(0).display())), "{said}");
    machines.run(0, &format!("{programs}/pg_ctl -D old -t 240 stop"), "").unwrap();
    machines.run(0, &init, "").unwrap();
}

/// At a terminal a mistake costs one answer.
#[test]
fn a_person_is_asked_again() {
    let machines = Machines::new();
    let at_a_terminal = format!("script -qec '{}' /dev/null", machines.init);
    let answers = "my shop\nshop\n127.0.0.1\n\nfiles\nraft\n\n\n";
    let said = machines.run(0, &at_a_terminal, answers).unwrap();
    assert!(said.contains("cannot be used") && said.contains("is none of"), "{said}");
    assert!(machines.home(0).join("hathi-shop.yml").exists(), "{said}");
}

mod quick {
    mod exclusive {
        use super::super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn three_commands_make_a_cluster() {
            let machines = Machines::new();
            let agents = machines.make_cluster("\n").await;
            agents.iter().for_each(assert_calm_log);
            let (api, postgres) = (machines.api_port, machines.postgres_port);
            let run = |n, line: &str| machines.run(n, line, "");
            // The authority that the first machine made is good for the certificate that the second one made.
            let curl =
                format!("curl -sS --cacert hathi-orders.ca.crt https://127.0.0.2:{api}/patroni");
            assert!(run(0, &curl).unwrap().contains("running"));
            let psql = |mode: &str| {
                let options = format!(
                    "host=127.0.0.2 port={postgres} user=postgres sslrootcert=hathi-orders.ca.crt"
                );
                run(0, &format!("psql -w '{options} sslmode={mode}' -c ''")).unwrap_err()
            };
            assert!(
                psql("verify-full").contains("no password supplied"),
                "{}",
                psql("verify-full")
            );
            assert!(psql("disable").contains("no encryption"), "{}", psql("disable"));
            let haproxy = run(
                0,
                &format!(
                    "hathi route --config haproxy --cacert hathi-orders.ca.crt 127.0.0.2:{api}"
                ),
            );
            let haproxy = haproxy.unwrap();
            assert!(
                haproxy.contains("verify required ca-file /") && !haproxy.contains("verify none"),
                "{haproxy}"
            );
            let why = run(0, &format!("hathi route --config haproxy 127.0.0.2:{api}")).unwrap_err();
            assert!(why.contains("--cacert"), "{why}");

            let said =
                run(1, "hathi renew-certificate hathi-orders.yml --days 20 --hosts db.example.org")
                    .unwrap();
            assert!(said.contains("reloading"), "{said}");
            for server in [format!("{api}"), format!("{postgres} -starttls postgres")] {
                let ask = format!(
                    "openssl s_client -CAfile hathi-orders.ca.crt -verify_return_error -verify_hostname db.example.org \
             -connect 127.0.0.2:{server}"
                );
                wait::until("the new certificate is in use", || async { run(0, &ask) })
                    .await
                    .unwrap();
            }
            // On a busy machine a server may answer too late, and the command then says that it has skipped that check.
            let read_all_certificates = || async {
                let said =
                    run(1, "sh -c 'hathi ctl -c hathi-orders.yml doctor --all; true'").unwrap();
                let is_late =
                    |line: &str| line.starts_with("skipped: node-") && line.ends_with("timed out");
                if said.lines().any(is_late) { Err(said) } else { Ok(said) }
            };
            let doctor =
                wait::until("each server answers doctor", read_all_certificates).await.unwrap();
            assert!(
                doctor.contains("in 19 days") && doctor.contains("renew-certificate"),
                "{doctor}"
            );
            // The other nodes lack the new name.
            assert!(doctor.contains("orders.yml --hosts 127.0.0.3,db.example.org"), "{doctor}");
            assert!(
                run(1, "hathi renew-certificate hathi-orders.yml")
                    .unwrap()
                    .contains("db.example.org")
            );
        }
    }
}
