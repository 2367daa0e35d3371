//! What other people's machines, archives and rules do to a cluster: WAL that is on a disk and not replayed, a disk or
//! a DCS that goes back in time, a shared archive with history files, logins that fail by role, strangers at old
//! addresses. (INV-41, INV-42)
//!
//! The conditions that lose no data come on top of the other faults of a run. An accident has a run of its own: a member
//! that has lost WAL can be found out only while a member with that WAL answers.

use crate::random::Random;
use crate::server::Data;
use crate::store::Store;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{Lsn, Timeline};
use hathi_model::cluster_notes::CreationMarks;
use hathi_model::observation::{LaterTimeline, StandbyStatus, StorageStatus, WalEnd};

/// Bytes of the last WAL of a primary that may not have reached any standby.
const UNSENT_BYTES: u64 = 20_000;

/// The conditions of a run, and the state of INV-41.
#[derive(Default)]
pub struct Accidents {
    /// Draws the backlog with which a standby starts, in the runs whose replay is slow.
    slow_replay: Option<Random>,
    /// A primary of another cluster answers at the address of each member whose agent is away.
    pub has_strangers: bool,
    /// The user for pg_rewind cannot log in before this time.
    rewind_refused_until: u64,
    /// This node may not open a replication connection.
    pub unwelcome: Option<usize>,
    /// This node must not become a primary without this WAL.
    pub owed: Option<(usize, Tip)>,
    /// The branch of a standby that was promoted by mistake.
    pub mistake: Option<usize>,
}

impl Accidents {
    pub fn is_mistake(&self, branch: usize) -> bool {
        self.mistake == Some(branch)
    }
}

/// Draws the conditions that come on top of other faults. Uses a random stream of its own, so that all other choices of
/// the run stay the same.
pub fn draw_conditions(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0xC04D);
    if world.is_mixed() {
        return;
    }
    world.accidents.has_strangers = random.percent(10);
    if random.percent(10) {
        world.accidents.rewind_refused_until = random.between(100, 440) * SECOND;
    }
    if random.percent(15) {
        world.accidents.slow_replay = Some(random);
    }
}

type Accident = fn(&mut World, usize, &mut Random);

/// Each gets the node of the primary.
const ACCIDENTS: [(&str, Accident); 7] = [
    ("power cut with WAL that is not replayed", power_cut),
    ("the primary's disk goes back", disk_goes_back),
    ("the DCS goes back", store_goes_back),
    ("standby promoted by mistake", promoted_by_mistake),
    ("rewind login refused for good", rewind_login_refused),
    ("replication login refused for good", replication_login_refused),
    ("stranger at the leader's address", stranger_takes_address),
];

/// Plans an accident for some runs. True: this is such a run, and it has no other faults.
pub fn plan(world: &mut World, seed: u64) -> bool {
    let mut random = Random::new(seed ^ 0xACC1D);
    if !random.percent(10) {
        return false;
    }
    let (name, accident) = *random.pick(&ACCIDENTS);
    world.at(random.between(60, 120) * SECOND, move |world| {
        if let Some(primary) = world.primary() {
            world.fault(name);
            accident(world, primary, &mut random);
        }
    });
    true
}

fn any_standby(world: &World, primary: usize, random: &mut Random) -> usize {
    (primary + 1 + random.below(world.members() as u64 - 1) as usize) % world.members()
}

/// One standby misses the last commits, all machines lose their power, and the primary stays away.
fn power_cut(world: &mut World, primary: usize, random: &mut Random) {
    let cut = any_standby(world, primary, random);
    world.accidents.slow_replay = Some(Random::new(random.next()));
    world.links[primary][cut] = false;
    world.lasts(random.between(500, 4_000) * MS, move |world| {
        world.links[primary][cut] = true;
        for node in 0..world.members() {
            world.lose_power(node, if node == primary { 150 * SECOND } else { 5 * SECOND });
        }
    });
}

/// The primary gets the disk that it had some seconds ago, under its running agent or with a boot.
fn disk_goes_back(world: &mut World, primary: usize, random: &mut Random) {
    let snapshot: Option<Data> = world.nodes[primary].server.data.clone();
    let away = *random.pick(&[None, Some(SECOND), Some(8 * SECOND), Some(90 * SECOND)]);
    world.lasts(random.between(6, 40) * SECOND, move |world| {
        world.accidents.owed = world.tip(primary).map(|tip| (primary, tip));
        match away {
            Some(away) => world.lose_power(primary, away),
            None => world.pg_die(primary, "its disk was replaced"),
        }
        world.nodes[primary].server.data = snapshot;
    });
}

/// The primary dies, another member leads, and then the DCS is restored with the lock of the first, which boots.
fn store_goes_back(world: &mut World, primary: usize, random: &mut Random) {
    let backup: Store = world.store.clone();
    let boots = 150 * SECOND;
    world.lose_power(primary, boots + random.below(3_000) * MS);
    world.lasts(boots, move |world| {
        let Some(successor) = world.primary() else { return };
        world.accidents.owed = world.tip(successor).map(|tip| (primary, tip));
        world.restore_store(backup);
    });
}

/// The history file of that standby stays in the archive. Later the primary dies.
fn promoted_by_mistake(world: &mut World, primary: usize, random: &mut Random) {
    let standby = any_standby(world, primary, random);
    world.wal.is_archived = true;
    world.nodes[standby].hands_until = world.now_us + 2 * world.base.timing.ttl_ms() * MS;
    world.watched.confirmed.manual = true;
    world.pg_promoted(standby, 0);
    world.accidents.mistake = world.tip(standby).map(|tip| tip.branch);
    if random.percent(50) {
        world.lasts(150 * SECOND, move |world| world.lose_power(primary, 80 * SECOND));
    }
}

/// A planned stop leaves nothing to rewind.
fn rewind_login_refused(world: &mut World, primary: usize, _: &mut Random) {
    world.accidents.rewind_refused_until = u64::MAX;
    world.stop_for(primary, 20 * SECOND);
}

fn replication_login_refused(world: &mut World, primary: usize, random: &mut Random) {
    let standby = any_standby(world, primary, random);
    world.accidents.unwelcome = Some(standby);
    world.nodes[standby].foreign = true;
}

fn stranger_takes_address(world: &mut World, primary: usize, _: &mut Random) {
    world.accidents.has_strangers = true;
    (world.nodes[primary].held_down, world.nodes[primary].foreign) = (true, true);
    world.lose_power(primary, SECOND);
}

impl World {
    pub fn primary(&self) -> Option<usize> {
        (0..self.members()).find(|node| self.nodes[*node].server.writable())
    }

    /// Ends everything on this machine, which boots after `away` microseconds.
    pub fn lose_power(&mut self, node: usize, away: u64) {
        self.crash_agent_silently(node, away);
        self.pg_die(node, "power");
        self.nodes[node].fence = None;
    }

    pub fn is_rewind_refused(&self) -> bool {
        self.now_us < self.accidents.rewind_refused_until
    }

    /// Returns the bytes that a standby which starts now has yet to replay.
    pub fn draw_backlog(&mut self) -> u64 {
        self.accidents.slow_replay.as_mut().map_or(0, |random| random.below(300_000))
    }

    /// What a running standby says of itself. It works its backlog off within a minute, or when it is promoted.
    pub fn standby_status(&self, node: usize, tip: Tip) -> StandbyStatus {
        let server = &self.nodes[node].server;
        let is_replaying = !server.received && self.now_us < server.ready_since + 60 * SECOND;
        let lsn = Lsn(tip.lsn);
        StandbyStatus {
            timeline: Timeline(self.wal.timeline(tip)),
            received: server.received.then_some(lsn),
            replayed: Some(Lsn(
                tip.lsn - if is_replaying { server.backlog } else { server.replay_lag }
            )),
            on_disk: (!server.received).then_some(WalEnd {
                timeline: Timeline(self.wal.timeline(tip)),
                lsn,
                max_sent_lsn: lsn,
            }),
            streaming: server.streaming,
            from_archive: false,
            apply_delay: None,
            replay_paused: false,
        }
    }

    /// What the files of this node show.
    pub fn storage_status(&self, node: usize) -> StorageStatus {
        let server = &self.nodes[node].server;
        let creation = CreationMarks {
            has_seen_data: self.nodes[node].has_seen_data,
            ..CreationMarks::default()
        };
        let Some(data) = &server.data else {
            return StorageStatus { creation, ..StorageStatus::default() };
        };
        let (timeline, lsn) = (Timeline(self.timeline(node)), Lsn(data.tip.lsn));
        let has_own_wal = !server.ready() && !data.backup_label && data.half_written.is_none();
        let newest =
            self.wal.newest_in_archive().filter(|_| !server.streaming && !server.writable());
        let later = newest.filter(|tip| self.wal.timeline(*tip) > timeline.0).map(|newest| {
            let ends = self.wal.ends(newest, &|_| String::new());
            let fork = ends.iter().find(|end| end.timeline == timeline).map(|end| end.switch_lsn);
            LaterTimeline { timeline: Timeline(self.wal.timeline(newest)), fork }
        });
        StorageStatus {
            wal_end: has_own_wal.then_some(WalEnd { timeline, lsn, max_sent_lsn: lsn }),
            kept_data: data.kept.clone(),
            records: data.records.clone(),
            creation,
            later_timeline: later,
            target_timeline: server.target_timeline.map(Timeline),
            has_archive: self.wal.is_archived,
            ..StorageStatus::default()
        }
    }

    /// False if the standby has been started towards a timeline that this upstream cannot send.
    pub fn reaches_target(&self, standby: usize, upstream: usize) -> bool {
        let server = &self.nodes[standby].server;
        match server.target_timeline {
            Some(target) => target == self.timeline(upstream),
            None => server.latest_at_start <= self.timeline(upstream),
        }
    }

    /// INV-41: a member does not become a primary unasked while the cluster knows of WAL that it has lost or missed.
    pub fn check_not_outdated(&mut self, node: usize, at: Tip) {
        let Some((debtor, owed)) = self.accidents.owed.take() else { return };
        if debtor == node && !self.wal.holds(at, Tip { lsn: owed.lsn - UNSENT_BYTES, ..owed }) {
            let name = &self.nodes[node].name;
            let what = format!(
                "{name} is a primary at {}, and the cluster was at {}",
                Lsn(at.lsn),
                Lsn(owed.lsn)
            );
            self.violation("INV-41", what);
        }
    }

    /// INV-42: long after the last fault each member leads, streams, or reports a problem.
    pub fn check_nobody_is_silent(&mut self) {
        for node in (0..self.members()).filter(|node| !self.is_patroni(*node)).collect::<Vec<_>>() {
            let machine = &self.nodes[node];
            let is_member = !machine.foreign || self.accidents.unwelcome == Some(node);
            let is_silent = machine
                .agent
                .as_ref()
                .is_some_and(|agent| !agent.has_problem && !agent.settings.pause);
            if is_member && is_silent && !machine.server.writable() && !machine.server.streaming {
                let what =
                    format!("{} neither leads nor streams, and reports no problem", machine.name);
                self.violation("INV-42", what);
            }
        }
    }
}
