//! Cut network links. With the quorum commit of `hathi init` no row may be lost. With asynchronous replication, no
//! other node has the rows that a cut primary acknowledged before its lease ended. That is the only permitted loss.

use super::network_test::{NetworkTest, PAST_THE_LEASE, TTL};
use hathi_test_support::chaos::Mode;
use hathi_test_support::check::Loss;
use hathi_test_support::network::{Traffic, pair};
use hathi_test_support::{Network, Store};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// After another member has taken over, the old primary is rewound and follows it when the link is back.
pub async fn primary_cut_from_everything(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    replace_cut_primary(&test).await;
    test.end(&[]).await;
}

/// No standby holds the commits of this primary back, so it has to stop before another member could get its lease.
///
/// Proves INV-1.
pub async fn asynchronous_primary_cut_from_everything(network: Arc<Network>, store: Store) {
    let test = NetworkTest::start_on(network, store, Mode::Async.dcs()).await;
    let loss = replace_cut_primary(&test).await;
    test.end(&[loss]).await;
}

async fn replace_cut_primary(test: &NetworkTest) -> Loss {
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.isolation(old, Traffic::All));
    let (new, loss) = test.another_writes(old, cut).await;
    test.gives_up(old).await;
    test.network.heal_all();
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    loss
}

/// The primary could serve and replicate, but it cannot renew its lease. It leaves the leader lock to the
/// others, and no row is lost: the next leader has streamed to the end.
pub async fn primary_cut_from_the_dcs_only(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.isolation(old, Traffic::Store));
    let (new, _) = test.another_writes(old, cut).await;
    assert_ne!(new, old);
    test.network.heal_all();
    test.end(&[]).await;
}

/// A replica that cannot reach the DCS does not affect clients, and recovers.
pub async fn replica_cut_from_the_dcs_only(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    test.network.cut(&test.network.isolation(test.replica(), Traffic::Store));
    test.keeps_writing(test.primary, PAST_THE_LEASE, Duration::from_secs(8)).await;
    test.network.heal_all();
    test.keeps_writing(test.primary, Duration::from_secs(5), Duration::from_secs(8)).await;
    assert_eq!(test.cluster.healthy().await, test.primary);
    test.end(&[]).await;
}

/// Requests arrive at the primary, but its answers and its own requests are lost. To the others it is dead,
/// and to the primary the DCS does not answer.
pub async fn primarys_answers_are_lost(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.muteness(old, Traffic::All));
    test.another_writes(old, cut).await;
    test.gives_up(old).await;
    test.network.heal_all();
    test.end(&[]).await;
}

/// The other direction: the primary's renewals may even arrive, but it cannot know, and stops. Whichever
/// member is the leader in the end, the acknowledged rows are there.
pub async fn primary_hears_nothing(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.deafness(old, Traffic::All));
    test.gives_up(old).await;
    // With etcd a member that receives nothing can neither lead etcd nor serve its clients. The lease ends,
    // and another member takes the lock.
    test.another_writes(old, cut).await;
    test.network.heal_all();
    test.end(&[]).await;
}

/// Each replica reaches the primary and the DCS, so nothing happens, neither during the cut nor after it.
pub async fn replicas_cut_from_each_other(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    test.network.cut(&pair(test.replica(), test.other_replica(), Traffic::All));
    test.keeps_writing(test.primary, PAST_THE_LEASE, Duration::from_secs(8)).await;
    // After the cut, both replicas follow the same primary as before.
    test.network.heal_all();
    assert_eq!(test.cluster.healthy().await, test.primary);
    test.end(&[]).await;
}

/// No member of the DCS reaches another, so there may be no leader. With one link back there is a majority,
/// and writes continue although one member stays alone.
pub async fn dcs_without_a_majority(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let cut = Instant::now();
    for node in 0..3 {
        test.network.cut(&test.network.isolation(node, Traffic::Store));
    }
    test.gives_up(old).await;
    let last = test.writers.last().expect("a row");
    let held = last.sent.saturating_duration_since(cut);
    assert!(held <= TTL, "writes were accepted for {held:?} without the store");
    // Each pair was cut twice, once from each end. A link works again when both ends are healed.
    let back = pair(test.replica(), test.other_replica(), Traffic::Store);
    test.network.heal(&back);
    let healed = Instant::now();
    let node = test.writes(healed).await;
    assert_ne!(node, old, "it has no majority\n{}", test.cluster.report());
    test.network.heal_all();
    test.end(&[]).await;
}

/// Replication is cut first, then the DCS. The DCS is healed first, while the link between the primary and
/// the replica stays cut.
pub async fn two_cuts_healed_in_another_order(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let (old, replica) = (test.primary, test.replica());
    let first = pair(old, replica, Traffic::All);
    let second = test.network.isolation(old, Traffic::Store);
    let cut = Instant::now();
    test.network.cut(&first);
    test.keeps_writing(old, Duration::from_secs(5), Duration::from_secs(8)).await;
    test.network.cut(&second);
    let (new, _) = test.another_writes(old, cut).await;
    // The last cut is healed first. The pair is in both lists, so it is cut again.
    test.network.heal(&second);
    test.network.cut(&first);
    test.writes(Instant::now()).await;
    test.network.heal_all();
    test.cluster.healthy().await;
    assert_ne!(new, old);
    test.end(&[]).await;
}

/// A former primary may have lost more rows than its successor wrote. It must not become the leader when the
/// successor is gone, too. The other replica has the newer timeline and becomes the leader, although its WAL
/// is shorter, and the rows of the successor are kept. Otherwise two timelines would have one number.
pub async fn more_wal_on_an_older_timeline_does_not_lead(network: Arc<Network>, store: Store) {
    let mut test = NetworkTest::start_on(network, store, Mode::Async.dcs()).await;
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.isolation(old, Traffic::All));
    let (second, loss) = test.another_writes(old, cut).await;
    let third = 3 - old - second;
    test.gives_up(old).await;
    test.streams(third, second).await;
    // The former primary comes back when its successor is dead.
    let killed = Instant::now();
    test.cluster.kill_node(second);
    test.network.heal_all();
    let (lost, short) = (test.position(old).await, test.position(third).await);
    assert!(lost > short, "{lost} of the old primary, {short}: nothing is proved");
    let leads = test.writes(Instant::now()).await;
    assert_eq!(leads, third, "{}", test.cluster.report());
    test.cluster.restart_members();
    test.cluster.start_agent(second);
    assert_eq!(test.cluster.healthy().await, third, "{}", test.cluster.report());
    test.end(&[loss, Loss::just_before(killed)]).await;
}
