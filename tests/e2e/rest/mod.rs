//! The REST API of a live cluster: our answers compared with Patroni's captured ones, and many clients
//! of an agent that has a lease to keep.

mod browser;
mod golden;
mod live;
mod many_clients;
mod refused_switchovers;
mod replay;
mod schema;

use hathi_test_support::{Agent, ClusterOptions, Store};

fn options(store: Store) -> ClusterOptions {
    ClusterOptions::new(Agent::Hathi, store, crate::hathi())
}
