//! The keys that the calls write to Redis.

use super::harness::{TIMING, backend, config, connection};
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::sections::RedisSection;
use hathi_dcs::{Dcs, DcsError, Expect, Freshness, MemberData, SyncState, Timing};
use hathi_test_support::{Redis, RedisOptions};

/// A client that only reads leaves nothing, not even where each reading asks the replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_leaves_nothing() {
    let redis = Redis::start(RedisOptions { replicas: 1, ..RedisOptions::default() }).await;
    let tool = backend(RedisSection { replicas: 1, ..config(&redis) }, "hathi-ctl", TIMING);
    until("a replica follows", || async { tool.load(Freshness::Latest, soon()).await.ok() }).await;
    let mut beside = connection(&redis, 0).await;
    let keys: Vec<String> =
        redis::cmd("KEYS").arg("*").query_async(&mut beside).await.expect("a healthy Redis");
    assert_eq!(keys, ["{/service/batman}:probe"]);
    let left: i64 =
        redis::cmd("TTL").arg(&keys[0]).query_async(&mut beside).await.expect("a healthy Redis");
    assert!((1..=60).contains(&left), "{left}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_renewal_does_not_shorten_the_lock() {
    let redis = Redis::start(RedisOptions::default()).await;
    let (mut beside, key) = (connection(&redis, 0).await, "{/service/batman}/leader");
    let a = backend(config(&redis), "a", TIMING);
    until("it is given away", || async { a.acquire_leader(soon()).await.ok() }).await;
    a.set_timing(Timing { ttl: 6_000, ..TIMING });
    a.renew_leader(soon()).await.expect("my own lock");
    // The next request then looks an hour older than that renewal.
    let mut later = redis::cmd("HINCRBY");
    later.arg(key).arg("s").arg(3_600_000).exec_async(&mut beside).await.expect("a healthy Redis");
    for (ttl, least) in [(TIMING.ttl, 5_000), (9_000, 8_000)] {
        a.set_timing(Timing { ttl, ..TIMING });
        a.renew_leader(soon()).await.expect("my own lock");
        let left: u64 =
            redis::cmd("TTL").arg(key).query_async(&mut beside).await.expect("a healthy Redis");
        assert!(left > least, "{left}");
    }
}

/// All keys are in one slot, and each record is a hash with its value and revision. Keys with a lease
/// expire by the server's clock, all others never. A stale revision is refused, and one script reads all
/// keys at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_is_a_hash_in_the_clusters_slot() {
    let redis = Redis::start(RedisOptions::default()).await;
    let mut beside = connection(&redis, 0).await;
    let a = backend(config(&redis), "a", TIMING);
    until("it is given away", || async { a.acquire_leader(soon()).await.ok() }).await;
    a.write_member(&MemberData::default(), soon()).await.expect("a healthy Redis");
    let sync = |quorum| SyncState { leader: Some("a".into()), quorum, voters: Vec::new() };
    let first = a.write_sync(&sync(1), Expect::Absent, soon()).await.expect("absent");

    let mut keys: Vec<String> =
        redis::cmd("KEYS").arg("*").query_async(&mut beside).await.expect("a healthy Redis");
    keys.sort();
    let names = ["/leader", "/members/a", "/sync", ":keys", ":probe", ":rev"];
    let expected = names.map(|name| format!("{{/service/batman}}{name}"));
    keys.retain(|key| !key.ends_with(":probe"));
    let expected: Vec<_> = expected.into_iter().filter(|key| !key.ends_with(":probe")).collect();
    assert_eq!(keys, expected);

    for (name, ends) in [("leader", true), ("members/a", true), ("sync", false)] {
        let key = format!("{{/service/batman}}/{name}");
        let left: i64 =
            redis::cmd("PTTL").arg(&key).query_async(&mut beside).await.expect("a healthy Redis");
        let ttl = i64::try_from(TIMING.ttl_ms()).expect("a ttl");
        let fair = if ends { (1..=ttl + 500).contains(&left) } else { left == -1 };
        assert!(fair, "{name} ends in {left} ms");
    }
    let kept: (String, u64) = redis::cmd("HMGET")
        .arg("{/service/batman}/sync")
        .arg(&["v", "r"])
        .query_async(&mut beside)
        .await
        .expect("a healthy Redis");
    assert_eq!(kept, (sync(1).to_wire(), first.0));

    let second = a.write_sync(&sync(2), Expect::Version(first), soon()).await.expect("seen");
    let stale = a.write_sync(&sync(3), Expect::Version(first), soon()).await;
    assert!(matches!(stale, Err(DcsError::Conflict { .. })), "{stale:?}");
    let revision: u64 = redis::cmd("GET")
        .arg("{/service/batman}:rev")
        .query_async(&mut beside)
        .await
        .expect("a healthy Redis");
    assert_eq!(revision, second.0, "one count for all records");
    let view = a.load(Freshness::Latest, soon()).await.expect("a healthy Redis");
    assert_eq!(view.sync.clone().map(|kept| (kept.value, kept.version)), Some((sync(2), second)));
    assert_eq!((view.leader_name(), view.members.len()), (Some(&"a".into()), 1));
}
