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
use std::time::Duration;

/// Time within which a node joins the cluster again.
const SETTLED: Duration = Duration::from_secs(90);

fn options(store: Store) -> ClusterOptions {
    ClusterOptions::new(Agent::Hathi, store, env!("CARGO_BIN_EXE_hathi"))
}
