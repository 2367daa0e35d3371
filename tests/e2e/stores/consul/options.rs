//! Tokens, certificates, and a server's own minimum for sessions.

use super::harness::{TIMING, backend, config};
use crate::stores::certificates::{
    ClientCertificates, both_sides_verify_certificates, renewed_certificates_are_used,
};
use hathi_dcs::conformance::soon;
use hathi_dcs::sections::ConsulSection;
use hathi_dcs::{Dcs, DcsError, Freshness, Renewable, Secret};
use hathi_test_support::{Consul, ConsulOptions};
use std::time::Duration;

const TOKEN: &str = "3f1b7a70-0f3b-4d0e-9d34-0d2d2c1d9e11";

/// Without the right token every call is refused, which says nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_sent_and_a_wrong_one_is_refused() {
    let options =
        ConsulOptions { members: 1, token: Some(TOKEN.into()), ..ConsulOptions::default() };
    let consul = Consul::start(options).await;
    let good = ConsulSection { token: Some(Secret::new(TOKEN)), ..config(&consul) };
    let owner = backend(good.clone(), "a", TIMING);
    owner.acquire_leader(soon()).await.expect("the token may");
    owner.renew_leader(soon()).await.expect("and again");
    let bad = ConsulSection {
        token: Some(Secret::new("00000000-0000-4000-8000-000000000000")),
        ..config(&consul)
    };
    let stranger = backend(bad, "b", TIMING);
    let refused = stranger.acquire_leader(soon()).await;
    assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");
    stranger.prepare_credentials(&good).expect("a token").apply();
    let lost = stranger.acquire_leader(soon()).await;
    assert!(matches!(lost, Err(DcsError::NotOwner { .. })), "the new token may: {lost:?}");
}

/// Consul allows ten seconds at least, so a shorter ttl gets a session of ten seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_servers_minimum_is_adopted() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let timing = hathi_dcs::Timing { ttl: 5, ..TIMING };
    let owner = backend(config(&consul), "a", timing);
    owner.acquire_leader(soon()).await.expect("with a longer session");
    let listed = consul.request("GET", "/v1/session/list", None).await.expect("a list").json();
    let ttls: Vec<_> = listed.as_array().expect("a list").iter().map(|s| &s["TTL"]).collect();
    assert_eq!(ttls, ["10.0s"], "{listed}");
}

/// The server's certificate is verified, and the client presents its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_show_certificates() {
    let options = ConsulOptions { members: 1, tls: true, ..ConsulOptions::default() };
    let consul = Consul::start(options).await;
    let certs = consul.certs.as_ref().expect("made with it");
    let with = |shown: ClientCertificates| {
        let ClientCertificates { cacert, cert, key } = shown;
        ConsulSection { https: true, cacert, cert, key, ..config(&consul) }
    };
    both_sides_verify_certificates(certs, |shown| backend(with(shown), "a", TIMING)).await;

    let (cert, key) = (Some(certs.cert.clone()), Some(certs.key.clone()));
    let unverified =
        ConsulSection { verify: false, ..with(ClientCertificates { cacert: None, cert, key }) };
    backend(unverified, "a", TIMING).load(Freshness::Latest, soon()).await.expect("not verified");
}

/// The session in the store equals Patroni's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_session_is_patronis() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let timing = hathi_dcs::Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };
    let me = backend(config(&consul), "alpha", timing);
    me.acquire_leader(soon()).await.expect("free");
    let listed = consul.request("GET", "/v1/session/list", None).await.expect("a list").json();
    let session = &listed[0];
    assert_eq!(session["Name"], "batman-alpha");
    assert_eq!(session["TTL"], "15.0s");
    assert_eq!(session["Behavior"], "delete");
    assert_eq!(session["LockDelay"], Duration::from_millis(1).as_nanos() as u64);
    assert!(session["NodeChecks"].as_array().is_none_or(Vec::is_empty), "{session}");
    let leader = consul.request("GET", "/v1/kv/service/batman/leader", None).await.expect("it");
    assert_eq!(leader.json()[0]["Session"], session["ID"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_renewed() {
    let options = ConsulOptions { members: 1, tls: true, ..ConsulOptions::default() };
    let consul = Consul::start(options).await;
    let certs = consul.certs.as_ref().expect("made with it");
    let with = |ClientCertificates { cacert, cert, key }| ConsulSection {
        https: true,
        cacert,
        cert,
        key,
        ..config(&consul)
    };
    renewed_certificates_are_used(certs, with, |config| backend(config, "a", TIMING)).await;
}
