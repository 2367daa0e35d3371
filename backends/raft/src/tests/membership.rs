//! Members that join, move, leave and come back, and the way out of a lost majority.

use super::{Group, config, free_addrs, passwords, scope, soon, until, until_ok};
use crate::node::VotingPhase;
use crate::raft_thread::RaftThread;
use crate::{ClientConfig, RaftConfig, StartError};
use hathi_dcs::{
    Dcs, DcsError, EmbeddedStore, Expect, Freshness, Lsn, MemberData, Status, StoreRecord,
    StoreServer, Timing,
};
use std::sync::Arc;

impl Group {
    /// Starts `n` members that have the names m0, m1, ...
    async fn named(n: usize) -> Self {
        let mut group = Self::of(n, 0).await;
        for n in 0..n {
            group.start_member(n, |_| {});
        }
        group.await_voters(0, &(0..n).collect::<Vec<_>>()).await;
        group
    }

    /// Starts a member for the first time, or again with another configuration.
    fn start_member(&mut self, n: usize, change: impl FnOnce(&mut RaftConfig)) {
        let mut config =
            RaftConfig { name: format!("m{n}"), ..config(&self.addrs, n, self.dir.path()) };
        change(&mut config);
        let thread = Arc::new(RaftThread::start(config, "/c/".into()).expect("it starts"));
        self.threads.splice(n..self.threads.len().min(n + 1), [thread]);
    }

    /// Starts a new member that knows only the address of member `seed`.
    fn join(&mut self, seed: usize, change: impl FnOnce(&mut RaftConfig)) {
        self.addrs.extend(free_addrs(1));
        let partner_addrs = vec![self.addrs[seed].clone()];
        self.start_member(self.addrs.len() - 1, |config| {
            config.partner_addrs = partner_addrs;
            change(config);
        });
    }

    fn wipe(&self, n: usize) {
        std::fs::remove_dir_all(self.dir.path().join(format!("n{n}"))).expect("a lost disk");
    }

    async fn await_record(
        &self,
        n: usize,
        what: &str,
        is_right: impl Fn(&StoreRecord) -> bool,
    ) -> StoreRecord {
        until_ok(what, || {
            let record = self.threads[n].node()?.state.copy().store_record();
            if is_right(&record) {
                return Ok(record);
            }
            let members: Vec<_> = (0..self.threads.len()).map(|n| self.describe(n)).collect();
            Err(format!("member {n} has {record:?}\n{}", members.join("\n")))
        })
        .await
    }

    /// Returns one line about a member, for the message of a failure.
    fn describe(&self, n: usize) -> String {
        let state = self.threads[n].node().map(|node| {
            let (leads, vote) = (node.is_leader(), node.log.vote());
            let phase = *node.phase.lock();
            let obstacle = node.obstacle.lock().clone();
            format!("leads: {leads}, {phase:?}, vote: {vote:?}, obstacle: {obstacle:?}")
        });
        format!("member {n} at {}: {}", self.addrs[n], state.unwrap_or_else(|down| down))
    }

    /// Waits until member `n` lists exactly these members, as voters that answer at their present addresses.
    async fn await_voters(&self, n: usize, voters: &[usize]) {
        let expected: Vec<_> =
            voters.iter().map(|n| (format!("m{n}"), self.addrs[*n].clone(), true, None)).collect();
        let is_right = |record: &StoreRecord| {
            record
                .servers
                .iter()
                .cloned()
                .map(|it| (it.name, it.address, it.is_voter, it.gone_since))
                .eq(expected.clone())
        };
        self.await_record(n, &format!("the voters {voters:?}"), is_right).await;
        let votes = |n: &usize| {
            self.threads[*n].node().is_ok_and(|node| *node.phase.lock() == VotingPhase::Member)
        };
        until("all may vote", || voters.iter().all(votes).then_some(())).await;
    }

    async fn await_removal(&self, n: usize) -> String {
        until("it is told", || self.threads[n].removal.borrow().clone()).await
    }

    fn client_config(&self, n: usize) -> ClientConfig {
        ClientConfig {
            addrs: vec![self.addrs[n].clone()],
            credentials: passwords(&["geheim"]),
            socket: None,
        }
    }

    fn admin(&self, n: usize) -> Arc<dyn EmbeddedStore> {
        crate::administer(self.client_config(n), scope()).expect("an address")
    }

    /// Asks member `n` for the removal of the member that has, or had, this name and the address of its number.
    async fn remove(&self, n: usize, name: &str) -> Result<(), DcsError> {
        let address = self.addrs[name[1..].parse::<usize>().expect("a number")].clone();
        self.admin(n)
            .remove_member(
                &StoreServer { name: name.to_owned(), address, ..StoreServer::default() },
                soon(),
            )
            .await
    }

    async fn write(&self, n: usize, optime: u64) {
        let status = Status { optime: Lsn(optime), ..Status::default() };
        self.store(n, "writer", Timing::default())
            .write_status(&status, Expect::Anything, soon())
            .await
            .expect("a majority");
    }

    async fn read(&self, n: usize) -> u64 {
        let view = self.store(n, "reader", Timing::default()).load(Freshness::Latest, soon()).await;
        view.expect("a majority").status.optime.0
    }
}

fn refusal(result: Result<(), DcsError>) -> String {
    match result {
        Err(DcsError::NotRetriable { why, .. }) => why,
        other => panic!("not refused: {other:?}"),
    }
}

/// No old member is started again, and in the end none of them is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_grows_from_one_and_shrinks_to_another() {
    let mut group = Group::named(1).await;
    group.write(0, 1).await;
    (0..4).for_each(|_| group.join(0, |_| {}));
    group.await_voters(0, &[0, 1, 2, 3, 4]).await;
    let mut voters = vec![0, 1, 2, 3, 4];
    while voters.len() > 1 {
        // The leader has the hardest part.
        let leaving = group.leader().await;
        voters.retain(|n| *n != leaving);
        let name = format!("m{leaving}");
        let record = group
            .store(leaving, &name, Timing::default())
            .write_member(&MemberData::default(), soon())
            .await;
        record.expect("a majority");
        for _again in 0..2 {
            group.remove(voters[0], &name).await.expect("accepted");
        }
        group.await_voters(voters[0], &voters).await;
        assert!(group.await_removal(leaving).await.starts_with(&format!("{name} was removed")));
        let has_record = || {
            group
                .node(voters[0])
                .state
                .copy()
                .machine
                .keys
                .contains_key(&format!("/c/members/{name}"))
        };
        until("its record is gone", || (!has_record()).then_some(())).await;
        assert_eq!(group.read(voters[0]).await, 1);
    }
    let last = group.remove(voters[0], &format!("m{}", voters[0])).await;
    assert!(refusal(last).contains("0 of 0 voters"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_member_is_shown_and_replaced() {
    let mut group = Group::named(3).await;
    group
        .store(0, "m0", Timing { ttl: 600, ..Timing::default() })
        .acquire_leader(soon())
        .await
        .expect("free");
    group.kill(2).await;
    let record = group.await_record(0, "it is gone", |record| record.problem().is_some()).await;
    assert!(
        record
            .problem()
            .unwrap()
            .contains("2 of 3 voters answer: the next failure stops writes (m2 is gone since 2")
    );
    let servers = crate::connect(group.client_config(0), scope())
        .unwrap()
        .servers(soon())
        .await
        .expect("an answer");
    assert_eq!(servers.iter().map(|it| it.takes_part()).collect::<Vec<_>>(), [true, true, false]);
    assert_eq!(servers.iter().filter(|it| it.is_leader).count(), 1);
    for (name, why) in [("m0", "leader lock"), ("m1", "1 of 2 voters answer")] {
        assert!(refusal(group.remove(0, name).await).contains(why), "{name}");
    }

    // Its successor has its name and another address.
    group.join(1, |config| config.name = "m2".to_owned());
    let is_refused = || {
        group.threads[3]
            .node()
            .ok()?
            .obstacle
            .lock()
            .clone()
            .filter(|why| why.contains("dcs remove m2"))
    };
    until("the name is taken", is_refused).await;
    group.remove(1, "m2").await.expect("accepted");
    let has_successor =
        |record: &StoreRecord| record.server(&group.addrs[3]).is_some_and(|it| it.is_voter);
    let record = group.await_record(3, "it votes", has_successor).await;
    assert_eq!((record.servers.len(), record.removed.len()), (3, 0));
    group.remove(1, "m2").await.expect("a repeated request does not mean the successor");

    group.revive(2);
    group.await_removal(2).await;
    group.kill(2).await;
    assert!(matches!(group.threads[2].run(), Err(StartError::Removed { .. })), "it remembers");
    group.kill(1).await;
    group.write(0, 1).await;

    // With an empty directory it is a new member, although its address once gave an ID that is removed.
    group.revive(1);
    group.wipe(2);
    group.start_member(2, |config| config.name = "again".to_owned());
    group.await_record(2, "four voters", |record| record.voters().total == 4).await;
}

/// A node whose agent has not passed its checks stays a learner, so its end costs no majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_votes_when_its_agent_has_a_record() {
    let mut group = Group::named(1).await;
    group.join(0, |config| config.is_witness = false);
    group.await_record(1, "it is listed", |record| record.server("m1").is_some()).await;
    group.kill(1).await;
    let record = group.await_record(0, "it is gone", |record| record.problem().is_some()).await;
    assert_eq!(record.voters().total, 1);
    group.revive(1);
    group
        .store(1, "m1", Timing::default())
        .write_member(&MemberData::default(), soon())
        .await
        .expect("a majority");
    group.await_voters(0, &[0, 1]).await;
}

/// A node that waits to join while the others begin does not begin a store with one of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_joiner_begins_no_store() {
    let mut group = Group::of(3, 0).await;
    let founders = group.addrs.clone();
    group.addrs.extend(free_addrs(3));
    for n in 0..6 {
        group.start_member(n, |config| {
            config.partner_addrs =
                if n < 3 { founders.clone() } else { vec![founders[n - 3].clone()] }
        });
    }
    for n in 0..6 {
        group.await_voters(n, &[0, 1, 2, 3, 4, 5]).await;
    }
}

/// A node that waits to be listed finds a leader of which it has not heard before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_joiner_finds_the_leader() {
    let mut group = Group::named(3).await;
    group.join(0, |config| config.name = "m2".to_owned());
    let is_refused = |node: &Arc<crate::node::RaftNode>| {
        node.obstacle.lock().as_ref().is_some_and(|why| why.contains("has a member m2 already"))
    };
    let joiner = until("it is refused", || group.threads[3].node().ok().filter(is_refused)).await;
    joiner.network.cut(true);
    group.remove(0, "m2").await.expect("accepted");
    group.await_voters(0, &[0, 1]).await;
    let follower = group.addrs[group.follower().await].clone();
    joiner.sightings.lock().contacts = [follower].into();
    joiner.network.cut(false);
    group.await_record(0, "three voters", |record| record.voters().total == 3).await;
}

/// The next leader finishes a removal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_outlives_the_leader() {
    let group = Group::named(5).await;
    let leader = group.leader().await;
    let (leaving, other) = ((leader + 1) % 5, (leader + 2) % 5);
    group.remove(other, &format!("m{leaving}")).await.expect("accepted");
    group.kill(leader).await;
    group.await_record(other, "four voters", |record| record.voters().total == 4).await;
    group.await_removal(leaving).await;
}

/// One address changes, and then all at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_change() {
    let mut group = Group::named(3).await;
    group.write(0, 1).await;
    group.kill(2).await;
    group.addrs[2] = free_addrs(1).remove(0);
    group.start_member(2, |_| {});
    group.await_voters(0, &[0, 1, 2]).await;
    for n in 0..3 {
        group.kill(n).await;
    }
    // Each gets the address of another one.
    group.addrs.rotate_left(1);
    (0..3).for_each(|n| group.start_member(n, |_| {}));
    group.await_voters(0, &[0, 1, 2]).await;
    assert_eq!(group.read(2).await, 1);
}

/// All addresses change, and the old leader starts when the others have stopped calling it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_leader_moves_last() {
    let mut group = Group::named(3).await;
    for n in 1..3 {
        group.await_voters(n, &[0, 1, 2]).await;
    }
    let leader = group.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for n in [others[0], others[1], leader] {
        group.kill(n).await;
    }
    group.addrs = free_addrs(3);
    for n in others {
        group.start_member(n, |_| {});
    }
    // Only a leader marks a member as gone, and only after a silence that is longer than the pause between two calls.
    let is_settled = |record: &StoreRecord| {
        others.iter().all(|n| record.server(&group.addrs[*n]).is_some())
            && record.problem().is_some()
    };
    group.await_record(others[0], "two have moved, and one is gone", is_settled).await;
    group.start_member(leader, |_| {});
    group.await_voters(leader, &[0, 1, 2]).await;
}

/// The file of the first member names no partner, and it begins no second store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_member_loses_its_disk() {
    let mut group = Group::named(1).await;
    (0..2).for_each(|_| group.join(0, |_| {}));
    group.await_voters(0, &[0, 1, 2]).await;
    group.write(0, 7).await;
    group.kill(0).await;
    group.write(1, 8).await;
    group.wipe(0);
    group.revive(0);
    assert_eq!(group.read(0).await, 8);
    group.await_voters(0, &[0, 1, 2]).await;
}

/// All machines are off, and the first one comes back first, with its file and an empty disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_permission_to_begin_is_lost_with_the_disk() {
    let mut group = Group::of(1, 0).await;
    crate::prepare_first_member(&group.dir.path().join("n0")).expect("a directory");
    group.start_member(0, |config| config.is_existing_store = true);
    (0..2).for_each(|_| group.join(0, |config| config.is_existing_store = true));
    group.await_voters(0, &[0, 1, 2]).await;
    group.write(1, 7).await;
    for n in 0..3 {
        group.kill(n).await;
    }
    group.wipe(0);
    group.revive(0);
    until("it waits", || {
        group.node(0).obstacle.lock().clone().filter(|why| why.contains("initial_cluster_state"))
    })
    .await;
    (1..3).for_each(|n| group.revive(n));
    group.await_voters(0, &[0, 1, 2]).await;
    assert_eq!(group.read(0).await, 7);
}

/// If it could not know better and has begun a store, the two stores do not mix.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_stores_of_one_name_refuse_each_other() {
    let mut group = Group::named(1).await;
    (0..2).for_each(|_| group.join(0, |_| {}));
    group.await_voters(0, &[0, 1, 2]).await;
    group.write(0, 7).await;
    until("all know their store", || {
        (1..3).all(|n| group.node(n).network.store_id().is_some()).then_some(())
    })
    .await;
    for n in 0..3 {
        group.kill(n).await;
    }
    group.wipe(0);
    group.revive(0);
    group.write(0, 100).await;
    group.await_voters(0, &[0]).await;
    (1..3).for_each(|n| group.revive(n));
    group.await_record(1, "m0 is gone", |record| record.problem().is_some()).await;
    assert_eq!((group.read(0).await, group.read(1).await), (100, 7));
    let config = ClientConfig {
        addrs: vec![group.addrs[1].clone(), group.addrs[0].clone()],
        ..group.client_config(1)
    };
    let servers =
        crate::connect(config, scope()).unwrap().servers(soon()).await.expect("an answer");
    assert!(
        servers.len() == 3
            && servers[0].error.as_ref().is_some_and(|why| why.contains("another store")),
        "{servers:?}"
    );
}

/// One lost member comes back empty before the recovery, and one with its data after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_becomes_a_store_of_one() {
    let group = Group::named(3).await;
    group.write(0, 7).await;
    assert!(refusal(group.admin(0).recover(soon()).await).contains("has a majority"));
    for n in 0..3 {
        group.kill(n).await;
    }
    group.wipe(1);
    (0..2).for_each(|n| group.revive(n));
    until("it waits", || {
        (*group.threads[1].node().ok()?.phase.lock() == VotingPhase::Rejoining).then_some(())
    })
    .await;
    assert_eq!(
        group.admin(0).load_own_copy(soon()).await.expect("no majority needed").status.optime,
        Lsn(7)
    );
    group.admin(0).recover(soon()).await.expect("accepted");
    group.await_record(0, "m2 is removed", |record| record.removed.contains(&"m2".into())).await;
    group.await_voters(0, &[0, 1]).await;
    assert_eq!(group.read(0).await, 7);
    group.revive(2);
    assert!(group.await_removal(2).await.contains("dcs recover` on m0"));
    group.write(1, 8).await;
}

/// Two of three run, and the leader's answers come later than a read waits for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_majority_is_not_lost() {
    let group = Group::named(3).await;
    group.hold_elections();
    let leader = group.leader().await;
    let (asked, lost) = ((leader + 1) % 3, (leader + 2) % 3);
    group.kill(lost).await;
    group.node(asked).network.late_from(&group.addrs[leader], 1_500);
    assert!(refusal(group.admin(asked).recover(soon()).await).contains("has a majority"));
}

/// The others run, and refuse this member's password.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_locked_out_does_not_recover() {
    let mut group = Group::named(3).await;
    group.kill(0).await;
    group.start_member(0, |config| config.credentials = passwords(&["other"]));
    let config = ClientConfig { credentials: passwords(&["other"]), ..group.client_config(0) };
    let admin = crate::administer(config, scope()).expect("an address");
    assert!(refusal(admin.recover(soon()).await).contains("has a majority"));
}

/// A recovery that a crash has interrupted is done again, and old members that are a majority stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_members_form_no_second_store() {
    let group = Group::named(3).await;
    group.write(0, 7).await;
    for n in 1..3 {
        group.kill(n).await;
    }
    for _ in 0..2 {
        group.kill(0).await;
        std::fs::write(group.dir.path().join("n0/recovering"), "").expect("a file");
        group.revive(0);
        assert_eq!(group.read(0).await, 7);
    }
    (1..3).for_each(|n| group.revive(n));
    for n in 1..3 {
        group.await_removal(n).await;
    }
    group.await_voters(0, &[0]).await;
}
