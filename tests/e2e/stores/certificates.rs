//! TLS certificates of client and server, for every store that supports them.

use hathi_dcs::conformance::{assert_unreachable, soon, until};
use hathi_dcs::{Dcs, DcsError, Deadline, Freshness, MemberData, Renewable};
use hathi_test_support::certs::Certs;
use std::path::PathBuf;
use std::sync::Arc;

/// The PEM files of a client.
#[derive(Clone)]
pub struct ClientCertificates {
    /// The authorities that the client trusts.
    pub cacert: Option<PathBuf>,
    /// The client's certificate.
    pub cert: Option<PathBuf>,
    /// The key of the client's certificate.
    pub key: Option<PathBuf>,
}

/// Checks that client and server verify each other: without the right authority or without a
/// certificate of its own, a client gets `Unreachable`, which proves nothing about the leader lock.
/// The error for a missing file names the file.
pub async fn both_sides_verify_certificates(
    certs: &Certs,
    open: impl Fn(ClientCertificates) -> Arc<dyn Dcs>,
) {
    let (cacert, cert) = (Some(certs.ca.clone()), Some(certs.cert.clone()));
    let whole = ClientCertificates { cacert, cert, key: Some(certs.key.clone()) };
    let me = open(whole.clone());
    me.write_member(&MemberData::default(), soon()).await.expect("both are known");
    let view = me.load(Freshness::Latest, soon()).await.expect("both are known");
    assert_eq!(view.members.len(), 1);
    for (what, wrong) in [
        ("an unknown authority", ClientCertificates { cacert: None, ..whole.clone() }),
        ("no certificate of ours", ClientCertificates { cert: None, key: None, ..whole.clone() }),
    ] {
        let answer = open(wrong).load(Freshness::Latest, Deadline::in_ms(2_500)).await;
        assert_unreachable(what, answer);
    }
    let missing = ClientCertificates { cacert: Some("/nowhere/ca.pem".into()), ..whole };
    let answer = open(missing).load(Freshness::Latest, soon()).await;
    let Err(DcsError::NotRetriable { why, .. }) = answer else { panic!("{answer:?}") };
    assert!(why.contains("/nowhere/ca.pem"), "{why}");
}

/// Checks that a running backend takes renewed files, and keeps the leader lock. Files that cannot be used change
/// nothing, and the error names them. No member may hold the lock.
pub async fn renewed_certificates_are_used<B: Dcs + Renewable>(
    certs: &Certs,
    config_of: impl Fn(ClientCertificates) -> B::Config,
    open: impl Fn(B::Config) -> Arc<B>,
) {
    let dir = certs.ca.with_file_name("renewed");
    std::fs::create_dir(&dir).expect("a directory");
    // The store does not know this authority.
    let own = Certs::make(&dir);
    let read = |file: &PathBuf| std::fs::read(file).expect("a file");
    let write = |file: &PathBuf, content: &[u8]| std::fs::write(file, content).expect("a file");
    let foreign_key = read(&own.key);
    let [cacert, cert, key] = [&own.ca, &own.cert, &own.key].map(|file| Some(file.clone()));
    let files = ClientCertificates { cacert, cert, key };
    let (me, config) = (open(config_of(files.clone())), config_of(files));
    let renew = || me.prepare_credentials(&config).map(hathi_dcs::PendingCredentials::apply);
    let is_served = async || me.load(Freshness::Latest, Deadline::in_ms(2_500)).await.is_ok();

    assert!(!is_served().await, "an unknown authority");
    write(&own.ca, &read(&certs.ca));
    renew().expect("usable files");
    assert!(!is_served().await, "a certificate of an unknown authority");
    write(&own.cert, &read(&certs.cert));
    write(&own.key, &read(&certs.key));
    renew().expect("usable files");
    me.load(Freshness::Latest, soon()).await.expect("the renewed files are used");
    // A store that has just started may give no lock yet.
    until("the lock is acquired", || async { me.acquire_leader(soon()).await.ok() }).await;

    let version = async || {
        let view = me.load(Freshness::Latest, soon()).await.expect("usable credentials");
        view.leader.expect("the lock is held").version
    };
    for (file, wrong) in [
        (&own.ca, &read(&own.ca)[..100]),
        (&own.cert, &read(&own.cert)[..100]),
        (&own.key, &foreign_key[..]),
    ] {
        let (right, before) = (read(file), version().await);
        write(file, wrong);
        let why = renew().expect_err("a file that cannot be used");
        assert!(why.contains(&file.display().to_string()), "{why}");
        assert_eq!(version().await, before);
        write(file, &right);
        renew().expect("usable files");
        assert_eq!(version().await, before, "the lock is not touched");
        me.renew_leader(soon()).await.expect("the lock stays");
    }
}
