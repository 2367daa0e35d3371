//! Logins, certificates, servers that DNS names, and servers without the v2 API.

use super::harness::{ask, backend, config, demand_login, options};
use crate::stores::certificates::{
    ClientCertificates, both_sides_verify_certificates, renewed_certificates_are_used,
};
use futures::StreamExt;
use hathi_dcs::conformance::{addresses, soon, until};
use hathi_dcs::sections::{EtcdSection, EtcdSrv};
use hathi_dcs::{Change, Dcs, DcsError, Freshness, Renewable, Scope, Secret, Timing};
use hathi_etcd::open_v2;
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion, NameServer, StoreServers};
use serde_json::json;

const VERSIONS: [EtcdVersion; 2] = [EtcdVersion::V34, EtcdVersion::V35];

/// A user needs rights on the keys of the cluster only, and a wrong login is `Refused`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_is_sent() {
    for version in VERSIONS {
        let etcd = Etcd::start_with(options(version, 1)).await;
        demand_login(&etcd).await;
        let rights = json!({"kv": {"read": ["/service/batman/*"], "write": ["/service/batman/*"]}});
        ask(&etcd, "PUT", "auth/roles/r", json!({"role": "r", "permissions": rights})).await;
        let user = json!({"user": "u", "password": "dum:my", "roles": ["r"]});
        ask(&etcd, "PUT", "auth/users/u", user).await;
        let with = |password: Option<&str>| {
            let (username, password) = (Some("u".to_owned()), password.map(Secret::new));
            backend(EtcdSection { username, password, ..config(&etcd) }, "a")
        };
        let a = with(Some("dum:my"));
        let mut changes = a.watch();
        assert_eq!(changes.next().await, Some(Change::Everything));
        a.acquire_leader(soon()).await.expect("the right password");
        assert_eq!(changes.next().await, Some(Change::Leader));
        for password in [None, Some("wrong")] {
            let answer = with(password).renew_leader(soon()).await;
            assert!(matches!(answer, Err(DcsError::Refused { .. })), "{password:?}: {answer:?}");
        }
        a.delete_cluster(soon()).await.expect("the right password");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_show_certificates() {
    for version in VERSIONS {
        let etcd = Etcd::start_with(EtcdOptions { tls: true, ..options(version, 1) }).await;
        let certs = etcd.certs.as_ref().expect("made for TLS");
        both_sides_verify_certificates(certs, |ClientCertificates { cacert, cert, key }| {
            backend(EtcdSection { cacert, cert, key, ..config(&etcd) }, "a")
        })
        .await;
    }
}

/// The servers are known only to DNS, which names others when they are gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_are_found_by_dns() {
    let names = NameServer::start();
    let srv = Some(EtcdSrv { domain: "example.org".to_owned(), suffix: None });
    let name_servers = vec![names.address];
    let a = backend(EtcdSection { srv, name_servers, ..EtcdSection::default() }, "a");
    let mut changes = a.watch();
    for version in VERSIONS {
        let mut etcd = Etcd::start_with(options(version, 1)).await;
        let record = (10, 10, "localhost.", etcd.client_ports()[0]);
        names.srv("_etcd-client._tcp.example.org", &[record]);
        assert_eq!(changes.next().await, Some(Change::Everything));
        // The second store has lower indexes than this member's last write, as after a restore.
        until("the view is that of this store", || async {
            a.load(Freshness::Watched, soon()).await.ok().filter(|view| view.is_unlocked())
        })
        .await;
        a.acquire_leader(soon()).await.expect("a free lock");
        while changes.next().await != Some(Change::Leader) {}
        etcd.kill_whole();
    }
}

/// The 404 of a server without the v2 API is no empty cluster, and another server is asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_v2_is_named() {
    for version in VERSIONS {
        let (without, with) =
            tokio::join!(Etcd::start(version, 1), Etcd::start_with(options(version, 1)));
        let a = backend(config(&without), "a");
        for answer in
            [a.load(Freshness::Latest, soon()).await.map(drop), a.renew_leader(soon()).await]
        {
            let Err(DcsError::NotRetriable { why, .. }) = answer else { panic!("{answer:?}") };
            assert!(why.contains("--enable-v2") && why.contains("etcd3"), "{why}");
        }
        // The two names begin with different servers.
        for name in ["a", "b"] {
            let hosts = addresses([without.urls(), with.urls()].concat());
            let member = backend(EtcdSection { hosts, ..EtcdSection::default() }, name);
            member.take_leader(soon()).await.expect("one of them has the v2 API");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_renewed() {
    let open =
        |config| open_v2(config, Scope::new("service", "batman"), "a".into(), Timing::default());
    let etcd = Etcd::start_with(EtcdOptions { tls: true, ..options(EtcdVersion::V35, 1) }).await;
    let with = |ClientCertificates { cacert, cert, key }| EtcdSection {
        cacert,
        cert,
        key,
        ..config(&etcd)
    };
    renewed_certificates_are_used(etcd.certs.as_ref().expect("made for TLS"), with, open).await;

    let etcd = Etcd::start_with(options(EtcdVersion::V35, 1)).await;
    demand_login(&etcd).await;
    let user = json!({"user": "u", "password": "dummy", "roles": ["root"]});
    ask(&etcd, "PUT", "auth/users/u", user).await;
    let with = |password: &str| {
        let (username, password) = (Some("u".to_owned()), Some(Secret::new(password)));
        EtcdSection { username, password, ..config(&etcd) }
    };
    let a = open(with("wrong"));
    a.acquire_leader(soon()).await.expect_err("a wrong password");
    a.prepare_credentials(&with("dummy")).expect("a login").apply();
    a.acquire_leader(soon()).await.expect("the new password");
}
