//! Checks that the search for a second primary works: without fencing there is one, and it is found.

use crate::network::on_machines;
use hathi_test_support::chaos::{Fault, Mode, Options, Verdict, run};
use hathi_test_support::{Agent, Network, Store};
use std::sync::Arc;
use std::time::Duration;

/// With `guard.mode: off` the primary's agent is frozen for longer than its lease. The chaos run must end with
/// «two writers». With the guard the same run is clean.
///
/// The old primary still sends WAL to both replicas, and one of them leads all the same.
#[test]
fn without_a_guard_two_writers_are_found() {
    on_machines(3, async |network| {
        assert_eq!(verdict_of(network, false).await, Verdict::TwoWriters)
    });
}

#[test]
fn with_the_guard_the_same_run_is_clean() {
    on_machines(3, async |network| assert_eq!(verdict_of(network, true).await, Verdict::Clean));
}

/// Runs one fault: the primary's agent is frozen, for so long that a slow machine has promoted another member, too.
async fn verdict_of(network: Arc<Network>, guard: bool) -> Verdict {
    let options = Options {
        seed: 0,
        lasts: Duration::from_millis(1),
        store: Store::Raft,
        mode: Mode::Async,
        agent: Agent::Hathi,
        hathi: crate::hathi().to_owned(),
        guard,
        only: vec![Fault::PrimaryAgentFrozen],
        ttl: Some(20),
        min_hold: Duration::from_secs(70),
        wall_clocks: false,
    };
    let outcome = run(network, &options, &|line| println!("    {line}")).await;
    println!("    verdict: {} {:?}", outcome.verdict, outcome.why);
    outcome.verdict
}
