//! HAProxy in front of a cluster.

use super::clients::Clients;
use super::{configure, create_table, settled, switch_over, through_pgbouncer};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::haproxy::{self, WRITES};
use hathi_test_support::process::{pause_pid, signal_pid};
use hathi_test_support::wait::{self};
use hathi_test_support::{Cluster, Haproxy, HaproxyOptions, Router};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// What `hathi route --config haproxy` prints for new connections without a server: they are tried again. It sets no
/// `timeout check`, with which the TLS handshake of a check would get only `timeout connect`.
const RETRIES: &str = "    retries 100\n    option redispatch 1\n    timeout connect 100ms\n    timeout check 0\n    \
                       server none 127.0.0.1:1 backup\n";
/// The checks that it prints.
pub const USUAL_CHECKS: &str =
    "inter 1s fastinter 50ms downinter 500ms fall 12 rise 1 check-ssl verify none";
/// Checks that would notice nothing for an hour.
const RARE_CHECKS: &str = "inter 1h fall 1 rise 1 check-ssl verify none";

pub async fn in_front_of(cluster: &Cluster, checks: &'static str) -> Haproxy {
    let options = HaproxyOptions {
        checks,
        more: RETRIES,
        ..HaproxyOptions::new(haproxy::of_cluster(cluster))
    };
    Haproxy::start(&options).await
}

pub fn section(haproxy: &Haproxy) -> Value {
    json!({"haproxy": {"socket": haproxy.socket()}})
}

/// Waits until HAProxy sends the clients that write to this member alone.
async fn leads_to(haproxy: &Haproxy, cluster: &Cluster, member: usize) {
    haproxy.has_up(WRITES, &[&cluster.nodes[member].name]).await;
}

/// Checks HAProxy's log: after its first checks there never were two servers for writes.
fn never_two(haproxy: &Haproxy) {
    let mut up = BTreeSet::new();
    let log = haproxy.log();
    for line in log.lines() {
        let Some((_, change)) = line.split_once("Server writes/") else { continue };
        let (name, state) = change.split_once(" is ").expect("a change");
        if state.starts_with("UP") {
            up.insert(name)
        } else {
            up.remove(name)
        };
        assert!(up.len() <= 1, "{up:?}\n{log}");
    }
}

/// HAProxy has two routers, and is reloaded during the second switchover.
async fn switchovers_are_told_at_once(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    let haproxy = in_front_of(cluster, RARE_CHECKS).await;
    let routers = [0, 1].map(|_| Router::start(cluster, &section(&haproxy)));
    let clients = Clients::start(haproxy.ports[0], 5);
    let mut timeline = clients.write_after(0).await;
    for reloads in [false, true, false] {
        let switchover = switch_over(cluster);
        let new =
            if reloads { tokio::join!(switchover, haproxy.reload()).0 } else { switchover.await };
        leads_to(&haproxy, cluster, new).await;
        timeline = clients.write_after(timeline).await;
        settled(cluster, new).await;
        if !reloads {
            never_two(&haproxy);
        }
    }
    clients.stop().await;
    drop(routers);
    Expected::new_leaders(3)
}

/// The postmaster is killed, and another member takes over.
async fn a_crash_is_told_at_once(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    configure(cluster, json!({"primary_start_timeout": 0})).await;
    let haproxy = in_front_of(cluster, RARE_CHECKS).await;
    let _router = Router::start(cluster, &section(&haproxy));
    let clients = Clients::start(haproxy.ports[0], 5);
    let timeline = clients.write_after(0).await;
    let old = cluster.leader().await.expect("the leader of a healthy cluster");
    cluster.kill_postmaster(old);
    clients.write_after(timeline).await;
    let new = cluster.another_leader(old).await;
    leads_to(&haproxy, cluster, new).await;
    clients.stop().await;
    Expected::NEW_LEADER
}

/// The router is killed, or stands still, while the primary changes. HAProxy's checks do
/// without it, and it does no harm when it is back.
async fn the_router_fails_during_a_switchover(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    let haproxy = in_front_of(cluster, USUAL_CHECKS).await;
    let mut router = Router::start(cluster, &section(&haproxy));
    let clients = Clients::start(haproxy.ports[0], 5);
    let mut timeline = clients.write_after(0).await;
    // Killed or stopped; before the switchover, or as soon as HAProxy was told of the old primary's end.
    for (is_killed, is_early) in [(true, true), (true, false), (false, true), (false, false)] {
        let old = cluster.leader().await.expect("the leader of a healthy cluster");
        let name = &cluster.nodes[old].name;
        leads_to(&haproxy, cluster, old).await;
        let router_fails = async {
            if !is_early {
                let stopped = wait::until("the end of the old primary", || async {
                    let up = haproxy.up(WRITES)?;
                    if up.contains(name) { Err(format!("{up:?}")) } else { Ok(()) }
                });
                stopped.await.unwrap_or_else(|why| panic!("{why}\n{}", router.log()));
            }
            if is_killed { router.process.kill() } else { pause_pid(router.process.pid()) }
        };
        let new = if is_early {
            router_fails.await;
            switch_over(cluster).await
        } else {
            tokio::join!(switch_over(cluster), router_fails).0
        };
        timeline = clients.write_after(timeline).await;
        if is_killed {
            router.restart()
        } else {
            signal_pid(router.process.pid(), Signal::CONT)
        }
        leads_to(&haproxy, cluster, new).await;
        settled(cluster, new).await;
        leads_to(&haproxy, cluster, new).await;
    }
    clients.stop().await;
    Expected::new_leaders(4)
}

/// A primary whose agent is gone serves on in a pause. HAProxy's checks take it out, as
/// without a router, and the router chooses no other server. PgBouncer's clients stay with it.
async fn a_member_without_its_api(test: &mut NetworkTest) -> Expected {
    let cluster = &mut test.cluster;
    create_table(cluster).await;
    let haproxy = in_front_of(cluster, USUAL_CHECKS).await;
    let pgbouncer = through_pgbouncer::start().await;
    let mut sections = through_pgbouncer::section(&pgbouncer, 30);
    sections["haproxy"] = section(&haproxy)["haproxy"].take();
    let router = Router::start(cluster, &sections);
    let pooled = Clients::start(pgbouncer.port, 1);
    pooled.write_after(0).await;
    let primary = cluster.leader().await.expect("the leader of a healthy cluster");
    leads_to(&haproxy, cluster, primary).await;
    configure(cluster, json!({"pause": true})).await;
    for node in 0..cluster.nodes.len() {
        cluster.decides_in_pause(node, true).await;
    }
    cluster.kill_agent(primary);
    haproxy.has_up(WRITES, &[]).await;
    // The router sees the others, and after some time that it does not see the primary.
    wait::until("the router's own words", || async {
        let log = router.log();
        if log.contains("the cluster is not visible") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap_or_else(|why| panic!("{why}"));
    assert_eq!(haproxy.up(WRITES), Ok(Vec::new()));
    pooled.write_after(0).await;
    pooled.stop().await;
    cluster.start_agent(primary);
    leads_to(&haproxy, cluster, primary).await;
    configure(cluster, json!({"pause": null})).await;
    Expected::CALM
}

steps! {
    full: a_member_without_its_api, switchovers_are_told_at_once, a_crash_is_told_at_once,
        the_router_fails_during_a_switchover;
}
