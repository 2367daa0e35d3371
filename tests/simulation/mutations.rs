//! Checks that the simulator detects faults: each mutation of the core must be found within the default
//! seeds. (docs/internals/style.md, 2.8)

use crate::new_cluster::FIRST_SEED as NEW_CLUSTER;
use crate::old_store::FIRST_SEED as OLD_STORE;
use crate::plan::Case;
use crate::run;
use crate::single_faults::FIRST_SEED;
use crate::timelines::FIRST_SEED as TIMELINES;
use hathi_model::testing::mutation::{Mutation, set_mutation};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Mutations, each with `true` if the guard runs, and with the seed that found it last. The guard hides two of
/// them, because it stops PostgreSQL before the broken rule is evaluated.
///
/// `CountUnconfirmed` is not in the list, because 10,000 seeds do not find it: a standby that was counted too early
/// would have to become leader in the moment before it confirms. `KeepsALateKey` is not found by the default seeds: the
/// key is free for an instant after a release, and a renewal would have to arrive in that instant. The decision has a
/// test of its own. So have `DetachmentIsNotConfirmed` and `AttachesByOldView`: a primary would have to get its lock
/// back and lose it again, without writing `/status` in between. `CutPrimaryGoesOnAlone` and `NeverRewritesLock` need
/// the dead WAL senders of absent_standbys.rs, which looks for them. former_primary.rs does the same for the two
/// mutations of Citus. `SlotSpeaksForConsumer` needs a calm cluster after the failover, so transcript.rs looks for it.
/// The lockout of an isolated primary hides `ReloadDetaches`, so stalled_commits.rs stops the agent first.
const MUTATIONS: &[(Mutation, bool, u64)] = &[
    (Mutation::PromoteWithoutLock, true, 1),
    (Mutation::IgnoreLeaseDeadline, true, 3),
    (Mutation::LeaseTooLong, true, 1),
    (Mutation::ReleaseBeforeStopped, true, 1),
    (Mutation::LagIsIgnored, true, 91),
    (Mutation::RaceAsksNoMember, true, 13),
    (Mutation::StalePrimaryRaces, false, 1743),
    (Mutation::SkipRewind, true, 1),
    (Mutation::StartsHalfWritten, true, 29),
    (Mutation::HalfCopyCounts, true, 97),
    (Mutation::RemovesDataFirst, true, 4),
    (Mutation::KeepAfterLoss, false, 12),
    (Mutation::UnreachableIsLost, true, 2),
    (Mutation::NofailoverRaces, true, 3),
    (Mutation::IgnoreSystemId, true, 7),
    (Mutation::NamesShrinkFirst, true, 1),
    (Mutation::RecordGrowsFirst, true, 1),
    (Mutation::QuorumOffByOne, true, 1),
    (Mutation::RecordPassesUnelectable, true, 68),
    (Mutation::VotesAreIgnored, true, 127),
    (Mutation::AnybodyIsSynchronous, true, 13),
    (Mutation::PromoteUnprepared, true, 1),
    (Mutation::NamesCountAtOnce, true, 1),
    (Mutation::HiddenInput, true, 60),
    (Mutation::KeepAliveWithoutLock, true, 4),
    (Mutation::WatchdogOffTooEarly, true, 2),
    (Mutation::PromoteUnwatched, true, 4),
    (Mutation::UnwatchedRaces, true, 56),
    (Mutation::ScheduleIgnoresTheClock, true, 2),
    (Mutation::ScheduleOutlivesItsServer, true, 53),
    (Mutation::RestartOutlivesTheLease, true, 25),
    (Mutation::LeaderReinitializes, true, 21),
    (Mutation::BootstrapIsTakenOver, true, 1),
    (Mutation::OneRefusalIsEnough, true, 3),
    (Mutation::FailsafeLeaseTooLong, true, 3),
    (Mutation::RaceOutsideFailsafe, true, 31),
    (Mutation::RestartIgnoresTheLoss, true, 75),
    (Mutation::PromiseWhileRacing, true, 90),
    (Mutation::RaceDespitePromise, true, 125),
    (Mutation::EndsNeededPromise, true, 3),
    (Mutation::PauseDemotes, true, 102),
    (Mutation::PauseStarts, true, 18),
    (Mutation::StandbyClusterPromotes, true, 6),
    (Mutation::WatchdogIsLeft, true, 200),
    (Mutation::ActsOnOldObservations, true, 4),
    (Mutation::SlotGoesWithTheRecord, true, 20),
    (Mutation::AbsentStandbyStaysListed, true, 30),
    (Mutation::SlotPassesItsConsumer, true, 23),
    (Mutation::CopiedSlotsDoNotWait, true, 184),
    (Mutation::PositionIsReplayed, true, 28),
    (Mutation::GateIsOpen, true, 19),
    (Mutation::NameIsIdentity, true, 11),
    (Mutation::NamesakeInheritsVote, true, 147),
    (Mutation::AdmissionOutlivesCrash, true, 54),
    (Mutation::BelievesOldRecords, true, OLD_STORE),
    (Mutation::OldLockDemotes, true, OLD_STORE),
    (Mutation::OldRecordsJustifyRewind, true, OLD_STORE + 154),
    (Mutation::CreatesSecondCluster, true, OLD_STORE + 17),
    (Mutation::NeverStrict, true, NEW_CLUSTER + 1),
    (Mutation::DropsSlotOfConsumer, true, NEW_CLUSTER + 16),
    (Mutation::SlotStaysBehind, true, NEW_CLUSTER),
    (Mutation::MissesVanishedSync, true, NEW_CLUSTER + 20),
    (Mutation::ReusesTimeline, true, TIMELINES + 38),
    (Mutation::TrustsAnyTimeline, true, TIMELINES + 2),
    (Mutation::RewindsToAnyTimeline, true, TIMELINES),
    (Mutation::StrangerCounts, true, 27),
    (Mutation::FollowingNeedsRewindLogin, true, 17),
    (Mutation::ArchiveChoosesTimeline, true, 253),
    (Mutation::WaitsInSilence, true, 106),
    (Mutation::StandbysOfAnySite, true, 116),
    (Mutation::PromotesUndetached, true, 964),
    (Mutation::OverwritesSuccessor, true, 1),
    (Mutation::NeverStepsDown, true, 828),
    (Mutation::IsolatedPrimaryServes, true, 732),
    (Mutation::HungPrimaryStays, true, FIRST_SEED),
    (Mutation::HangIgnoresTheTtl, true, FIRST_SEED + 14),
    (Mutation::RevokesAlone, true, FIRST_SEED + 3),
    (Mutation::StepsDownAtOnce, true, FIRST_SEED + 18),
    (Mutation::FailoverWaitsForServer, true, FIRST_SEED + 5),
];

/// Switches on the first mutation with this in its name.
pub fn switch_on(name: &str) {
    let found = MUTATIONS.iter().find(|(mutation, ..)| format!("{mutation:?}").contains(name));
    set_mutation(Some(found.expect("a mutation of the list").0));
}

fn seed_fails(seed: u64, guarded: bool) -> Option<(String, String)> {
    run(&Case { guarded, ..Case::of(seed) }, false).failed
}

/// Applies one mutation after the other and prints the seed that found it.
#[test]
fn every_mutation_is_found() {
    let next = AtomicUsize::new(0);
    let missed: Mutex<Vec<Mutation>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some((mutation, guarded, last)) =
                    MUTATIONS.get(next.fetch_add(1, Ordering::SeqCst))
                {
                    let only = std::env::var("SIM_MUTATION").ok();
                    if only.is_some_and(|only| !format!("{mutation:?}").contains(&only)) {
                        continue;
                    }
                    set_mutation(Some(*mutation));
                    // After a change of the simulator another seed may be needed; write it into the list.
                    let first = [1, FIRST_SEED, OLD_STORE, TIMELINES, NEW_CLUSTER]
                        .into_iter()
                        .filter(|first| first <= last)
                        .max()
                        .unwrap_or(1);
                    let found = std::iter::once(*last)
                        .chain(first..first + 2_000)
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

mod full {
    use super::*;

    /// Control run: without a guard, the unmodified core keeps every rule that does not need one.
    #[test]
    fn without_a_guard_the_whole_core_passes() {
        for seed in 1..=150 {
            assert_eq!(seed_fails(seed, false), None, "seed {seed}");
        }
    }
}
