//! PgBouncer in front of a cluster.

use super::clients::Clients;
use super::{configure, create_table, settled, switch_over};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::sql::{self, SUPERUSER};
use hathi_test_support::wait::{self, PATIENCE};
use hathi_test_support::{
    Agent, Cluster, ClusterOptions, Pgbouncer, PgbouncerOptions, Router, Store,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// The old leader waits for the router: PgBouncer's clients are paused first.
fn waits() -> Value {
    json!({"router_pause_timeout": 10})
}

/// Starts a PgBouncer for servers that need TLS.
pub async fn start() -> Pgbouncer {
    let more = "server_tls_sslmode = require";
    Pgbouncer::start(&PgbouncerOptions { more, ..PgbouncerOptions::default() }).await
}

pub fn section(pgbouncer: &Pgbouncer, pause_timeout: u32) -> Value {
    json!({"pgbouncer": {
        "admin": {"host": pgbouncer.socket_dir(), "port": pgbouncer.port, "user": SUPERUSER},
        "databases_file": pgbouncer.databases_file(),
        "databases": ["postgres"],
        "pause_timeout": pause_timeout,
    }})
}

pub async fn has_paused(pgbouncer: &Pgbouncer, router: &Router, expected: &[&str]) {
    let what = format!("{expected:?} are paused");
    let seen = wait::until(&what, || async {
        let paused = pgbouncer.paused().await?;
        if paused == expected { Ok(()) } else { Err(format!("{paused:?}")) }
    });
    seen.await.unwrap_or_else(|why| panic!("{why}\n{}\n{}", router.log(), pgbouncer.log()));
}

/// Switchovers under clients that write, and none sees an error.
async fn switchovers_without_an_error(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    configure(cluster, waits()).await;
    let pgbouncer = start().await;
    let router = Router::start(cluster, &section(&pgbouncer, 30));
    wait::until("the first session", || sql::value(pgbouncer.port, "SELECT 1"))
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", router.log()));
    let clients = Clients::start(pgbouncer.port, 20);
    let mut timeline = clients.write_after(0).await;
    for _ in 0..4 {
        let new = switch_over(cluster).await;
        timeline = clients.write_after(timeline).await;
        settled(cluster, new).await;
    }
    let errors = clients.stop().await;
    assert!(errors.is_empty(), "{errors:?}\n{}\n{}", router.log(), cluster.report());
    has_paused(&pgbouncer, &router, &[]).await;
    Expected::new_leaders(4)
}

/// The router is killed or stopped while clients wait. They go on,
/// and the router that is back leads them to the new primary.
async fn the_router_fails_during_a_pause(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    configure(cluster, waits()).await;
    let pgbouncer = start().await;
    let mut router = Router::start(cluster, &section(&pgbouncer, 5));
    wait::until("the first session", || sql::value(pgbouncer.port, "SELECT 1"))
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", router.log()));
    let clients = Clients::start(pgbouncer.port, 5);
    let mut timeline = clients.write_after(0).await;
    for is_killed in [true, false] {
        // A transaction under way keeps the pause from being complete, and so the old primary from stopping.
        let open = sql::connect(pgbouncer.port, PATIENCE).await.expect("a session");
        open.rows("BEGIN", PATIENCE).await.expect("a transaction");
        let router_fails = async {
            has_paused(&pgbouncer, &router, &["postgres"]).await;
            if is_killed {
                router.process.kill()
            } else {
                pause_pid(router.process.pid())
            }
            has_paused(&pgbouncer, &router, &[]).await;
            // The old primary may have stopped meanwhile.
            let _ = open.rows("COMMIT", PATIENCE).await;
        };
        let new = tokio::join!(switch_over(cluster), router_fails).0;
        if is_killed {
            router.restart()
        } else {
            signal_pid(router.process.pid(), Signal::CONT)
        }
        timeline = clients.write_after(timeline).await;
        settled(cluster, new).await;
        has_paused(&pgbouncer, &router, &[]).await;
    }
    clients.stop().await;
    Expected::new_leaders(2)
}

async fn a_crash_of_the_primary(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    configure(cluster, json!({"primary_start_timeout": 0})).await;
    let pgbouncer = start().await;
    let router = Router::start(cluster, &section(&pgbouncer, 30));
    wait::until("the first session", || sql::value(pgbouncer.port, "SELECT 1"))
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", router.log()));
    let clients = Clients::start(pgbouncer.port, 5);
    let timeline = clients.write_after(0).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    cluster.kill_postmaster(old);
    clients.write_after(timeline).await;
    has_paused(&pgbouncer, &router, &[]).await;
    clients.stop().await;
    Expected::NEW_LEADER
}

/// No client sees an error in a major upgrade, without any setting in the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_major_upgrade_without_an_error() {
    let cluster =
        &Cluster::start(ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi())).await;
    settled(cluster, cluster.healthy().await).await;
    create_table(cluster).await;
    let pgbouncer = start().await;
    let router = Router::start(cluster, &section(&pgbouncer, 100));
    wait::until("the first session", || sql::value(pgbouncer.port, "SELECT 1"))
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", router.log()));
    let clients = Clients::start(pgbouncer.port, 5);
    clients.write_after(0).await;
    crate::blackbox::upgrade::upgrade(cluster, 17, "").await;
    clients.write_after(0).await;
    let errors = clients.stop().await;
    assert!(errors.is_empty(), "{errors:?}\n{}\n{}", router.log(), cluster.report());
    has_paused(&pgbouncer, &router, &[]).await;
}

steps! {
    full: switchovers_without_an_error, the_router_fails_during_a_pause, a_crash_of_the_primary;
}
