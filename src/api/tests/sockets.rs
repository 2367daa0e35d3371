//! Addresses of the server: families, several addresses, a socket file, and moving between them.

use super::{KeptConnection, Served, WAIT_LIMIT, primary};
use crate::ApiServer;
use crate::tests::rest_config;
use hathi_config::{BasicAuth, Secret, VerifyClient};
use hathi_test_support::certs::Certs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{mpsc, watch};

/// A port that is free on all loopback addresses that the tests use.
async fn free_port() -> u16 {
    loop {
        let port = hathi_test_support::ports::free_port();
        if TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await.is_ok() {
            return port;
        }
    }
}

async fn answers(address: SocketAddr) -> bool {
    match TcpStream::connect(address).await {
        Ok(stream) => KeptConnection::new(stream)
            .ask("GET", "/primary", "", b"")
            .await
            .is_some_and(|reply| reply.status == 200),
        Err(_) => false,
    }
}

/// IPv4, IPv6, several addresses, every address, a name.
#[tokio::test]
async fn every_kind_of_address_is_served() {
    let v4 = |last| Ipv4Addr::new(127, 0, 0, last);
    for (hosts, here, not_here) in [
        ("127.0.0.1", vec![v4(1).into()], vec![v4(2).into(), Ipv6Addr::LOCALHOST.into()]),
        ("[::1]", vec![Ipv6Addr::LOCALHOST.into()], vec![v4(1).into()]),
        ("::1", vec![Ipv6Addr::LOCALHOST.into()], vec![v4(1).into()]),
        (
            "127.0.0.1,127.0.0.2,::1",
            vec![v4(1).into(), v4(2).into(), Ipv6Addr::LOCALHOST.into()],
            vec![v4(3).into()],
        ),
        ("*", vec![v4(1).into(), v4(3).into(), Ipv6Addr::LOCALHOST.into()], vec![]),
        ("", vec![v4(1).into(), Ipv6Addr::LOCALHOST.into()], vec![]),
        ("localhost", vec![v4(1).into()], vec![v4(2).into()]),
    ] {
        let port = free_port().await;
        let mut served = Served::with(rest_config(&format!("{hosts}:{port}")), primary()).await;
        for host in here {
            assert!(answers(SocketAddr::new(host, port)).await, "{hosts}: {host}");
        }
        for host in not_here {
            assert!(!answers(SocketAddr::new(host, port)).await, "{hosts}: {host}");
        }
        served.stop();
        tokio::time::timeout(WAIT_LIMIT, &mut served.running)
            .await
            .expect("ends")
            .expect("cleanly");
    }
}

/// Hundreds of clients that connect at one moment, before the first is accepted, fit into the queue. Beyond that, the
/// client's kernel tries again a second later.
#[tokio::test]
async fn the_accept_queue_holds_a_burst() {
    let server = ApiServer::bind(rest_config("127.0.0.1:0")).await.expect("a free port");
    let address = server.addresses()[0];
    let coming = (0..600).map(|_| TcpStream::connect(address));
    let come = tokio::time::timeout(WAIT_LIMIT, hathi_tasks::join_all(coming)).await;
    assert!(come.expect("no queue that is full").iter().all(Result::is_ok));
}

/// The server moves from one address of a port to all addresses and back. If another address of that port is not
/// available, the old one is served again.
#[tokio::test]
async fn the_address_changes_on_the_same_port() {
    let port = free_port().await;
    let at = |host: &str| rest_config(&format!("{host}:{port}"));
    let served = Served::with(at("127.0.0.1"), primary()).await;
    let other = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 2), port));
    assert!(!answers(other).await);
    served.handle.reconfigure(at("*")).await.expect("it moves");
    assert!(answers(other).await && answers(served.address).await);
    let why = served.handle.reconfigure(at("127.0.0.1,192.0.2.1")).await.expect_err("not ours");
    assert!(why.to_string().contains("192.0.2.1"), "{why}");
    assert!(answers(other).await && answers(served.address).await, "as it was");
    served.handle.reconfigure(at("127.0.0.2")).await.expect("it moves");
    assert!(answers(other).await && !answers(served.address).await);
}

/// Only the owner can use the socket file. It needs neither address nor certificate, and requires the password. It
/// appears and disappears with a reload, and replaces the file of a dead agent but never that of a running one.
#[tokio::test]
async fn a_socket_file_for_this_machine() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let path = dir.path().join("api.sock");
    let mut config = rest_config("127.0.0.1:0");
    config.unix_socket = Some(path.clone());
    config.allowlist = vec!["192.0.2.1".into()];
    config.certfile = Some(certs.cert.clone());
    config.keyfile = Some(certs.key.clone());
    config.cafile = Some(certs.ca.clone());
    config.verify_client = VerifyClient::Required;
    // A killed agent leaves such a file behind.
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket"));
    let served = Served::with(config.clone(), primary()).await;
    let found = std::fs::metadata(&path).expect("the file");
    assert!(found.file_type().is_socket());
    assert_eq!(found.permissions().mode() & 0o777, 0o600);
    let ask = async |method: &'static str, target: &'static str| {
        let stream = UnixStream::connect(&path).await.expect("it listens");
        KeptConnection::new(stream).ask(method, target, "", b"").await.expect("an answer").status
    };
    assert_eq!(ask("GET", "/primary").await, 200);
    assert_eq!(ask("POST", "/sigterm").await, 202, "the file's rights stand for the rest");

    let second = ApiServer::bind(config.clone()).await.expect_err("it is served").to_string();
    assert!(second.contains("restapi.unix_socket") && second.contains("already"), "{second}");
    assert_eq!(ask("GET", "/primary").await, 200);

    config.authentication = Some(BasicAuth { username: "u".into(), password: Secret::new("p") });
    served.handle.reconfigure(config.clone()).await.expect("a good configuration");
    assert_eq!(ask("POST", "/sigterm").await, 401);

    let moved = dir.path().join("moved.sock");
    config.unix_socket = Some(moved.clone());
    served.handle.reconfigure(config.clone()).await.expect("it moves");
    assert!(!path.exists() && moved.exists());
    config.unix_socket = Some("/nowhere/api.sock".into());
    let why = served.handle.reconfigure(config.clone()).await.expect_err("no directory");
    assert!(why.to_string().contains("/nowhere/api.sock"), "{why}");
    assert!(moved.exists(), "as it was");
    config.unix_socket = Some(certs.key.clone());
    served.handle.reconfigure(config.clone()).await.expect_err("not over somebody's file");
    assert!(std::fs::metadata(&certs.key).expect("the key").is_file());
    config.unix_socket = None;
    served.handle.reconfigure(config).await.expect("a good configuration");
    assert!(!moved.exists(), "it goes with the socket");
}

#[tokio::test]
async fn the_socket_file_is_removed_at_the_end() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("api.sock");
    let mut config = rest_config("127.0.0.1:0");
    config.unix_socket = Some(path.clone());
    let server = ApiServer::bind(config).await.expect("a free port");
    let (_snapshots, seen) = watch::channel(std::sync::Arc::new(primary()));
    let (commands, _orders) = mpsc::channel(1);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = hathi_tasks::spawn(server.run(seen, commands, async move {
        let _ = stopped.await;
    }));
    let _idle = UnixStream::connect(&path).await.expect("it listens");
    drop(stop);
    tokio::time::timeout(WAIT_LIMIT, running).await.expect("ends").expect("cleanly");
    assert!(!path.exists());
}

#[tokio::test]
async fn the_socket_of_the_router_serves_only_its_events() {
    use hathi_rest::floating_address::{ROUTER_TARGET, agent_socket_name};
    let address = std::net::Ipv4Addr::from(std::process::id()).into();
    let mut config = rest_config("127.0.0.1:0");
    let served = Served::with(config.clone(), primary()).await;
    config.floating_address = Some(address);
    served.handle.reconfigure(config.clone()).await.expect("a reload");
    let connect = async || UnixStream::connect(agent_socket_name(address)).await;
    let events = hathi_rest::client::open_on(connect().await.expect("it listens"), ROUTER_TARGET);
    assert_eq!(events.await.expect("an answer").status, 200);
    for (method, target) in [("GET", "/config"), ("POST", "/sigterm"), ("POST", ROUTER_TARGET)] {
        let mut client = KeptConnection::new(connect().await.expect("it listens"));
        assert_eq!(client.ask(method, target, "", b"").await.expect("an answer").status, 403);
    }
    config.verify_client = VerifyClient::Required;
    served.handle.reconfigure(config).await.expect("a reload");
    assert!(connect().await.is_err());
}
