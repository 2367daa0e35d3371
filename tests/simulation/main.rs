//! The deterministic simulator: the core's real code in a world of models, virtual time and seeded faults.
//! (docs/internals/testing.md)
//!
//! ```text
//! cargo test -p hathi-simulation               optimised, and nothing else of hathi is built
//! SIM_SEED=4711                                replays one seed and prints its trace
//! SIM_SEED=4711 SIM_KEEP=3,17                  the same with only these of its planned faults
//! SIM_SEED=4711 SIM_REQUESTS=1                 the same with each request to the DCS
//! SIM_SEEDS=20000                              number of seeds (default 2,000; scripts/test: 100, --long: 100,000),
//!                                              SIM_FROM=n from n on
//! SIM_SEQUENCE=7                               only this sequence of upgrades and restores
//! SIM_THREADS=2                                number of threads
//! SIM_REPLAY=1                                 records and replays every cycle of every seed
//! SIM_UNGUARDED=1                              without the guard, as some mutations run
//! SIM_MUTATION=Restart                         only the mutations with this in their name; SIM_SEED runs with the first
//! UPDATE_TRANSCRIPTS=1                         rewrites tests/simulation/transcripts
//! ```

mod absent_standbys;
mod accidents;
mod agent;
mod asynchronous_commits;
mod branches;
mod breakable_ports;
mod broken_calls;
mod clocks;
mod consumer;
mod copies;
mod dcs_port;
mod electable;
mod executor;
mod failsafe;
mod fast_failover;
mod faults;
mod forecasts;
mod former_primary;
mod freshness;
mod invariants;
mod judge;
mod many_seeds;
mod mutations;
mod namesakes;
mod new_cluster;
mod old_store;
mod operations;
mod operators;
mod patroni;
mod patroni_failsafe;
mod pause;
mod plan;
mod postgres_port;
mod random;
mod replays;
mod requests;
mod rewinds;
mod routers;
mod server;
mod shrink;
mod single_faults;
mod sites;
mod slots;
mod stalled_commits;
mod stalls;
mod standby;
mod store;
mod stores;
mod synchronous;
mod timelines;
mod transcript;
mod wal;
mod watchdog;
mod world;

use plan::Case;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Result of one run.
struct Run {
    failed: Option<(String, String)>,
    hash: u64,
    trace: Vec<String>,
    /// Numbers of faults and of counted events, by name.
    faults: BTreeMap<&'static str, u64>,
    counted: BTreeMap<&'static str, u64>,
    /// The numbers of the planned faults that happened.
    struck: Vec<usize>,
}

fn run_seed(seed: u64, tracing: bool) -> Run {
    run(&Case::of(seed), tracing)
}

fn run(case: &Case, tracing: bool) -> Run {
    let world = case.world(tracing);
    let mut executor = executor::Executor::new(world.clone());
    executor.run_until(plan::RUN_LENGTH);
    let has_failed = || world.lock().unwrap().failed.is_some();
    if !has_failed() && world.lock().unwrap().is_replacing_lost_slot() {
        executor.run_until(plan::RUN_LENGTH + 5 * world::SECOND);
    }
    if !has_failed() && world.lock().unwrap().call_operator() {
        executor.run_until(plan::RUN_LENGTH + plan::QUIET_TIME);
    }
    if !has_failed() {
        world.lock().unwrap().check_end();
    }
    drop(executor);
    let mut world = world.lock().unwrap();
    let world = &mut *world;
    world.counted.insert("commits acknowledged", world.watched.commits);
    world.counted.insert("promotions", world.watched.promotions);
    world.counted.insert("turns recorded and run again", world.watched.replayed);
    Run {
        failed: world.failed.clone(),
        hash: world.hash,
        trace: std::mem::take(&mut world.trace),
        faults: std::mem::take(&mut world.faults),
        counted: std::mem::take(&mut world.counted),
        struck: std::mem::take(&mut world.struck),
    }
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Root directory of the checkout.
fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Checks the invariants under random faults. A run ends at the first one that it breaks.
///
/// Proves INV-2, INV-4, INV-5, INV-8, INV-12, INV-13, INV-17, INV-18, INV-20, INV-21, INV-22, INV-24, INV-25, INV-26,
/// INV-27, INV-29, INV-30, INV-33, INV-34, INV-36, INV-37, INV-38, INV-39, INV-40, INV-41, INV-42, INV-44, INV-45,
/// INV-46, INV-47 and INV-57.
#[test]
fn seeds() {
    match std::env::var("SIM_SEED").ok().and_then(|text| text.parse().ok()) {
        Some(seed) => replay_one(seed),
        None => many_seeds::run_all(number("SIM_FROM", 1), number("SIM_SEEDS", 2_000)),
    }
}

fn replay_one(seed: u64) {
    let keep = std::env::var("SIM_KEEP").ok();
    let keep =
        keep.map(|text| text.split(',').filter_map(|word| word.trim().parse().ok()).collect());
    let guarded = std::env::var_os("SIM_UNGUARDED").is_none();
    if let Ok(name) = std::env::var("SIM_MUTATION") {
        mutations::switch_on(&name);
    }
    let run = run(&Case { keep, guarded, ..Case::of(seed) }, true);
    println!("{}", run.trace.join("\n"));
    assert_eq!(run.failed, None, "seed {seed}");
}

/// Proves INV-32: the same seed gives the same run, to the last event.
#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1, 2, 3, 500] {
        let (first, second) = (run_seed(seed, false), run_seed(seed, true));
        assert_eq!(first.hash, second.hash, "seed {seed}");
        assert_ne!(first.hash, run_seed(seed + 1, false).hash);
    }
}

mod full {
    use super::*;

    /// Proves INV-32: every cycle of a run, whatever goes wrong in it, replays from its recording to the
    /// identical line, reasons, task, effects and loop state.
    #[test]
    fn every_cycle_replays() {
        let mut replayed = 0;
        for seed in (1..=8).map(|seed| seed * 60) {
            let run = run_seed(seed, false);
            assert_eq!(run.failed, None, "seed {seed}");
            replayed += run.counted["turns recorded and run again"];
        }
        println!("{replayed} turns replayed");
        assert!(replayed > 2_000, "{replayed} turns were recorded");
    }
}
