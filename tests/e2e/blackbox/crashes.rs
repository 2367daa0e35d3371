//! Failures without an operator. Asynchronous replication guarantees nothing for the last moment before a
//! primary dies and another takes over. Everything older must be there.

use super::{cluster, impatient_cluster, options};
use hathi_test_support::check::Loss;
use hathi_test_support::{Cluster, Store, Writers, check, stall};
use serde_json::json;
use std::time::{Duration, Instant};

/// Kills the primary's postmaster, as `kill -9` does: the primary starts again in place, and no row is lost.
pub async fn postmaster_of_the_primary_killed(store: Store) {
    let cluster = cluster(store).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    cluster.kill_postmaster(leader);
    let killed = Instant::now();
    let again = writers.accepts_after(killed).await;
    let again = again.unwrap_or_else(|e| panic!("{e}\n{}", cluster.report()));
    assert_eq!(again.node, leader, "it is started again in place\n{}", cluster.report());
    assert_eq!(cluster.healthy().await, leader);
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// The same with primary_start_timeout 0: another member takes over, and the old primary follows it.
pub async fn postmaster_killed_with_failover_at_once(store: Store) {
    let cluster = impatient_cluster(store).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let killed = Instant::now();
    cluster.kill_postmaster(old);
    let new = cluster.another_leader(old).await;
    let again = writers.accepts_after(Instant::now()).await;
    assert_eq!(again.map(|a| a.node), Ok(new), "{}", cluster.report());
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[Loss::just_before(killed)]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Agent, guard and PostgreSQL of the primary die together. After the lease ends there is another leader, and
/// the old one joins it when it is started again.
pub async fn node_of_the_primary_killed(store: Store) {
    let mut cluster = cluster(store).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let killed = Instant::now();
    cluster.kill_node(old);
    let new = cluster.another_leader(old).await;
    let again = writers.accepts_after(Instant::now()).await;
    assert_eq!(again.map(|a| a.node), Ok(new), "{}", cluster.report());
    cluster.start_agent(old);
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[Loss::just_before(killed)]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// The same with a ttl of 6 s, on which our members agree: clients wait for seconds, not for half a minute.
/// And while nothing is wrong, a cluster with such a short lease never stops accepting writes.
pub async fn node_of_the_primary_killed_with_a_short_lease(store: Store) {
    let mut options = options(store);
    options.dcs = json!({"ttl": 6, "loop_wait": 1, "retry_timeout": 2});
    let cluster = Cluster::start(options).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    killed_and_back(cluster, writers, old, 6, Vec::new()).await;
}

/// Kills the node while a lease of `ttl` seconds is in force: another one is promoted, and the dead one joins it later.
/// `losses` are those permitted before. The conformance suite proves that a store frees the lock after the ttl in force.
async fn killed_and_back(
    mut cluster: Cluster,
    writers: Writers,
    old: usize,
    ttl: u32,
    mut losses: Vec<Loss>,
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
    losses.push(Loss::just_before(killed));
    // A machine that stands still costs another member so short a lease, too, while the dead node comes back.
    for lost in check::failovers(&written.accepted).into_iter().filter(|at| *at > again.acked) {
        let is_machines_fault = !stall::allowance(killed, Instant::now()).is_zero();
        assert!(is_machines_fault, "a lease was lost\n{}", cluster.report());
        losses.push(Loss::just_before(lost));
    }
    check::verify(&cluster, &written, &losses).await;
    check::same_rows_everywhere(&cluster).await;
}

/// A former primary is being rewound when the new primary dies. It holds half of each, so it must not start with
/// that, and copies the third member, although no option permits to remove its data. A relation of the source
/// cannot be read, so that pg_rewind always ends after its first changes, on a machine of any speed.
pub async fn source_of_a_rewind_lost(store: Store) {
    let mut cluster = cluster(store).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let first = Instant::now();
    cluster.kill_node(old);
    let source = cluster.another_leader(old).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let relation = cluster.nodes[source].data().join("base/1/999999");
    std::fs::write(&relation, [0; 8192]).unwrap();
    std::fs::set_permissions(&relation, std::os::unix::fs::PermissionsExt::from_mode(0o000))
        .unwrap();
    cluster.start_agent(old);
    cluster.logged(old, "pg_rewind: need to copy").await;
    let second = Instant::now();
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
    let written = writers.stop().await;
    let losses = [Loss::just_before(first), Loss::just_before(second)];
    check::verify(&cluster, &written, &losses).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Tests the shortest lease that the DCS supports: writes continue for as long as ten leases while nothing is
/// wrong, and the death of the primary's node costs little more than the lease and a promotion.
pub async fn the_shortest_lease_is_kept(store: Store, mut ttl: u32) {
    let cluster = cluster(store).await;
    let mut old = cluster.leader().await.expect("the leader of a healthy cluster");
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let mut losses = Vec::new();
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
        old = cluster.healthy().await;
        losses.push(Loss { from: quiet, to: Instant::now() });
    }
    killed_and_back(cluster, writers, old, ttl, losses).await;
}

/// Kills the postmaster of a replica: it streams again, and clients of the primary notice nothing.
pub async fn postmaster_of_a_replica_killed(store: Store) {
    let cluster = cluster(store).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let replica = (leader + 1) % cluster.nodes.len();
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let (before, primary) =
        (cluster.nodes[replica].postmaster(), cluster.nodes[leader].postmaster());
    let killed = Instant::now();
    cluster.kill_postmaster(replica);
    cluster
        .wait("another postmaster", || async {
            match cluster.nodes[replica].postmaster() {
                Some(pid) if Some(pid) != before => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    assert_eq!(cluster.nodes[leader].postmaster(), primary, "the primary was restarted");
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, killed);
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}
