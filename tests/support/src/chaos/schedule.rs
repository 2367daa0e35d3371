//! The order of the faults. A deck of all faults is shuffled and dealt, again and again, so that a long run
//! meets each of them equally often, each time next to others.

use std::time::Duration;

/// The lease in seconds for which the durations are made.
pub const TTL: u64 = 20;

/// All faults. "Primary" and "replica" are the nodes with that role when the fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    PrimaryCut,
    PrimaryCutFromStore,
    PrimaryMute,
    PrimaryDeaf,
    ReplicaCut,
    ReplicaCutFromStore,
    ReplicasApart,
    StoreScattered,
    TwoCuts,
    PrimaryFrozen,
    PrimaryAgentFrozen,
    PrimaryPostmasterFrozen,
    PrimaryGuardFrozen,
    ReplicaAgentFrozen,
    PrimaryAgentKilled,
    PrimaryGuardKilled,
    PrimaryAgentAndGuardKilled,
    PrimaryAgentAndPostmasterKilled,
    PrimaryPostmasterKilled,
    PrimaryKilled,
    ReplicaKilled,
    AllKilled,
    PrimaryClockJumps,
    ReplicaClockJumps,
    Switchover,
    ReplicaRemoved,
    ReplicaReplaced,
}

impl Fault {
    pub const ALL: [Self; 27] = [
        Self::PrimaryCut,
        Self::PrimaryCutFromStore,
        Self::PrimaryMute,
        Self::PrimaryDeaf,
        Self::ReplicaCut,
        Self::ReplicaCutFromStore,
        Self::ReplicasApart,
        Self::StoreScattered,
        Self::TwoCuts,
        Self::PrimaryFrozen,
        Self::PrimaryAgentFrozen,
        Self::PrimaryPostmasterFrozen,
        Self::PrimaryGuardFrozen,
        Self::ReplicaAgentFrozen,
        Self::PrimaryAgentKilled,
        Self::PrimaryGuardKilled,
        Self::PrimaryAgentAndGuardKilled,
        Self::PrimaryAgentAndPostmasterKilled,
        Self::PrimaryPostmasterKilled,
        Self::PrimaryKilled,
        Self::ReplicaKilled,
        Self::AllKilled,
        Self::PrimaryClockJumps,
        Self::ReplicaClockJumps,
        Self::Switchover,
        Self::ReplicaRemoved,
        Self::ReplicaReplaced,
    ];

    /// Name on the command line (`--only`) and in the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::PrimaryCut => "primary-cut",
            Self::PrimaryCutFromStore => "primary-cut-from-store",
            Self::PrimaryMute => "primary-mute",
            Self::PrimaryDeaf => "primary-deaf",
            Self::ReplicaCut => "replica-cut",
            Self::ReplicaCutFromStore => "replica-cut-from-store",
            Self::ReplicasApart => "replicas-apart",
            Self::StoreScattered => "store-scattered",
            Self::TwoCuts => "two-cuts",
            Self::PrimaryFrozen => "primary-frozen",
            Self::PrimaryAgentFrozen => "primary-agent-frozen",
            Self::PrimaryPostmasterFrozen => "primary-postmaster-frozen",
            Self::PrimaryGuardFrozen => "primary-guard-frozen",
            Self::ReplicaAgentFrozen => "replica-agent-frozen",
            Self::PrimaryAgentKilled => "primary-agent-killed",
            Self::PrimaryGuardKilled => "primary-guard-killed",
            Self::PrimaryAgentAndGuardKilled => "primary-agent-and-guard-killed",
            Self::PrimaryAgentAndPostmasterKilled => "primary-agent-and-postmaster-killed",
            Self::PrimaryPostmasterKilled => "primary-postmaster-killed",
            Self::PrimaryKilled => "primary-killed",
            Self::ReplicaKilled => "replica-killed",
            Self::AllKilled => "all-killed",
            Self::PrimaryClockJumps => "primary-clock-jumps",
            Self::ReplicaClockJumps => "replica-clock-jumps",
            Self::Switchover => "switchover",
            Self::ReplicaRemoved => "replica-removed",
            Self::ReplicaReplaced => "replica-replaced",
        }
    }

    /// True if the primary may lose its role without notice. With asynchronous replication, rows that no
    /// replica has are lost then.
    pub fn may_lose(self) -> bool {
        match self {
            Self::PrimaryCut
            | Self::PrimaryCutFromStore
            | Self::PrimaryMute
            | Self::PrimaryDeaf
            | Self::StoreScattered
            | Self::TwoCuts
            | Self::PrimaryFrozen
            | Self::PrimaryAgentFrozen
            | Self::PrimaryPostmasterFrozen
            | Self::PrimaryAgentKilled
            | Self::PrimaryAgentAndPostmasterKilled
            | Self::PrimaryPostmasterKilled
            | Self::PrimaryKilled
            | Self::AllKilled => true,
            Self::ReplicaCut
            | Self::ReplicaCutFromStore
            | Self::ReplicasApart
            | Self::PrimaryGuardFrozen
            | Self::ReplicaAgentFrozen
            | Self::PrimaryGuardKilled
            | Self::PrimaryAgentAndGuardKilled
            | Self::ReplicaKilled
            | Self::PrimaryClockJumps
            | Self::ReplicaClockJumps
            | Self::ReplicaRemoved
            | Self::ReplicaReplaced
            | Self::Switchover => false,
        }
    }

    /// True if the fault needs an agent with a guard.
    pub fn needs_guard(self) -> bool {
        matches!(
            self,
            Self::PrimaryGuardFrozen | Self::PrimaryGuardKilled | Self::PrimaryAgentAndGuardKilled
        )
    }

    pub fn needs_embedded_store(self) -> bool {
        matches!(self, Self::ReplicaRemoved | Self::ReplicaReplaced)
    }

    pub fn needs_wall_clocks(self) -> bool {
        matches!(self, Self::PrimaryClockJumps | Self::ReplicaClockJumps)
    }

    /// Returns the duration of the fault: by chance shorter or longer than a lease. Some faults are over at
    /// once.
    fn hold(self, chance: &mut Chance) -> Duration {
        let seconds = match self {
            Self::Switchover
            | Self::PrimaryPostmasterKilled
            | Self::PrimaryGuardKilled
            | Self::PrimaryAgentAndGuardKilled => 1,
            Self::PrimaryClockJumps
            | Self::ReplicaClockJumps
            | Self::ReplicaRemoved
            | Self::ReplicaReplaced => 3 + chance.below(8),
            Self::PrimaryCut
            | Self::PrimaryCutFromStore
            | Self::PrimaryMute
            | Self::PrimaryDeaf
            | Self::ReplicaCut
            | Self::ReplicaCutFromStore
            | Self::ReplicasApart
            | Self::StoreScattered
            | Self::TwoCuts
            | Self::PrimaryFrozen
            | Self::PrimaryAgentFrozen
            | Self::PrimaryPostmasterFrozen
            | Self::PrimaryGuardFrozen
            | Self::ReplicaAgentFrozen
            | Self::PrimaryAgentKilled
            | Self::PrimaryAgentAndPostmasterKilled
            | Self::PrimaryKilled
            | Self::ReplicaKilled
            | Self::AllKilled => {
                if chance.below(3) == 0 {
                    2 + chance.below(TTL - 8)
                } else {
                    TTL + 2 + chance.below(12)
                }
            }
        };
        Duration::from_secs(seconds)
    }
}

/// One fault of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub fault: Fault,
    pub hold: Duration,
    /// Number of the replica, counted from the primary: 1 is the next node.
    pub replica: u64,
    /// Heals in reverse order, if there are several remedies.
    pub reversed: bool,
    /// Pause between two remedies.
    pub between: Duration,
    /// Seconds by which a wall clock is set ahead of the true time.
    pub clock_ahead_secs: i64,
    /// True if the next fault waits until all members are healthy; otherwise only until writes succeed.
    pub settle: bool,
}

/// The endless schedule of a seed.
#[derive(Clone, Debug)]
pub struct Schedule {
    chance: Chance,
    faults: Vec<Fault>,
    deck: Vec<Fault>,
}

impl Schedule {
    /// A schedule that deals only `faults`.
    pub fn new(seed: u64, faults: Vec<Fault>) -> Self {
        Self { chance: Chance(seed), faults, deck: Vec::new() }
    }
}

impl Iterator for Schedule {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.faults);
            for last in (1..self.deck.len()).rev() {
                let other = self.chance.below(last as u64 + 1) as usize;
                self.deck.swap(last, other);
            }
        }
        let fault = self.deck.pop()?;
        let chance = &mut self.chance;
        let (hold, replica) = (fault.hold(chance), 1 + chance.below(64));
        let reversed = chance.below(2) == 1;
        let between = Duration::from_millis(chance.below(6_000));
        let clock_ahead_secs = [-86_400, -3_600, -40, 40, 3_600, 86_400][chance.below(6) as usize];
        let settle = chance.below(3) > 0;
        Some(Step { fault, hold, replica, reversed, between, clock_ahead_secs, settle })
    }
}

/// Random generator (splitmix64). A schedule must be the same on every machine and with every release.
#[derive(Clone, Debug)]
struct Chance(u64);

impl Chance {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(seed: u64, count: usize) -> Vec<Step> {
        Schedule::new(seed, Fault::ALL.to_vec()).take(count).collect()
    }

    #[test]
    fn the_same_seed_is_the_same_schedule() {
        assert_eq!(first(7, 200), first(7, 200));
        assert_ne!(first(7, 200), first(8, 200));
    }

    #[test]
    fn every_deck_holds_every_fault_once() {
        let mut dealt: Vec<Fault> =
            first(3, 2 * Fault::ALL.len()).into_iter().map(|s| s.fault).collect();
        dealt.sort_unstable();
        let expected: Vec<Fault> = Fault::ALL.into_iter().flat_map(|f| [f, f]).collect();
        assert_eq!(dealt, expected);
    }

    #[test]
    fn names_are_different() {
        let mut names: Vec<&str> = Fault::ALL.iter().map(|f| f.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Fault::ALL.len());
    }
}
