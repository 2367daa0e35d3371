//! Several agents: which one is used, and when the backend leaves it.

use super::harness::{TIMING, backend, config};
use futures::StreamExt;
use hathi_dcs::conformance::{WAIT_TIMEOUT_MS, addresses, soon, until};
use hathi_dcs::sections::ConsulSection;
use hathi_dcs::{Change, Dcs, DcsError, Deadline, Expect, Freshness, Status};
use hathi_test_support::{Consul, ConsulOptions, stall};
use std::time::{Duration, Instant};

async fn three() -> Consul {
    Consul::start(ConsulOptions { members: 3, proxied: true, ..ConsulOptions::default() }).await
}

/// An agent that refuses connections, or another program at its port, does not make the next request fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_are_no_agent_are_skipped() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let dead = format!("127.0.0.1:{}", hathi_test_support::ports::free_ports(1)[0]);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let silent = (silent.local_addr().expect("bound").to_string(), silent);
    for stranger in [dead, silent.0.clone()] {
        let hosts = addresses([&stranger, &consul.hosts()[0]]);
        let me = backend(ConsulSection { hosts, ..ConsulSection::default() }, "a", TIMING);
        me.load(Freshness::Latest, soon()).await.expect("the next one answers");
        let hosts = addresses([&stranger, &consul.hosts()[0]]);
        let me = backend(ConsulSection { hosts, ..ConsulSection::default() }, "a", TIMING);
        me.write_status(&Status::default(), Expect::Anything, soon())
            .await
            .expect("the next one takes it");
        me.acquire_leader(soon()).await.expect("free");
        me.release_leader(None, soon()).await.expect("mine");
        let alone = ConsulSection { hosts: addresses([stranger]), ..ConsulSection::default() };
        let lost = backend(alone, "a", TIMING).renew_leader(Deadline::in_ms(1_200)).await;
        assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "{lost:?}");
    }
}

/// A renewal succeeds if the agent in use hangs, and also if every agent needs longer than its share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_is_sent_to_another_one_as_well() {
    let consul = three().await;
    let me = backend(config(&consul), "a", TIMING);
    me.acquire_leader(soon()).await.expect("a free lock");
    consul.proxies().for_each(|proxy| proxy.slow_answers(3_500));
    for _ in 0..2 {
        let began = Instant::now();
        let answer = me.renew_leader(Deadline::in_ms(10_000)).await;
        answer.unwrap_or_else(|error| panic!("after {:?}: {error}", began.elapsed()));
        assert!(began.elapsed() >= Duration::from_millis(7_000), "{:?}", began.elapsed());
    }
    consul.proxies().for_each(|proxy| proxy.slow_answers(0));
    me.renew_leader(soon()).await.expect("mine");
    for which in 0..3 {
        consul.proxy(which).hold_answers(true);
        let began = Instant::now();
        let answer = me.renew_leader(Deadline::in_ms(15_000)).await;
        answer.unwrap_or_else(|error| panic!("{which}, after {:?}: {error}", began.elapsed()));
        consul.proxy(which).hold_answers(false);
    }
}

/// The watch leaves a silent agent as soon as the calls have left it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_follows_the_calls() {
    let consul = three().await;
    let (a, b) = (backend(config(&consul), "a", TIMING), backend(config(&consul), "b", TIMING));
    let mut wakes = a.watch();
    assert_eq!(wakes.next().await, Some(Change::Everything));
    a.load(Freshness::Watched, soon()).await.expect("a healthy store");
    stall::observe();
    consul.proxy(0).hold_answers(true);
    let left = Instant::now();
    a.acquire_leader(Deadline::in_ms(6_000)).await.expect("two of three");
    let followed = async { while wakes.next().await != Some(Change::Everything) {} };
    let limit = Duration::from_millis(WAIT_TIMEOUT_MS);
    tokio::time::timeout(limit, followed).await.expect("the watch has followed");
    let (took, stalled) = (left.elapsed(), stall::allowance(left, Instant::now()));
    assert!(took < Duration::from_secs(8) + stalled, "{took:?}: that is the query's own end");
    for n in 1..=20 {
        let config = serde_json::Map::from_iter([("ttl".to_owned(), n.into())]);
        b.write_config(&config, Expect::Anything, soon()).await.expect("two of three");
        // A watch that begins anew reports only that everything may have changed.
        let woken = async { while wakes.next().await != Some(Change::Config) {} };
        if tokio::time::timeout(Duration::from_secs(6), woken).await.is_ok() {
            return;
        }
    }
    panic!("the watch does not deliver");
}

/// A client that only reads and writes records has no session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_tool_has_no_session() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let tool = backend(config(&consul), "ctl", TIMING);
    tool.load(Freshness::Latest, soon()).await.expect("a healthy store");
    tool.write_config(&serde_json::Map::new(), Expect::Absent, soon()).await.expect("absent");
    tool.write_failover(&Default::default(), Expect::Anything, soon()).await.expect("written");
    let sessions = || async {
        let listed = consul.request("GET", "/v1/session/list", None).await.expect("a list");
        listed.json().as_array().map_or(0, Vec::len)
    };
    assert_eq!(sessions().await, 0);
    let a = backend(config(&consul), "a", TIMING);
    a.acquire_leader(soon()).await.expect("a free lock");
    until("sessions are seen here", || async { (sessions().await == 1).then_some(()) }).await;
}
