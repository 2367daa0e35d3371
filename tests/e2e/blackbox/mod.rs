//! Black-box tests: real PostgreSQL, a real DCS, and the agent as a user starts it. Each scenario does one
//! thing to a serving cluster of three, with clients writing to every node all the time. It ends with checked
//! facts: which member is the primary, which rows exist, and that there never were two primaries that
//! accepted writes.
//!
//! `HATHI_TEST_AGENT=patroni` runs the etcd half against real Patroni 4.1.6. This showed that the scenarios
//! themselves are fair. (`guard_*` fail there, as they must.)

mod advice;
mod archive_gap;
mod asynchronous_commits;
mod backup_tools;
mod backups;
mod bad_input;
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

use hathi_test_support::{Agent, Cluster, ClusterOptions, Store};
use serde_json::json;
use std::time::Duration;

/// The lease of the harness's clusters (`yaml::default_dcs`).
const TTL: Duration = Duration::from_secs(20);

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

/// Makes one test with raft and one with etcd of every scenario. Those after `@raft` get only the first.
macro_rules! on_both_stores {
    ($($module:ident :: $name:ident,)* @raft $($other:ident :: $only:ident,)*) => {
        mod raft {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn $name() {
                super::$module::$name(super::Store::Raft).await;
            })*
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn $only() {
                super::$other::$only(super::Store::Raft).await;
            })*
        }
        mod etcd {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn $name() {
                super::$module::$name(super::Store::Etcd { members: 1 }).await;
            })*
        }
    };
}

/// Runs a few whole scenarios with another DCS. All of them pass the same conformance suite.
macro_rules! on_another_store {
    ($store:ident, $options:expr) => {
        mod $store {
            use super::{Store, crashes, failsafe, guard, outage, planned, replacement};

            const STORE: Store = $options;

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn switchover_to_and_fro() {
                planned::switchover_to_and_fro(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn postmaster_killed_with_failover_at_once() {
                crashes::postmaster_killed_with_failover_at_once(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn node_of_the_primary_killed() {
                crashes::node_of_the_primary_killed(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn guard_stops_postgres_when_the_agent_is_frozen() {
                guard::guard_stops_postgres_when_the_agent_is_frozen(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn agents_are_replaced_under_writers() {
                replacement::agents_are_replaced_under_writers(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn dcs_down_at_start() {
                outage::dcs_down_at_start(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn dcs_out_of_reach() {
                outage::dcs_out_of_reach(STORE).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
            async fn the_primary_outlives_a_dcs_outage() {
                failsafe::the_primary_outlives_a_dcs_outage(STORE).await;
            }
        }
    };
}

on_another_store!(etcd_v2, Store::EtcdV2 { members: 1 });
on_another_store!(consul, Store::Consul { members: 1 });
on_another_store!(zookeeper, Store::ZooKeeper { members: 1 });
on_another_store!(redis, Store::Redis);
on_another_store!(kubernetes, Store::Kubernetes { endpoints: true });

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

on_both_stores! {
    planned::bootstrap_of_three,
    planned::switchover_to_and_fro,
    planned::sigterm_of_the_primarys_agent,
    planned::restart_of_everything,
    crashes::postmaster_killed_with_failover_at_once,
    crashes::node_of_the_primary_killed,
    crashes::node_of_the_primary_killed_with_a_short_lease,
    operator::schedules,
    operator::events_start_a_cycle_at_once,
    operator::an_answer_is_shown_at_once,
    outage::dcs_out_of_reach,
    failsafe::a_member_down_at_the_same_time,
    pause::agents_come_and_go_in_pause,
    guard::guard_stops_postgres_when_the_agent_is_killed,
    guard::guard_stops_postgres_when_the_agent_is_frozen,
    guard::agent_back_in_time_takes_over_its_postgres,
    replacement::agents_are_replaced_under_writers,
    sync::a_dead_primary_costs_no_row,
    sync::a_crashed_primary_costs_no_row_by_quorum,
    sync::switched_on_and_off,
    sync::a_power_cut_costs_no_row,
    // These ask nothing of the store that its conformance suite and the scenarios above do not.
    @raft
    routers::a_switchover_waits_for_a_router,
    crashes::postmaster_of_the_primary_killed,
    crashes::postmaster_of_a_replica_killed,
    operator::restarts,
    operator::reinitialize,
    pause::killed_postgres_stays_down_in_pause,
    pause::only_a_named_candidate_in_pause,
    sync::switchover_goes_to_the_synchronous_standby,
    sync::a_lost_standby_is_replaced,
    sync::strict_waits_for_a_standby,
}

/// What a rewind leaves behind does not depend on the DCS.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn source_of_a_rewind_lost() {
    crashes::source_of_a_rewind_lost(Store::Etcd { members: 1 }).await;
}

/// The embedded store runs inside the agent, so this is tested with etcd only.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn etcd_down_at_start() {
    outage::dcs_down_at_start(Store::Etcd { members: 1 }).await;
}

/// With the embedded store, a DCS outage is an outage of the members: no member is left to promise anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_primary_outlives_a_dcs_outage() {
    failsafe::the_primary_outlives_a_dcs_outage(Store::Etcd { members: 1 }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_switchover_follows_a_dcs_outage() {
    failsafe::a_switchover_follows_a_dcs_outage(Store::Etcd { members: 1 }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_restarted_agent_knows_the_primary() {
    failsafe::a_restarted_agent_knows_the_primary(Store::Etcd { members: 1 }).await;
}

/// Only etcd keeps leases alive when it can write no more.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_full_dcs_costs_no_primary() {
    outage::a_full_dcs_costs_no_primary().await;
}

/// Only etcd's servers can be found by DNS.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn etcd_is_known_to_dns_alone() {
    discovery::etcd_is_known_to_dns_alone().await;
}
