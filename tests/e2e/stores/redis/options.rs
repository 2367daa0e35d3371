//! Passwords, rights, certificates, and servers that cannot be used.

use super::harness::{TIMING, backend, config};
use crate::stores::certificates::{
    ClientCertificates, both_sides_verify_certificates, renewed_certificates_are_used,
};
use futures::StreamExt;
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::sections::{RedisSection, RedisTlsSection};
use hathi_dcs::{Change, Dcs, DcsError, Expect, Freshness, MemberData, Renewable, Secret, Timing};
use hathi_test_support::{Redis, RedisOptions};

/// Without the right password every call is refused, which proves nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_is_sent_and_a_wrong_one_is_refused() {
    let password = Some("secret".to_owned());
    let redis =
        Redis::start(RedisOptions { password: password.clone(), ..RedisOptions::default() });
    let redis = redis.await;
    let right = RedisSection { password: password.map(Secret::new), ..config(&redis) };
    let me = backend(right, "a", TIMING);
    me.write_member(&MemberData::default(), soon()).await.expect("it may");
    for wrong in [None, Some(Secret::new("guess"))] {
        let stranger = RedisSection { password: wrong, ..config(&redis) };
        let refused = backend(stranger, "b", TIMING).load(Freshness::Latest, soon()).await;
        assert!(matches!(refused, Err(DcsError::Refused { .. })), "{refused:?}");
    }
}

/// Both certificates are verified.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_show_certificates() {
    // Fails if there is a provider already.
    let redis = Redis::start(RedisOptions { tls: true, ..RedisOptions::default() }).await;
    let certs = redis.certs.as_ref().expect("made with it");
    both_sides_verify_certificates(certs, |ClientCertificates { cacert, cert, key }| {
        let tls = Some(RedisTlsSection { cacert, cert, key });
        backend(RedisSection { tls, ..config(&redis) }, "a", TIMING)
    })
    .await;
}

/// A server that may evict the lock is not used, and the error says what to change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_evicts_is_refused() {
    let redis = Redis::start(RedisOptions::default()).await;
    let set = |words: &str| {
        let said = Redis::asks(redis.port(0), &["CONFIG", "SET", words]).expect("it obeys");
        assert!(said.starts_with("+OK"), "{said}");
    };
    set("maxmemory-policy volatile-ttl");
    let me = backend(config(&redis), "a", TIMING);
    me.write_member(&MemberData::default(), soon()).await.expect("no limit, nothing is evicted");
    set("maxmemory 100mb");
    let refused = backend(config(&redis), "b", TIMING).load(Freshness::Latest, soon()).await;
    let Err(DcsError::NotRetriable { why, .. }) = refused else { panic!("{refused:?}") };
    assert!(why.contains("volatile-ttl") && why.contains("noeviction"), "{why}");
    set("maxmemory-policy noeviction");
    let again = backend(config(&redis), "b", TIMING).load(Freshness::Latest, soon()).await;
    again.expect("it keeps what it has");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_renewed() {
    let redis = Redis::start(RedisOptions { tls: true, ..RedisOptions::default() }).await;
    let certs = redis.certs.as_ref().expect("made with it");
    let with = |ClientCertificates { cacert, cert, key }| RedisSection {
        tls: Some(RedisTlsSection { cacert, cert, key }),
        ..config(&redis)
    };
    renewed_certificates_are_used(certs, with, |config| backend(config, "a", TIMING)).await;
}

/// A connection whose user has lost its rights gives way to one with the new login, within the call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_login_is_used_when_the_old_one_is_refused() {
    let redis = Redis::start(RedisOptions::default()).await;
    let set_user = |rules: &str| {
        let said = Redis::asks(redis.port(0), &["ACL", "SETUSER", rules]).expect("it obeys");
        assert!(said.starts_with("+OK"), "{said}");
    };
    let login = |name: &str| {
        set_user(&format!("{name} on >dummy ~* &* +@all"));
        let (username, password) = (Some(name.to_owned()), Some(Secret::new("dummy")));
        RedisSection { username, password, ..config(&redis) }
    };
    let me = backend(login("old"), "a", TIMING);
    until("the new server gives a lock", || async { me.acquire_leader(soon()).await.ok() }).await;
    me.prepare_credentials(&login("new")).expect("a login").apply();
    set_user("old -@all");
    me.renew_leader(soon()).await.expect("the new login");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cluster_is_refused() {
    let redis = Redis::start(RedisOptions { is_cluster: true, ..RedisOptions::default() }).await;
    let refused = backend(config(&redis), "a", TIMING).load(Freshness::Latest, soon()).await;
    let Err(DcsError::NotRetriable { why, .. }) = refused else { panic!("{refused:?}") };
    assert!(why.starts_with("Redis Cluster is not supported"), "{why}");
}

/// Each operation of the script, the wait for a replica and the watch leave no refusal in the server's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_rights_suffice() {
    let redis = Redis::start(RedisOptions { replicas: 1, ..RedisOptions::default() }).await;
    let page = std::fs::read_to_string(crate::checkout().join("docs/stores.md")).unwrap();
    let line =
        page.lines().map(str::trim).find(|it| it.starts_with("ACL SETUSER")).expect("the rule");
    let said = Redis::asks(redis.port(0), &[&line.replace("main", "batman")]).expect("it obeys");
    assert_eq!(said, "+OK\r\n");
    let (username, password) = (Some("hathi".to_owned()), Some(Secret::new("PASSWORD")));
    let hosts = config(&redis).hosts[..1].to_vec();
    let section = RedisSection { hosts, username, password, db: 1, replicas: 1, ..config(&redis) };
    let me = backend(section, "a", Timing { ttl: 3, ..TIMING });
    until("the new server gives a lock", || async { me.acquire_leader(soon()).await.ok() }).await;
    let mut changes = me.watch();
    let begun = tokio::time::timeout(soon().left(), changes.next()).await;
    assert_eq!(begun.expect("a subscription"), Some(Change::Everything));
    me.write_member(&MemberData::default(), soon()).await.expect("a record");
    me.write_config(&serde_json::Map::new(), Expect::Anything, soon())
        .await
        .expect("a lasting key");
    me.take_leader(soon()).await.expect("the lock");
    me.renew_leader(soon()).await.expect("a renewal");
    me.load(Freshness::Latest, soon()).await.expect("a read");
    assert_eq!(me.list_clusters(soon()).await.expect("a list").len(), 1);
    me.release_leader(None, soon()).await.expect("a release");
    me.delete_cluster(soon()).await.expect("a removal");
    assert_eq!(Redis::asks(redis.port(0), &["ACL", "LOG"]).expect("it obeys"), "*0\r\n");
}
