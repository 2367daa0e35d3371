//! One router for HAProxy and PgBouncer, which fails at one moment of a switchover after the other.

use super::clients::Clients;
use super::{configure, create_table, settled, switch_over, through_haproxy, through_pgbouncer};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::Router;
use hathi_test_support::process::{pause_pid, signal_pid};
use rustix::process::Signal;
use serde_json::json;
use std::time::Instant;

/// Number of moments, which are spread over the duration of a switchover on this machine.
const MOMENTS: u32 = 6;

/// Whenever the router is killed or stopped, no client writes to an old
/// primary, and no pool stays paused without it.
async fn the_router_fails_at_any_moment(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    create_table(cluster).await;
    configure(cluster, json!({"router_pause_timeout": 1})).await;
    let haproxy = through_haproxy::in_front_of(cluster, through_haproxy::USUAL_CHECKS).await;
    let pgbouncer = through_pgbouncer::start().await;
    let mut sections = through_pgbouncer::section(&pgbouncer, 2);
    sections["haproxy"] = through_haproxy::section(&haproxy)["haproxy"].take();
    let mut router = Router::start(cluster, &sections);
    let (balanced, pooled) =
        (Clients::start(haproxy.ports[0], 3), Clients::start(pgbouncer.port, 3));
    let mut timeline = pooled.write_after(0).await;

    let began = Instant::now();
    let mut new = switch_over(cluster).await;
    let duration = began.elapsed();
    for moment in 0..MOMENTS {
        timeline = pooled.write_after(timeline).await;
        settled(cluster, new).await;
        let is_killed = moment % 2 == 0;
        let router_fails = async {
            tokio::time::sleep(duration * moment / MOMENTS).await;
            if is_killed { router.process.kill() } else { pause_pid(router.process.pid()) }
        };
        new = tokio::join!(switch_over(cluster), router_fails).0;
        through_pgbouncer::has_paused(&pgbouncer, &router, &[]).await;
        balanced.write_after(timeline).await;
        if is_killed { router.restart() } else { signal_pid(router.process.pid(), Signal::CONT) }
    }
    pooled.write_after(timeline).await;
    through_pgbouncer::has_paused(&pgbouncer, &router, &[]).await;
    balanced.stop().await;
    pooled.stop().await;
    Expected::new_leaders(MOMENTS as usize + 1)
}

steps! {
    full: the_router_fails_at_any_moment;
}
