//! Runs many seeds on a few threads and sums up their results.

use crate::plan::Case;
use crate::{Run, number, run_seed, shrink};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs in a thousand that may end without a member that may lead; below, by timelines that cannot be told
/// apart. Both leave a cluster to its operator and must stay rare.
const NO_LEADER_PER_MILLE: u64 = 10;
const EQUAL_TIMELINES_PER_MILLE: u64 = 10;
/// The same for runs that end with data that only an operator may discard.
const KEPT_DATA_PER_MILLE: u64 = 5;
pub const KEPT_DATA: &str = "runs that end with data left to the operator";

/// Sums over all seeds.
#[derive(Default)]
struct Total {
    faults: BTreeMap<&'static str, u64>,
    counted: BTreeMap<&'static str, u64>,
    no_eligible_member: Vec<u64>,
    twins: Vec<u64>,
    failed: BTreeMap<u64, (String, String)>,
}

impl Total {
    fn add(&mut self, seed: u64, run: Run) {
        for (fault, times) in run.faults {
            *self.faults.entry(fault).or_default() += times;
        }
        for (what, times) in run.counted {
            *self.counted.entry(what).or_default() += times;
        }
        self.no_eligible_member.extend(run.no_eligible_member.then_some(seed));
        self.twins.extend(run.twins.then_some(seed));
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
        println!(
            "ended with nobody whom the rules allow to lead: {}",
            few(&self.no_eligible_member)
        );
        println!(
            "ended by timelines of one number that nobody can tell apart: {}",
            few(&self.twins)
        );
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
    let seconds = began.elapsed().as_secs_f64();
    println!("{count} seeds from {from} in {seconds:.1} s, {:.0} a second", count as f64 / seconds);
    let total = total.into_inner().unwrap();
    total.print(count);
    crate::branches::print();
    if let Some((seed, (rule, _))) = total.failed.first_key_value() {
        let told = shrink::explain(&Case::of(*seed), rule);
        panic!("{} of {count} seeds fail; the first:\n{told}", total.failed.len());
    }
    assert_rare(
        "nobody was allowed to lead",
        total.no_eligible_member.len(),
        count,
        NO_LEADER_PER_MILLE,
    );
    assert_rare("twins", total.twins.len(), count, EQUAL_TIMELINES_PER_MILLE);
    let kept = total.counted.get(KEPT_DATA).copied().unwrap_or(0);
    assert_rare(KEPT_DATA, kept as usize, count, KEPT_DATA_PER_MILLE);
    crate::branches::assert_floor(count);
}

fn assert_rare(what: &str, times: usize, count: u64, per_mille: u64) {
    // The share is not significant in a few runs.
    let most = (count * per_mille / 1_000).max(10);
    assert!(times as u64 <= most, "{what}: {times} of {count} seeds, more than {most}");
}
