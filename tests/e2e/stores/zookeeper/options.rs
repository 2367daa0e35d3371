//! Certificates, credentials and access lists.

use super::harness::{TIMING, backend, client, config};
use crate::stores::certificates::{
    ClientCertificates, both_sides_verify_certificates, renewed_certificates_are_used,
};
use hathi_dcs::conformance::{addresses, soon};
use hathi_dcs::sections::{ZooKeeperRight, ZooKeeperSection, ZooKeeperTlsSection};
use hathi_dcs::{Dcs, DcsError, Deadline, Freshness, MemberData, Renewable, Secret};
use hathi_test_support::{ZooKeeper, ZooKeeperOptions};

fn short() -> Deadline {
    Deadline::in_ms(2_500)
}

/// The server's certificate is verified, the client presents its own, and the access list names it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_show_certificates() {
    // Fails if there is a provider already.
    let zookeeper =
        ZooKeeper::start(ZooKeeperOptions { tls: true, ..ZooKeeperOptions::new(1) }).await;
    let certs = zookeeper.certs.as_ref().expect("made with it");
    let right = ZooKeeperTlsSection {
        verify: true,
        cacert: Some(certs.ca.clone()),
        cert: Some(certs.cert.clone()),
        key: Some(certs.key.clone()),
        key_password: None,
    };
    let with = |tls: ZooKeeperTlsSection| ZooKeeperSection { tls: Some(tls), ..config(&zookeeper) };
    let set_acls = vec![("CN=root".to_owned(), vec![ZooKeeperRight::All])];
    let me = backend(ZooKeeperSection { set_acls, ..with(right.clone()) }, "a", TIMING);
    me.acquire_leader(soon()).await.expect("both certificates");
    me.write_member(&MemberData::default(), soon()).await.expect("both certificates");
    let inside = ZooKeeperTlsSection {
        cert: Some(certs.cert.with_file_name("leaf.pem")),
        key: None,
        ..right.clone()
    };
    let view = backend(with(inside), "b", TIMING).load(Freshness::Latest, soon()).await;
    assert_eq!(view.expect("the key is in the certificate's file").members.len(), 1);

    let key_password = |password: &str| Some(Secret::new(password));
    let locked = ZooKeeperTlsSection {
        key: Some(certs.locked_key("dummy-key")),
        key_password: key_password("dummy-key"),
        ..right.clone()
    };
    let view = backend(with(locked.clone()), "b", TIMING).load(Freshness::Latest, soon()).await;
    assert_eq!(view.expect("the key has a password").members.len(), 1);
    let wrong = ZooKeeperTlsSection { key_password: key_password("another"), ..locked };
    let answer = backend(with(wrong), "b", TIMING).load(Freshness::Latest, short()).await;
    let Err(DcsError::NotRetriable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("locked.key: the password does not open the key"), "{why}");

    let plain = ZooKeeperSection {
        hosts: addresses(zookeeper.plain_hosts()),
        ..ZooKeeperSection::default()
    };
    let stranger = backend(plain, "c", TIMING);
    let refused = stranger.load(Freshness::Latest, soon()).await;
    assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");
    let refused = stranger.renew_leader(soon()).await;
    assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");

    both_sides_verify_certificates(certs, |ClientCertificates { cacert, cert, key }| {
        let shown = ZooKeeperTlsSection { cacert, cert, key, ..right.clone() };
        backend(with(shown), "a", TIMING)
    })
    .await;
}

/// A client with the credential has access, also on the connection after a restart of the server. A client
/// without it is refused, which proves nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_credential_is_sent() {
    use hathi_test_support::StoreServers;
    let mut zookeeper = ZooKeeper::start(ZooKeeperOptions::new(1)).await;
    // The digest of bob:secret, as ZooKeeper keeps it.
    let principal = "digest:bob:fyVmFCwVbTJYrznoSu1koqYEYF0=".to_owned();
    let bob = ZooKeeperSection {
        auth_data: vec![("digest".to_owned(), Secret::new("bob:secret"))],
        set_acls: vec![(principal, vec![ZooKeeperRight::All])],
        ..config(&zookeeper)
    };
    let me = backend(bob.clone(), "a", TIMING);
    me.acquire_leader(soon()).await.expect("it may");
    let stranger = backend(config(&zookeeper), "b", TIMING);
    let refused = stranger.acquire_leader(soon()).await;
    assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");
    stranger.prepare_credentials(&bob).expect("a login").apply();
    let view =
        stranger.load(Freshness::Latest, soon()).await.expect("a session with the new login");
    assert_eq!(view.leader_name(), Some(&"a".into()));
    zookeeper.kill_all();
    zookeeper.start_all();
    zookeeper.ready().await;
    me.renew_leader(Deadline::in_ms(15_000)).await.expect("it may again");
    let client = client(&zookeeper).await;
    let read = client.get_data("/service/batman/leader").await;
    assert!(read.is_err(), "{read:?}");
}

/// If a server accepts only SASL, the error says so, and proves nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_wants_sasl_is_named() {
    let options = ZooKeeperOptions { sasl: true, ..ZooKeeperOptions::new(1) };
    let zookeeper = ZooKeeper::start(options).await;
    let me = backend(config(&zookeeper), "a", TIMING);
    for answer in [
        me.load(Freshness::Latest, short()).await.map(drop),
        me.renew_leader(short()).await,
        me.acquire_leader(short()).await,
    ] {
        let Err(DcsError::Refused { why, .. }) = answer else { panic!("{answer:?}") };
        assert!(why.contains("no auth_data") && why.contains("SASL is not supported"), "{why}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_renewed() {
    let zookeeper =
        ZooKeeper::start(ZooKeeperOptions { tls: true, ..ZooKeeperOptions::new(1) }).await;
    let certs = zookeeper.certs.as_ref().expect("made with it");
    let with = |ClientCertificates { cacert, cert, key }| {
        let tls = ZooKeeperTlsSection { verify: true, cacert, cert, key, key_password: None };
        ZooKeeperSection { tls: Some(tls), ..config(&zookeeper) }
    };
    renewed_certificates_are_used(certs, with, |config| backend(config, "a", TIMING)).await;
}
