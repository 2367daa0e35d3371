//! Timelines that no leader has begun, and leaders that die before the others know their timeline. (INV-55, INV-56)
//!
//! Such a run has no other faults.

use crate::plan::Case;
use crate::random::Random;
use crate::store::Store;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{Expect, Failover};
use hathi_model::observation::ControlState;
use std::collections::BTreeSet;

/// The seeds from this one on are such runs, so that all others keep their faults.
pub const FIRST_SEED: u64 = 3_000_000_000;

/// The state of INV-55 and INV-56.
#[derive(Default)]
pub struct Timelines {
    /// The numbers that the promotions of agents have taken. `None`: the run has faults after which a number may return.
    used: Option<BTreeSet<u32>>,
    /// So many of the next leaders lose their power just after their promotion.
    short_lived: u64,
    /// The branch of the copy that was promoted by hand.
    foreign: Option<usize>,
    /// An operator has chosen the copy, or nothing shows that it is one.
    may_copy_lead: bool,
    /// The last commit of the cluster before the power cut.
    last_commit: Option<Tip>,
}

/// Plans the run for some seeds. True: this is one of them.
pub fn plan(world: &mut World, seed: u64) -> bool {
    if !(FIRST_SEED..FIRST_SEED + 1_000_000).contains(&seed) {
        return false;
    }
    let mut random = Random::new(seed ^ 0x71AE);
    world.at(random.between(60, 90) * SECOND, move |world| {
        let Some(primary) = world.primary() else { return };
        if world.members() > 2 && random.percent(60) {
            make_copy(world, primary, random);
        } else {
            world.fault("leaders die just after their promotion");
            world.watched.timelines.used = Some(BTreeSet::new());
            world.watched.timelines.short_lived = random.between(1, 2);
            world.lose_power(primary, random.between(40, 200) * SECOND);
        }
    });
    true
}

/// A standby is taken away, promoted and written to. Later all machines lose their power, and that one boots first.
fn make_copy(world: &mut World, primary: usize, mut random: Random) {
    world.fault("a copy that was promoted by hand comes back");
    let copy = (primary + 1) % world.members();
    let (power_cut, boot) = (200 * SECOND, 204 * SECOND);
    world.lose_power(copy, boot);
    let Some(mut tip) = world.tip(copy) else { return };
    for _ in 0..random.between(1, 2) {
        tip = Tip { branch: world.wal.fork(tip), lsn: tip.lsn + 40_000_000 };
        world.watched.timelines.foreign.get_or_insert(tip.branch);
    }
    world.accidents.mistake = Some(tip.branch);
    let has_note = random.percent(50);
    if let Some(data) = &mut world.server(copy).data {
        (data.tip, data.control, data.standby_signal) = (tip, ControlState::ShutDown, false);
        data.records.take_if(|_| !has_note);
    }
    world.write_checkpoint(copy);
    if random.percent(50) {
        // The cluster's next timeline gets the number of the copy.
        world.lasts(70 * SECOND, move |world| world.stop_for(primary, 20 * SECOND));
    }
    world.lasts(power_cut, move |world| {
        let Some(primary) = world.primary() else { return };
        world.watched.timelines.last_commit = world.tip(primary);
        for node in (0..world.members()).filter(|node| *node != copy) {
            world.lose_power(node, random.between(4, 100) * SECOND);
        }
        // With its own number the cluster could not tell the copy from itself.
        let is_first_timeline = world.timeline(primary) == 1;
        match random.below(4) {
            0 if is_first_timeline => {
                world.watched.timelines.may_copy_lead = !has_note;
                world.restore_store(Store::default());
            }
            1 => {
                world.watched.timelines.may_copy_lead = true;
                let candidate = Some(world.nodes[copy].name.clone());
                let request = Failover { candidate, ..Failover::default() };
                let _ = world.op_failover(request, Expect::Anything);
            }
            _ => {}
        }
    });
}

impl World {
    fn has_foreign_wal(&self, node: usize) -> bool {
        let foreign = self.watched.timelines.foreign.map(|branch| Tip { branch, lsn: 0 });
        self.tip(node).zip(foreign).is_some_and(|(tip, foreign)| self.wal.holds(tip, foreign))
    }

    /// True if this node has the copy, and may lead with it. The other members then keep the commits that it lacks (INV-55).
    pub fn has_accepted_copy(&self, node: usize) -> bool {
        self.watched.timelines.may_copy_lead && self.has_foreign_wal(node)
    }

    /// INV-55: only an operator gives the leader lock to a timeline that no leader has begun.
    pub fn check_lineage(&mut self, node: usize) {
        let is_requested = self.store.failover.as_ref().is_some_and(|it| !it.0.is_empty());
        if self.has_foreign_wal(node) && !self.watched.timelines.may_copy_lead && !is_requested {
            let what = format!("{} gets the key with a foreign timeline", self.nodes[node].name);
            self.violation("INV-55", what);
        }
    }

    /// INV-55: no member gives up commits of the cluster for such a timeline.
    pub fn check_not_replaced_by_copy(&mut self, node: usize) {
        let has_commit = (self.tip(node).zip(self.watched.timelines.last_commit))
            .is_some_and(|(tip, commit)| self.wal.holds(tip, commit));
        if has_commit && self.primary().is_some_and(|primary| self.has_foreign_wal(primary)) {
            let what = format!("{} loses its data to a foreign timeline", self.nodes[node].name);
            self.violation("INV-55", what);
        }
    }

    /// INV-56: no two promotions take one number.
    pub fn on_agents_promotion(&mut self, node: usize) {
        let timeline = self.timeline(node);
        let state = &mut self.watched.timelines;
        if state.used.as_mut().is_some_and(|used| !used.insert(timeline)) {
            let what = format!("{} takes timeline {timeline} a second time", self.nodes[node].name);
            return self.violation("INV-56", what);
        }
        if state.short_lived > 0 {
            state.short_lived -= 1;
            let (lives, away) =
                (self.random.below(150) * MS, self.random.between(40, 100) * SECOND);
            self.after(lives, move |world| world.lose_power(node, away));
        }
    }
}

/// Proves INV-55, INV-56.
#[test]
fn only_timelines_of_leaders_lead_and_none_comes_twice() {
    let seeds = FIRST_SEED..FIRST_SEED + (crate::number("SIM_SEEDS", 0) / 10).max(60);
    let failed = |seed| Some((seed, crate::run(&Case::of(seed), false).failed?));
    // In this one the copy answers the former primary before it has judged its own timeline.
    let failures: Vec<_> = seeds.chain([FIRST_SEED + 4592]).filter_map(failed).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
