//! `hathi route` behind cut links.

use super::network_test::options;
use super::on_machines;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::haproxy::{self, WRITES};
use hathi_test_support::network::Traffic;
use hathi_test_support::{
    Cluster, ClusterOptions, Haproxy, HaproxyOptions, Network, Pgbouncer, PgbouncerOptions, Router,
    Store, sql, wait,
};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// The machines beside those of the members.
const BALANCER: usize = 3;
const ROUTER: usize = 4;
/// Longer than the router trusts what it heard last.
const PAST_THE_LAST_REPORT: Duration = Duration::from_secs(15);

/// The router does not hear of a switchover. HAProxy's own checks find the new primary, and the router undoes nothing,
/// although it believes for some seconds in the old one. When the link is back, it knows the new one,
/// and leads PgBouncer there.
#[test]
fn a_router_cut_from_the_cluster() {
    on_machines(5, cut_router);
}

async fn cut_router(network: Arc<Network>) {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 3, ..options(&network, Store::Raft) }).await;
    let haproxy = Haproxy::start(&HaproxyOptions {
        // `inter` also limits the TLS handshake of a check, which takes over half a second beside other tests.
        checks: "inter 2s fall 3 rise 1 check-ssl verify none",
        machine: Some(network.machine(BALANCER).clone()),
        ..HaproxyOptions::new(haproxy::of_cluster(&cluster))
    })
    .await;
    // The runtime socket is a file, which every machine sees.
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions {
        more: "server_tls_sslmode = require",
        ..PgbouncerOptions::default()
    })
    .await;
    let section = json!({"haproxy": {"socket": haproxy.socket()}, "pgbouncer": {
        "admin": {"host": pgbouncer.socket_dir(), "port": pgbouncer.port, "user": sql::SUPERUSER},
        "databases_file": pgbouncer.databases_file(),
        "databases": ["postgres"],
    }});
    let router = Router::start_on(Some(network.machine(ROUTER).clone()), &cluster, &section);
    let old = cluster.wait("standbys that may take over", || looks_ready(&cluster)).await;
    let knows = async |name: &str| {
        let line = format!("writes: {name} ");
        let known = wait::until(&line, || async {
            let log = router.log();
            let last =
                log.lines().rfind(|line| line.contains("writes: ") || line.contains("not visible"));
            if last.is_some_and(|last| last.contains(&line)) { Ok(()) } else { Err(log) }
        });
        known.await.unwrap_or_else(|why| panic!("{why}"));
    };
    knows(&cluster.nodes[old].name).await;
    network.cut(&network.isolation(ROUTER, Traffic::All));
    let new = (old + 1) % cluster.nodes.len();
    let (leader, candidate) = (&cluster.nodes[old].name, &cluster.nodes[new].name);
    let order = json!({"leader": leader, "candidate": candidate});
    cluster.switch_over(old, order).await;
    haproxy.has_up(WRITES, &[candidate]).await;
    let stays = wait::holds("the new primary has the clients", PAST_THE_LAST_REPORT, || async {
        let up = haproxy.up(WRITES)?;
        if up == [candidate.as_str()] { Ok(()) } else { Err(format!("{up:?}")) }
    });
    stays.await.unwrap_or_else(|why| panic!("{why}\n{}\n{}", router.log(), haproxy.log()));
    assert_eq!(pgbouncer.paused().await, Ok(Vec::new()), "{}", router.log());
    network.heal_all();
    knows(candidate).await;
    let writes = || sql::query(pgbouncer.port, "CREATE TABLE IF NOT EXISTS pooled ()");
    cluster.wait("a write through PgBouncer", writes).await;
    haproxy.has_up(WRITES, &[candidate]).await;
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
}
