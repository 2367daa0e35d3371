//! The keys and their times to live, as etcd itself shows them.

use super::harness::{TIMING, ask, backend, config, node, options};
use hathi_dcs::conformance::{addresses, assert_not_owner, assert_unreachable, soon, until};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{Dcs, Deadline, Expect, Freshness, MemberData, Scope, Status, Timing};
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_lock_and_the_members_expire() {
    let etcd = Etcd::start_with(options(EtcdVersion::V35, 1)).await;
    let a = backend(config(&etcd), "a b&c");
    a.write_initialize("", Expect::Absent, soon()).await.expect("absent");
    a.acquire_leader(soon()).await.expect("a free lock");
    a.renew_leader(soon()).await.expect("mine");
    a.write_member(&MemberData::default(), soon()).await.expect("a healthy store");
    a.write_status(&Status::default(), Expect::Anything, soon()).await.expect("a healthy store");
    for (name, expires) in
        [("initialize", false), ("status", false), ("leader", true), ("members/a%20b&c", true)]
    {
        let node = node(&etcd, "batman", name).await;
        let ttl = node["ttl"].as_u64().filter(|ttl| *ttl <= u64::from(TIMING.ttl));
        assert_eq!((node["value"].is_string(), ttl.is_some()), (true, expires), "{name}: {node}");
    }
    assert_eq!(node(&etcd, "batman", "initialize").await["value"], "");
    assert_eq!(node(&etcd, "batman", "leader").await["value"], "a b&c");

    let v3 = hathi_etcd::open(config(&etcd), Scope::new("service", "batman"), "b".into(), TIMING);
    assert!(v3.load(Freshness::Latest, soon()).await.expect("a healthy store").is_unlocked());
}

/// The name in the key does not make a second process with that name the winner of a race.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namesake_does_not_win_the_race() {
    let etcd = Etcd::start_with(options(EtcdVersion::V35, 1)).await;
    let (first, second) = (backend(config(&etcd), "a"), backend(config(&etcd), "a"));
    first.acquire_leader(soon()).await.expect("a free lock");
    for _again in 0..2 {
        assert_not_owner("held", second.acquire_leader(soon()).await);
    }
}

/// A renewal from before an agent restart, with a shorter ttl, arrives after a later one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_renewal_does_not_shorten_the_lock() {
    let etcd =
        Etcd::start_with(EtcdOptions { proxied: true, ..options(EtcdVersion::V35, 1) }).await;
    let before = backend(config(&etcd), "a");
    before.acquire_leader(soon()).await.expect("a free lock");
    etcd.proxy(0).hold_requests(true);
    assert_unreachable("held", before.renew_leader(Deadline::in_ms(1_500)).await);

    let direct =
        EtcdSection { hosts: addresses([etcd.hosts()]), use_proxies: true, ..config(&etcd) };
    let after = backend(direct, "a");
    after.set_timing(Timing { ttl: 6_000, ..TIMING });
    after.renew_leader(soon()).await.expect("the key has my name");
    let renewed = node(&etcd, "batman", "leader").await;
    etcd.proxy(0).hold_requests(false);
    until("the late renewal arrives", || async {
        let counts = ask(&etcd, "GET", "stats/store", Value::Null).await;
        (counts["compareAndSwapFail"] != 0 || counts["compareAndSwapSuccess"] != 1).then_some(())
    })
    .await;
    assert_eq!(node(&etcd, "batman", "leader").await["expiration"], renewed["expiration"]);
}
