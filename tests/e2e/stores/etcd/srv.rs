//! Servers that DNS names: found, lost, and replaced; and everything else that a name server can answer.

use super::harness::{TIMING, backend, client, install_tls};
use hathi_dcs::conformance::{addresses, soon};
use hathi_dcs::sections::{EtcdSection, EtcdSrv};
use hathi_dcs::{Dcs, DcsError, Deadline, Expect, Freshness};
use hathi_etcd::named_by_dns;
use hathi_test_support::{
    DnsBehaviour, Etcd, EtcdOptions, EtcdVersion, NameServer, StoreServers, ports,
};
use std::time::{Duration, Instant};

const DOMAIN: &str = "example.org";

fn srv(domain: &str, suffix: Option<&str>) -> Option<EtcdSrv> {
    Some(EtcdSrv { domain: domain.to_owned(), suffix: suffix.map(str::to_owned) })
}

fn by_srv(names: &NameServer) -> EtcdSection {
    let name_servers = vec![names.address];
    EtcdSection { srv: srv(DOMAIN, None), name_servers, ..EtcdSection::default() }
}

fn name(label: &str) -> String {
    format!("{label}._tcp.{DOMAIN}")
}

/// Makes `label` lead to these ports of this machine, with equal priority and weight.
fn lead(names: &NameServer, label: &str, ports: &[u16]) {
    let records: Vec<_> = ports.iter().map(|port| (10, 10, "localhost.", *port)).collect();
    names.srv(&name(label), &records);
}

fn urls(ports: &[u16]) -> Vec<String> {
    let mut urls: Vec<_> = ports.iter().map(|port| format!("http://localhost:{port}")).collect();
    urls.sort();
    urls
}

async fn named(config: &EtcdSection) -> Result<Vec<String>, String> {
    let mut urls = named_by_dns(config, soon()).await?;
    urls.sort();
    Ok(urls)
}

/// Returns the error of a failed read, and how long the read took.
async fn error_of_silence(config: EtcdSection, within_ms: u64) -> String {
    let a = backend(config, "a", TIMING);
    let answer = a.load(Freshness::Latest, Deadline::in_ms(within_ms)).await;
    let Err(error @ DcsError::Unreachable { .. }) = answer else { panic!("{answer:?}") };
    error.to_string()
}

/// All servers that DNS had named are gone, and DNS names others. The same call finds them, also if the old
/// servers hang instead of being gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_servers_are_found_when_all_are_gone() {
    install_tls();
    let names = NameServer::start();
    let (mut one, two) =
        tokio::join!(Etcd::start(EtcdVersion::V35, 3), Etcd::start(EtcdVersion::V35, 1));
    lead(&names, "_etcd-client", &one.client_ports());
    let (a, b) = (backend(by_srv(&names), "a", TIMING), backend(by_srv(&names), "b", TIMING));
    let frozen = backend(by_srv(&names), "c", TIMING);
    for each in [&a, &b, &frozen] {
        each.load(Freshness::Latest, soon()).await.expect("the first ones");
    }
    lead(&names, "_etcd-client", &two.client_ports());
    (0..3).for_each(|member| one.pause_member(member));
    // The hanging servers use up all the time of this call; the next call begins with DNS.
    let lost = frozen.load(Freshness::Latest, Deadline::in_ms(3_000)).await;
    assert!(matches!(lost, Err(DcsError::Unreachable { .. })), "{lost:?}");
    frozen.load(Freshness::Latest, soon()).await.expect("the new one");
    one.kill_all();
    a.load(Freshness::Latest, soon()).await.expect("the new one");
    // Requests on which the lock depends use another path through the servers.
    b.acquire_leader(soon()).await.expect("free there");
    b.renew_leader(soon()).await.expect("mine");
    let mut other = client(&two, 0).await;
    let leader = other.get("/service/batman/leader", None).await.expect("a healthy store");
    assert_eq!(leader.kvs().first().expect("the key").value(), b"b");
}

/// No name server answers at the start, but one does later. No name server answers after all servers were
/// away, and the servers come back at their old addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_is_away_for_a_while() {
    install_tls();
    let names = NameServer::start();
    let mut etcd = Etcd::start(EtcdVersion::V35, 1).await;
    lead(&names, "_etcd-client", &etcd.client_ports());
    names.behaviour(DnsBehaviour::Silent);
    let a = backend(by_srv(&names), "a", TIMING);
    let lost = a.load(Freshness::Latest, Deadline::in_ms(1_500)).await;
    let text = lost.expect_err("nobody is known").to_string();
    let labels = "_etcd-client-ssl, _etcd-client, _etcd-ssl, _etcd, _etcd-server-ssl, _etcd-server";
    let words =
        format!("DNS names no etcd below {DOMAIN}: {} says no answer to {labels}", names.address);
    assert!(text.contains(&words) && text.lines().count() == 1, "{text}");
    names.behaviour(DnsBehaviour::Well);
    a.load(Freshness::Latest, soon()).await.expect("DNS is there");
    names.behaviour(DnsBehaviour::Silent);
    etcd.kill_all();
    let lost = a.load(Freshness::Latest, Deadline::in_ms(2_500)).await;
    let text = lost.expect_err("nobody answers").to_string();
    // The server has the name from DNS, or by now the address that it advertises itself.
    let server = format!(":{} ", etcd.client_ports()[0]);
    assert!(text.contains("DNS names no etcd") && text.contains(&server), "{text}");
    etcd.start_all();
    etcd.ready().await;
    a.load(Freshness::Latest, soon()).await.expect("where it was");
    // No server listens at the name server's address.
    drop(names);
    let port = ports::free_port();
    let nobody = vec![([127, 0, 0, 1], port).into()];
    let config =
        EtcdSection { srv: srv(DOMAIN, None), name_servers: nobody, ..EtcdSection::default() };
    let text = error_of_silence(config, 3_000).await;
    assert!(text.contains(&format!("127.0.0.1:{port} says ")), "{text}");
}

/// An answer without servers is reported in one line, and the configured hosts are used if there are any.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_without_servers_are_reported() {
    install_tls();
    let names = NameServer::start();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    for (behaviour, words) in [
        (DnsBehaviour::Well, "says NXDOMAIN to _etcd-client-ssl, _etcd-client, _etcd-ssl, _etcd, "),
        (DnsBehaviour::Empty, "says no records to _etcd-client-ssl, _etcd-client, "),
        (DnsBehaviour::Failing, "to _etcd-client-ssl, _etcd-client, "),
        (DnsBehaviour::Garbage, "to _etcd-client-ssl, _etcd-client, "),
    ] {
        names.behaviour(behaviour);
        let text = error_of_silence(by_srv(&names), 3_000).await;
        assert!(text.contains(words) && text.lines().count() == 1, "{behaviour:?}: {text}");
        let both = EtcdSection { hosts: addresses(etcd.urls()), ..by_srv(&names) };
        let b = backend(both, "b", TIMING);
        b.load(Freshness::Latest, soon())
            .await
            .unwrap_or_else(|why| panic!("{behaviour:?}: {why}"));
    }
    names.behaviour(DnsBehaviour::Well);
    names.srv(&name("_etcd-client"), &[(0, 0, ".", 0)]);
    let text = error_of_silence(by_srv(&names), 3_000).await;
    assert!(text.contains("_etcd-client names no host"), "{text}");
}

/// A call waits for a slow name server until its deadline, and no longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_name_server_keeps_the_deadline() {
    install_tls();
    let names = NameServer::start();
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    lead(&names, "_etcd-client", &etcd.client_ports());
    names.behaviour(DnsBehaviour::Slow(700));
    let began = Instant::now();
    backend(by_srv(&names), "a", TIMING).load(Freshness::Latest, soon()).await.expect("in time");
    assert!(began.elapsed() >= Duration::from_millis(700), "it was not slow");
    names.behaviour(DnsBehaviour::Slow(15_000));
    let text = error_of_silence(by_srv(&names), 1_000).await;
    assert!(text.contains("says no answer to _etcd-client-ssl"), "{text}");
}

/// The members tell their client URLs at their peer ports, even if one of the listed members is not there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_found_through_their_own_ports() {
    install_tls();
    let names = NameServer::start();
    let plain = Etcd::start(EtcdVersion::V35, 3).await;
    let dead = ports::free_port();
    names.srv(
        &name("_etcd-server"),
        &[(1, 0, "localhost.", dead), (2, 0, "localhost.", plain.peer_ports()[1])],
    );
    let mut expected = plain.urls();
    expected.sort();
    assert_eq!(named(&by_srv(&names)).await, Ok(expected));
    backend(by_srv(&names), "a", TIMING).acquire_leader(soon()).await.expect("a free lock");
    // The server's certificate has an unknown authority, and the server demands a client certificate.
    let options = EtcdOptions { peer_tls: true, ..EtcdOptions::new(EtcdVersion::V35, 1) };
    let locked = Etcd::start_with(options).await;
    lead(&names, "_etcd-server-ssl", &locked.peer_ports());
    let certs = locked.certs.clone().expect("made for TLS");
    let path = |path: &std::path::Path| Some(path.to_owned());
    let shown = EtcdSection { cert: path(&certs.cert), key: path(&certs.key), ..by_srv(&names) };
    assert_eq!(named(&shown).await, Ok(locked.urls()), "the one with TLS goes before");
    // Without a client certificate the next name is tried. If no name is left, both errors are reported.
    assert_eq!(named(&by_srv(&names)).await.expect("the plain ones").len(), 3);
    lead(&names, "_etcd-server", &[dead]);
    let why = named(&by_srv(&names)).await.expect_err("nobody tells");
    assert!(
        why.contains(&format!("_etcd-server leads to http://localhost:{dead}/members: ")),
        "{why}"
    );
    assert!(why.contains("_etcd-server-ssl leads to https://localhost:"), "{why}");
    // A client port does not serve the list of members.
    lead(&names, "_etcd-server", &plain.client_ports()[..1]);
    let why = named(&by_srv(&names)).await.expect_err("not here");
    assert!(why.contains("/members: 404"), "{why}");
}

/// The first name that has hosts counts, `-ssl` means https, and with a suffix only names with that
/// suffix are looked up. A long answer arrives over TCP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_name_counts() {
    install_tls();
    let names = NameServer::start();
    let config = by_srv(&names);
    let labels = ["_etcd-server", "_etcd", "_etcd-ssl", "_etcd-client", "_etcd-client-ssl"];
    for (port, label) in (1_u16..).zip(labels) {
        lead(&names, label, &[port]);
        let scheme = if label.ends_with("-ssl") { "https" } else { "http" };
        if label != "_etcd-server" {
            assert_eq!(named(&config).await, Ok(vec![format!("{scheme}://localhost:{port}")]));
        }
    }
    let east = EtcdSection { srv: srv(DOMAIN, Some("east")), ..config.clone() };
    lead(&names, "_etcd-client-east", &[7, 8]);
    names.asked();
    assert_eq!(named(&east).await, Ok(urls(&[7, 8])));
    assert!(names.asked().iter().all(|name| name.contains("-east._tcp.")));
    names.behaviour(DnsBehaviour::Long);
    assert_eq!(named(&east).await, Ok(urls(&[7, 8])), "by TCP");
    let certain = EtcdSection { srv: srv(&format!("{DOMAIN}."), Some("east")), ..east };
    assert_eq!(named(&certain).await, Ok(urls(&[7, 8])), "a last dot is no part of it");
}

/// If priorities differ, every member begins with the first server. A server that demands a client
/// certificate is found under `-ssl`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lowest_priority_is_asked_first() {
    install_tls();
    let names = NameServer::start();
    let (first, second) =
        tokio::join!(Etcd::start(EtcdVersion::V35, 1), Etcd::start(EtcdVersion::V35, 1));
    names.srv(
        &name("_etcd-client"),
        &[
            (20, 65_535, "localhost.", second.client_ports()[0]),
            (10, 0, "localhost.", first.client_ports()[0]),
        ],
    );
    // As proxies, so that the two clusters do not replace the list by their own members.
    let config = EtcdSection { use_proxies: true, ..by_srv(&names) };
    let a = backend(config.clone(), "a", TIMING);
    a.write_initialize("1", Expect::Absent, soon()).await.expect("absent");
    for me in ["a", "b", "c", "d"] {
        let view = backend(config.clone(), me, TIMING).load(Freshness::Latest, soon()).await;
        let view = view.expect("a healthy store");
        assert_eq!(view.initialize.map(|key| key.to_string()).as_deref(), Some("1"), "{me}");
    }
    drop(first);
    let view = a.load(Freshness::Latest, soon()).await.expect("the second");
    assert!(view.initialize.is_none(), "it is another store");

    let options = EtcdOptions { tls: true, ..EtcdOptions::new(EtcdVersion::V35, 1) };
    let etcd = Etcd::start_with(options).await;
    lead(&names, "_etcd-client-ssl", &etcd.client_ports());
    let certs = etcd.certs.clone().expect("made for TLS");
    let path = |path: &std::path::Path| Some(path.to_owned());
    let (cacert, cert, key) = (path(&certs.ca), path(&certs.cert), path(&certs.key));
    let a = backend(EtcdSection { cacert, cert, key, ..by_srv(&names) }, "a", TIMING);
    a.acquire_leader(soon()).await.expect("both certificates");
}

mod quick {
    use super::*;

    /// Three servers are known only to DNS. If one of them dies, the backend continues without a name server.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn three_servers_are_found_and_one_dies() {
        install_tls();
        let names = NameServer::start();
        let mut etcd = Etcd::start(EtcdVersion::V35, 3).await;
        lead(&names, "_etcd-client", &etcd.client_ports());
        let (a, b) = (backend(by_srv(&names), "a", TIMING), backend(by_srv(&names), "b", TIMING));
        a.acquire_leader(soon()).await.expect("a free lock");
        b.load(Freshness::Latest, soon()).await.expect("a healthy store");
        names.behaviour(DnsBehaviour::Silent);
        for dies in 0..3 {
            etcd.kill_member(dies);
            a.renew_leader(soon()).await.expect("two of three");
            let view = b.load(Freshness::Latest, soon()).await.expect("two of three");
            assert_eq!(view.leader_name(), Some(&"a".into()));
            etcd.start_all();
            etcd.ready().await;
        }
    }
}
