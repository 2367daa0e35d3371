//! Real PostgreSQL behind cut links, frozen and killed processes, and clocks that jump. Each scenario has
//! machines of its own (`hathi_test_support::network`), which run the files of `hathi init`. A client writes on each
//! of them all the time, also on one that is cut from all others. At the end every acknowledged row is checked.

mod chaos;
mod checkpointer;
mod citus;
mod clocks;
mod control;
mod cuts;
mod drivers;
mod election;
mod events;
mod false_alarms;
mod fast_failover;
mod floating_address;
mod frozen;
mod identity;
mod init;
mod modes;
pub mod network_test;
mod overload;
mod patroni_tools;
mod recipes;
mod router;
mod single_faults;
mod stalled_commits;

use hathi_test_support::{Network, Store};
use std::sync::Arc;

/// etcd with one member on each machine.
const ETCD: Store = Store::Etcd { members: 3 };

/// Runs a scenario on so many machines. The thread of the test enters their network, and cannot leave it.
pub fn on_machines<F: Future<Output = ()>>(count: usize, scenario: impl FnOnce(Arc<Network>) -> F) {
    let network = Network::lay(count).unwrap_or_else(|why| panic!("{why}"));
    network.observe(scenario(network.clone()));
}

/// Makes one test with raft and one with etcd of every scenario. Those after `@raft` get only the first.
macro_rules! on_both_stores {
    ($($module:ident :: $name:ident,)* @raft $($other:ident :: $only:ident,)*) => {
        mod raft {
            $(#[test]
            fn $name() {
                super::on_machines(3, |network| super::$module::$name(network, super::Store::Raft));
            })*
            $(#[test]
            fn $only() {
                super::on_machines(3, |network| super::$other::$only(network, super::Store::Raft));
            })*
        }
        mod etcd {
            $(#[test]
            fn $name() {
                super::on_machines(3, |network| super::$module::$name(network, super::ETCD));
            })*
        }
    };
}

on_both_stores! {
    cuts::primary_cut_from_everything,
    cuts::asynchronous_primary_cut_from_everything,
    cuts::primary_cut_from_the_dcs_only,
    cuts::replica_cut_from_the_dcs_only,
    cuts::primarys_answers_are_lost,
    cuts::primary_hears_nothing,
    cuts::replicas_cut_from_each_other,
    cuts::dcs_without_a_majority,
    cuts::two_cuts_healed_in_another_order,
    cuts::more_wal_on_an_older_timeline_does_not_lead,
    frozen::whole_primary_frozen_past_its_lease,
    frozen::agent_frozen_and_its_postmaster_killed,
    frozen::agent_and_guard_killed_at_once,
    clocks::wall_clocks_jump,
    // These ask nothing of the store that its conformance suite and the scenarios above do not.
    @raft
    frozen::postmaster_frozen,
    frozen::guard_frozen_or_killed_is_replaced,
    control::without_a_guard_two_writers_are_found,
    control::with_the_guard_the_same_run_is_clean,
}

// One DCS is enough for each mode: the other scenarios test the differences between them.

#[test]
fn faults_in_synchronous_mode() {
    on_machines(3, |network| modes::faults_in_synchronous_mode(network, Store::Raft));
}

#[test]
fn faults_in_quorum_mode() {
    on_machines(3, |network| modes::faults_in_quorum_mode(network, ETCD));
}

#[test]
fn faults_in_failsafe_mode() {
    on_machines(3, |network| modes::faults_in_failsafe_mode(network, ETCD));
}

#[test]
fn faults_in_pause() {
    on_machines(3, |network| modes::faults_in_pause(network, Store::Raft));
}

#[test]
fn a_router_cut_from_the_cluster() {
    on_machines(5, |network| router::a_router_cut_from_the_cluster(network, Store::Raft));
}

/// Each node has an address of its own, and no other line admits replication.
#[test]
fn members_admit_each_other() {
    on_machines(3, |network| async move {
        let test = network_test::NetworkTest::new(network, ETCD).await;
        let (cluster, next) = (&test.cluster, test.replica());
        let (code, said) = cluster
            .run_ctl(0, &format!("switchover --force --candidate {}", cluster.nodes[next].name))
            .await;
        assert_eq!((code, cluster.healthy().await), (0, next), "{said}");
    });
}
