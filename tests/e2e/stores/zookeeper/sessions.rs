//! Tests for the lifetime of a session that carries the lock.

use super::harness::{TIMING, backend, client, config};
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::{Dcs, DcsError, Freshness, MemberData, Timing, boottime};
use hathi_test_support::{StoreServers, ZooKeeper, ZooKeeperOptions, stall};
use std::time::Instant;
use zookeeper_client::{Acl, AuthId, Permission};

const LEADER: &str = "/service/batman/leader";

/// If sessions end earlier than the agent's lease, there is no lock, and the agent learns the longest lease
/// that works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_longest_session_bounds_the_lease() {
    let options = ZooKeeperOptions { longest_ms: Some(10_000), ..ZooKeeperOptions::new(1) };
    let zookeeper = ZooKeeper::start(options).await;
    let me = backend(config(&zookeeper), "a", TIMING);
    let answer = me.acquire_leader(soon()).await;
    let Err(DcsError::Unreachable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("ttl can be 8 at most"), "{why}");
    assert_eq!(me.longest_ttl(), Some(8));
    assert!(me.load(Freshness::Latest, soon()).await.expect("it answers").is_unlocked());
    me.set_timing(Timing { ttl: 8, ..TIMING });
    me.acquire_leader(soon()).await.expect("as it said");
    assert_eq!(me.longest_ttl(), Some(8), "nothing longer was asked for since");
}

/// Restarts the only server with a lower limit for sessions. The lock's node survives that.
async fn restart_with_shorter_sessions(zookeeper: &mut ZooKeeper, longest_ms: u32) {
    zookeeper.kill_member(0);
    zookeeper.limit_sessions(longest_ms);
    zookeeper.start_all();
    zookeeper.ready().await;
}

/// A server grants less after a restart than before. The member that owns the lock learns it with its next call,
/// keeps the lock meanwhile, and goes on with a shorter ttl.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_limit_counts_from_the_next_connection() {
    let mut zookeeper = ZooKeeper::start(ZooKeeperOptions::new(1)).await;
    let me = backend(config(&zookeeper), "a", TIMING);
    me.acquire_leader(soon()).await.expect("free");
    assert_eq!(me.longest_ttl(), None);
    restart_with_shorter_sessions(&mut zookeeper, 10_000).await;
    let answer = me.renew_leader(soon()).await;
    let Err(DcsError::Unreachable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("ttl can be 8 at most"), "{why}");
    assert_eq!(me.longest_ttl(), Some(8));
    let client = client(&zookeeper).await;
    let node = || async { client.check_stat(LEADER).await.expect("a healthy ZooKeeper") };
    let before = node().await.expect("the lock stays");
    me.set_timing(Timing { ttl: 8, ..TIMING });
    me.renew_leader(soon()).await.expect("as it said");
    let after = node().await.expect("the lock stays");
    assert_ne!(
        after.ephemeral_owner, before.ephemeral_owner,
        "on a session that was granted as asked"
    );
    let other = backend(config(&zookeeper), "b", Timing { ttl: 8, ..TIMING });
    let lost = other.acquire_leader(soon()).await;
    assert!(lost.as_ref().is_err_and(DcsError::says_not_owner), "{lost:?}");
}

/// A member that is cut off just after it reached the restarted server again keeps the lock for the whole
/// ttl of its last renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_limit_shortens_no_lease() {
    let options = ZooKeeperOptions { proxied: true, ..ZooKeeperOptions::new(1) };
    let mut zookeeper = ZooKeeper::start(options).await;
    let timing = Timing { ttl: 10, loop_wait: 1, retry_timeout: 2 };
    let owner = backend(config(&zookeeper), "a", timing);
    owner.acquire_leader(soon()).await.expect("free");
    let asked = boottime();
    owner.renew_leader(soon()).await.expect("mine");
    restart_with_shorter_sessions(&mut zookeeper, 2_000).await;
    until("the owner is connected again", || async {
        owner.load(Freshness::Latest, soon()).await.ok()
    })
    .await;
    zookeeper.0[0].proxy = None;
    let watching = client(&zookeeper).await;
    let gone = until("the lock is free", || async {
        let found = watching.check_stat(LEADER).await.expect("a healthy ZooKeeper");
        found.is_none().then(boottime)
    })
    .await;
    let after = gone.since(asked);
    assert!(after >= timing.ttl_ms(), "free after {after} ms, before the owner's lease ended");
}

/// The servers free the lock no later than the margin and two ticks after the lease, if the machine does not stand
/// still.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_cut_off_loses_the_lock_after_its_lease() {
    let options = ZooKeeperOptions { proxied: true, ..ZooKeeperOptions::new(1) };
    let mut zookeeper = ZooKeeper::start(options).await;
    let timing = Timing { ttl: 5, loop_wait: 1, retry_timeout: 2 };
    let owner = backend(config(&zookeeper), "a", timing);
    owner.acquire_leader(soon()).await.expect("free");
    let watching = client(&zookeeper).await;
    stall::observe();
    let (asked, began) = (boottime(), Instant::now());
    owner.renew_leader(soon()).await.expect("mine");
    zookeeper.0[0].proxy = None;
    let gone = until("the lock is free", || async {
        let found = watching.check_stat(LEADER).await.expect("a healthy ZooKeeper");
        found.is_none().then(boottime)
    })
    .await;
    let after = gone.since(asked);
    assert!(after >= timing.ttl_ms(), "free after {after} ms, before the owner's lease ended");
    let stalled = stall::allowance(began, Instant::now()).as_millis();
    let allowed = u128::from(timing.ttl_ms()) + 2_000 + 3 * 500 + 3_000 + stalled;
    assert!(u128::from(after) <= allowed, "free after {after} ms, allowed {allowed}");
}

/// The client leaves a server that keeps the connection but is silent, long before the session could
/// end. Another ttl needs another session, to which the lock is then bound.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_server_is_left_early() {
    let options = ZooKeeperOptions { proxied: true, ..ZooKeeperOptions::new(3) };
    let zookeeper = ZooKeeper::start(options).await;
    let me = backend(config(&zookeeper), "a", TIMING);
    me.acquire_leader(soon()).await.expect("free");
    for which in 0..3 {
        zookeeper.proxy(which).hold_answers(true);
        let began = boottime();
        let renewed = me.renew_leader(hathi_dcs::Deadline::in_ms(18_000)).await;
        let took = boottime().since(began);
        renewed.unwrap_or_else(|error| panic!("{which}, after {took} ms: {error}"));
        zookeeper.proxy(which).hold_answers(false);
    }
    let client = client(&zookeeper).await;
    let owner = || async {
        let found = client.check_stat(LEADER).await.expect("a healthy ZooKeeper");
        found.expect("never free").ephemeral_owner
    };
    let before = owner().await;
    me.set_timing(Timing { loop_wait: 2, ..TIMING });
    me.renew_leader(soon()).await.expect("mine");
    assert_eq!(owner().await, before, "the same ttl");
    me.set_timing(Timing { ttl: TIMING.ttl + 5, ..TIMING });
    me.renew_leader(soon()).await.expect("mine");
    assert_ne!(owner().await, before, "another ttl");
}

/// A client that only reads and writes records has a plain session, to which no node is bound.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_tool_leaves_nothing_on_its_session() {
    let zookeeper = ZooKeeper::start(ZooKeeperOptions::new(1)).await;
    let tool = backend(config(&zookeeper), "ctl", TIMING);
    tool.load(Freshness::Latest, soon()).await.expect("a healthy ZooKeeper");
    let any = hathi_dcs::Expect::Anything;
    tool.write_config(&Default::default(), any, soon()).await.expect("written");
    tool.write_failover(&Default::default(), any, soon()).await.expect("written");
    let client = client(&zookeeper).await;
    let names = client.list_children("/service/batman").await.expect("a healthy ZooKeeper");
    assert_eq!(names.len(), 2, "{names:?}");
    for name in names {
        let stat = client.check_stat(&format!("/service/batman/{name}")).await.expect("healthy");
        assert_eq!(stat.map(|stat| stat.ephemeral_owner), Some(0), "{name}");
    }
}

/// Which nodes are bound to the session, their access lists, and the value that means that there is no
/// `sync`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nodes_are_patronis() {
    let zookeeper = ZooKeeper::start(ZooKeeperOptions::new(1)).await;
    let me = backend(config(&zookeeper), "alpha", TIMING);
    me.acquire_leader(soon()).await.expect("free");
    me.write_member(&MemberData::default(), soon()).await.expect("a healthy ZooKeeper");
    me.write_initialize("", hathi_dcs::Expect::Absent, soon()).await.expect("free");
    let sync =
        hathi_dcs::SyncState { leader: Some("alpha".into()), ..hathi_dcs::SyncState::default() };
    me.write_sync(&sync, hathi_dcs::Expect::Absent, soon()).await.expect("absent");
    me.delete_sync(hathi_dcs::Expect::Anything, soon()).await.expect("a healthy ZooKeeper");
    let client = client(&zookeeper).await;
    let everybody = [Acl::new(Permission::ALL, AuthId::anyone())];
    let mut owners = Vec::new();
    for name in ["", "/leader", "/members", "/members/alpha", "/initialize", "/sync"] {
        let path = format!("/service/batman{name}");
        let (access, stat) = client.get_acl(&path).await.unwrap_or_else(|e| panic!("{path}: {e}"));
        assert_eq!(access, everybody, "{path}");
        owners.push(stat.ephemeral_owner);
    }
    assert!(owners[1] != 0 && owners[1] == owners[3], "{owners:?}");
    assert_eq!([owners[0], owners[2], owners[4], owners[5]], [0; 4], "{owners:?}");
    let (sync, _) = client.get_data("/service/batman/sync").await.expect("never deleted");
    assert_eq!(sync, b"{}");
}
