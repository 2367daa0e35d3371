//! Who gets through the handshake, and members of other versions.

use super::{Group, caller_with, passwords, undisturbed};
use crate::config::node_id;
use crate::credentials::{CertificateFiles, Credentials, Keyring};
use crate::rpc::{self, PeerResponse, ResponseFrame};
use crate::wire::{self, Hello, WireError};
use hathi_dcs::conformance::soon;
use hathi_dcs::{Dcs, Timing};
use hathi_test_support::certs::Certs;
use serde_json::json;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn with_certificate(own: &Certs, trusted: &Certs, with: &[&str]) -> Credentials {
    let (cacert, cert, key) = (trusted.ca.clone(), own.cert.clone(), Some(own.key.clone()));
    Credentials { certificate: Some(CertificateFiles { cacert, cert, key }), ..passwords(with) }
}

fn keyring(credentials: &Credentials, member: &str) -> Arc<Keyring> {
    Keyring::new(credentials, "/c/", &[member.to_owned()]).expect("good files")
}

/// Returns the error of a client with these credentials at a server with this keyring.
async fn refusal(client: Credentials, server: Arc<Keyring>) -> Option<WireError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("bound").to_string();
    let serving = hathi_tasks::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = wire::server_handshake(stream, &server.ends().server, |_| Ok(())).await;
        }
    });
    let result = rpc::connect(&addr, &caller_with("/c/", "a:1", &client)).await;
    serving.abort();
    result.err()
}

/// One credential in common is needed, and is enough, in both directions.
#[tokio::test]
async fn a_credential_in_common_is_needed() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [ours, theirs] = [0, 1].map(|n| Certs::make(dirs[n].path()));
    for (one, other, is_accepted) in [
        (passwords(&[]), passwords(&[]), true),
        (passwords(&["old"]), passwords(&[]), false),
        (passwords(&["old"]), passwords(&["new"]), false),
        (passwords(&["old"]), passwords(&["new", "old"]), true),
        (passwords(&["new"]), passwords(&["new", "old"]), true),
        (passwords(&[]), passwords(&["new", ""]), true),
        (with_certificate(&ours, &ours, &[]), with_certificate(&ours, &ours, &[]), true),
        (with_certificate(&ours, &ours, &[]), passwords(&[]), false),
        (with_certificate(&ours, &ours, &["old"]), passwords(&["old"]), true),
        (with_certificate(&ours, &ours, &["old"]), passwords(&["new"]), false),
        (with_certificate(&ours, &ours, &[]), with_certificate(&theirs, &ours, &[]), false),
        (
            with_certificate(&ours, &ours, &["old"]),
            with_certificate(&theirs, &ours, &["old"]),
            true,
        ),
    ] {
        for (client, server) in [(&one, &other), (&other, &one)] {
            let error = refusal(client.clone(), keyring(server, "127.0.0.1:1")).await;
            let is_expected = match error {
                None => is_accepted,
                Some(WireError::Credentials(_)) => !is_accepted,
                Some(_) => false,
            };
            assert!(is_expected, "{client:?} at {server:?}: {error:?}");
        }
    }
    let own = with_certificate(&ours, &ours, &[]);
    let error = refusal(own.clone(), keyring(&own, "10.0.0.1:1")).await;
    assert!(
        matches!(error, Some(WireError::Credentials(_))),
        "it is for no member's host: {error:?}"
    );

    let (server, renewed) = (keyring(&own, "127.0.0.1:1"), with_certificate(&theirs, &theirs, &[]));
    std::fs::write(&ours.cert, "half written").expect("a file");
    assert!(server.prepare(&own, "/c/").is_err());
    assert!(refusal(renewed.clone(), server.clone()).await.is_some());
    for (from, to) in [(&theirs.ca, &ours.ca), (&theirs.cert, &ours.cert), (&theirs.key, &ours.key)]
    {
        std::fs::copy(from, to).expect("a copy");
    }
    server.prepare(&own, "/c/").expect("good files").apply();
    assert!(refusal(renewed, server).await.is_none(), "the files are read again");
}

/// A connection outlasts a credential that is added, and ends with one that is withdrawn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_withdrawn_credential_ends_its_connections() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [old, new] = [0, 1].map(|n| Certs::make(dirs[n].path()));
    let both = Certs { ca: dirs[0].path().join("both.crt"), ..old.clone() };
    let authorities = [&old.ca, &new.ca].map(|file| std::fs::read(file).expect("a file"));
    std::fs::write(&both.ca, authorities.concat()).expect("a file");
    let group = Group::of(2, 1).await;
    let (node, addr) = (group.node(0), &group.addrs[0]);
    let is_served = async |conn: &mut wire::Conn| {
        let frame = json!({"id": 7, "ask": "Who", "envelope": super::OUTSIDER});
        let is_sent = conn.send(&frame).await.is_ok();
        is_sent && conn.recv::<ResponseFrame>().await.is_ok()
    };
    for (client, [before, during, after]) in [
        (passwords(&["old"]), [&["old"][..], &["new", "old"], &["new"]].map(passwords)),
        (
            with_certificate(&old, &both, &[]),
            [(&old, &old), (&new, &both), (&new, &new)]
                .map(|(own, trusted)| with_certificate(own, trusted, &[])),
        ),
    ] {
        let connect = async |credentials: &Credentials| {
            rpc::connect(addr, &caller_with("/c/", &group.addrs[1], credentials)).await
        };
        node.set_credentials(before).await.expect("good files");
        let mut conn = connect(&client).await.expect("it is accepted");
        node.set_credentials(during).await.expect("good files");
        assert!(is_served(&mut conn).await, "{client:?}");
        node.set_credentials(after.clone()).await.expect("good files");
        assert!(!is_served(&mut conn).await, "{client:?}");
        assert!(connect(&client).await.is_err(), "{client:?}");
        assert!(is_served(&mut connect(&after).await.expect("it is accepted")).await);
    }
}

/// The members change from a password to another one and to certificates, without an election and without the loss of
/// the leader lock. A member that starts again from its files keeps the new credentials.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_change_without_an_election() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    undisturbed(|| async {
        let group = Group::start(3).await;
        let stores = [0, 1, 2].map(|n| group.store(n, "a", Timing::default()));
        let (leader, follower) = (group.leader().await, group.follower().await);
        let owner = &stores[follower];
        owner.acquire_leader(soon()).await.expect("a free lock");
        let vote = group.node(leader).log.vote();
        for credentials in [
            passwords(&["new", "geheim"]),
            passwords(&["new"]),
            with_certificate(&certs, &certs, &["new"]),
            with_certificate(&certs, &certs, &[]),
        ] {
            for thread in &group.threads {
                thread.prepare_credentials(&credentials).expect("good files").apply();
                owner.rewrite_leader(soon()).await.expect("the lock stays");
            }
        }
        let is_undisturbed = (0..3).all(|n| group.node(n).log.vote() == vote);
        let before = group.node(follower).client_id;
        group.node(follower).restart.notify_one();
        let is_new = || group.threads[follower].node().ok().filter(|node| node.client_id != before);
        super::until("a new start", || is_new().map(drop)).await;
        owner.rewrite_leader(soon()).await.expect("it still has the certificate");
        is_undisturbed
    })
    .await;
}

/// Neither the greeting nor the data can be read on the way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_readable_on_the_wire() {
    let group = Group::start(1).await;
    let (relay, member) =
        (TcpListener::bind("127.0.0.1:0").await.expect("a port"), &group.addrs[0]);
    let addr = relay.local_addr().expect("bound").to_string();
    let recording = async {
        let (mut near, _) = relay.accept().await.expect("a client");
        let mut far = TcpStream::connect(member).await.expect("it listens");
        let (mut seen, mut from_near, mut from_far) = (Vec::new(), [0; 4096], [0; 4096]);
        loop {
            let (bytes, to) = tokio::select! {
                Ok(count @ 1..) = near.read(&mut from_near) => (&from_near[..count], &mut far),
                Ok(count @ 1..) = far.read(&mut from_far) => (&from_far[..count], &mut near),
                else => return seen,
            };
            seen.extend_from_slice(bytes);
            let _ = to.write_all(bytes).await;
        }
    };
    let caller = caller_with("/c/", crate::client_requests::CLIENT, &passwords(&["geheim"]));
    let read = crate::client_requests::ClientRequest::Read;
    let (seen, answer) =
        tokio::join!(recording, crate::client_requests::request(&addr, &caller, &read));
    answer.expect("an answer");
    let seen = String::from_utf8_lossy(&seen);
    assert!(
        seen.len() > 500 && !["cluster", "Keys", "geheim"].iter().any(|word| seen.contains(word))
    );
}

/// The frames are written out, so that a change of their form fails here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_the_next_version_is_served() {
    let group = Group::of(2, 1).await;
    let ends = keyring(&passwords(&["geheim"]), &group.addrs[0]).ends();
    let greet = async |versions| {
        let hello = Hello { versions, ..Hello::new("/c/", &group.addrs[1], &group.addrs[0]) };
        let stream = TcpStream::connect(&group.addrs[0]).await.expect("it listens");
        wire::client_handshake(stream, &ends.by_password[0], &hello).await
    };
    let why = greet(4..=5).await.err().expect("no version in common").to_string();
    assert!(why.contains("update the older hathi"), "{why}");
    let mut conn = greet(3..=4).await.expect("version 3");
    let vote = json!({"leader_id": {"term": 1, "node_id": 1}, "committed": true});
    let envelope = json!({"from": node_id(&group.addrs[1]), "to": null, "store_id": null});
    for (ask, is_known) in [
        (json!({"FromTheFuture": {"x": 1}}), false),
        (json!({"Alive": {"vote": vote, "applied": 0, "new_field": 1}}), true),
        (json!({"Keep": {"vote": vote, "applied": 0, "lease": 1}}), true),
        (json!({"Vote": {"vote": vote, "last_log_id": null}}), true),
        (json!({"WouldVote": null}), true),
        (json!({"WouldReplace": {"leader": 1, "last": null}}), true),
        (json!("Who"), true),
        (json!("LastLogId"), true),
    ] {
        let frame = json!({"id": 7, "ask": ask, "envelope": envelope, "new_field": 1});
        conn.send(&frame).await.expect("open");
        let ResponseFrame { id, answer } = conn.recv().await.expect("the connection stays");
        assert_eq!(
            (id, !matches!(answer, PeerResponse::No(_))),
            (7, is_known),
            "{ask}: {answer:?}"
        );
    }
}
