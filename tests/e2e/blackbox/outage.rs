//! DCS outages: no member may lead without the DCS, and the cluster recovers with it.

use super::{ETCD, TTL, cluster, keeps_every_row, options, start_writers, writes};
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Cluster, Store, Writers, check, sql, wait};
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// All servers of the DCS freeze. With raft the other two agents do, so that the primary's own has no
/// majority left. The primary stops accepting writes before another member could get the lease.
pub async fn dcs_out_of_reach(store: Store) {
    let cluster = cluster(store).await;
    let (leader, writers) = start_writers(&cluster).await;

    let cut = Instant::now();
    freeze(&cluster, leader, true);
    gives_up(&cluster, leader, &writers, cut).await;
    let answer = cluster.get(leader, "/primary").await.expect("the agent answers without a store");
    assert_eq!(answer.status, 503, "{}", answer.body);

    freeze(&cluster, leader, false);
    serves_again(&cluster, writers).await;
}

/// Checks that the primary, whose last renewal was before `cut`, stops accepting writes before another member
/// could get the lease.
pub async fn gives_up(cluster: &Cluster, leader: usize, writers: &Writers, cut: Instant) {
    cluster
        .wait("the primary gives up", || async {
            let server = cluster.nodes[leader].pg();
            match sql::value(server, "SELECT pg_is_in_recovery()").await.as_deref() {
                Ok("t") => Ok(()),
                // One that has heard no standby either has stopped its server, which it starts only with the store.
                Err(_)
                    if cluster.store() == Store::Raft
                        && cluster.nodes[leader].postmaster().is_none() =>
                {
                    Ok(())
                }
                other => Err(format!("pg_is_in_recovery: {other:?}")),
            }
        })
        .await;
    // The acknowledgement may reach a slow client later.
    let last = writers.last().expect("an accepted write");
    let held = last.sent.saturating_duration_since(cut);
    assert!(held <= TTL, "writes were accepted for {held:?} without the store");
}

/// Checks that the whole cluster serves again, with every row that it acknowledged.
pub async fn serves_again(cluster: &Cluster, writers: Writers) {
    writes(cluster, &writers).await;
    cluster.healthy().await;
    keeps_every_row(cluster, writers).await;
}

fn freeze(cluster: &Cluster, leader: usize, on: bool) {
    match cluster.store() {
        Store::Raft => {
            let signal = if on { Signal::STOP } else { Signal::CONT };
            for other in (0..cluster.nodes.len()).filter(|i| *i != leader) {
                cluster.signal_agent(other, signal);
            }
        }
        _ if on => cluster.pause_store(),
        _ => cluster.resume_store(),
    }
}

/// etcd is full: leases are kept alive, and nothing is written. The primary keeps the leader lock for as long
/// as that lasts, well beyond the lease, although its other records fail. They are written afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_full_dcs_costs_no_primary() {
    let cluster = cluster(ETCD).await;
    let (leader, writers) = start_writers(&cluster).await;
    let etcd = cluster.etcd.as_ref().expect("its etcd");
    let status = || etcd.value(&format!("/service/{SCOPE}/status")).expect("written by the leader");
    let postmasters: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();
    etcd.full(true).await;
    let full = Instant::now();
    let before = status();
    let long_after = full + TTL + Duration::from_secs(10);
    let late = writers.accepts_after(long_after).await;
    let late = late.unwrap_or_else(|e| panic!("{e}\n{}", cluster.report()));
    assert_eq!(late.node, leader, "{}", cluster.report());
    assert_eq!(status(), before, "it was not full");
    assert_eq!(cluster.leader().await, Ok(leader), "{}", cluster.report());
    etcd.full(false).await;
    cluster
        .wait("the status is written again", || async {
            let now = status();
            if now == before { Err(now) } else { Ok(()) }
        })
        .await;
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    let after: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();
    assert_eq!(postmasters, after, "no PostgreSQL was restarted\n{}", cluster.report());
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, full);
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// The DCS is down when an agent starts beside a running PostgreSQL. One line lists what was tried, and the
/// agent retries. PostgreSQL is not touched until the DCS is back, nor after.
pub async fn dcs_down_at_start(store: Store) {
    let mut options = options(store);
    options.nodes = 2;
    let mut cluster = Cluster::start(options).await;
    let replica = 1 - cluster.leader().await.expect("the leader of a healthy cluster");
    let postmaster = cluster.nodes[replica].postmaster();
    assert!(postmaster.is_some(), "{}", cluster.report());
    cluster.kill_agent(replica);
    cluster.kill_store();
    let log = cluster.nodes[replica].log();
    let before = std::fs::read_to_string(&log).expect("the agent's log").len();
    cluster.start_agent(replica);
    let waits = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let new = text.get(before..).unwrap_or_default();
        let lines = new.lines().filter(|line| line.contains("waiting for the store"));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    cluster
        .wait("it says what it waits for", || async {
            if waits().is_empty() { Err("nothing yet".to_owned()) } else { Ok(()) }
        })
        .await;
    // Longer than the interval between two attempts.
    let untouched = wait::holds("PostgreSQL runs on", Duration::from_secs(18), || async {
        let now = cluster.nodes[replica].postmaster();
        if now == postmaster { Ok(()) } else { Err(format!("{now:?}, not {postmaster:?}")) }
    });
    untouched.await.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    assert!(cluster.agent_running(replica), "it gave up\n{}", cluster.report());
    let said = waits();
    assert_eq!(said.len(), 1, "one line, not {said:#?}");
    assert!(said[0].contains("127.0.0.1:"), "it does not say what it tried: {}", said[0]);
    cluster.restart_store().await;
    cluster.healthy().await;
    assert_eq!(cluster.nodes[replica].postmaster(), postmaster, "{}", cluster.report());
}
