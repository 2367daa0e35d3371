//! Black-box tests: real PostgreSQL, a real DCS, and the agent as a user starts it. Each scenario does one
//! thing to a serving cluster of three, with clients writing to every node all the time. It ends with checked
//! facts: which member is the primary, which rows exist, and that there never were two primaries that
//! accepted writes.
//!
//! Most scenarios are steps on a cluster of [`crate::shared`]. Those that are listed here need a cluster of their own,
//! mostly because they wait for the end of a lease, and run with several stores.
//!
//! `HATHI_TEST_AGENT=patroni` runs those on etcd against real Patroni 4.1.6. (`guard_*` fail there, as they must.)

mod advice;
mod archive_gap;
mod asynchronous_commits;
mod backup_tools;
mod backups;
mod book;
mod citus;
mod client_sessions;
mod comparison;
mod configuration;
mod consumers;
mod crashes;
mod decisions;
mod defaults;
mod delayed_stop;
mod delta_copy;
mod discovery;
mod evidence;
mod examples;
mod failover_slots;
mod failsafe;
mod faults;
mod following;
mod gate;
mod guard;
mod hathis_defaults;
mod how_to;
mod init;
mod monitoring;
mod operator;
mod outage;
mod passwords;
mod pause;
mod planned;
mod preparation;
mod prewarm;
mod problems;
mod progress;
mod reconnect;
mod records;
mod releases;
mod reload;
mod removal;
mod replacement;
mod restore;
mod routers;
mod runbooks;
mod security;
mod sequences;
mod sites;
mod slots;
mod stalls;
mod standby;
mod store_changes;
mod sync;
mod systemd;
mod tags;
mod take_over;
mod timelines;
pub mod upgrade;
mod versions;
mod watchdog;

use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, Writers, check, yaml};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The lease that `hathi init` writes.
const TTL: Duration = Duration::from_secs(yaml::INIT_TTL as u64);

fn agent() -> Agent {
    match std::env::var("HATHI_TEST_AGENT").as_deref() {
        Ok("patroni") => Agent::Patroni,
        Ok(other) if other != "hathi" => panic!("HATHI_TEST_AGENT={other}: hathi or patroni"),
        Ok(_) | Err(_) => Agent::Hathi,
    }
}

fn options(store: Store) -> ClusterOptions {
    ClusterOptions::new(agent(), store, crate::hathi())
}

async fn cluster(store: Store) -> Cluster {
    Cluster::start(options(store)).await
}

/// A cluster that fails over at once when the primary's PostgreSQL crashes.
async fn impatient_cluster(store: Store) -> Cluster {
    let mut options = options(store);
    options.dcs = json!({"primary_start_timeout": 0});
    Cluster::start(options).await
}

/// Waits until the standbys may take over, and until fast failover is armed if it is on. Returns the leader.
async fn ready(cluster: &Cluster) -> usize {
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await
}

/// Starts the writers of a cluster that is [`ready`]. Returns its leader too.
async fn start_writers(cluster: &Cluster) -> (usize, Writers) {
    let leader = ready(cluster).await;
    let writers = Writers::start(cluster).await;
    assert_eq!(writes(cluster, &writers).await, leader, "{}", cluster.report());
    (leader, writers)
}

/// Waits for a row that is sent from now on, and returns the node that has accepted it.
async fn writes(cluster: &Cluster, writers: &Writers) -> usize {
    let row = writers.accepts_after(Instant::now()).await;
    row.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report())).node
}

/// Stops the writers, and checks that every node has each row that was acknowledged.
async fn keeps_every_row(cluster: &Cluster, writers: Writers) {
    check::verify(cluster, &writers.stop().await, &[]).await;
    check::same_rows_everywhere(cluster).await;
}

/// Changes the dynamic configuration, and waits until every member shows the change.
async fn configure(cluster: &Cluster, change: Value) {
    let answer = cluster.send(0, "PATCH", "/config", change.clone()).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    for node in 0..cluster.nodes.len() {
        let is_shown = || async {
            let shown = cluster.get(node, "/config").await?.json();
            let mut changed = shown.clone();
            yaml::merge(&mut changed, &change);
            if changed == shown { Ok(()) } else { Err(shown.to_string()) }
        };
        cluster.wait("the new configuration", is_shown).await;
    }
}

const RAFT: Store = Store::Raft;
const ETCD: Store = Store::Etcd { members: 1 };
const ETCD_V2: Store = Store::EtcdV2 { members: 1 };
const CONSUL: Store = Store::Consul { members: 1 };
const ZOOKEEPER: Store = Store::ZooKeeper { members: 1 };
const REDIS: Store = Store::Redis;
const KUBERNETES: Store = Store::Kubernetes { endpoints: true };

/// Makes a module for each store, with a test of each of its scenarios.
macro_rules! on_stores {
    ($($store:ident = $value:ident: $($module:ident :: $name:ident),+;)+) => {
        $(mod $store {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn $name() {
                crate::blackbox::$module::$name(crate::blackbox::$value).await;
            })+
        })+
    };
}

#[path = "."]
mod quick {
    mod bad_input;

    on_stores! {
        raft = RAFT: guard::guard_stops_postgres_when_the_agent_is_frozen;
        etcd = ETCD: crashes::postmaster_killed_with_failover_at_once;
        consul = CONSUL: crashes::postmaster_killed_with_failover_at_once;
        zookeeper = ZOOKEEPER: crashes::postmaster_killed_with_failover_at_once;
        redis = REDIS: crashes::postmaster_killed_with_failover_at_once;
        kubernetes = KUBERNETES: crashes::postmaster_killed_with_failover_at_once;
    }
}

// The embedded store runs inside the agents. It is never down at their start, and no member outlives it to promise anything.
on_stores! {
    raft = RAFT:
        planned::bootstrap_of_three,
        crashes::node_of_the_primary_killed_with_a_short_lease,
        outage::dcs_out_of_reach,
        failsafe::a_member_down_at_the_same_time,
        pause::agents_come_and_go_in_pause,
        guard::guard_stops_postgres_when_the_agent_is_killed,
        replacement::agents_are_replaced_under_writers,
        sync::switched_on_and_off,
        sync::a_power_cut_costs_no_row;
    etcd = ETCD:
        outage::dcs_down_at_start,
        outage::dcs_out_of_reach,
        failsafe::the_primary_outlives_a_dcs_outage,
        guard::guard_stops_postgres_when_the_agent_is_killed,
        guard::guard_stops_postgres_when_the_agent_is_frozen,
        replacement::agents_are_replaced_under_writers;
    etcd_v2 = ETCD_V2:
        crashes::postmaster_killed_with_failover_at_once,
        outage::dcs_down_at_start,
        outage::dcs_out_of_reach;
    consul = CONSUL: outage::dcs_down_at_start, outage::dcs_out_of_reach;
    zookeeper = ZOOKEEPER: outage::dcs_down_at_start, outage::dcs_out_of_reach;
    redis = REDIS: outage::dcs_down_at_start, outage::dcs_out_of_reach;
    kubernetes = KUBERNETES:
        outage::dcs_down_at_start,
        outage::dcs_out_of_reach,
        failsafe::the_primary_outlives_a_dcs_outage,
        guard::guard_stops_postgres_when_the_agent_is_frozen,
        replacement::agents_are_replaced_under_writers;
}

/// These ask nothing of their store that its conformance suite and the scenarios above do not.
mod long {
    on_stores! {
        etcd = ETCD:
            planned::bootstrap_of_three,
            crashes::node_of_the_primary_killed_with_a_short_lease,
            failsafe::a_member_down_at_the_same_time,
            pause::agents_come_and_go_in_pause,
            sync::switched_on_and_off,
            sync::a_power_cut_costs_no_row;
        etcd_v2 = ETCD_V2:
            failsafe::the_primary_outlives_a_dcs_outage,
            guard::guard_stops_postgres_when_the_agent_is_frozen,
            replacement::agents_are_replaced_under_writers;
        consul = CONSUL:
            failsafe::the_primary_outlives_a_dcs_outage,
            guard::guard_stops_postgres_when_the_agent_is_frozen,
            replacement::agents_are_replaced_under_writers;
        zookeeper = ZOOKEEPER:
            failsafe::the_primary_outlives_a_dcs_outage,
            guard::guard_stops_postgres_when_the_agent_is_frozen,
            replacement::agents_are_replaced_under_writers;
        redis = REDIS:
            failsafe::the_primary_outlives_a_dcs_outage,
            guard::guard_stops_postgres_when_the_agent_is_frozen,
            replacement::agents_are_replaced_under_writers;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn kubernetes_with_its_shortest_lease() {
    let ttl = std::env::var("HATHI_TEST_TTL").ok().and_then(|v| v.parse().ok()).unwrap_or(3);
    crashes::the_shortest_lease_is_kept(Store::Kubernetes { endpoints: false }, ttl).await;
}

/// Endpoints and ConfigMaps differ only in their name. This test covers ConfigMaps.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn kubernetes_out_of_reach() {
    outage::dcs_out_of_reach(Store::Kubernetes { endpoints: false }).await;
}
