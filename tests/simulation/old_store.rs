//! A DCS that comes back from a backup, or empty. (INV-48)
//!
//! ```text
//!  backup ─► the cluster changes ─► one standby lags ─► an outage, or none ─► the old records ─► who is there?
//! ```
//! Such a run has no other faults. Nothing excuses a second primary in it, or the loss of a confirmed commit.

use crate::plan::Case;
use crate::random::Random;
use crate::store::{Held, Store};
use crate::world::{MS, SECOND, World};
use hathi_dcs::Change;

/// The seeds from this one on are such runs, so that all others keep their faults.
pub const FIRST_SEED: u64 = 1_000_000_000;

/// The state of INV-48.
#[derive(Default)]
pub struct OldStore {
    /// The revision at which the old records came back.
    restored_at: Option<u64>,
    /// The `/sync` of the backup is not the one that was in force.
    is_sync_false: bool,
    /// This primary reaches everything, and must not stop before this time.
    undisturbed: Option<(usize, u64)>,
    /// Only members that know nothing of the later records are there, so no agent can prevent a leader without the last
    /// commits. The others must keep them.
    is_undetectable: bool,
}

/// Plans the run for some seeds. True: this is one of them.
pub fn plan(world: &mut World, seed: u64) -> bool {
    let mut random = Random::new(seed ^ 0x01D_DC5);
    if seed < FIRST_SEED {
        return false;
    }
    world.at(random.between(60, 90) * SECOND, move |world| {
        let Some(primary) = world.primary() else { return };
        world.fault("the DCS comes back old or empty");
        let backup = world.store.clone();
        // This member may stay away until the old records are back.
        let standby = world.synchronous_standby().unwrap_or((primary + 1) % world.members());
        let absent = *random.pick(&[primary, primary, standby]);
        let late = 150 * SECOND + random.below(3_000) * MS;
        let away = *random.pick(&[80 * SECOND, late]);
        if random.percent(50) {
            world.stop_for(absent, away)
        } else {
            world.lose_power(absent, away)
        }
        let absent = (away > 100 * SECOND).then_some(absent);
        world.lasts(148 * SECOND, move |world| lag_and_restore(world, backup, absent, random));
    });
    true
}

fn lag_and_restore(world: &mut World, backup: Store, absent: Option<usize>, mut random: Random) {
    let Some(primary) = world.primary() else { return };
    let lagging =
        (primary + 1 + random.below(world.members() as u64 - 1) as usize) % world.members();
    let ttl_us = world.base.timing.ttl_ms() * MS;
    let outage = *random.pick(&[0, 0, ttl_us + ttl_us / 4]);
    let informed: Vec<usize> =
        (0..world.members()).filter(|node| *node != primary && Some(*node) != absent).collect();
    let fate = random.below(6);
    let is_undisturbed = fate >= 3 && outage == 0;
    world.links[primary][lagging] &= is_undisturbed;
    world.lasts(2 * SECOND, move |world| {
        world.links[primary][lagging] = true;
        world.watched.network_since = world.now_us;
        let is_empty = random.percent(25);
        let has_one_more = world.is_synchronous() && absent.is_some() && !is_empty;
        match fate {
            0 | 1 if !informed.is_empty() => world.lose_power(primary, outage + 120 * SECOND),
            2 if has_one_more => {
                world.old_store.is_undetectable = true;
                for node in informed.iter().chain([&primary]) {
                    world.lose_power(*node, outage + 120 * SECOND);
                }
            }
            // The agents have only their disks to remember with.
            2 => informed.iter().for_each(|node| world.crash_agent_silently(*node, 3 * SECOND)),
            _ => {}
        }
        let mut backup = if is_empty { Store::default() } else { backup };
        backup.leader.take_if(|_| random.percent(20));
        world.set_store_up(outage == 0);
        world.lasts(outage, move |world| {
            world.set_store_up(true);
            world.old_store.undisturbed =
                is_undisturbed.then_some((primary, world.now_us + 2 * ttl_us));
            world.restore_store(backup);
        });
        if is_empty && fate == 0 && outage == 0 {
            world.lose_all_volumes_but(primary, &mut random);
        }
    });
}

impl World {
    fn synchronous_standby(&self) -> Option<usize> {
        self.node_of(self.store.sync.as_ref()?.0.voters.first()?)
    }

    fn set_store_up(&mut self, is_up: bool) {
        if std::mem::replace(&mut self.store.up, is_up) != is_up {
            (0..self.members()).for_each(|node| self.store_link_changed(node));
        }
    }

    /// Lets all other members boot with empty data directories while the primary is away.
    fn lose_all_volumes_but(&mut self, primary: usize, random: &mut Random) {
        for node in (0..self.members()).filter(|node| *node != primary) {
            self.lose_power(node, random.between(1, 20) * SECOND);
            self.nodes[node].server.data = None;
        }
    }

    /// Replaces the records by those of a backup. Its leases begin again, and the present one of the leader is not among
    /// them.
    pub fn restore_store(&mut self, backup: Store) {
        self.watched.revoked_at = Some(self.now_us);
        self.watched.new_epoch();
        let (now, ttl_us) = (self.now_us, self.base.timing.ttl_ms() * MS);
        let record = |store: &Store| store.sync.as_ref().map(|(record, _)| record.clone());
        self.old_store.is_sync_false =
            record(&backup) != record(&self.store) || backup.history != self.store.history;
        let store = &mut self.store;
        let version = store.revision + 1;
        let sessions = backup.members.values().map(|(_, session)| *session);
        for session in sessions.chain(backup.leader.as_ref().map(|held| held.session)) {
            store.keep_session(session, now, ttl_us);
        }
        // A session that the backup has is not that of a living agent, whose requests would keep it for ever.
        let old_session = u64::MAX - version;
        store.keep_session(old_session, now, ttl_us);
        store.leader = backup.leader.map(|held| Held { version, session: old_session, ..held });
        (store.initialize, store.config) = (backup.initialize, backup.config);
        store.operation = backup.operation;
        (store.status, store.status_version) = (backup.status, backup.status_version);
        (store.sync, store.history, store.members) = (backup.sync, backup.history, backup.members);
        (store.failover, store.failsafe) = (backup.failover, backup.failsafe);
        self.old_store.restored_at = Some(version);
        self.say(usize::MAX, 18, |_| "STORE has old records".into());
        self.changed(Change::Everything);
    }

    /// True until a leader has replaced the `/sync` of the backup, which says nothing about any commit.
    pub fn has_old_sync(&self) -> bool {
        let version = self.store.sync.as_ref().map(|(_, version)| *version);
        let restored_at = self.old_store.restored_at.filter(|_| self.old_store.is_sync_false);
        restored_at.is_some_and(|at| version.is_none_or(|version| version < at))
    }

    /// True if the leader lock is the one of the backup, or was renewed by a member that is no primary since.
    pub fn has_old_lock(&self) -> bool {
        let owner = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        self.old_store.restored_at.is_some()
            && self.watched.revoked_at.is_some_and(|at| self.now_us < at + 10 * SECOND)
            && owner.is_some_and(|owner| !self.nodes[owner].server.writable())
    }

    /// True if no member that runs can know that the records are old.
    pub fn is_rollback_undetectable(&self) -> bool {
        self.old_store.is_undetectable
    }

    /// INV-48: old records demote no primary.
    pub fn check_undisturbed(&mut self) {
        if let Some((node, until)) = self.old_store.undisturbed
            && self.now_us < until
            && !self.nodes[node].server.writable()
        {
            self.violation(
                "INV-48",
                format!("{} has stopped for old records", self.nodes[node].name),
            );
        }
    }

    /// INV-48: old records justify no rewind, and no removal of data.
    pub fn check_commits_are_kept(&mut self, node: usize) {
        self.check_not_replaced_by_copy(node);
        if self.old_store.restored_at.is_some()
            && self.primary().is_some_and(|primary| self.lacks_confirmed_commits(primary))
            && !self.lacks_confirmed_commits(node)
        {
            let what =
                format!("{} loses confirmed commits that the leader lacks", self.nodes[node].name);
            self.violation("INV-48", what);
        }
    }

    /// INV-48: no second cluster is created after the loss of the records.
    pub fn check_first_cluster(&mut self, node: usize) {
        if self.old_store.restored_at.is_some() {
            self.violation("INV-48", format!("{} creates a second cluster", self.nodes[node].name));
        }
    }
}

/// Proves INV-48.
#[test]
fn old_records_cost_no_commit_and_no_primary() {
    let seeds = FIRST_SEED..FIRST_SEED + (crate::number("SIM_SEEDS", 0) / 5).max(120);
    let failed = |seed| Some((seed, crate::run(&Case::of(seed), false).failed?));
    // In these the member that was away reaches the DCS before those that know more.
    let seeds = seeds.chain([FIRST_SEED + 17_679, FIRST_SEED + 18_877]);
    let failures: Vec<_> = seeds.filter_map(failed).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
