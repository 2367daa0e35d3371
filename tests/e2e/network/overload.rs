//! Slow is not stopped: overload moves no leader. Only for `scripts/test --long`; `CHAOS_MINUTES` sets the length.
//!
//! All the time, pgbench asks for ten times what the server can take, and one spread checkpoint follows the other.
//! Each round adds a burden, and under it a short stall of some part of a node.

use crate::network::chaos::number;
use crate::network::network_test::{NetworkTest, options};
use crate::network::on_machines;
use hathi_test_support::fast_failover::metric;
use hathi_test_support::network::{PG_PORT, Traffic};
use hathi_test_support::process::signal_pid;
use hathi_test_support::sql::{self, Session};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::writers::TABLE;
use hathi_test_support::{Cluster, ClusterOptions, Store, check};
use rustix::process::Signal;
use serde_json::json;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::time::sleep;

/// Bytes a second. The checkpoints and the WAL of pgbench want more.
const SLOW_DISK: u64 = 2 << 20;
/// Several times as long as commits may stop for another cause.
const BURDEN_LASTS: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Burden {
    SlowDisk,
    LockQueue,
    NoFreeConnection,
    AllSlowDisks,
    /// The slow disk of the primary, its lock queue and its connection limit.
    Together,
}

#[derive(Clone, Copy, Debug)]
enum Stall {
    Agent,
    Server,
    Disk,
    /// The senders or the receiver of WAL.
    Replication,
    ReplicationPackets,
    Postmaster,
    Checkpointer,
}

// The lengths have no common divisor, so each stall meets each burden.
const BURDENS: [Burden; 5] = {
    use Burden::*;
    [SlowDisk, LockQueue, NoFreeConnection, AllSlowDisks, Together]
};
const STALLS: [Stall; 7] = {
    use Stall::*;
    [Agent, Server, Disk, Replication, ReplicationPackets, Postmaster, Checkpointer]
};

fn pgbench(test: &NetworkTest, words: &str) -> Command {
    let mut command = test.cluster.nodes[test.primary].client("pgbench");
    command.args(words.split(' '));
    command
}

/// Returns what pgbench prints.
async fn run_pgbench(test: &NetworkTest, words: &str) -> String {
    let ended = pgbench(test, words).output().await.expect("pgbench starts");
    assert!(ended.status.success(), "{ended:?}\n{}", test.cluster.report());
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

/// Returns the sessions that keep the burden up.
async fn impose(test: &NetworkTest, burden: Burden) -> Vec<Session> {
    let (primary, mut sessions) = (test.cluster.nodes[test.primary].pg(), Vec::new());
    if matches!(burden, Burden::LockQueue | Burden::Together) {
        // The sessions of the round before end a moment after their clients.
        let session = test.cluster.wait("a session", || sql::connect(primary, PATIENCE)).await;
        let lock = format!("BEGIN; LOCK {TABLE}, pgbench_accounts");
        session.rows(&lock, PATIENCE).await.expect("the locks");
        sessions.push(session);
    }
    if matches!(burden, Burden::NoFreeConnection | Burden::Together) {
        // As the superuser, so that the reserved connections are taken too.
        let refusal = loop {
            match sql::connect(primary, PATIENCE).await {
                Ok(session) => sessions.push(session),
                Err(why) => break why,
            }
        };
        assert!(refusal.contains("too many clients"), "{refusal}\n{}", test.cluster.report());
    }
    for (node, disk) in test.cluster.disks.iter().enumerate() {
        let is_chosen =
            node == test.primary && matches!(burden, Burden::SlowDisk | Burden::Together);
        if is_chosen || burden == Burden::AllSlowDisks {
            disk.throttle(SLOW_DISK);
        }
    }
    sessions
}

/// Returns how long the stall took.
async fn stall(test: &NetworkTest, node: usize, what: Stall) -> Duration {
    let (member, disk) = (&test.cluster.nodes[node], &test.cluster.disks[node]);
    let processes = match what {
        Stall::Agent => Vec::from_iter(member.agent_pid()),
        Stall::Server => member.server_processes(&[""]),
        Stall::Replication => member.server_processes(&["walsender", "walreceiver"]),
        Stall::Postmaster => Vec::from_iter(member.postmaster()),
        Stall::Checkpointer => member.server_processes(&["checkpointer"]),
        Stall::Disk | Stall::ReplicationPackets => Vec::new(),
    };
    let set = |begins: bool| match what {
        Stall::Disk => disk.set_frozen(begins),
        Stall::ReplicationPackets if begins => {
            test.network.cut(&test.network.isolation(node, Traffic::Port(PG_PORT)));
        }
        Stall::ReplicationPackets => test.network.heal_all(),
        _ => {
            assert!(!processes.is_empty(), "{what:?} of {node}\n{}", test.cluster.report());
            let signal = if begins { Signal::STOP } else { Signal::CONT };
            processes.iter().for_each(|pid| signal_pid(*pid, signal));
        }
    };
    // TCP sends again after 1.4 and 3 seconds, so a longer loss of packets would be a stall of three seconds.
    let lasts = if matches!(what, Stall::ReplicationPackets) { 1000 } else { 1950 };
    if matches!(what, Stall::Disk) {
        // A freeze first writes all that is dirty, which takes a slow disk much longer than the stall.
        disk.throttle(0);
    }
    let began = Instant::now();
    set(true);
    sleep(Duration::from_millis(lasts).saturating_sub(began.elapsed())).await;
    set(false);
    began.elapsed()
}

/// Checks that the same server confirms rows on the same timeline, and that no member has revoked its lock.
async fn assert_unmoved(test: &NetworkTest, timeline: u32, postmaster: Option<u32>) {
    let cluster = &test.cluster;
    let row = test.writers.accepts_after(Instant::now()).await;
    let now = row.map(|row| (row.node, row.timeline, cluster.nodes[row.node].postmaster()));
    assert_eq!(now, Ok((test.primary, timeline, postmaster)), "{}", cluster.report());
    for node in 0..cluster.nodes.len() {
        let revoked = metric(cluster, node, "hathi_fast_failover_events_total", "\"revoked\"");
        assert_eq!(revoked.await, Ok(0.0), "{}", cluster.report());
    }
}

#[test]
fn overload_moves_nothing() {
    const LOAD: &str = "-n -c 40 -b tpcb-like -b simple-update@9";
    let lasts = Duration::from_secs(60 * number("CHAOS_MINUTES").unwrap_or(5));
    on_machines(3, |network| async move {
        let dcs = json!({"postgresql": {"parameters": {"checkpoint_timeout": "30s"}}});
        let local = json!({"postgresql": {"parameters": {"shared_buffers": "64MB"}}});
        let options = ClusterOptions { dcs, local, ..options(&network, Store::Raft) };
        let mut cluster = Cluster::prepare(options).await;
        cluster.mount_disks();
        (0..3).for_each(|node| cluster.start_agent(node));
        let test = NetworkTest::of(network, cluster).await;
        let timeline = test.writers.last().expect("a row").timeline;
        let postmaster = test.cluster.nodes[test.primary].postmaster();

        run_pgbench(&test, "-i -I dtGvp").await;
        test.execute(test.primary, "CHECKPOINT").await;
        let said = run_pgbench(&test, &format!("{LOAD} -T 10")).await;
        let rate = said.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        let rate: f64 = rate.and_then(|rate| rate.parse().ok()).expect(&said);
        println!("the server takes {rate:.0} transactions a second");
        let mut load = pgbench(&test, &format!("{LOAD} -T 999999 -R {}", 10.0 * rate));
        let mut load =
            load.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn().expect("pgbench");
        let clients = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgbench' HAVING count(*) = 40";
        let primary = test.cluster.nodes[test.primary].pg();
        test.cluster.wait("all clients of pgbench", || sql::value(primary, clients)).await;

        let start = Instant::now();
        for round in (0_usize..).take_while(|_| start.elapsed() < lasts) {
            let (burden, what) = (BURDENS[round % BURDENS.len()], STALLS[round % STALLS.len()]);
            let node = [test.primary, test.primary, test.replica()][round % 3];
            let (began, name) = (Instant::now(), &test.cluster.nodes[node].name);
            let time = chrono::Local::now().format("%T%.3f");
            println!("{time} round {round}: {burden:?}, and a stall of {what:?} on {name}");
            let sessions = impose(&test, burden).await;
            sleep(BURDEN_LASTS / 2).await;
            let stalled = stall(&test, node, what).await;
            sleep(BURDEN_LASTS / 2).await;
            test.cluster.disks.iter().for_each(|disk| disk.throttle(0));
            drop(sessions);
            let gap =
                test.writers.with_rows(|rows| check::longest_gap(rows, began, Instant::now()));
            println!("  stalled for {stalled:.2?}; no row for {gap:.2?}");
            assert_unmoved(&test, timeline, postmaster).await;
            assert!(
                matches!(load.try_wait(), Ok(None)),
                "pgbench ended\n{}",
                test.cluster.report()
            );
            // A cluster that is not armed would pass without a proof.
            assert_eq!(test.ready().await, test.primary, "{}", test.cluster.report());
        }
        load.kill().await.expect("pgbench ends");
        test.end(&[]).await;
    });
}
