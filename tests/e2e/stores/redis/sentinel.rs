//! Three real Sentinels for a server with replicas.

use super::harness::backend;
use hathi_dcs::conformance::{addresses, soon, until};
use hathi_dcs::sections::{RedisSection, RedisSentinels};
use hathi_dcs::{Dcs, DcsError, Deadline, Expect, Freshness, Lsn, Status, Timing};
use hathi_test_support::{REDIS_MASTER, Redis, RedisOptions, StoreServers};

/// Longer than Sentinel needs to promote a server.
const TIMING: Timing = Timing { ttl: 30, loop_wait: 1, retry_timeout: 3 };

async fn with_replicas(replicas: usize) -> (Redis, RedisSection) {
    let options = RedisOptions { replicas, sentinels: true, ..RedisOptions::default() };
    let redis = Redis::start(options).await;
    let sentinels = RedisSentinels {
        hosts: addresses(redis.sentinel_ports().iter().map(|port| format!("127.0.0.1:{port}"))),
        master: REDIS_MASTER.to_owned(),
        ..RedisSentinels::default()
    };
    (redis, RedisSection { sentinels: Some(sentinels), replicas: 1, ..RedisSection::default() })
}

fn named(redis: &Redis, sentinel: usize) -> String {
    let port = redis.sentinel_ports()[sentinel];
    let said = Redis::asks(port, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", REDIS_MASTER]);
    said.unwrap_or_else(|why| why)
}

/// The writable server dies together with the Sentinel that is asked first, and another server is promoted. The owner
/// keeps its lock, no other member gets it, the watch continues, and no acknowledged write is missing. The old server
/// comes back as a replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_server_is_found() {
    let (mut redis, config) = with_replicas(2).await;
    let (a, b) = (backend(config.clone(), "a", TIMING), backend(config, "b", TIMING));
    until("it is given away", || async { a.acquire_leader(soon()).await.ok() }).await;
    let status = Status { optime: Lsn(55), ..Status::default() };
    a.write_status(&status, Expect::Anything, soon()).await.expect("a healthy store");
    until("both replicas have it", || async {
        let offset = |which: usize, name: &str| {
            let said = Redis::asks(redis.port(which), &["INFO", "replication"]).ok()?;
            said.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        let first = offset(0, "master_repl_offset:")?;
        let has = |which| offset(which, "slave_repl_offset:").is_some_and(|at| at >= first);
        (has(1) && has(2)).then_some(())
    })
    .await;
    a.renew_leader(soon()).await.expect("mine");
    let before = named(&redis, 2);
    redis.kill_sentinel(0);
    redis.kill_member(0);
    until("a goes on", || async {
        match a.renew_leader(Deadline::in_ms(2_000)).await {
            Ok(()) => Some(()),
            Err(DcsError::Unreachable { .. }) => None,
            Err(other) => panic!("{other}"),
        }
    })
    .await;
    assert_ne!(named(&redis, 2), before, "another server is the writable one");
    // The answer does not even name the owner, because this server has not been the writable one for long
    // enough.
    let lost = b.acquire_leader(Deadline::in_ms(1_000)).await;
    assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "{lost:?}");
    let view = b.load(Freshness::Latest, soon()).await.expect("two of three answer");
    assert_eq!(view.leader_name(), Some(&"a".into()));
    assert_eq!(view.status, status, "acknowledged, then lost");

    redis.start_all();
    redis.ready().await;
    until("the old one follows", || async {
        a.renew_leader(soon()).await.expect("mine still");
        let said = Redis::asks(redis.port(0), &["INFO", "replication"]).ok()?;
        said.contains("role:slave").then_some(())
    })
    .await;
    a.renew_leader(soon()).await.expect("mine still");
    let watched = b.load(Freshness::Watched, soon()).await.expect("the watch went along");
    assert_eq!(watched.leader_name(), Some(&"a".into()));
}

/// A name that no Sentinel knows is reported within the deadline, and the error proves nothing about the
/// lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_name_is_reported() {
    let (_redis, mut config) = with_replicas(2).await;
    config.sentinels.as_mut().expect("three of them").master = "other".to_owned();
    let a = backend(config, "a", TIMING);
    let answer = a.load(Freshness::Latest, Deadline::in_ms(1_500)).await;
    let Err(DcsError::Unreachable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("knows no server by the name \"other\""), "{why}");
}

/// Sentinel remembers replicas that are gone. They are shown and counted, until the advised command makes it forget them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_are_gone_count_until_a_reset() {
    let (mut redis, config) = with_replicas(4).await;
    let a = backend(config, "a", TIMING);
    let write = async |lsn, by| {
        a.write_status(&Status { optime: Lsn(lsn), ..Status::default() }, Expect::Anything, by)
            .await
    };
    write(1, soon()).await.expect("a healthy store");
    (2..=4).for_each(|which| redis.kill_member(which));
    let advice = format!("SENTINEL RESET {REDIS_MASTER}");
    let why = write(2, Deadline::in_ms(4_000)).await.expect_err("two of five").to_string();
    assert!(why.contains("1 of 2 replicas") && why.contains(&advice), "{why}");
    until("three of five are shown as dead", || async {
        let servers = a.servers(soon()).await.expect("a list");
        let dead = servers.iter().flat_map(|it| &it.error).filter(|why| why.contains(&advice));
        (servers.len() == 5 && servers[0].is_leader && dead.count() == 3).then_some(())
    })
    .await;
    for port in redis.sentinel_ports() {
        assert_eq!(Redis::asks(port, &[&advice]).expect("it obeys"), ":1\r\n");
    }
    write(3, soon()).await.expect("two of two");
}
