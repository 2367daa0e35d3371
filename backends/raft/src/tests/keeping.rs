//! Renewals without log entries: which members must note them, and when they become entries after all.

use super::{Group, soon, until};
use hathi_dcs::conformance::WAIT_TIMEOUT_MS;
use hathi_dcs::{Dcs, DcsError, Deadline, Freshness, MemberData, Millis, Timing, boottime};
use serde_json::json;
use std::time::Duration;

fn timing(ttl: u32) -> Timing {
    Timing { ttl, loop_wait: 1, retry_timeout: 3 }
}

fn last(group: &Group, n: usize) -> u64 {
    group.node(n).log.last_log_id().map_or(0, |id| id.index)
}

fn the_lease(group: &Group, n: usize) -> (u64, u64) {
    let node = group.node(n);
    let copy = node.state.copy();
    let (id, lease) = copy.machine.leases.iter().next().expect("a lease");
    (*id, lease.kept_at)
}

/// Waits until every member has applied the whole log.
async fn settled(group: &Group) {
    until("all have applied the same", || {
        let ends: Vec<_> = (0..group.threads.len())
            .map(|n| (last(group, n), group.node(n).state.copy().applied.map(|id| id.index)))
            .collect();
        let one = ends[0].0;
        ends.iter().all(|end| *end == (one, Some(one))).then_some(())
    })
    .await;
}

/// Renews until a renewal was no log entry, and returns when it was asked for. A member that answers late makes it an
/// entry, but not every time.
async fn renews_without_an_entry(group: &Group, leader: usize, store: &dyn Dcs) -> Millis {
    for _ in 0..20 {
        settled(group).await;
        let (before, asked) = (last(group, leader), boottime());
        store.renew_leader(soon()).await.expect("mine");
        if last(group, leader) == before {
            return asked;
        }
    }
    panic!("each renewal was written");
}

/// Renewals through any member are no log entries, and every member has noted them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_writes_nothing() {
    for members in [1, 3] {
        let group = Group::start(members).await;
        let (leader, follower) = (group.leader().await, group.follower().await);
        for home in [leader, follower] {
            let me = format!("at{home}");
            let store = group.store(home, &me, timing(15));
            let data = MemberData::parse(&json!({"state": "running"}).to_string());
            store.write_member(&data, soon()).await.expect("up");
            store.take_leader(soon()).await.expect("up");
            let mut is_quiet = false;
            for _ in 0..20 {
                settled(&group).await;
                let (before, mut unaware) = (last(&group, leader), Vec::new());
                for _ in 0..10 {
                    let asked = boottime();
                    store.renew_leader(soon()).await.expect("mine");
                    for n in 0..members {
                        let node = group.node(n);
                        let copy = node.state.copy();
                        let lease = copy.machine.keys["/c/leader"].lease.expect("leased");
                        if copy.renewals[&lease].at < asked {
                            unaware.push(n);
                        }
                    }
                }
                is_quiet = last(&group, leader) == before;
                if is_quiet {
                    assert!(unaware.is_empty(), "the members {unaware:?} do not know of it");
                    break;
                }
                // A member that answers late makes a renewal an entry, but not every time.
            }
            assert!(is_quiet, "{members} members: renewals were written");
        }
    }
}

/// A renewal without a log entry counts under every later leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_knows_of_it() {
    const TTL: u64 = 6_000;
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let store = group.store((leader + 1) % 3, "a", timing(6));
    store.acquire_leader(soon()).await.expect("a free lock");
    tokio::time::sleep(Duration::from_millis(TTL / 2)).await;
    let asked = renews_without_an_entry(&group, leader, &*store).await;
    group.kill(leader).await;
    while !store.load(Freshness::Latest, soon()).await.expect("two of three").is_unlocked() {
        assert!(boottime().since(asked) < TTL + WAIT_TIMEOUT_MS, "a dead owner's lock outlives it");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let lasted = boottime().since(asked);
    assert!(lasted >= TTL, "gone after {lasted} ms");
}

/// While a member is missing, a renewal is a log entry; after its return it is none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_member_makes_it_an_entry() {
    let group = Group::start(3).await;
    let (leader, away) = (group.leader().await, group.follower().await);
    let store = group.store(leader, "a", timing(15));
    store.acquire_leader(soon()).await.expect("a free lock");
    settled(&group).await;
    let node = group.node(leader);
    group.cut_off(away, true);
    for _ in 0..3 {
        let before = last(&group, leader);
        store.renew_leader(soon()).await.expect("two of three are enough");
        assert!(the_lease(&group, leader).1 > before, "one of three does not know of it");
    }
    group.cut_off(away, false);
    settled(&group).await;
    until("no entry any more", || {
        (node.has_recent_quorum() && node.state.copy().store_record().problem().is_none())
            .then_some(())
    })
    .await;
    let before = last(&group, leader);
    store.renew_leader(soon()).await.expect("three of three");
    assert!(last(&group, leader) <= before + 1);
    renews_without_an_entry(&group, leader, &*store).await;
}

/// After the end of a lease was proposed, only an entry renews the lease, whatever became of the proposal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposed_end_is_answered_by_an_entry() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let store = group.store(leader, "a", timing(15));
    store.acquire_leader(soon()).await.expect("a free lock");
    settled(&group).await;
    let (id, kept_at) = the_lease(&group, leader);
    group.node(leader).state.copy().record_proposed_expiry(id, kept_at);
    store.renew_leader(soon()).await.expect("mine");
    assert_ne!(the_lease(&group, leader).1, kept_at, "the proposal would still end it");
    // One entry is enough.
    renews_without_an_entry(&group, leader, &*store).await;
}

/// A leader of the store that no other member hears renews no lease, not even a known one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_renews_nothing() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let store = group.store(leader, "a", timing(15));
    store.acquire_leader(soon()).await.expect("a free lock");
    settled(&group).await;
    group.node(leader).network.cut(true);
    let lost = store.renew_leader(Deadline::in_ms(800)).await;
    assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "{lost:?}");
    group.node(leader).network.cut(false);
    store.renew_leader(soon()).await.expect("back");
}

/// A leader that has proposed the end of a lease remembers that, even if it does not learn the outcome.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_proposes_the_end_remembers_it() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let store = group.store(leader, "a", timing(5));
    store.acquire_leader(soon()).await.expect("a free lock");
    settled(&group).await;
    let (id, _) = the_lease(&group, leader);
    let node = group.node(leader);
    assert!(node.state.copy().may_renew_in_memory(id));
    node.network.cut(true);
    until("it has proposed it", || (!node.state.copy().may_renew_in_memory(id)).then_some(()))
        .await;
}
