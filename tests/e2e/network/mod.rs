//! Real PostgreSQL behind cut links, frozen and killed processes, and clocks that jump. Each member has a
//! machine of its own (`hathi_test_support::network`), which runs the file of `hathi init`. A client writes on each
//! of them all the time, also on one that is cut from all others, and every acknowledged row is checked.
//!
//! A scenario is a step of [`crate::shared`], unless it needs another cluster or waits for the end of a lease.

mod baseline;
mod chaos;
mod checkpointer;
mod citus;
mod clocks;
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
pub mod network_test;
mod patroni_tools;
mod router;
mod single_faults;
mod stalled_commits;

/// Combined faults, which the simulator plays by the thousand, and overload.
#[path = "."]
mod long {
    mod control;
    mod modes;
    mod overload;
    mod recipes;
}

use hathi_test_support::{Network, Store};
use std::sync::Arc;

/// etcd with one member on each machine.
const ETCD: Store = Store::Etcd { members: 3 };

/// Runs a scenario on so many machines. The thread of the test enters their network, and cannot leave it.
pub fn on_machines<F: Future<Output = ()>>(count: usize, scenario: impl FnOnce(Arc<Network>) -> F) {
    let network = Network::lay(count).unwrap_or_else(|why| panic!("{why}"));
    network.observe(scenario(network.clone()));
}
