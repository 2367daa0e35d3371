//! Selection of the member: discovery, a changing list, dead entries in the list, an empty list.

use super::harness::{TIMING, backend, client, config, install_tls, leader_wakes};
use futures::StreamExt;
use hathi_dcs::conformance::{WAIT_TIMEOUT_MS, addresses, soon, until};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{Change, Dcs, DcsError, Deadline, Expect, Freshness, MemberData, Status};
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion, StoreServers, stall};
use std::time::{Duration, Instant};

/// One configured member is enough to find the others, and the backend survives the end of that member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_others_are_discovered() {
    install_tls();
    let mut etcd = Etcd::start(EtcdVersion::V35, 3).await;
    let one = EtcdSection { hosts: addresses(&etcd.urls()[..1]), ..EtcdSection::default() };
    let proxies = EtcdSection { use_proxies: true, ..one.clone() };
    let (a, b) = (backend(one, "a", TIMING), backend(proxies, "b", TIMING));
    a.acquire_leader(soon()).await.expect("a free lock");
    b.load(Freshness::Latest, soon()).await.expect("a healthy store");
    let mut renewed = Ok(());
    for _ in 0..5 {
        a.renew_leader(soon()).await.expect("a healthy store");
        etcd.kill_member(0);
        renewed = a.renew_leader(soon()).await;
        if renewed.is_ok() {
            break;
        }
        // The list of members is read beside the calls, and this may have been too early.
        etcd.start_all();
        etcd.ready().await;
    }
    renewed.expect("the others are known");
    let lost = b.load(Freshness::Latest, Deadline::in_ms(2_000)).await;
    assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "a proxy has no others: {lost:?}");
    etcd.start_all();
    etcd.ready().await;
    b.load(Freshness::Latest, soon()).await.expect("it is back");
}

/// Unreachable entries cost little time, and a removed member is not used any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_entries_and_removed_members_are_skipped() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 3).await;
    let dead = hathi_test_support::ports::free_ports(2);
    let mut endpoints: Vec<String> =
        dead.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    endpoints.push("http://does-not-exist.invalid:2379".into());
    endpoints.extend(etcd.urls());
    let a =
        backend(EtcdSection { hosts: addresses(endpoints), ..EtcdSection::default() }, "a", TIMING);
    a.acquire_leader(soon()).await.expect("three of six answer");
    let mut admin = client(&etcd, 0).await;
    for gone in [1, 2] {
        let members = admin.member_list().await.expect("the members");
        let port = etcd.client_ports()[gone];
        let url = format!("http://127.0.0.1:{port}");
        let found = members.members().iter().find(|m| m.client_urls().contains(&url));
        let id = found.expect("a member").id();
        until("etcd is ready for the change", || {
            let mut admin = admin.clone();
            async move { admin.member_remove(id).await.ok() }
        })
        .await;
        for _ in 0..3 {
            a.renew_leader(soon()).await.expect("the members that stay");
        }
    }
    a.load(Freshness::Latest, soon()).await.expect("the member that stays");
}

/// Starts a server that answers every connection with these bytes and closes it; `None`: it only listens.
fn impostor(says: Option<&'static [u8]>) -> String {
    use std::io::Write;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        let mut kept = Vec::new();
        for mut stream in listener.incoming().flatten() {
            match says {
                Some(says) => drop(stream.write_all(says)),
                None => kept.push(stream),
            }
        }
    });
    url
}

/// If another program answers in place of a server, then reads, the lock, and writes that are tried only
/// once use the next server. No such answer is a statement about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_that_are_no_server_are_skipped() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let dead = format!("http://127.0.0.1:{}", hathi_test_support::ports::free_ports(1)[0]);
    let strangers = [
        dead,
        impostor(Some(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n")),
        impostor(Some(b"SSH-2.0-OpenSSH\r\n")),
        impostor(Some(b"")),
        impostor(None),
    ];
    // A client with TLS meets a server without it.
    let options = EtcdOptions { tls: true, ..EtcdOptions::new(EtcdVersion::V35, 1) };
    let secure = Etcd::start_with(options).await;
    let certs = secure.certs.clone().expect("made for TLS");
    let [cacert, cert, key] = [&certs.ca, &certs.cert, &certs.key].map(|file| Some(file.clone()));
    let with_tls = (etcd.urls()[0].clone(), EtcdSection { cacert, cert, key, ..config(&secure) });
    let without_tls = strangers.map(|stranger| (stranger, config(&etcd)));
    for (stranger, real) in without_tls.into_iter().chain([with_tls]) {
        let alone = EtcdSection { hosts: addresses([&stranger]), ..real.clone() };
        // The number of the letter "b" is even, so this member begins with the first of two endpoints.
        let both = EtcdSection { hosts: [&alone.hosts[..], &real.hosts[..]].concat(), ..real };
        let b = backend(both.clone(), "b", TIMING);
        let read = b.load(Freshness::Latest, soon()).await;
        read.unwrap_or_else(|error| panic!("{stranger}: {error}"));
        let b = backend(both, "b", TIMING);
        b.write_failsafe(&Default::default(), soon()).await.expect("the next one takes it");
        b.acquire_leader(soon()).await.expect("free");
        b.renew_leader(soon()).await.expect("mine");
        b.release_leader(None, soon()).await.expect("mine");
        // Without another server the outcome is unknown, never lost.
        let lost = backend(alone, "b", TIMING).renew_leader(Deadline::in_ms(1_200)).await;
        assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "{stranger}: {lost:?}");
    }
}

/// Answers of a server of the same cluster that missed elections are not used, whatever they say about the
/// lock. The backend waits for the newer servers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_is_not_trusted() {
    install_tls();
    let mut etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let a = backend(config(&etcd), "a", TIMING);
    a.write_initialize("7711467298858918990", Expect::Absent, soon()).await.expect("absent");
    etcd.kill_all();
    let old = Etcd::on_copy_of(&etcd).await;
    // Each start of a single member is an election.
    for _ in 0..3 {
        etcd.start_all();
        etcd.ready().await;
        etcd.kill_all();
    }
    etcd.start_all();
    etcd.ready().await;
    let endpoints = [etcd.urls(), old.urls()].concat();
    let b =
        backend(EtcdSection { hosts: addresses(endpoints), ..EtcdSection::default() }, "b", TIMING);
    let status = Status { optime: hathi_dcs::Lsn(9), ..Status::default() };
    b.write_status(&status, Expect::Anything, soon()).await.expect("a healthy store");
    assert_eq!(b.load(Freshness::Latest, soon()).await.expect("read").status, status);
    etcd.kill_all();
    for _ in 0..2 {
        let read = b.load(Freshness::Latest, Deadline::in_ms(2_500)).await;
        assert!(matches!(read, Err(DcsError::Unreachable { .. })), "{read:?}");
        let taken = b.acquire_leader(Deadline::in_ms(2_500)).await;
        assert!(matches!(taken, Err(DcsError::Unreachable { .. })), "{taken:?}");
    }
    // A client that never saw the newer server has no reason to doubt the old one.
    let c = backend(config(&old), "c", TIMING);
    assert_eq!(c.load(Freshness::Latest, soon()).await.expect("it answers").status.optime.0, 0);
    etcd.start_all();
    etcd.ready().await;
    let view =
        until("the newer one is found", || async { b.load(Freshness::Latest, soon()).await.ok() })
            .await;
    assert_eq!(view.status, status);
}

/// A renewal succeeds if the server in use hangs, after a third of the time, and also if every server
/// needs longer than its share of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_is_sent_to_another_one_as_well() {
    install_tls();
    let options = EtcdOptions { proxied: true, ..EtcdOptions::new(EtcdVersion::V35, 3) };
    let etcd = Etcd::start_with(options).await;
    let a = backend(config(&etcd), "a", TIMING);
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = a.watch();
    assert_eq!(wakes.next().await, Some(Change::Everything));
    a.renew_leader(soon()).await.expect("mine");
    let renewed = |ms: u64| {
        let a = a.clone();
        async move {
            let began = Instant::now();
            let answer = a.renew_leader(Deadline::in_ms(ms)).await;
            (answer, began.elapsed().as_millis())
        }
    };
    // Each of three attempts would have 1.67 s; all servers need longer.
    etcd.proxies().for_each(|proxy| proxy.slow_answers(2_000));
    for _ in 0..3 {
        let (answer, took) = renewed(5_000).await;
        answer.unwrap_or_else(|error| panic!("after {took} ms: {error}"));
        assert!(took >= 2_000, "{took} ms: it was not slow");
    }
    etcd.proxies().for_each(|proxy| proxy.slow_answers(0));
    a.renew_leader(soon()).await.expect("mine");
    // "a" began with this member: the number of its letter is 97, modulo 3.
    etcd.proxy(1).hold_answers(true);
    let (answer, took) = renewed(15_000).await;
    answer.unwrap_or_else(|error| panic!("after {took} ms: {error}"));
    assert!(took >= 4_900, "a third is 5 s; it took {took} ms");
    // Another member has answered; the discovery decides which is the next. Only a renewal that begins with it has to
    // wait when the others hang in turn.
    etcd.proxy(1).hold_answers(false);
    etcd.proxy(0).hold_answers(true);
    etcd.proxy(2).hold_answers(true);
    let (answer, took) = renewed(15_000).await;
    answer.expect("mine");
    assert!(took >= 4_900, "the one that answered was not asked first; it took {took} ms");
}

/// A client that only reads and writes records has no lease, and leaves nothing that expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_tool_has_no_lease() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let tool = backend(config(&etcd), "ctl", TIMING);
    tool.load(Freshness::Latest, soon()).await.expect("a healthy store");
    tool.write_config(&serde_json::Map::new(), Expect::Absent, soon()).await.expect("absent");
    tool.write_failover(&Default::default(), Expect::Anything, soon()).await.expect("written");
    let mut other = client(&etcd, 0).await;
    let leases = other.leases().await.expect("a list");
    assert!(leases.leases().is_empty(), "{leases:?}");
    let a = backend(config(&etcd), "a", TIMING);
    a.acquire_leader(soon()).await.expect("a free lock");
    assert_eq!(other.leases().await.expect("a list").leases().len(), 1, "leases are seen here");
}

#[tokio::test]
async fn without_endpoints_the_text_says_so() {
    install_tls();
    let answer = backend(EtcdSection::default(), "a", TIMING).load(Freshness::Latest, soon()).await;
    let Err(DcsError::NotRetriable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("no endpoints"), "{why}");
}

/// Another scope whose name begins with the same letters is not touched.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_neighbour_scope_is_not_touched() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V34, 1).await;
    let a = backend(config(&etcd), "a", TIMING);
    let mut other = client(&etcd, 0).await;
    for key in ["/service/batman2/leader", "/service/batman", "/service/batma/leader"] {
        other.put(key, "x", None).await.expect("a healthy store");
    }
    a.write_initialize("7711467298858918990", Expect::Absent, soon()).await.expect("absent");
    let view = a.load(Freshness::Latest, soon()).await.expect("a healthy store");
    assert!(view.is_unlocked() && view.members.is_empty());
    a.delete_cluster(soon()).await.expect("a healthy store");
    let all = etcd_client::GetOptions::new().with_prefix().with_keys_only();
    let left = other.get("/", Some(all)).await.expect("a healthy store");
    assert_eq!(left.kvs().len(), 3, "{:?}", left.kvs());
}

/// The watch leaves a member that does not answer as soon as the calls have left it, long before the
/// watch's own connection times out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_follows_the_calls() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 3).await;
    let (a, b) = (backend(config(&etcd), "a", TIMING), backend(config(&etcd), "b", TIMING));
    let mut wakes = a.watch();
    a.write_member(&MemberData::default(), soon()).await.expect("a healthy store");
    assert_eq!(wakes.next().await, Some(Change::Everything));
    stall::observe();
    let paused = Instant::now();
    // "a" began with this member: the number of its letter is 97, modulo 3.
    etcd.pause_member(1);
    a.acquire_leader(Deadline::in_ms(6_000)).await.expect("two of three");
    let followed = async { while wakes.next().await != Some(Change::Everything) {} };
    let limit = Duration::from_millis(WAIT_TIMEOUT_MS);
    tokio::time::timeout(limit, followed).await.expect("the watch has followed");
    // Pings find out after 9 s that a member is silent.
    let (took, stalled) = (paused.elapsed(), stall::allowance(paused, Instant::now()));
    assert!(took < Duration::from_secs(8) + stalled, "the watch followed after {took:?}");
    b.release_leader(None, soon()).await.expect_err("it is a's");
    leader_wakes(&*a, &mut wakes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_owner_on_a_new_lease_wakes_no_member() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let (a, b) = (backend(config(&etcd), "a", TIMING), backend(config(&etcd), "b", TIMING));
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = b.watch();
    assert_eq!(wakes.next().await, Some(Change::Everything));
    a.set_timing(hathi_dcs::Timing { ttl: TIMING.ttl + 5, ..TIMING });
    a.renew_leader(soon()).await.expect("mine");
    let mut other = client(&etcd, 0).await;
    let leader = other.get("/service/batman/leader", None).await.expect("a healthy store");
    let kv = leader.kvs().first().expect("the leader key");
    assert!(kv.mod_revision() > kv.create_revision(), "it is on a new lease");
    a.write_failsafe(&Default::default(), soon()).await.expect("a healthy store");
    assert_eq!(wakes.next().await, Some(Change::Failsafe), "and nothing before it");
}

/// One compaction by hand helps only for a while.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_revisions_are_found_until_they_are_compacted() {
    install_tls();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let (dcs, mut client) = (backend(config(&etcd), "a", TIMING), client(&etcd, 0).await);
    let found = async || dcs.servers(soon()).await.expect("a list")[0].uncompacted_revisions;
    for writes in [10, 20] {
        for _ in 0..writes {
            client.put("other", "value", None).await.expect("a write");
        }
        let revision = found().await.expect("old revisions");
        client.compact(revision.cast_signed(), None).await.expect("a compaction");
        assert_eq!(found().await, None);
    }
}
