//! Executes the repairs of docs/problems.md: each test causes the fault, runs the `sh` blocks of the page as they are
//! written, and checks the result. A block that no test ran is a failure.
//!
//! Each cluster has three machines, which run the files of `hathi init`: with TLS, quorum commit and fast failover.

use super::book::Runbook;
use super::options;
use super::problems::{SmallDisk, shows};
use crate::network::network_test::NetworkTest;
use crate::network::on_machines;
use crate::shared::{Expected, steps};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::network::{PG_PORT, REST_PORT, Traffic, pair};
use hathi_test_support::{Cluster, ClusterOptions, Network, Store, osuser, sql, yaml};
use serde_json::{Value, json};
use std::process::{Command, Stdio};
use std::sync::Arc;

const SLOT: &str = "forgotten";
/// The only section on an unreachable store that is about the embedded one.
const DAMAGED_STORE: &str = "If files of the embedded store are damaged";

/// Returns the parts of a page, each of which begins with a heading of the second level.
fn parts(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(crate::checkout().join("docs").join(page)).expect(page);
    text.split("\n## ").map(|part| format!("## {part}")).collect()
}

fn title(part: &str) -> &str {
    part.lines().next().unwrap_or_default().trim_start_matches(['#', ' '])
}

impl Runbook {
    /// Opens one part of a page whose other parts have tests of their own.
    pub(super) fn part(page: &str, heading: &str) -> Self {
        Self::parse(parts(page).iter().find(|part| title(part) == heading).expect(heading))
    }

    /// Runs the commands of a section once, on node `i`.
    async fn run(&mut self, cluster: &mut Cluster, i: usize, heading: &str) {
        for block in self.blocks(heading) {
            let mut output = String::new();
            for line in &block.commands {
                let verb = line.strip_prefix("sudo ").unwrap_or(line).strip_prefix("systemctl ");
                match verb.and_then(|rest| rest.rsplit_once(' ')).map(|(verb, _unit)| verb) {
                    Some("start" | "--no-block start") => cluster.start_agent(i),
                    Some("stop") => drop(cluster.stop_agent(i).await),
                    _ => {
                        assert_eq!(verb, None, "the test has no systemd");
                        let result = execute(cluster, i, line).await;
                        output +=
                            &result.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
                    }
                }
            }
            block.check(&output).unwrap_or_else(|why| panic!("{why}"));
        }
    }

    /// Repeats the commands of a section that only reads, until their output has these words and is what the page shows.
    async fn observe(&mut self, cluster: &Cluster, i: usize, heading: &str, words: &str) {
        let blocks = self.blocks(heading);
        let probe = || async {
            let mut all = String::new();
            for block in &blocks {
                let mut output = String::new();
                for line in &block.commands {
                    output += &execute(cluster, i, line).await?;
                }
                block.check(&output)?;
                all += &output;
            }
            if all.contains(words) { Ok(()) } else { Err(all) }
        };
        cluster.wait(&format!("{words:?} in {heading:?}"), probe).await;
    }
}

/// Runs one command on the machine of node `i`, with its variables. Its exit code must be 0, or one that its comment names.
async fn execute(cluster: &Cluster, i: usize, line: &str) -> Result<String, String> {
    let node = &cluster.nodes[i];
    let programs = cluster.hathi().parent().expect("a directory").display();
    let here = line.replace("/etc/hathi/main.yml", &node.yaml().display().to_string());
    let mut command = Command::new("bash");
    osuser::as_server(&mut command)
        .args(["-euo", "pipefail", "-c", &here])
        .current_dir(&node.dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .env_clear()
        .envs([("LANG", "C.UTF-8"), ("CLUSTER", yaml::SCOPE), ("SLOT", SLOT)])
        .envs([("PGUSER", sql::SUPERUSER), ("PGPASSWORD", sql::SUPERUSER_PASSWORD)])
        .envs([("HOME", &node.dir), ("PGHOST", &node.dir), ("PGDATA", &node.data())])
        .env("PGPORT", node.pg_port.to_string())
        .env("PATH", format!("{programs}:{}:/usr/bin:/bin", yaml::bin_dir()))
        .env("HATHI_TEST_DIR", cluster.dir())
        .env("MEMBER", &node.name)
        .env("PATRONICTL_CONFIG_FILE", node.yaml())
        .env("PATRONICTL_TIME_LIMIT", "120")
        .env("API", format!("https://{}", node.rest()))
        .env("CURL_CA_BUNDLE", node.authority().expect("a file from `hathi init`"))
        .env("RAFT_DIR", node.store_data());
    let child = cluster.machine(i).spawn(&mut command).expect("bash starts");
    let output = tokio::task::spawn_blocking(move || child.wait_with_output()).await;
    let output = output.expect("the waiting thread").expect("bash ends");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("{}$ {line}\n{text}", node.name);
    let expected = line.split_once("# exit code ").map_or("0", |(_, codes)| codes);
    let mut expected = expected.split([' ', ',']).filter_map(|code| code.parse().ok());
    if expected.any(|code| output.status.code() == Some(code)) {
        Ok(text)
    } else {
        Err(format!("{line}: {}\n{text}", output.status))
    }
}

async fn prepare(cluster: &Cluster, i: usize, line: &str) {
    execute(cluster, i, line).await.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
}

async fn write(cluster: &Cluster, i: usize, statement: &str) {
    sql::query(cluster.nodes[i].pg(), statement).await.expect(statement);
}

/// Writes the files of `hathi init`, with these changes to the dynamic configuration, and starts no agent yet.
async fn initialize(network: &Arc<Network>, store: Store, dcs: Value) -> Cluster {
    Cluster::prepare(ClusterOptions { dcs, ..options(store).initialized_on(network) }).await
}

/// Starts the agents, writes a row that must survive, and makes the first node the leader.
async fn start(cluster: &mut Cluster) {
    (0..cluster.nodes.len()).for_each(|i| cluster.start_agent(i));
    let leader = cluster.healthy().await;
    write(cluster, leader, "CREATE TABLE kept AS SELECT 7").await;
    if whole(cluster).await != 0 {
        prepare(cluster, 0, "hathi ctl switchover --force --candidate node1").await;
        assert_eq!(whole(cluster).await, 0);
    }
}

async fn started(network: &Arc<Network>, store: Store, dcs: Value) -> Cluster {
    let mut cluster = initialize(network, store, dcs).await;
    start(&mut cluster).await;
    cluster
}

/// Waits until all members work and have the row, and until fast failover is armed. Returns the leader.
async fn whole(cluster: &Cluster) -> usize {
    for i in 0..cluster.nodes.len() {
        shows(cluster, i, "TABLE kept", "7").await;
    }
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await
}

async fn wait_for_text(cluster: &Cluster, i: usize, path: &str, text: &str) {
    let probe = || async {
        let body = cluster.get(i, path).await?.body;
        if body.contains(text) { Ok(()) } else { Err(body) }
    };
    cluster.wait(&format!("{text} in {path}"), probe).await;
}

/// Kills the primary while its standbys reach each other only in the store, so that each has no vote but its own. Returns
/// when the leader lock has expired.
async fn lose_the_votes(cluster: &mut Cluster, network: &Network, primary: usize) {
    for port in [PG_PORT, REST_PORT] {
        network.cut(&pair((primary + 1) % 3, (primary + 2) % 3, Traffic::Port(port)));
    }
    cluster.kill_node(primary);
    let cluster = &*cluster;
    let probe = || execute(cluster, primary, "hathi ctl list -f tsv | (! grep Leader)");
    cluster.wait("a free leader lock", probe).await;
}

#[test]
fn no_leader() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "No leader");
        let mut cluster = started(&network, Store::Raft, json!({})).await;

        prepare(&cluster, 0, "hathi ctl pause --wait; pg_ctl stop").await;
        book.observe(&cluster, 1, "No leader", "Maintenance mode: on").await;
        book.run(&mut cluster, 1, "End the pause").await;
        let old = whole(&cluster).await;

        // Only the machine of the dead primary reaches both standbys.
        lose_the_votes(&mut cluster, &network, old).await;
        book.observe(&cluster, old, "No leader", "1 of 2 votes: the last commits may be").await;
        book.run(&mut cluster, old, "Bring the former primary back").await;
        network.heal_all();
        let old = whole(&cluster).await;

        lose_the_votes(&mut cluster, &network, old).await;
        let standby = (old + 1) % 3;
        book.run(&mut cluster, standby, "Promote a standby").await;
        shows(&cluster, standby, "SELECT pg_is_in_recovery() FROM kept", "f").await;
    });
}

#[test]
fn two_timelines() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "Two timelines");
        let mut cluster = started(&network, Store::Raft, json!({})).await;
        prepare(&cluster, 1, "hathi ctl pause --wait; pg_ctl promote").await;
        shows(&cluster, 1, "SELECT pg_is_in_recovery()", "f").await;
        write(
            &cluster,
            1,
            "SET synchronous_commit = local; CREATE TABLE lost AS SELECT 'a lost row'",
        )
        .await;
        write(&cluster, 0, "CREATE TABLE later AS SELECT 8").await;

        book.observe(&cluster, 1, "Two timelines", "\n f\n").await;
        book.run(&mut cluster, 1, "Save its data").await;
        book.run(&mut cluster, 1, "Let it follow the leader").await;
        assert_eq!(whole(&cluster).await, 0);
        shows(&cluster, 1, "SELECT to_regclass('lost') IS NULL FROM later", "t").await;
        book.run(&mut cluster, 1, "Get the lost rows").await;
        let dump = std::fs::read_to_string(
            cluster.nodes[1].data().with_extension("saved").join("dump.sql"),
        );
        assert!(dump.expect("the dump").contains("a lost row"));
    });
}

#[test]
fn a_full_disk() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "A full disk");
        let mut cluster =
            initialize(&network, Store::Raft, json!({"slots": {SLOT: {"type": "physical"}}})).await;
        let disk = SmallDisk::under(&cluster, 0);
        start(&mut cluster).await;
        write(&cluster, 0, "CHECKPOINT").await;
        disk.fill();
        book.observe(&cluster, 0, "A full disk", "0 MB left").await;
        disk.free();

        book.observe(&cluster, 0, "Find what holds the WAL", SLOT).await;
        book.run(&mut cluster, 0, "Remove a slot").await;
        let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
        shows(&cluster, 0, &slots, "0").await;
        book.run(&mut cluster, 0, "Free the WAL, and set a limit").await;
        shows(&cluster, 0, "SHOW max_slot_wal_keep_size", "20GB").await;
        let leader = whole(&cluster).await;
        book.run(&mut cluster, 0, "Move the primary away").await;
        assert_ne!(whole(&cluster).await, leader);
    });
}

#[test]
fn a_lost_dcs() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "The store is unreachable");
        let mut cluster = started(&network, Store::Etcd { members: 1 }, json!({})).await;
        // A value that no file has.
        prepare(&cluster, 0, "hathi ctl edit-config --force -p work_mem=7MB").await;
        for i in 0..3 {
            shows(&cluster, i, "SHOW work_mem", "7MB").await;
        }
        cluster.kill_store();
        shows(&cluster, 0, "SELECT pg_is_in_recovery()", "t").await;
        book.observe(&cluster, 0, "The store is unreachable", "dcs_last_seen").await;
        book.observe(&cluster, 0, "The store is unreachable", "node2 (standby), node3 (standby).")
            .await;
        cluster.restart_store().await;
        book.run(&mut cluster, 0, "Bring the store back").await;
        let leader = whole(&cluster).await;

        cluster.kill_store();
        let etcd = cluster.etcd.as_ref().expect("etcd").dir();
        let entries = std::fs::read_dir(etcd).expect("etcd's files").flatten();
        let removed =
            entries.filter(|it| std::fs::remove_dir_all(it.path().join("member")).is_ok());
        assert_eq!(removed.count(), 1);
        cluster.restart_store().await;
        for i in (0..3).map(|n| (leader + n) % 3) {
            book.run(&mut cluster, i, "If the store has lost its data").await;
        }
        let leader = whole(&cluster).await;
        wait_for_text(&cluster, leader, "/config", "7MB").await;

        book.run(&mut cluster, 0, "Keep the primary the next time").await;
        wait_for_text(&cluster, leader, "/failsafe", "node2").await;
        // `a_damaged_store` runs these.
        book.blocks(DAMAGED_STORE);
    });
}

async fn a_damaged_store(test: &mut NetworkTest) -> Expected {
    let page = parts("problems.md").join("\n");
    let section = page.split("\n#").find(|section| title(section) == DAMAGED_STORE);
    let mut book = Runbook::parse(&format!("#{}", section.expect(DAMAGED_STORE)));
    let standby = test.replica();
    book.run(&mut test.cluster, standby, DAMAGED_STORE).await;
    let damaged = test.cluster.nodes[standby].store_data().with_added_extension("damaged");
    std::fs::remove_dir_all(damaged).expect("the former files");
    Expected::CALM
}

/// The survivor is one standby of a quorum, and the former primary returns with its old store.
#[test]
fn a_lost_majority() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "A lost majority");
        let mut cluster = started(&network, Store::Raft, json!({})).await;
        // The survivor loses both at the same moment. Otherwise the cluster could react to the first loss.
        network.cut(&network.isolation(2, Traffic::All));
        cluster.kill_node(1);
        cluster.kill_node(0);
        network.heal_all();
        // The time limit is beyond that of this test.
        for (command, expected) in [("list", 1), ("health", 3)] {
            let (code, said) = cluster.run_ctl(2, &format!("{command} --time-limit 3600")).await;
            assert!(code == expected && said.contains("hathi ctl dcs recover"), "{said}");
            assert!(
                said.contains("Answering: node3 (standby). No answer: node1, node2."),
                "{said}"
            );
        }
        book.observe(&cluster, 2, "A lost majority", "1 of 3 voters answer").await;
        let (code, said) = cluster.run_ctl(2, "dcs recover").await;
        assert!(
            code == 1 && said.contains("This may be lost") && said.contains("| node1"),
            "{said}"
        );
        // A command that dies has done all or nothing.
        cluster.start_ctl(2, "dcs recover --force").kill();
        let (code, said) = cluster.run_ctl(2, "dcs recover --force").await;
        assert!(code == 0 && said.contains("No member will be elected"), "{said}");
        assert!(said.contains("`hathi ctl failover --candidate node3`"), "{said}");
        let (code, said) = cluster.run_ctl(2, "dcs recover").await;
        assert!(code == 1 && said.contains("will be lost. Promote node3?"), "{said}");
        book.run(&mut cluster, 2, "Go on with one member").await;
        assert!(cluster.run_ctl(2, "dcs recover").await.1.contains("a store of one already"));
        shows(&cluster, 2, "SELECT pg_is_in_recovery()", "f").await;
        shows(&cluster, 2, "SHOW synchronous_standby_names", "").await;
        write(&cluster, 2, "CREATE TABLE later AS SELECT 8").await;

        // Together they are a majority of the old store.
        (0..2).for_each(|i| cluster.start_agent(i));
        for i in 0..2 {
            assert!(!cluster.await_end(i).await.success());
            cluster.logged(i, "by `hathi ctl dcs recover` on node3").await;
            assert_eq!(cluster.nodes[i].postmaster(), None);
        }
        for i in 0..2 {
            book.run(&mut cluster, i, "Bring an old member back").await;
            shows(&cluster, i, "TABLE later", "8").await;
        }
        assert_eq!(whole(&cluster).await, 2);
    });
}

async fn a_lagging_standby(test: &mut NetworkTest) -> Expected {
    let (primary, standby, cluster) = (test.primary, test.replica(), &mut test.cluster);
    let mut book = Runbook::part("problems.md", "A lagging standby");
    let mut index = Runbook::part("problems.md", "Find out what is wrong");
    index.observe(cluster, standby, "Find out what is wrong", "streaming").await;

    write(cluster, standby, "SELECT pg_wal_replay_pause()").await;
    write(cluster, primary, "CREATE TABLE later AS SELECT 8").await;
    book.observe(cluster, standby, "A lagging standby", "RecoveryPause").await;
    book.run(cluster, standby, "Continue the replay").await;
    shows(cluster, standby, "TABLE later", "8").await;
    book.run(cluster, standby, "End long queries").await;
    Expected::CALM
}

#[test]
fn a_wrong_configuration() {
    on_machines(3, |network| async move {
        let mut book = Runbook::part("problems.md", "A wrong configuration");
        let mut cluster = started(
            &network,
            Store::Raft,
            json!({"postgresql": {"parameters": {"work_mem": "64kB"}}}),
        )
        .await;
        let file = cluster.nodes[0].yaml();
        let right = std::fs::read_to_string(&file).expect("the node's file");
        cluster.change_file(0, |file| file["restapi"]["listen"] = json!("no address"));
        cluster.logged(0, "restapi.listen").await;
        book.observe(&cluster, 0, "A wrong configuration", "node.yml:2: restapi.listen").await;

        let changed =
            right.replace("\"shared_buffers\"", "\"temp_buffers\": \"9MB\", \"shared_buffers\"");
        std::fs::write(&file, changed).expect("the node's file");
        book.run(&mut cluster, 0, "Reload the file").await;
        shows(&cluster, 0, "SHOW temp_buffers", "9MB").await;

        book.observe(&cluster, 0, "Find where a value comes from", "parameters.work_mem").await;
        book.run(&mut cluster, 0, "Correct the dynamic configuration").await;
        book.run(&mut cluster, 0, "Restart the servers").await;
        for i in 0..3 {
            shows(&cluster, i, "SHOW work_mem", "4MB").await;
            shows(&cluster, i, "SHOW max_connections", "200").await;
        }
    });
}

steps! {
    quick: a_lagging_standby;
    full: a_damaged_store;
}
