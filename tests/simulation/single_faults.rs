//! Runs with one fault in a calm cluster: a hung primary is replaced, and a healthy one is not. (INV-50)
//!
//! Among other faults nothing can be demanded of the time at which a primary stops, so these runs have seeds of their own.
//! Hung servers and broken links also occur among the faults of all other runs.

use crate::plan::Case;
use crate::random::Random;
use crate::world::{MS, Process, SECOND, World};
use hathi_dcs::{Expect, Failover, Timing};
use hathi_model::fast_failover::{Obstacle, check_armed};
use hathi_model::observation::HangStatus;
use hathi_model::settings::{FastFailoverMode, SynchronousMode};
use std::collections::BTreeMap;

/// The first seed of these runs.
pub const FIRST_SEED: u64 = 1_000_000;

#[derive(Default)]
pub struct SingleFaults {
    /// For each frozen server: the agent that found it silent, the server's epoch, and the time of that.
    silent_since: BTreeMap<usize, (Process, u64, u64)>,
    /// This server answers its agent too late, and serves its clients.
    pub overloaded: Option<usize>,
    /// Until this time the DCS elects a leader, and requests wait for that.
    pub store_elects_until: u64,
}

type Fault = fn(&mut World, usize, &mut Random);

/// So many of the first [`FAULTS`] test the limit that applies without fast failover.
const FAULTS_OF_LONG_LIMIT: usize = 2;

/// Each gets the node of the primary.
const FAULTS: [(&str, Fault); 7] = [
    ("the primary hangs", primary_hangs),
    ("the primary stalls for less than a ttl", primary_stalls),
    ("the primary is overloaded", primary_is_overloaded),
    ("one link fails", link_fails),
    ("a standby that led the store dies", store_leader_dies),
    ("a failover from a hung primary", failover_from_hung_primary),
    ("two primaries die in a row", two_primaries_die),
];

/// Plans the cluster and the fault of a run. False: this seed is for another kind of run.
pub fn plan(world: &mut World, seed: u64) -> bool {
    let Some(number) = seed.checked_sub(FIRST_SEED) else { return false };
    let mut random = Random::new(seed ^ 0x51_461E);
    let (ttl, loop_wait, retry_timeout) =
        *random.pick(&[(30, 10, 10), (20, 5, 5), (10, 4, 3), (5, 1, 2), (3, 1, 1)]);
    world.base.timing = Timing { ttl, loop_wait, retry_timeout };
    world.base.primary_start_timeout = *random.pick(&[0, 2, 45, 100]);
    world.base.primary_race_backoff = 0;
    let modes = [SynchronousMode::Off, SynchronousMode::Priority, SynchronousMode::Quorum];
    world.base.synchronous.mode = *random.pick(&modes);
    world.base.synchronous.node_count = world.base.synchronous.node_count.max(1);
    // That would be a second fault, for which a promotion has to wait.
    world.watched.confirmed.checkpointer_delays = None;
    // Not every kind of store has the short leases.
    world.store.kind = Default::default();
    let kind = number as usize % FAULTS.len();
    let (name, fault) = FAULTS[kind];
    // stalled_commits.rs has the times of an armed cluster.
    let needs_long_limit = kind < FAULTS_OF_LONG_LIMIT && world.is_synchronous();
    world.base.fast_failover =
        if needs_long_limit { FastFailoverMode::Observe } else { FastFailoverMode::On };
    world.at(random.between(80_000, 100_000) * MS, move |world| {
        let is_primary = |node: &usize| world.nodes[*node].server.writable();
        let Some(primary) = (0..world.members()).find(is_primary) else {
            return world.violation("INV-50", "a calm cluster has no primary");
        };
        world.fault(name);
        fault(world, primary, &mut random);
    });
    true
}

/// The silence after which a primary is to be replaced, in microseconds.
fn hang_limit(world: &World) -> u64 {
    u64::from(world.base.primary_start_timeout.max(world.base.timing.ttl)) * SECOND
}

fn freeze(world: &mut World, node: usize, lasts: u64) {
    world.nodes[node].server.frozen = true;
    world.lasts(lasts, move |world| world.thaw_postgres(node));
}

fn primary_hangs(world: &mut World, primary: usize, _: &mut Random) {
    let limit = hang_limit(world);
    freeze(world, primary, 300 * SECOND);
    // The agent's clock may be 5 % fast.
    world.expect_primary_stays(primary, limit * 94 / 100);
    let noticed = world.base.timing.loop_wait_ms() * MS + 2 * SECOND;
    world.expect_writes((limit + noticed) * 106 / 100 + 20 * SECOND, |_| true);
}

fn primary_stalls(world: &mut World, primary: usize, _: &mut Random) {
    freeze(world, primary, world.ttl_us(primary) * 9 / 10);
    world.expect_primary_stays(primary, 100 * SECOND);
}

fn primary_is_overloaded(world: &mut World, primary: usize, random: &mut Random) {
    world.single_faults.overloaded = Some(primary);
    world.lasts(250 * SECOND, |world| world.single_faults.overloaded = None);
    if random.percent(50) && world.base.timing.ttl >= 20 {
        // A new agent gets no first answer.
        world.crash_agent_silently(primary, 500 * MS);
    }
    world.expect_primary_stays(primary, 300 * SECOND);
}

fn link_fails(world: &mut World, primary: usize, random: &mut Random) {
    let count = world.members();
    let one = if random.percent(80) { primary } else { (primary + 1) % count };
    let other = (one + 1 + random.below(count as u64 - 1) as usize) % count;
    let (there, back) = *random.pick(&[(false, false), (false, true), (true, false)]);
    (world.links[one][other], world.links[other][one]) = (there, back);
    world.watched.network_since = world.now_us;
    world.lasts(100 * SECOND, move |world| {
        (world.links[one][other], world.links[other][one]) = (true, true);
        world.watched.network_since = world.now_us;
    });
    world.expect_primary_stays(primary, 150 * SECOND);
}

/// The election takes as long as that of the embedded store may.
fn store_leader_dies(world: &mut World, primary: usize, _: &mut Random) {
    let voter = world.store.sync.as_ref().and_then(|(record, _)| record.voters.first().cloned());
    let standby = voter.and_then(|name| world.node_of(&name));
    let standby = standby.unwrap_or((primary + 1) % world.members());
    world.crash_agent_silently(standby, 100 * SECOND);
    world.pg_die(standby, "power");
    world.single_faults.store_elects_until = world.now_us + world.ttl_us(primary) / 5 + 100 * MS;
    world.expect_primary_stays(primary, 150 * SECOND);
}

fn failover_from_hung_primary(world: &mut World, primary: usize, _: &mut Random) {
    let may_lead = |node: &usize| *node != primary && !world.nodes[*node].nofailover;
    let Some(candidate) = (0..world.members()).find(may_lead) else { return };
    freeze(world, primary, 300 * SECOND);
    let name = world.nodes[candidate].name.clone();
    let request = Failover { candidate: Some(name), ..Failover::default() };
    let _ = world.op_failover(request, Expect::Anything);
    world.expect_writes(15 * SECOND, move |node| node == candidate);
}

/// The first one returns soon, or stays away beyond its lease.
fn two_primaries_die(world: &mut World, primary: usize, random: &mut Random) {
    if world.base.timing.ttl >= 20 && check_armed(&world.store.view()).is_ok() {
        power_off(world, primary, *random.pick(&[3, 60]) * SECOND);
        world.after(5 * SECOND, |world| successor_dies(world, 10));
    }
}

fn power_off(world: &mut World, node: usize, lasts: u64) {
    world.crash_agent_silently(node, lasts);
    world.pg_die(node, "power");
    world.nodes[node].fence = None;
}

/// Looks once a second for an armed cluster whose voters stream. INV-45: one failover does not make fast failover rest, and
/// the lock of the next primary is revoked as well.
fn successor_dies(world: &mut World, attempts: u32) {
    let view = world.store.view();
    let streams =
        |node: usize| world.nodes[node].server.streaming && world.is_healthy(node, SECOND);
    let voters = view.sync.as_ref().map(|record| record.value.voters.clone()).unwrap_or_default();
    let is_whole = voters.iter().all(|voter| world.node_of(voter).is_some_and(streams));
    match check_armed(&view).map(|primary| world.node_of(&primary.name)) {
        Ok(Some(primary)) if is_whole && world.nodes[primary].server.writable() => {
            world.fault("the next primary dies");
            world.fast_failover.revoked = None;
            power_off(world, primary, 40 * SECOND);
            world.after(13 * SECOND, move |world| {
                if world.fast_failover.revoked != Some(primary) {
                    world.violation("INV-45", "the second dead primary keeps its lock");
                }
            });
        }
        Err(why) if why.obstacle == Obstacle::RecentFailover => {
            world.violation("INV-45", "fast failover rests after one failover");
        }
        Ok(_) | Err(_) if attempts > 0 => {
            world.after(SECOND, move |world| successor_dies(world, attempts - 1));
        }
        Ok(_) | Err(_) => {}
    }
}

impl World {
    /// INV-50: this primary runs without a restart for so long, and its lock is not even revoked for a moment.
    fn expect_primary_stays(&mut self, primary: usize, us: u64) {
        let epoch = self.nodes[primary].server.epoch;
        self.after(us, move |world| {
            let node = &world.nodes[primary];
            let has_lock = world.store.leader.as_ref().is_some_and(|held| held.name == node.name);
            let has_kept_lock = has_lock && world.fast_failover.revoked.is_none();
            if node.server.epoch != epoch || node.server.stopping || !has_kept_lock {
                let what = format!("{} is not the primary for {} ms more", node.name, us / MS);
                world.violation("INV-50", what);
            }
        });
    }

    /// INV-50: after this time one of the expected nodes accepts writes.
    fn expect_writes(&mut self, us: u64, is_expected: impl Fn(usize) -> bool + Send + 'static) {
        self.after(us, move |world| {
            let writes = |node: usize| is_expected(node) && world.nodes[node].server.writable();
            if !(0..world.members()).any(writes) {
                let what = format!("a hung primary is not replaced after {} ms", us / MS);
                world.violation("INV-50", what);
            }
        });
    }

    /// Returns what this agent knows of its server, which has not answered.
    pub fn observe_hang(&mut self, process: Process) -> HangStatus {
        let (node, now) = (process.node, self.now_us);
        let server = &self.nodes[node].server;
        if !server.frozen {
            return HangStatus::default();
        }
        let first = (process, server.epoch, now);
        let known = self.single_faults.silent_since.entry(node).or_insert(first);
        if (known.0, known.1) != (first.0, first.1) {
            *known = first;
        }
        let since = known.2;
        // The login has waited a moment by the end of the observation.
        let silent_ms = self.local(node).since(self.local_at(node, since)) + 1;
        HangStatus { ignores_logins: true, silent_ms }
    }

    /// A server that runs again answers the login that has waited for it.
    pub fn answer_waiting_login(&mut self, node: usize) {
        self.single_faults.silent_since.remove(&node);
    }
}

/// Proves INV-50.
#[test]
fn a_hung_primary_is_replaced_and_a_healthy_one_is_not() {
    let count = crate::number("SIM_SEEDS", 2_000).min(600);
    let failures: Vec<_> = (FIRST_SEED..FIRST_SEED + count)
        .filter_map(|seed| Some((seed, crate::run(&Case::of(seed), false).failed?)))
        .collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
