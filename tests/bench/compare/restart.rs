//! New parameters: how soon a reload reaches all members, and what the restarts cost.

use crate::ctl::milliseconds;
use crate::measure::writing;
use crate::table::Table;
use crate::{CONTENDERS, hathi_binary, options};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::process::{Process, alive, signal_pid};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Agent, Cluster, check, sql};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};

/// Pause between two looks at something that is being timed.
const POLL: Duration = Duration::from_millis(1);

/// Measures each contender and prints the medians.
pub async fn compare(rounds: usize) {
    let mut table = Table::new(rounds);
    for who in CONTENDERS {
        eprintln!("{}: bootstrap", who.name);
        let cluster = Cluster::start(options(who, &hathi_binary())).await;
        for round in 0..rounds {
            table.add(who, "reload: in force on all members, s", reload(&cluster, 5 + round).await);
            demand_restart(&cluster, 17 + 2 * round).await;
            let restart =
                async |leader| send(&cluster, leader, "POST", "/restart", json!({})).await;
            table.add(
                who,
                "restart of the primary: without writes, s",
                write_gap(&cluster, restart).await,
            );
            demand_restart(&cluster, 18 + 2 * round).await;
            let ms = match who.agent {
                Agent::Hathi => milliseconds(
                    &cluster,
                    cluster.hathi(),
                    Some("ctl"),
                    "restart hathi-test --rolling --force",
                ),
                Agent::Patroni => milliseconds(
                    &cluster,
                    &patroni_bin("patronictl"),
                    None,
                    "restart hathi-test --force",
                ),
            };
            table.add(who, "restart of three members in turn, s", ms / 1e3);
        }
        set_synchronous(&cluster, true).await;
        for _ in 0..rounds {
            has_synchronous_standbys(&cluster, "1").await;
            let restart =
                async |leader| send(&cluster, leader, "POST", "/restart", json!({})).await;
            table.add(
                who,
                "restart, synchronous mode: without writes, s",
                write_gap(&cluster, restart).await,
            );
        }
        set_synchronous(&cluster, false).await;
        has_synchronous_standbys(&cluster, "0").await;
        send(&cluster, 0, "PATCH", "/config", json!({"pause": true})).await;
        all_show(&cluster, |status| status["pause"] == true).await;
        let mut servers = Vec::new();
        for _ in 0..rounds {
            let restart = async |leader| servers.push(restart_by_hand(&cluster, leader).await);
            table.add(
                who,
                "restart without an agent: without writes, s",
                write_gap(&cluster, restart).await,
            );
        }
        // The cluster stops its servers in a way that leaves no shared memory.
        drop(cluster);
    }
    table.print();
}

async fn send(cluster: &Cluster, node: usize, method: &str, path: &str, body: Value) {
    let answer = cluster.send(node, method, path, body).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
}

async fn set_parameter(cluster: &Cluster, name: &str, value: &str) {
    send(cluster, 0, "PATCH", "/config", json!({"postgresql": {"parameters": {name: value}}}))
        .await;
}

async fn set_synchronous(cluster: &Cluster, is_on: bool) {
    send(cluster, 0, "PATCH", "/config", json!({"synchronous_mode": is_on})).await;
}

async fn has_synchronous_standbys(cluster: &Cluster, count: &str) {
    let leader = cluster.healthy().await;
    let query = format!(
        "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync' HAVING count(*) = {count}"
    );
    cluster.wait("synchronous standbys", || sql::value(cluster.nodes[leader].pg(), &query)).await;
}

async fn all_show(cluster: &Cluster, is_expected: impl Fn(&Value) -> bool) {
    for node in 0..cluster.nodes.len() {
        let probe = || async {
            let status = cluster.get(node, "/patroni").await?.json();
            if is_expected(&status) { Ok(()) } else { Err(status.to_string()) }
        };
        cluster.wait("the change on every member", probe).await;
    }
}

/// Returns the seconds from the request until the last server shows the new value.
async fn reload(cluster: &Cluster, megabytes: usize) -> f64 {
    cluster.healthy().await;
    let mut sessions = Vec::new();
    for node in &cluster.nodes {
        sessions.push(sql::connect(node.pg(), PATIENCE).await.expect("a session"));
    }
    let (value, began) = (format!("{megabytes}MB"), Instant::now());
    set_parameter(cluster, "work_mem", &value).await;
    for session in sessions {
        while session.rows("SHOW work_mem", PATIENCE).await.expect("a value")
            != [[Some(value.clone())]]
        {
            assert!(began.elapsed() < PATIENCE, "{}", cluster.report());
            tokio::time::sleep(POLL).await;
        }
    }
    began.elapsed().as_secs_f64()
}

/// Changes a parameter that needs a restart, and waits until every member knows that.
async fn demand_restart(cluster: &Cluster, hundreds: usize) {
    cluster.healthy().await;
    let (name, value) = ("max_files_per_process", (hundreds * 100).to_string());
    set_parameter(cluster, name, &value).await;
    all_show(cluster, |status| status["pending_restart_reason"][name]["new_value"] == value).await;
}

/// Returns the longest time in seconds without a write, while `restart` works on the leader.
async fn write_gap(cluster: &Cluster, restart: impl AsyncFnOnce(usize)) -> f64 {
    let (leader, writers) = writing(cluster).await;
    let began = Instant::now();
    restart(leader).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let written = writers.stop().await;
    check::longest_gap(&written.accepted, began, written.until).as_secs_f64()
}

/// Restarts a server as fast as PostgreSQL can. `pg_ctl` would add its own pauses of 0.1 s.
async fn restart_by_hand(cluster: &Cluster, node: usize) -> Process {
    let node = &cluster.nodes[node];
    let line =
        std::fs::read_to_string(node.data().join("postmaster.opts")).expect("the command line");
    let words = shell_words::split(&line).expect("words");
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).current_dir(&node.dir);
    sql::query(node.pg(), "CHECKPOINT").await.expect("a checkpoint");
    let (old, began) = (node.postmaster().expect("a postmaster"), Instant::now());
    signal_pid(old, Signal::INT);
    while alive(old) {
        assert!(began.elapsed() < PATIENCE, "{}", cluster.report());
        tokio::time::sleep(POLL).await;
    }
    Process::start(command, &node.log())
}
