//! Runs many seeds on a few threads and sums up their results.

use crate::judge::{CHOSEN_LEADER, KEPT_DATA, LOST_ALL_DATA, PATRONI_BROKE, TWINS};
use crate::plan::Case;
use crate::{Run, number, old_store, operations, run_seed, shrink, single_faults};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Events that the model justifies one by one. If they become more frequent, the agents lead the cluster there. The
/// number is the usual count in 10,000 runs. Half of the kept data are those of servers that were promoted by hand, or
/// of members whose leader has promotions without a time in `/history`.
const RARE_EVENTS: [(&str, u64); 5] =
    [(CHOSEN_LEADER, 25), (KEPT_DATA, 90), (TWINS, 25), (PATRONI_BROKE, 40), (LOST_ALL_DATA, 6)];

/// Sums over all seeds.
#[derive(Default)]
struct Total {
    faults: BTreeMap<&'static str, u64>,
    counted: BTreeMap<&'static str, u64>,
    /// The seeds with each of `RARE_EVENTS`.
    rare: BTreeMap<&'static str, Vec<u64>>,
    failed: BTreeMap<u64, (String, String)>,
}

impl Total {
    fn add(&mut self, seed: u64, run: Run) {
        for (fault, times) in run.faults {
            *self.faults.entry(fault).or_default() += times;
        }
        for (what, times) in run.counted {
            if RARE_EVENTS.iter().any(|(event, _)| *event == what) {
                self.rare.entry(what).or_default().push(seed);
            } else {
                *self.counted.entry(what).or_default() += times;
            }
        }
        if let Some((rule, what)) = &run.failed {
            println!("seed {seed}: {rule}: {what}");
        }
        self.failed.extend(run.failed.map(|why| (seed, why)));
    }

    fn print(&self, count: u64) {
        println!("faults injected:");
        for (fault, times) in &self.faults {
            println!("{times:>9}  {fault}");
        }
        println!("and counted:");
        for (what, times) in &self.counted {
            println!("{times:>9}  {what}");
        }
        let few = |seeds: &[u64]| {
            format!("{} of {count}: {:?}", seeds.len(), &seeds[..seeds.len().min(12)])
        };
        for (event, seeds) in &self.rare {
            println!("{event}: {}", few(seeds));
        }
        let mut by_rule: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for (seed, (rule, _)) in &self.failed {
            by_rule.entry(rule).or_default().push(*seed);
        }
        for (rule, seeds) in &by_rule {
            println!("FAILED {rule}: {}", few(seeds));
        }
    }
}

/// Runs all seeds. Fails with the first failing seed, reduced to as few faults as it needs.
pub fn run_all(from: u64, count: u64) {
    let next = AtomicU64::new(from);
    let total: Mutex<Total> = Mutex::default();
    let began = std::time::Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..number("SIM_THREADS", 2) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= from + count {
                        break;
                    }
                    let run = run_seed(seed, false);
                    total.lock().unwrap().add(seed, run);
                }
                crate::branches::hand_in();
            });
        }
    });
    // These kinds of runs are judged by tests of their own, and reach branches that no other run does.
    for first in [old_store::FIRST_SEED, single_faults::FIRST_SEED] {
        (first..first + count / 20).for_each(|seed| drop(run_seed(seed, false)));
    }
    operations::run_without_faults();
    crate::branches::hand_in();
    let seconds = began.elapsed().as_secs_f64();
    println!("{count} seeds from {from} in {seconds:.1} s, {:.0} a second", count as f64 / seconds);
    let total = total.into_inner().unwrap();
    total.print(count);
    crate::branches::print();
    if let Some((seed, (rule, _))) = total.failed.first_key_value() {
        let told = shrink::explain(&Case::of(*seed), rule);
        panic!("{} of {count} seeds fail; the first:\n{told}", total.failed.len());
    }
    for (event, usual) in RARE_EVENTS {
        let (times, most) =
            (total.rare.get(event).map_or(0, Vec::len), most_by_chance(usual, count));
        assert!(times <= most, "{event}: {times} of {count} seeds, more than {most}");
    }
    crate::branches::assert_floor(count);
}

/// Returns how often an event may occur in `count` runs: its expected count plus four standard deviations.
fn most_by_chance(usual_in_10_000: u64, count: u64) -> usize {
    let expected = (usual_in_10_000 * count) as f64 / 10_000.0;
    (expected + 4.0 * expected.sqrt()).ceil() as usize
}
