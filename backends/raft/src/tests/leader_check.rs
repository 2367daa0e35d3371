//! Elections after an agent's report of a silent leader. No election timeout ends in these tests.

use super::{Group, soon, undisturbed};
use crate::leader_check;
use hathi_dcs::{Dcs, Expect, Freshness, Lsn, MemberName, Status, Timing};
use std::time::Duration;

fn status(n: u64) -> Status {
    Status { optime: Lsn(n), ..Status::default() }
}

/// Returns a group of `n` members, and its leader.
async fn start(n: usize) -> (Group, usize) {
    let group = Group::start(n).await;
    group.hold_elections();
    let leader = group.leader().await;
    (group, leader)
}

/// Reports `leader` on these members, until a read on the first of them has its answer. Returns what was read.
async fn read_while_reporting(group: &Group, leader: usize, reporters: &[usize]) -> Status {
    let name = MemberName::from(group.addrs[leader].as_str());
    let stores: Vec<_> =
        reporters.iter().map(|n| group.store(*n, "a", Timing::default())).collect();
    let mut read = stores[0].load(Freshness::Latest, soon());
    loop {
        for store in &stores {
            store.report_silent(&name, 200);
        }
        if let Ok(view) = tokio::time::timeout(Duration::from_millis(200), &mut read).await {
            return view.expect("another leader").status;
        }
    }
}

/// One report is enough, as beside a witness, and reports on both survivors at the same moment end with a leader, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reported_leader_is_replaced_without_a_timeout() {
    for (size, count) in [(3, 1), (3, 2), (5, 1)] {
        let (group, leader) = start(size).await;
        let store = group.store(leader, "b", Timing::default());
        store.write_status(&status(7), Expect::Anything, soon()).await.expect("written");
        group.cut_off(leader, true);
        let reporters: Vec<_> = (1..=count).map(|n| (leader + n) % size).collect();
        assert_eq!(read_while_reporting(&group, leader, &reporters).await, status(7));
    }
}

/// A member without a report stands if the reporter lacks an entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longer_log_wins_without_a_report() {
    let (group, leader) = start(3).await;
    let (reporter, other) = ((leader + 1) % 3, (leader + 2) % 3);
    group.cut_off(reporter, true);
    let store = group.store(leader, "b", Timing::default());
    store.write_status(&status(7), Expect::Anything, soon()).await.expect("two of three");
    // A crash also ends the requests that are looking for a relay.
    group.kill(leader).await;
    group.cut_link(reporter, other, false);
    assert_eq!(read_while_reporting(&group, leader, &[reporter]).await, status(7));
    assert!(group.node(other).is_leader());
}

/// One broken link deposes no leader, and a member that reaches the leader helps no candidate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_deposes_no_leader_that_answers() {
    undisturbed(|| async {
        let (group, leader) = start(3).await;
        let (reporter, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let (node, id) = (group.node(reporter), group.node(leader).id);
        let term = group.term(leader);
        group.cut_link(reporter, leader, true);
        let check = node.runtime.spawn(leader_check::replace_if_lost(node.clone(), id));
        check.await.expect("checked");
        let (voter, candidate) = (group.node(other), node.id);
        let last = voter.log.last_log_id();
        let answer = voter
            .runtime
            .clone()
            .spawn(async move { leader_check::would_replace(&voter, candidate, id, last).await });
        !answer.await.expect("answered") && (0..3).all(|n| group.term(n) == term)
    })
    .await;
}
