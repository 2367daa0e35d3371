//! Failures without an operator. They cost no acknowledged row, but for the last moment of an asynchronous primary.

use super::planned::takes_over;
use super::{
    ETCD, cluster, configure, impatient_cluster, keeps_every_row, options, ready, start_writers,
    writes,
};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::check::Loss;
use hathi_test_support::{Cluster, Store, Writers, check, stall};
use serde_json::json;
use std::time::{Duration, Instant};

/// Kills the primary's postmaster, as `kill -9` does: the primary starts again in place, and no row is lost.
async fn postmaster_of_the_primary_killed(test: &mut NetworkTest) -> Expected {
    // Otherwise a standby takes over unless the recovery is very quick.
    configure(&test.cluster, json!({"fast_failover": "off"})).await;
    let (leader, before) = (test.primary, test.cluster.nodes[test.primary].postmaster());
    test.cluster.kill_postmaster(leader);
    has_another_postmaster(&test.cluster, leader, before).await;
    takes_over(test, leader).await;
    Expected::INTERRUPTION
}

pub async fn has_another_postmaster(cluster: &Cluster, node: usize, before: Option<u32>) {
    let probe = || async {
        match cluster.nodes[node].postmaster() {
            Some(pid) if Some(pid) != before => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    cluster.wait("another postmaster", probe).await;
}

/// The same with primary_start_timeout 0: another member takes over, and the old primary follows it.
pub async fn postmaster_killed_with_failover_at_once(store: Store) {
    let cluster = impatient_cluster(store).await;
    let (old, writers) = start_writers(&cluster).await;
    replace_crashed_primary(&cluster, &writers, old).await;
    keeps_every_row(&cluster, writers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_asynchronous_postmaster_killed_with_failover_at_once() {
    let mut options = options(Store::Raft).with_patronis_defaults();
    options.dcs = json!({"primary_start_timeout": 0});
    let cluster = Cluster::start(options).await;
    let (old, writers) = start_writers(&cluster).await;
    let loss = Loss::just_before(Instant::now());
    replace_crashed_primary(&cluster, &writers, old).await;
    check::verify(&cluster, &writers.stop().await, &[loss]).await;
    check::same_rows_everywhere(&cluster).await;
}

async fn replace_crashed_primary(cluster: &Cluster, writers: &Writers, old: usize) {
    cluster.kill_postmaster(old);
    let new = cluster.another_leader(old).await;
    assert_eq!(writes(cluster, writers).await, new, "{}", cluster.report());
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
}

/// Agent, guard and PostgreSQL of the primary die together, while their kernel still refuses connections. Another member
/// takes over, and the old one joins it when it is started again.
async fn node_of_the_primary_killed(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    test.cluster.kill_node(old);
    let (new, _) = test.another_writes(old, Instant::now()).await;
    test.cluster.restart_members();
    test.cluster.start_agent(old);
    test.led_by(new).await;
    Expected::NEW_LEADER
}

/// An asynchronous cluster waits for the end of the lease. With a ttl of 6 s, on which our members agree, clients wait for
/// seconds, not for half a minute.
pub async fn node_of_the_primary_killed_with_a_short_lease(store: Store) {
    let mut options = options(store).with_patronis_defaults();
    options.dcs = json!({"ttl": 6, "loop_wait": 1, "retry_timeout": 2});
    let cluster = Cluster::start(options).await;
    let (old, writers) = start_writers(&cluster).await;
    killed_and_back(cluster, writers, old, 6, |at| Some(Loss::just_before(at))).await;
}

/// Kills the node while a lease of `ttl` seconds is in force: another one is promoted, and the dead one joins it later.
/// `loss` tells what a failover at some moment may cost.
///
/// The conformance suite proves that a store frees the lock after the ttl in force.
async fn killed_and_back(
    mut cluster: Cluster,
    writers: Writers,
    old: usize,
    ttl: u32,
    loss: fn(Instant) -> Option<Loss>,
) {
    cluster
        .wait("the short lease is in force", || async {
            let metrics = cluster.get(old, "/metrics").await?.body;
            let line = metrics.lines().find(|line| line.starts_with("hathi_ttl_seconds{"));
            let is_short = line.is_some_and(|line| line.ends_with(&format!(" {ttl}")));
            if is_short { Ok(()) } else { Err(format!("{line:?}")) }
        })
        .await;
    let killed = Instant::now();
    cluster.kill_node(old);
    let again = writers.accepts_after(Instant::now()).await;
    let again = again.unwrap_or_else(|e| panic!("{e}\n{}", cluster.report()));
    assert_ne!(again.node, old, "{}", cluster.report());
    println!("writes again {:?} after the kill", killed.elapsed());
    cluster.start_agent(old);
    cluster.healthy().await;
    let written = writers.stop().await;
    let mut losses = Vec::from_iter(loss(killed));
    // A machine that stands still costs another member so short a lease, too, while the dead node comes back.
    for lost in check::failovers(&written.accepted).into_iter().filter(|at| *at > again.acked) {
        let is_machines_fault = !stall::allowance(killed, Instant::now()).is_zero();
        assert!(is_machines_fault, "a lease was lost\n{}", cluster.report());
        losses.extend(loss(lost));
    }
    check::verify(&cluster, &written, &losses).await;
    check::same_rows_everywhere(&cluster).await;
}

/// A former primary is being rewound when the new primary dies. It holds half of each, so it must not start with
/// that, and copies the third member, although no option permits to remove its data. A relation of the source
/// cannot be read, so that pg_rewind always ends after its first changes, on a machine of any speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn source_of_a_rewind_lost() {
    let mut cluster = cluster(ETCD).await;
    let (old, writers) = start_writers(&cluster).await;
    cluster.kill_node(old);
    let source = cluster.another_leader(old).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let relation = cluster.nodes[source].data().join("base/1/999999");
    std::fs::write(&relation, [0; 8192]).unwrap();
    std::fs::set_permissions(&relation, std::os::unix::fs::PermissionsExt::from_mode(0o000))
        .unwrap();
    cluster.start_agent(old);
    cluster.logged(old, "pg_rewind: need to copy").await;
    cluster.kill_node(source);
    std::fs::remove_file(relation).unwrap();
    let last = cluster
        .wait("a third leader", || async {
            match cluster.leader().await? {
                early if early == source => Err("it is dead".to_owned()),
                last => Ok(last),
            }
        })
        .await;
    assert_ne!(last, old, "it has no data of its own\n{}", cluster.report());
    let why = format!("a rewind to {} did not finish", cluster.nodes[source].name);
    cluster.logged(old, &why).await;
    cluster.start_agent(source);
    assert_eq!(cluster.healthy().await, last, "{}", cluster.report());
    keeps_every_row(&cluster, writers).await;
}

/// Tests the shortest lease that the DCS supports: writes continue for as long as ten leases while nothing is
/// wrong, and the death of the primary's node costs little more than the lease and a promotion.
pub async fn the_shortest_lease_is_kept(store: Store, mut ttl: u32) {
    let mut options = options(store);
    // The end of the lease is to decide.
    options.dcs = json!({"fast_failover": "off"});
    let cluster = Cluster::start(options).await;
    let (mut old, writers) = start_writers(&cluster).await;
    loop {
        let timing = json!({"ttl": ttl, "loop_wait": 1, "retry_timeout": 1.max((ttl - 1) / 2)});
        let answer = cluster.send(old, "PATCH", "/config", timing).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        let quiet = Instant::now();
        let ten_leases = Duration::from_secs(u64::from(10 * ttl));
        let last = writers.accepts_after(quiet + ten_leases).await;
        let last = last.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
        if last.node == old {
            break;
        }
        // A member of a machine that stands still for a second loses such a lease rightly. A longer one is tried.
        let is_machines_fault = !stall::allowance(quiet, Instant::now()).is_zero();
        let report = || format!("a lease of {ttl} s was lost\n{}", cluster.report());
        assert!(is_machines_fault && ttl < 24, "{}", report());
        ttl *= 2;
        old = ready(&cluster).await;
    }
    killed_and_back(cluster, writers, old, ttl, |_| None).await;
}

/// Kills the postmaster of a replica: it streams again, and clients of the primary notice nothing.
async fn postmaster_of_a_replica_killed(test: &mut NetworkTest) -> Expected {
    let before = test.cluster.nodes[test.replica()].postmaster();
    test.cluster.kill_postmaster(test.replica());
    has_another_postmaster(&test.cluster, test.replica(), before).await;
    Expected::CALM
}

steps! {
    quick: postmaster_of_a_replica_killed;
    full: postmaster_of_the_primary_killed, node_of_the_primary_killed on each_store;
}
