//! Failsafe mode: the DCS does not answer, but the members do.

use super::outage::{gives_up, serves_again};
use super::{ETCD, TTL, options, ready, start_writers};
use hathi_test_support::{Cluster, Store, check, sql};
use rustix::process::Signal;
use serde_json::json;
use std::time::Instant;

/// A cluster in failsafe mode in which every member knows the map.
async fn cluster(store: Store) -> Cluster {
    cluster_with(store, json!({"failsafe_mode": true})).await
}

async fn cluster_with(store: Store, dcs: serde_json::Value) -> Cluster {
    let mut options = options(store);
    options.dcs = dcs;
    let cluster = Cluster::start(options).await;
    cluster
        .wait("every member knows /failsafe", || async {
            for i in 0..cluster.nodes.len() {
                let answer = cluster.get(i, "/failsafe").await?;
                let known = answer.status == 200
                    && cluster.nodes.iter().all(|node| answer.body.contains(&node.name));
                if !known {
                    return Err(format!("{}: {}", cluster.nodes[i].name, answer.body));
                }
            }
            Ok(())
        })
        .await;
    cluster
}

async fn await_promises(cluster: &Cluster) {
    cluster
        .wait("failsafe mode is active everywhere", || async {
            for i in 0..cluster.nodes.len() {
                let status = cluster.get(i, "/patroni").await?.json();
                if status["failsafe_mode_is_active"] != true {
                    return Err(format!("{}: {status}", cluster.nodes[i].name));
                }
            }
            Ok(())
        })
        .await;
}

/// With this ttl, a promise that ran its time would outlast the switchover's own limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn promises_delay_no_switchover_and_outlast_an_agent() {
    let mut cluster = cluster_with(ETCD, json!({"failsafe_mode": true, "ttl": 45})).await;
    a_switchover_follows_a_dcs_outage(&cluster).await;
    a_restarted_agent_knows_the_primary(&mut cluster).await;
}

async fn a_switchover_follows_a_dcs_outage(cluster: &Cluster) {
    let leader = ready(cluster).await;
    cluster.pause_store();
    await_promises(cluster).await;
    cluster.resume_store();
    assert_eq!(cluster.healthy().await, leader);
    cluster.switch_over(leader, json!({"leader": cluster.nodes[leader].name})).await;
    assert_ne!(cluster.healthy().await, leader);
}

/// The DCS hangs for twice the lease: the primary continues to accept writes, there is no other leader, and
/// PostgreSQL is not restarted, neither then nor after the outage. Old information is reported with its age.
pub async fn the_primary_outlives_a_dcs_outage(store: Store) {
    let cluster = cluster(store).await;
    let (leader, writers) = start_writers(&cluster).await;
    let postmasters: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();

    let map = cluster.get(leader, "/failsafe").await.expect("an answer").json();
    let (cut, wall) = (Instant::now(), unix_time());
    cluster.pause_store();
    await_promises(&cluster).await;
    let long_after = writers.accepts_after(cut + 2 * TTL).await;
    let long_after = long_after.unwrap_or_else(|e| panic!("{e}\n{}", cluster.report()));
    assert_eq!(long_after.node, leader, "{}", cluster.report());
    let primary = cluster.get(leader, "/primary").await.expect("an answer");
    assert_eq!(primary.status, 200, "{}", primary.body);
    for i in (0..cluster.nodes.len()).filter(|i| *i != leader) {
        let streams = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
        let streams = sql::value(cluster.nodes[i].pg(), streams).await;
        assert_eq!(streams.as_deref(), Ok("1"), "{} still streams", cluster.nodes[i].name);
    }

    for i in 0..cluster.nodes.len() {
        let seen = cluster.get(i, "/patroni").await.expect("an answer").json();
        let seen = seen["dcs_last_seen"].as_u64().expect("a time");
        // A watch that does not report any more is trusted for less than a lease.
        let believed = wall - TTL.as_secs()..wall + TTL.as_secs();
        assert!(believed.contains(&seen), "seen at {seen}, silent since {wall}");
    }
    let kept = cluster.get(leader, "/failsafe").await.expect("an answer").json();
    assert_eq!(kept, map, "the map that was last seen is the one that counts");

    cluster.resume_store();
    let again = cluster.healthy().await;
    assert_eq!(again, leader, "the same leader\n{}", cluster.report());
    let after: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();
    assert_eq!(postmasters, after, "no PostgreSQL was restarted\n{}", cluster.report());
    cluster
        .wait("the store is seen again, on the same timeline", || async {
            let status = cluster.get(leader, "/patroni").await?.json();
            let is_seen = status["dcs_last_seen"].as_u64() > Some(wall + TTL.as_secs());
            if is_seen && status["timeline"] == 1 { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, cut);
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// The agent of a standby starts again during an outage, so it has never read the DCS. It still knows the primary,
/// and no stranger.
async fn a_restarted_agent_knows_the_primary(cluster: &mut Cluster) {
    let leader = ready(cluster).await;
    let standby = (leader + 1) % cluster.nodes.len();
    let name = cluster.nodes[leader].name.clone();
    let reloaded = cluster.send(standby, "POST", "/reload", json!({})).await.expect("an answer");
    assert_eq!(reloaded.status, 202, "{}", reloaded.body);
    let line = cluster.logged(standby, "POST /reload from 127.0.0.1").await;
    assert!(line.contains("202 Accepted"), "{line}");
    let file = cluster.nodes[standby].data().join("pgsql_tmp.hathi.members");
    let saved = || async {
        let text = std::fs::read_to_string(&file).map_err(|why| why.to_string())?;
        if text.contains(&format!("\"{name}\"")) { Ok(()) } else { Err(text) }
    };
    cluster.wait("the members are saved", saved).await;

    cluster.pause_store();
    cluster.kill_agent(standby);
    cluster.start_agent(standby);
    let promised = || async {
        let status = cluster.get(standby, "/patroni").await?.json();
        if status["failsafe_mode_is_active"] == true { Ok(()) } else { Err(status.to_string()) }
    };
    cluster.wait("the new agent has given its promise", promised).await;
    let stranger = json!({"name": "stranger", "conn_url": "postgres://x", "api_url": "http://x"});
    let refused = cluster.send(standby, "POST", "/failsafe", stranger).await.expect("an answer");
    assert!(refused.body.contains("no other member"), "{}", refused.body);
    cluster.resume_store();
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
}

fn unix_time() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.expect("after 1970").as_secs()
}

/// One member does not answer: the primary stops accepting writes within its lease, as without failsafe mode.
/// With the embedded store the members are the store, so every outage of the DCS is of this kind.
pub async fn a_member_down_at_the_same_time(store: Store) {
    let cluster = cluster(store).await;
    let (leader, writers) = start_writers(&cluster).await;
    let others: Vec<usize> = (0..cluster.nodes.len()).filter(|i| *i != leader).collect();
    let cut = Instant::now();
    let frozen = match &cluster.etcd {
        Some(etcd) => {
            etcd.pause();
            &others[..1]
        }
        None => &others[..],
    };
    for other in frozen {
        cluster.signal_agent(*other, Signal::STOP);
    }
    gives_up(&cluster, leader, &writers, cut).await;
    for other in frozen {
        cluster.signal_agent(*other, Signal::CONT);
    }
    if let Some(etcd) = &cluster.etcd {
        etcd.resume();
    }
    serves_again(&cluster, writers).await;
}
