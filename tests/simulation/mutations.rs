//! Checks that the simulator detects faults: each mutation of the core must be found within the default
//! seeds. (docs/style.md, 2.8)

use crate::plan::Case;
use crate::run;
use hathi::ha::testing::mutation::{Mutation, set_mutation};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Mutations, each with `true` if the guard runs. The guard hides two of them, because it stops PostgreSQL
/// before the broken rule is evaluated.
///
/// `CountUnconfirmed` is not in the list, because 10,000 seeds do not find it: a standby that was counted too
/// early would have to become leader in the moment before it confirms. `KeepsALateKey` is not found by the
/// default seeds: the key is free for an instant after a release, and a renewal would have to arrive in that
/// instant. The decision has a test of its own (HA-326).
const MUTATIONS: &[(Mutation, bool)] = &[
    (Mutation::PromoteWithoutLock, true),
    (Mutation::IgnoreLeaseDeadline, true),
    (Mutation::LeaseTooLong, true),
    (Mutation::ReleaseBeforeStopped, true),
    (Mutation::LagIsIgnored, true),
    (Mutation::RaceAsksNoMember, true),
    (Mutation::StalePrimaryRaces, false),
    (Mutation::SkipRewind, true),
    (Mutation::StartsHalfWritten, true),
    (Mutation::KeepAfterLoss, false),
    (Mutation::UnreachableIsLost, true),
    (Mutation::NofailoverRaces, true),
    (Mutation::IgnoreSystemId, true),
    (Mutation::NamesShrinkFirst, true),
    (Mutation::RecordGrowsFirst, true),
    (Mutation::QuorumOffByOne, true),
    (Mutation::VotesAreIgnored, true),
    (Mutation::AnybodyIsSynchronous, true),
    (Mutation::PromoteUnprepared, true),
    (Mutation::HiddenInput, true),
    (Mutation::KeepAliveWithoutLock, true),
    (Mutation::WatchdogOffTooEarly, true),
    (Mutation::PromoteUnwatched, true),
    (Mutation::UnwatchedRaces, true),
    (Mutation::ScheduleIgnoresTheClock, true),
    (Mutation::ScheduleOutlivesItsServer, true),
    (Mutation::RestartOutlivesTheLease, true),
    (Mutation::LeaderReinitializes, true),
    (Mutation::BootstrapIsTakenOver, true),
    (Mutation::OneRefusalIsEnough, true),
    (Mutation::FailsafeLeaseTooLong, true),
    (Mutation::RaceOutsideFailsafe, true),
    (Mutation::RestartIgnoresTheLoss, true),
    (Mutation::PromiseWhileRacing, true),
    (Mutation::RaceDespitePromise, true),
    (Mutation::PauseDemotes, true),
    (Mutation::PauseStarts, true),
    (Mutation::StandbyClusterPromotes, true),
    (Mutation::WatchdogIsLeft, true),
    (Mutation::ActsOnOldObservations, true),
    (Mutation::SlotGoesWithTheRecord, true),
    (Mutation::AbsentStandbyStaysListed, true),
    (Mutation::SlotPassesItsConsumer, true),
];

fn seed_fails(seed: u64, guarded: bool) -> Option<(String, String)> {
    run(&Case { guarded, ..Case::of(seed) }, false).failed
}

/// Control run: without a guard, the unmodified core keeps every rule that does not need one.
#[test]
fn without_a_guard_the_whole_core_passes() {
    for seed in 1..=150 {
        assert_eq!(seed_fails(seed, false), None, "seed {seed}");
    }
}

/// Applies one mutation after the other and prints the seed that found it.
#[test]
fn every_mutation_is_found() {
    let next = AtomicUsize::new(0);
    let missed: Mutex<Vec<Mutation>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some((mutation, guarded)) =
                    MUTATIONS.get(next.fetch_add(1, Ordering::SeqCst))
                {
                    let only = std::env::var("SIM_MUTATION").ok();
                    if only.is_some_and(|only| !format!("{mutation:?}").contains(&only)) {
                        continue;
                    }
                    set_mutation(Some(*mutation));
                    let found = (1..=crate::number("SIM_SEEDS", 2_000))
                        .find_map(|seed| Some((seed, seed_fails(seed, *guarded)?)));
                    set_mutation(None);
                    match found {
                        Some((seed, (rule, what))) => {
                            println!("{mutation:?}: found by seed {seed}, {rule}: {what}");
                        }
                        None => {
                            println!("{mutation:?}: NOT FOUND");
                            missed.lock().unwrap().push(*mutation);
                        }
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not found within the default seeds: {missed:?}");
}
