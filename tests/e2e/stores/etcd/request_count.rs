//! The number of requests of an idle cluster, counted by etcd itself, and a store that is full.

use super::harness::{TIMING, backend, client, config, install_tls};
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::kv::KvStore;
use hathi_dcs::{Dcs, DcsError, Deadline, Expect, Freshness, Lsn, MemberData, Status, Timing};
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};
use std::time::Duration;

/// This holds for the leader and for a replica, as in Patroni.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cycle_is_one_keepalive() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let timing = Timing { ttl: 15, loop_wait: 1, retry_timeout: 3 };
    let (a, b) = (backend(config(&etcd), "a", timing), backend(config(&etcd), "b", timing));
    let data = MemberData { conn_url: Some("postgres://h:1/p".into()), ..MemberData::default() };
    let status = Status { optime: Lsn(1), ..Status::default() };
    let cycle = || async {
        for (me, leads) in [(&a, true), (&b, false)] {
            let view = me.load(Freshness::Watched, soon()).await.expect("a healthy store");
            if leads && view.leader.is_none() {
                me.acquire_leader(soon()).await.expect("a free lock");
            } else if leads {
                me.renew_leader(soon()).await.expect("mine");
                me.write_status(&status, Expect::Anything, soon()).await.expect("a healthy store");
            }
            me.write_member(&data, soon()).await.expect("a healthy store");
        }
    };
    for _ in 0..3 {
        cycle().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let before = etcd.calls().await.expect("metrics");
    let cycles = 6;
    for _ in 0..cycles {
        cycle().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let calls = etcd.calls().await.expect("metrics") - before;
    assert_eq!(calls, 2 * cycles, "two members, {cycles} turns");
}

/// On an etcd that other clusters use too, the deletion of an absent key has their revision and no event.
/// The copy must not wait for that revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_an_absent_key_leaves_the_copy_in_use() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let a = backend(config(&etcd), "a", TIMING);
    let _wakes = a.watch();
    let own_writes = a.store().own_writes();
    let in_use = || async { own_writes.copy.entry("sync", own_writes.revision()) };
    until("the watch is established", in_use).await;
    client(&etcd, 0).await.put("/elsewhere", "", None).await.expect("a healthy etcd");
    a.delete_sync(Expect::Anything, soon()).await.expect("a healthy etcd");
    until("the copy is in use", in_use).await;
}

/// NOSPACE is named, and proves nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_names_its_alarm_and_takes_no_lock() {
    install_tls();
    let quota_bytes = Some(1_000_000);
    let options = EtcdOptions { quota_bytes, ..EtcdOptions::new(EtcdVersion::V35, 1) };
    let etcd = Etcd::start_with(options).await;
    let a = backend(config(&etcd), "a", TIMING);
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut filler = client(&etcd, 0).await;
    until("the quota is reached", || {
        let mut filler = filler.clone();
        async move { filler.put("/fill", vec![b'x'; 200_000], None).await.err().map(drop) }
    })
    .await;
    let names_the_alarm = |error: &DcsError| matches!(error, DcsError::NotRetriable { why, .. } if why.contains("NOSPACE"));
    let status = Status { optime: Lsn(5), ..Status::default() };
    let full = a.write_status(&status, Expect::Anything, soon()).await;
    assert!(full.as_ref().is_err_and(names_the_alarm), "{full:?}");
    let full = a.write_sync(&Default::default(), Expect::Absent, soon()).await;
    assert!(full.as_ref().is_err_and(names_the_alarm), "{full:?}");
    // The lease needs no space.
    a.renew_leader(soon()).await.expect("the lock is mine");
    let lease = filler.get("/service/batman/leader", None).await.expect("a read");
    let lease = lease.kvs().first().expect("the leader key").lease();
    filler.lease_revoke(lease).await.expect("a revocation");
    let lost = a.renew_leader(Deadline::in_ms(2_000)).await;
    assert!(lost.as_ref().is_err_and(names_the_alarm), "{lost:?}");
}
