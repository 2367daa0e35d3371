//! An agent with many clients keeps its lease, answers its health checks, and ends on SIGTERM.

use super::options;
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Cluster, Store, rest, sql, tls, wait};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const TTL: Duration = Duration::from_secs(20);
/// Number of connections that each kind of client holds open.
const CONNECTIONS_OF_EACH_KIND: usize = 400;

/// Opens connections, sends `sends` on each, keeps them open, and replaces those that the server closes.
async fn occupy(to: SocketAddr, sends: String, on: Arc<AtomicBool>, made: Arc<AtomicU64>) {
    let mut held = std::collections::VecDeque::new();
    while on.load(Ordering::Relaxed) {
        let connect = async { tls::encrypt(TcpStream::connect(to).await?).await };
        if let Ok(Ok(mut stream)) = tokio::time::timeout(Duration::from_secs(2), connect).await {
            let _ = stream.write_all(sends.as_bytes()).await;
            held.push_back(stream);
            made.fetch_add(1, Ordering::Relaxed);
        }
        if held.len() > CONNECTIONS_OF_EACH_KIND {
            held.pop_front();
        }
        // Some hundreds a second from each kind, because the machine is shared.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn timeline(cluster: &Cluster, node: usize) -> String {
    let sql = "SELECT timeline_id FROM pg_control_checkpoint()";
    sql::value(cluster.nodes[node].pg(), sql).await.expect("its timeline")
}

/// For longer than the lease, many clients occupy the API of a live primary
/// with idle connections, requests whose answers they do not read, and refused commands. The lease is renewed
/// all the time, health checks are answered, and rows are written. SIGTERM meanwhile ends the agent and hands
/// the cluster over as without these clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_clients_delay_neither_lease_nor_shutdown() {
    let mut options = options(Store::Etcd { members: 1 });
    options.dcs = json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5});
    let mut cluster = Cluster::start(options).await;
    let leader = cluster.wait("standbys that may take over", || looks_ready(&cluster)).await;
    let to = cluster.nodes[leader].rest();
    let before = timeline(&cluster, leader).await;
    let on = Arc::new(AtomicBool::new(true));
    let made = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    let login = BASE64_STANDARD.encode(format!("{}:{}", rest::USER, rest::PASSWORD));
    let get = |path| format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
    let refused = format!(
        "POST /switchover HTTP/1.1\r\nAuthorization: Basic {login}\r\nContent-Length: 20\r\n\r\n{{\"leader\": \"nobody\"}}"
    );
    let sends = [String::new(), get("/primary"), get("/metrics"), get("/cluster"), refused];
    for sends in sends {
        clients.spawn(occupy(to, sends, on.clone(), made.clone()));
    }
    let began = Instant::now();
    let mut lowest = u64::MAX;
    while began.elapsed() < TTL + Duration::from_secs(5) || made.load(Ordering::Relaxed) <= 1_000 {
        assert!(began.elapsed() < wait::PATIENCE, "too few clients for a crowd");
        // It has a time limit: a request that queued behind the others would wait until they end.
        let reply = cluster.get(leader, "/primary").await;
        let reply = reply.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
        assert_eq!(reply.status, 200, "{}\n{}", reply.body, cluster.report());
        // At the connection limit this connection may be evicted. A metrics client tries again.
        let mut metrics = cluster.get(leader, "/metrics").await;
        for _ in 0..20 {
            if metrics.is_err() {
                metrics = cluster.get(leader, "/metrics").await;
            }
        }
        let metrics = metrics.expect("an answer").body;
        let left = metrics.lines().find(|line| line.starts_with("hathi_lease_seconds_left{"));
        let left = left.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        lowest = lowest.min((left.expect("a sample") * 1000.0) as u64);
        let written = sql::value(cluster.nodes[leader].pg(), "SELECT pg_current_wal_lsn()");
        assert!(written.await.is_ok(), "PostgreSQL serves");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The lease is renewed every quarter of the ttl. The primary gives up when a sixth is left.
    assert!(lowest > 4_000, "the lease had {lowest} ms left once");
    assert_eq!(timeline(&cluster, leader).await, before, "no other member was promoted");

    // The clients go on, so an agent that waited for them would not end.
    let status = cluster.stop_agent(leader).await;
    assert!(status.success(), "{status}\n{}", cluster.report());
    on.store(false, Ordering::Relaxed);
    while clients.join_next().await.is_some() {}
    cluster.another_leader(leader).await;
    cluster.start_agent(leader);
    cluster.healthy().await;
}

/// The limits and the strict mode are taken from the agent's file.
async fn the_file_configures_the_server(test: &mut NetworkTest) -> Expected {
    let (cluster, node) = (&test.cluster, test.replica());
    cluster.change_file(node, |file| {
        file["restapi"]["strict_config"] = json!(true);
        file["restapi"]["request_timeout"] = json!(3);
    });
    cluster.logged(node, "configuration reloaded").await;
    let patch =
        async |change| cluster.send(node, "PATCH", "/config", change).await.expect("an answer");
    let refused = patch(json!({"ttl": "abc", "x": 1})).await;
    assert_eq!(refused.status, 422, "{}", refused.body);
    assert!(refused.body.contains("ttl: is not a whole number"), "{}", refused.body);
    let config = cluster.get(node, "/config").await.expect("an answer").json();
    assert!(config["x"].is_null() && config["ttl"].is_number(), "{config}");
    let taken = patch(json!({"maximum_lag_on_failover": 2_097_152})).await;
    assert_eq!((taken.status, taken.warnings), (200, Vec::new()));
    let started = Instant::now();
    let stream = TcpStream::connect(cluster.nodes[node].rest()).await.expect("it listens");
    let mut silent = hathi_test_support::tls::encrypt(stream).await.expect("a handshake");
    let mut sink = tokio::io::sink();
    let ended = tokio::io::copy(&mut silent, &mut sink);
    let ended = tokio::time::timeout(wait::PATIENCE, ended).await;
    assert!(ended.is_ok() && started.elapsed() > Duration::from_millis(2_900), "let go in time");
    Expected::CALM
}

steps! {
    full: the_file_configures_the_server;
}
