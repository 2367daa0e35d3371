//! Broken links between members, and changes of the store's leader under a short lease.

use super::{Group, scope, soon, undisturbed, until};
use crate::rpc::{Envelope, PeerRequest, PeerResponse, RelayedRequest};
use crate::{ClientConfig, election};
use futures::StreamExt;
use hathi_dcs::{
    Change, Dcs, Deadline, Expect, Freshness, Lsn, MemberData, Millis, Role, Status, Timing,
    boottime,
};
use std::time::Duration;

fn status(n: u64) -> Status {
    Status { optime: Lsn(n), ..Status::default() }
}

fn timing(ttl: u32) -> Timing {
    Timing { ttl, loop_wait: 1, retry_timeout: 1 }
}

/// A member without a link to the leader renews, writes, reads and watches, and so does its client. The leader and the
/// term stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_reaches_the_leader_through_another() {
    undisturbed(works_around_a_broken_link).await;
}

async fn works_around_a_broken_link() -> bool {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let (cut, term) = ((leader + 1) % 3, group.term(leader));
    let (store, other) = (group.store(cut, "a", timing(30)), group.store(leader, "b", timing(30)));
    store.acquire_leader(soon()).await.expect("a free lock");
    let mut changes = store.watch();
    group.cut_link(cut, leader, true);
    // For longer than the election timeout.
    let end = Deadline::in_ms(4_000);
    while !end.left().is_zero() {
        store.rewrite_leader(soon()).await.expect("through the third member");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    other.write_status(&status(7), Expect::Anything, soon()).await.expect("written");
    let is_seen = async { while changes.next().await != Some(Change::Status) {} };
    tokio::time::timeout(soon().left(), is_seen).await.expect("the watch goes on");
    assert_eq!(store.load(Freshness::Watched, soon()).await.expect("read").status, status(7));
    let addrs = vec![group.addrs[cut].clone()];
    let config = ClientConfig { addrs, credentials: super::passwords(&["geheim"]), socket: None };
    let client = crate::connect(config, scope()).expect("a client");
    assert_eq!(client.load(Freshness::Latest, soon()).await.expect("read").status, status(7));
    let is_undisturbed = group.leader_now() == Some(leader) && group.term(cut) == term;
    // The direct link is used again after the repair, also if the relay is gone.
    group.cut_link(cut, leader, false);
    group.kill((leader + 2) % 3).await;
    store.rewrite_leader(soon()).await.expect("directly");
    is_undisturbed
}

/// No second hop, no old offer, no request in another member's name, and the receiver's own checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_passes_on_only_what_it_has_offered() {
    let group = Group::start(3).await;
    let (node, relay, to) = (group.node(0), group.node(1).id, group.node(2).id);
    let [own_addr, relay_addr, to_addr] = [0, 1, 2].map(|n| group.addrs[n].clone());
    let work = node.runtime.clone().spawn(async move {
        let link = node.network.link(relay, &relay_addr);
        let envelope = Envelope { to: Some(to), ..link.envelope() };
        let (valid, limit) = (Millis(u64::MAX), soon().left());
        let other_store = envelope.store_id.map(|id| id ^ 1);
        for (offer, envelope, ask, expected) in [
            (valid, envelope, PeerRequest::Ping, "Relayed(Pong)"),
            (Millis(1), envelope, PeerRequest::Ping, "has not offered"),
            (valid, Envelope { from: relay, ..envelope }, PeerRequest::Ping, "has not offered"),
            (valid, envelope, PeerRequest::Reaches(relay, relay_addr.clone()), "not relayed again"),
            (
                valid,
                Envelope { store_id: other_store, ..envelope },
                PeerRequest::Ping,
                "two stores",
            ),
        ] {
            let (addr, to_addr) = (own_addr.clone(), to_addr.clone());
            let request = Box::new(RelayedRequest { envelope, addr, to_addr, ask });
            let answer: PeerResponse =
                link.send(PeerRequest::Relay(offer, request), limit).await.expect("an answer");
            assert!(format!("{answer:?}").contains(expected), "{answer:?} lacks {expected}");
        }
    });
    work.await.expect("all answers are as expected");
}

/// With the shortest ttl, a renewal that begins when the store's leader falls silent ends before the primary would
/// have to stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_fits_into_the_shortest_lease() {
    undisturbed(|| async {
        let group = Group::start(3).await;
        let store = group.store(group.follower().await, "a", timing(3));
        store.acquire_leader(soon()).await.expect("a free lock");
        // A follower sets its timer at each message of the leader, by the leases that it has applied by then.
        let knows_lease = |n| group.node(n).fit_to_leases(4_700) < 4_700;
        until("the lease on all members", || (0..3).all(knows_lease).then_some(())).await;
        let (applied_at, leader) = (boottime(), group.leader().await);
        let has_timer = |n| n == leader || group.node(n).heartbeat.lock().at > applied_at;
        until("a later message of the leader", || (0..3).all(has_timer).then_some(())).await;
        group.cut_off(leader, true);
        store.renew_leader(Deadline::in_ms(1_000)).await.is_ok()
    })
    .await;
}

/// The leader stays during a promotion, and then leaves for the member that reaches it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_follows_the_promotion() {
    let group = Group::start(3).await;
    group.hold_elections();
    let leader = group.leader().await;
    let store = group.store(leader, "a", timing(300));
    let record = |role| MemberData { role: Some(role), ..MemberData::default() };
    *group.threads[leader].own_leader_key.lock() = Some(("/c/leader".into(), "a".into()));
    store.write_member(&record(Role::Replica), soon()).await.expect("written");
    store.acquire_leader(soon()).await.expect("a free lock");
    assert!(!election::leads_beside_primary(&group.node(leader)));
    store.write_member(&record(Role::Promoted), soon()).await.expect("written");
    assert!(!election::leads_beside_primary(&group.node(leader)));
    let (next, mute) = ((leader + 1) % 3, (leader + 2) % 3);
    group.node(mute).network.cut(true);
    store.write_member(&record(Role::Primary), soon()).await.expect("written");
    until("the handover", || group.node(next).is_leader().then_some(())).await;
}

/// A handover between two of three members succeeds while the store is being written to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_succeeds_under_writes() {
    undisturbed(hands_over_ten_times).await;
}

async fn hands_over_ten_times() -> bool {
    let group = Group::start(3).await;
    let first = group.leader().await;
    group.kill((first + 1) % 3).await;
    let store = group.store(first, "a", timing(30));
    let writer = hathi_tasks::spawn(async move {
        loop {
            let _ = store.write_status(&status(boottime().0), Expect::Anything, soon()).await;
        }
    });
    let mut has_succeeded = true;
    for _ in 0..10 {
        let leader = group.leader().await;
        let (node, term) = (group.node(leader), group.term(leader));
        let runtime = node.runtime.clone();
        runtime.spawn(async move { election::hand_over(&node).await }).await.expect("done");
        let next = until("a leader", || group.leader_now()).await;
        has_succeeded &= next != leader && group.term(next) == term + 1;
    }
    writer.abort();
    has_succeeded
}
