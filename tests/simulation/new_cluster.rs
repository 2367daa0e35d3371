//! Clusters with the defaults of a new one, whose leader adjusts `/config`. Their consumer creates its own slot.
//! (INV-6, INV-40)

use crate::plan::Case;
use crate::random::Random;
use crate::slots::{CONSUMERS_SLOT, LogicalSlots};
use crate::world::{SECOND, World};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::settings::{FastFailoverMode, SynchronousMode, SynchronousSettings};
use serde_json::{Map, Value};

/// The seeds from this one on have such clusters, so that all others keep their runs.
pub const FIRST_SEED: u64 = 4_000_000_000;

pub fn is_new_cluster(seed: u64) -> bool {
    (FIRST_SEED..FIRST_SEED + 1_000_000).contains(&seed)
}

/// The state of the two invariants.
#[derive(Default)]
pub struct NewCluster {
    pub is_on: bool,
    /// The primaries that have applied strict mode since their start.
    strict_primaries: Vec<usize>,
    was_strict: bool,
}

/// Gives the cluster its defaults. True: it loses `/sync`, and the run has no other faults.
pub fn plan(world: &mut World, seed: u64) -> bool {
    let mut random = Random::new(seed ^ 0xDEFA);
    world.new_cluster.is_on = true;
    world.base.synchronous =
        SynchronousSettings { mode: SynchronousMode::Quorum, node_count: 1, ..Default::default() };
    (world.base.automatic_node_count, world.base.check_timeline) = (Some(1), true);
    (world.base.fast_failover, world.base.primary_race_backoff) = (FastFailoverMode::On, 0);
    world.watched.confirmed.checkpointer_delays = None;
    world.turn_slots_on(LogicalSlots::Copied);
    world.base.slots.clear();
    crate::consumer::plan(world, &mut random);
    let loses_sync = seed.is_multiple_of(5) && world.members() > 2;
    if loses_sync {
        world.at(random.between(100, 200) * SECOND, lose_power_and_sync);
    }
    loses_sync
}

/// One standby lags, all machines lose their power, and the store comes back without `/sync`. That standby boots first.
fn lose_power_and_sync(world: &mut World) {
    let Some(primary) = world.primary() else { return };
    world.fault("the DCS loses /sync");
    let lagging = (primary + 1) % world.members();
    world.links[primary][lagging] = false;
    world.lasts(SECOND, move |world| {
        world.links[primary][lagging] = true;
        let ttl_us = world.ttl_us(primary);
        for node in 0..world.members() {
            world.lose_power(node, if node == lagging { ttl_us } else { 3 * ttl_us } + 10 * SECOND);
        }
        world.lasts(ttl_us + 5 * SECOND, |world| {
            let mut rest = world.store.clone();
            rest.sync = None;
            world.restore_store(rest);
        });
    });
}

/// Returns these settings with the keys that the leader writes into `dynamic`.
pub fn with_adjusted_keys(
    mut settings: ClusterSettings,
    dynamic: &Map<String, Value>,
) -> ClusterSettings {
    if settings.automatic_node_count.is_some() {
        let stored = ClusterSettings::of(dynamic);
        settings.synchronous.strict = stored.synchronous.strict;
        (settings.slots, settings.slot_names) = (stored.slots.clone(), stored.slot_names.clone());
    }
    settings
}

impl World {
    /// INV-6: no failure ends strict mode.
    pub fn note_strictness(&mut self, config: &Map<String, Value>) {
        if !self.new_cluster.is_on {
            return;
        }
        let is_strict = ClusterSettings::of(config).synchronous.strict;
        self.base.synchronous.strict = is_strict;
        if std::mem::replace(&mut self.new_cluster.was_strict, is_strict) && !is_strict {
            self.violation("INV-6", "strict mode is turned off, although no member has left");
        }
    }

    /// INV-6: a primary that is strict confirms no commit alone.
    pub fn check_second_copy(&mut self, node: usize, is_alone: bool) {
        if !self.new_cluster.is_on || self.nodes[node].server.by_hand {
            return;
        }
        let is_strict =
            self.nodes[node].agent.as_ref().is_some_and(|it| it.settings.synchronous.strict);
        let was_strict = self.new_cluster.strict_primaries.contains(&node);
        if is_strict && !is_alone && !was_strict {
            self.new_cluster.strict_primaries.push(node);
        } else if was_strict && is_alone && !self.any_in_operators_hands() {
            self.violation("INV-6", format!("{} confirms a commit alone", self.nodes[node].name));
        }
    }

    /// INV-6, long after the last fault: three members that can confirm commits are strict.
    pub fn check_strict_at_end(&mut self) {
        let able = self.nodes.iter().filter(|it| !it.nosync && !it.foreign).count();
        if self.new_cluster.is_on && able >= 3 && !self.base.synchronous.strict {
            self.violation(
                "INV-6",
                format!("{able} members can confirm commits, and the mode is not strict"),
            );
        }
    }

    /// True if the consumer creates its slot now: the cluster knows of none, so no loss waits for the operator.
    pub fn may_create_own_slot(&self) -> bool {
        let has_entry = |(config, _): &(Map<String, Value>, u64)| {
            ClusterSettings::of(config).slots.contains_key(CONSUMERS_SLOT)
        };
        self.new_cluster.is_on && self.store.config.as_ref().is_some_and(|it| !has_entry(it))
    }
}

/// Proves INV-6, INV-40, and INV-48 for a `/sync` that has vanished.
#[test]
fn the_defaults_lose_no_commit_and_no_slot() {
    let seeds = FIRST_SEED..FIRST_SEED + (crate::number("SIM_SEEDS", 0) / 10).max(60);
    let failed = |seed| Some((seed, crate::run(&Case::of(seed), false).failed?));
    let failures: Vec<_> = seeds.filter_map(failed).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
