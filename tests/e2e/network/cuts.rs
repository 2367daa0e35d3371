//! Cut network links. With the quorum commit of `hathi init` no row may be lost. With asynchronous replication, no
//! other node has the rows that a cut primary acknowledged before its lease ended. That is the only permitted loss.

use super::network_test::{NetworkTest, PAST_THE_LEASE, TTL};
use super::{ETCD, on_machines};
use crate::shared::{Expected, steps};
use hathi_test_support::Store;
use hathi_test_support::chaos::Mode;
use hathi_test_support::check::Loss;
use hathi_test_support::network::{Traffic, pair};
use std::time::{Duration, Instant};

/// After another member has taken over, the old primary is rewound and follows it when the link is back.
async fn primary_cut_from_everything(test: &mut NetworkTest) -> Expected {
    replace_cut_primary(test).await;
    Expected::NEW_LEADER
}

/// No standby holds the commits of this primary back, so it has to stop before another member could get its lease.
///
/// Proves INV-1.
async fn asynchronous_primary_cut_from_everything(test: &mut NetworkTest) -> Loss {
    let loss = replace_cut_primary(test).await;
    test.recovers().await;
    loss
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
async fn primary_cut_from_the_dcs_only(test: &mut NetworkTest) {
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.isolation(old, Traffic::Store));
    let (new, _) = test.another_writes(old, cut).await;
    assert_ne!(new, old);
    test.network.heal_all();
    test.recovers().await;
}

/// A replica that cannot reach the DCS does not affect clients, and recovers.
async fn replica_cut_from_the_dcs_only(test: &mut NetworkTest) {
    test.network.cut(&test.network.isolation(test.replica(), Traffic::Store));
    test.keeps_writing(test.primary, PAST_THE_LEASE, Duration::from_secs(8)).await;
    test.network.heal_all();
    test.keeps_writing(test.primary, Duration::from_secs(5), Duration::from_secs(8)).await;
    assert_eq!(test.cluster.healthy().await, test.primary);
    test.recovers().await;
}

/// Requests arrive at the primary, but its answers and its own requests are lost. To the others it is dead,
/// and to the primary the DCS does not answer.
async fn primarys_answers_are_lost(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.muteness(old, Traffic::All));
    test.another_writes(old, cut).await;
    test.gives_up(old).await;
    test.network.heal_all();
    Expected::NEW_LEADER
}

/// The other direction: the primary's renewals may even arrive, but it cannot know, and stops. Whichever
/// member is the leader in the end, the acknowledged rows are there.
async fn primary_hears_nothing(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    let cut = Instant::now();
    test.network.cut(&test.network.deafness(old, Traffic::All));
    test.gives_up(old).await;
    test.another_writes(old, cut).await;
    test.network.heal_all();
    Expected::NEW_LEADER
}

/// Each replica reaches the primary and the DCS, so nothing happens, neither during the cut nor after it.
async fn replicas_cut_from_each_other(test: &mut NetworkTest) {
    test.network.cut(&pair(test.replica(), test.other_replica(), Traffic::All));
    test.keeps_writing(test.primary, PAST_THE_LEASE, Duration::from_secs(8)).await;
    // After the cut, both replicas follow the same primary as before.
    test.network.heal_all();
    assert_eq!(test.cluster.healthy().await, test.primary);
    test.recovers().await;
}

/// No member of the DCS reaches another, so there may be no leader. With one link back there is a majority,
/// and writes continue although one member stays alone.
async fn dcs_without_a_majority(test: &mut NetworkTest) {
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
    test.recovers().await;
}

/// Replication is cut first, then the DCS. The DCS is healed first, while the link between the primary and
/// the replica stays cut.
async fn two_cuts_healed_in_another_order(test: &mut NetworkTest) {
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
    test.recovers().await;
}

/// A former primary may have lost more rows than its successor wrote. It must not become the leader when the
/// successor is gone, too. The other replica has the newer timeline and becomes the leader, although its WAL
/// is shorter, and the rows of the successor are kept. Otherwise two timelines would have one number.
async fn more_wal_on_an_older_timeline_does_not_lead(test: &mut NetworkTest) -> [Loss; 2] {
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
    test.recovers().await;
    [loss, Loss::just_before(killed)]
}

steps! {
    full: primary_cut_from_everything on each_store, primarys_answers_are_lost, primary_hears_nothing;
}

// The other scenarios outlast a lease, so they take turns on clusters of their own.

fn cut_primary_from(store: Store) {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::new(network, store).await;
        primary_cut_from_the_dcs_only(&mut test).await;
        dcs_without_a_majority(&mut test).await;
        test.end(&[]).await;
    });
}

fn cut_replicas(store: Store) {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::new(network, store).await;
        replica_cut_from_the_dcs_only(&mut test).await;
        replicas_cut_from_each_other(&mut test).await;
        test.end(&[]).await;
    });
}

fn cut_asynchronous_primary(store: Store) {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, store, Mode::Async.dcs()).await;
        let mut losses = vec![asynchronous_primary_cut_from_everything(&mut test).await];
        losses.extend(more_wal_on_an_older_timeline_does_not_lead(&mut test).await);
        test.end(&losses).await;
    });
}

#[test]
fn the_primary_loses_the_embedded_store() {
    cut_primary_from(Store::Raft);
}

#[test]
fn the_primary_loses_etcd() {
    cut_primary_from(ETCD);
}

#[test]
fn replicas_are_cut_past_the_lease() {
    cut_replicas(Store::Raft);
}

#[test]
fn an_asynchronous_primary_is_cut() {
    cut_asynchronous_primary(Store::Raft);
}

mod long {
    use super::*;
    use crate::shared::check_gaps;

    #[test]
    fn replicas_are_cut_past_the_lease_on_etcd() {
        cut_replicas(ETCD);
    }

    #[test]
    fn an_asynchronous_primary_is_cut_on_etcd() {
        cut_asynchronous_primary(ETCD);
    }

    #[test]
    fn two_cuts_on_the_embedded_store() {
        on_machines(3, |network| async move {
            let mut test = NetworkTest::new(network, Store::Raft).await;
            two_cuts_healed_in_another_order(&mut test).await;
            test.end(&[]).await;
        });
    }

    #[test]
    fn partial_cuts_on_etcd() {
        on_machines(3, |network| async move {
            let (mut test, began) = (NetworkTest::new(network, ETCD).await, Instant::now());
            let expected = primarys_answers_are_lost(&mut test).await;
            test.recovers().await;
            check_gaps(&test, began, &expected);
            let began = Instant::now();
            let expected = primary_hears_nothing(&mut test).await;
            test.recovers().await;
            check_gaps(&test, began, &expected);
            two_cuts_healed_in_another_order(&mut test).await;
            test.end(&[]).await;
        });
    }
}
