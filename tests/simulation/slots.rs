//! The model of replication slots: what each one keeps, the WAL that a server removes, logical slots that the
//! agents copy, and failover slots that PostgreSQL 17 synchronizes. (INV-40)
//!
//! The consumer that reads from the logical slot is in `consumer.rs`.

use crate::random::Random;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{Expect, Lsn, MemberName};
use hathi_model::effects::PgError;
use hathi_model::observation::{ConsumerPosition, FailoverSlots};
use hathi_model::operation::Operations;
use hathi_model::settings::{PermanentSlot, PermanentSlotKind};
use hathi_model::slot_conditions::{self, SlotCondition};
use hathi_model::slots::{LogicalSlot, Slot, SlotFiles, SlotPlan};
use std::collections::{BTreeMap, BTreeSet};

/// Name, database and plugin of the logical slot that the operator declared.
pub const CONSUMERS_SLOT: &str = "cdc";
const DATABASE: &str = "app";
const PLUGIN: &str = "pgoutput";

const TICK: u64 = 500 * MS;
/// Number of ticks between two removals of WAL on a server.
const REMOVAL_INTERVAL: u64 = 16;
/// Bytes between the redo position of the last checkpoint and the end of the WAL: some seconds of writing.
const SINCE_CHECKPOINT: u64 = 100_000;

/// How the standbys get the logical slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogicalSlots {
    /// The agents copy it.
    #[default]
    Copied,
    /// PostgreSQL 17 synchronizes it.
    Synchronized,
}

/// A slot on a server's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskSlot {
    /// The server keeps its WAL from here on. For a logical slot also the position that the consumer confirmed.
    pub restart: u64,
    /// It keeps dead rows for the standby that read it. (`xmin`)
    holds_rows: bool,
    /// PostgreSQL invalidated it.
    lost: bool,
    /// `None`: a physical slot.
    logical: Option<Decoding>,
    /// The leader that keeps the rows which this copy needs.
    safe_with: Option<MemberName>,
}

/// The state of a logical slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decoding {
    Plain,
    /// A failover slot that this server's consumer created, or that this server copied as a standby and made
    /// its own by a promotion.
    Failover,
    /// The copy of a failover slot. It is temporary until the consumer has passed `begun`.
    Synced {
        begun: u64,
        ready: bool,
    },
}

/// The slots of a data directory, and the WAL that it has.
#[derive(Clone, Debug, Default)]
pub struct SlotDirectory {
    slots: BTreeMap<String, DiskSlot>,
    /// Begin of its WAL.
    oldest: u64,
    /// The first position that each member's slot kept here. From there on the server had all WAL.
    kept_from: BTreeMap<String, u64>,
}

impl SlotDirectory {
    pub fn oldest(&self) -> Lsn {
        Lsn(self.oldest)
    }

    pub fn has(&self, name: &str) -> bool {
        self.slots.contains_key(name)
    }

    fn redo(&self, end: u64) -> u64 {
        self.oldest.max(end.saturating_sub(SINCE_CHECKPOINT))
    }

    /// Returns what a base backup of this directory has: no slot, and only the WAL since its checkpoint.
    pub fn of_copy(&self, end: u64) -> Self {
        Self { oldest: self.redo(end), ..Self::default() }
    }

    /// Applies pg_rewind, and what the agent does about slots before the next start. `shared`: the last
    /// position that both histories have.
    fn rewind_to(&mut self, source: &Self, shared: u64) {
        self.oldest = source.oldest;
        for from in self.kept_from.values_mut() {
            *from = (*from).max(source.oldest);
        }
        self.slots.retain(|_, slot| slot.logical.is_none());
        for slot in self.slots.values_mut() {
            slot.restart = slot.restart.min(shared);
        }
        let logical = source.slots.iter().filter(|(_, slot)| slot.logical == Some(Decoding::Plain));
        for (name, slot) in logical.filter(|(_, slot)| !slot.lost) {
            self.slots.insert(name.clone(), slot.clone());
        }
    }

    fn create(&mut self, name: &str, end: u64) {
        let restart = self.redo(end);
        let from = self.kept_from.entry(name.to_owned()).or_insert(restart);
        *from = (*from).min(restart);
        self.slots.insert(name.to_owned(), DiskSlot { restart, ..DiskSlot::default() });
    }
}

/// The slots of the whole cluster.
#[derive(Default)]
pub struct SlotModel {
    /// Servers remove WAL, a standby needs its slot, and a consumer reads changes. Off beside Patroni's members
    /// and in standby clusters.
    pub on: bool,
    pub logical: LogicalSlots,
    /// The slot is created as a failover slot, whichever component copies it.
    pub has_failover_slots: bool,
    /// `max_slot_wal_keep_size` in bytes.
    pub limit: Option<u64>,
    pub consumer: crate::consumer::Consumer,
    ticks: u64,
    /// `synchronized_standby_slots` of each primary, and of a standby that is about to be promoted.
    pub waits_for: BTreeMap<usize, BTreeSet<String>>,
    /// Members without a record, and since when. They stay here until they stream again.
    gone_since: BTreeMap<usize, u64>,
}

/// Turns the model on for some runs. Uses a random stream of its own, so that all other choices of the run stay
/// the same.
pub fn draw(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x5107_5107);
    if !random.percent(35) || world.remote.is_some() || world.is_mixed() {
        return;
    }
    let logical = *random.pick(&[LogicalSlots::Copied, LogicalSlots::Synchronized]);
    let is_recent = Random::new(seed ^ 0x0017_0017).percent(50);
    world.turn_slots_on(logical);
    world.slots.has_failover_slots |= is_recent;
    if random.percent(15) {
        world.slots.limit = Some(random.between(150_000, 900_000));
    }
    if random.percent(20) {
        world.base.member_slots_ttl = *random.pick(&[0, 60]);
    }
    world.count("clusters with slots and a consumer");
    crate::consumer::plan(world, &mut random);
}

impl World {
    pub fn turn_slots_on(&mut self, logical: LogicalSlots) {
        self.slots.on = true;
        self.slots.logical = logical;
        // The run must go on after WAL was removed for a good reason.
        self.base.reinitialize_without_wal = true;
        let (database, plugin) = (DATABASE.to_owned(), PLUGIN.to_owned());
        self.slots.has_failover_slots = logical == LogicalSlots::Synchronized;
        let kind = PermanentSlotKind::Logical { database, plugin, failover: true };
        let declared = PermanentSlot { kind, cluster_type: None, found_on: None };
        self.base.slots.insert(CONSUMERS_SLOT.to_owned(), declared);
        self.at(0, Self::slots_tick);
    }

    fn slots_tick(&mut self) {
        self.after(TICK, Self::slots_tick);
        self.slots.ticks += 1;
        for node in 0..self.members() {
            self.note_reader(node);
            self.note_absence(node);
            self.end_copies_of_primary(node);
        }
        for node in 0..self.members() {
            // PostgreSQL looks five times a second while the consumer reads, else less often.
            if self.slots.logical == LogicalSlots::Synchronized && self.random.percent(50) {
                self.synchronize_slot(node);
            }
            if (self.slots.ticks + node as u64).is_multiple_of(REMOVAL_INTERVAL) {
                self.remove_wal(node);
            }
        }
        self.accept_lost_slot();
        self.create_own_slot();
        self.consumer_reads();
    }

    /// The condition of the consumer's slot in the store.
    pub fn slot_condition(&self) -> Option<SlotCondition> {
        let (value, _) = self.store.operation.as_ref()?;
        slot_conditions::parse(value.get(slot_conditions::FIELD)).get(CONSUMERS_SLOT).copied()
    }

    /// True while a standby restarts for a logical slot that a small limit may have invalidated. That needs no fault, so
    /// it can happen at the very end of a run.
    pub fn is_replacing_lost_slot(&self) -> bool {
        self.slots.limit.is_some()
            && (0..self.members()).any(|node| self.runs(node, "copy_logical_slots"))
    }

    /// Runs `hathi ctl accept-loss` as soon as the slot is lost.
    fn accept_lost_slot(&mut self) {
        if !self.slot_condition().is_some_and(SlotCondition::is_lost) {
            return;
        }
        self.slots.consumer.note_report();
        let mut all = Operations::of(&self.store.view());
        all.logical_slots.insert(CONSUMERS_SLOT.to_owned(), SlotCondition::Accepted);
        self.op_operation(all.into(), Expect::Anything).expect("a write without a condition");
        self.say(usize::MAX, 93, |_| "OPERATOR accepts the loss of the slot".into());
        self.count("lost slots that the operator accepted");
    }

    /// Lets a consumer without a declaration create its slot on the leader.
    fn create_own_slot(&mut self) {
        let leader = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let lacks_it = |node: &usize| self.is_primary(*node) && self.usable_slot(*node).is_none();
        let Some(node) = leader.filter(lacks_it).filter(|_| self.may_create_own_slot()) else {
            return;
        };
        let Some(data) = &mut self.nodes[node].server.data else { return };
        let restart = data.tip.lsn;
        let slot = DiskSlot { restart, logical: Some(Decoding::Plain), ..DiskSlot::default() };
        data.slots.slots.insert(CONSUMERS_SLOT.to_owned(), slot);
        self.slots.consumer.forget_copy(node);
        self.slots.consumer.note_new_slot(node, restart);
        self.say(node, 95, |_| format!("the consumer creates the slot {CONSUMERS_SLOT}"));
    }

    /// INV-40: the leader creates a slot that has had a position only after the operator has accepted its loss.
    fn check_new_slot(&mut self, node: usize) {
        let name = self.nodes[node].name.clone();
        let leads = self.store.leader.as_ref().is_some_and(|held| held.name == name);
        if leads && self.slot_condition().is_some_and(|it| it != SlotCondition::Accepted) {
            self.violation(
                "INV-40",
                format!("{name} creates the slot again, unknown to the operator"),
            );
        }
    }

    /// The server from which the node streams.
    fn upstream_of(&self, node: usize) -> Option<usize> {
        let server = &self.nodes[node].server;
        server.data.as_ref().filter(|_| server.streaming)?.conninfo
    }

    fn slot_directory(&mut self, node: usize) -> Option<&mut SlotDirectory> {
        self.nodes[node].server.data.as_mut().map(|data| &mut data.slots)
    }

    fn is_primary(&self, node: usize) -> bool {
        let server = &self.nodes[node].server;
        server.ready() && !server.recovering
    }

    /// Moves a member's slot at its upstream to the position that the member has confirmed.
    fn note_reader(&mut self, node: usize) {
        let Some(upstream) = self.upstream_of(node) else { return };
        let (name, tip) = (self.nodes[node].slot.clone(), self.tip(node));
        let slots = self.slot_directory(upstream).map(|directory| &mut directory.slots);
        if let (Some(slot), Some(tip)) = (slots.and_then(|slots| slots.get_mut(&name)), tip) {
            slot.restart = tip.lsn;
            slot.holds_rows = true;
        }
    }

    fn note_absence(&mut self, node: usize) {
        if !self.store.members.contains_key(&self.nodes[node].name) {
            // An agent counts from its last read of the record, which may be a ttl old.
            let seen_at = self.now_us.saturating_sub(self.ttl_us(node));
            self.slots.gone_since.entry(node).or_insert(seen_at);
        } else if self.nodes[node].server.streaming {
            self.slots.gone_since.remove(&node);
        }
    }

    /// Removes WAL that neither crash recovery nor a slot needs, and slots that need more than the limit.
    fn remove_wal(&mut self, node: usize) {
        let limit = self.slots.limit;
        let server = &mut self.nodes[node].server;
        if !server.ready() || server.frozen {
            return;
        }
        let Some(data) = &mut server.data else { return };
        let (end, directory) = (data.tip.lsn, &mut data.slots);
        let mut needed = directory.redo(end);
        for slot in directory.slots.values_mut() {
            slot.lost |= limit.is_some_and(|limit| slot.restart + limit < end);
            if !slot.lost {
                needed = needed.min(slot.restart);
            }
        }
        directory.oldest = directory.oldest.max(needed);
    }

    /// True if the upstream has a slot for this standby, and the WAL that the standby needs next.
    pub fn can_send(&mut self, upstream: usize, standby: usize, from: u64) -> bool {
        if !self.slots.on {
            return true;
        }
        let Some(data) = &self.nodes[upstream].server.data else { return false };
        if self.nodes[standby].server.slotless_upstream == Some(upstream) {
            return data.slots.oldest <= from;
        }
        if data.slots.oldest > from {
            self.check_removed_wal(upstream, standby, from);
            return false;
        }
        let slot = data.slots.slots.get(&self.nodes[standby].slot);
        slot.is_some_and(|slot| slot.logical.is_none() && !slot.lost)
    }

    /// INV-40: a member that comes back in time finds its WAL.
    fn check_removed_wal(&mut self, upstream: usize, standby: usize, from: u64) {
        let name = self.nodes[standby].slot.clone();
        let Some(directory) = self.slot_directory(upstream) else { return };
        let oldest = directory.oldest;
        // A copy of another server never had the WAL from before.
        let had_it = directory.kept_from.get(&name).is_some_and(|begin| *begin <= from);
        let ttl = u64::from(self.base.member_slots_ttl) * SECOND;
        let now = self.now_us;
        let gone_for_long =
            self.slots.gone_since.get(&standby).is_some_and(|since| since + ttl < now);
        if !had_it || ttl == 0 || gone_for_long || self.slots.limit.is_some() {
            return;
        }
        let (us, them) = (&self.nodes[standby].name, &self.nodes[upstream].name);
        let what = format!(
            "{us} comes back at {} and {them} has removed the WAL before {}, which its slot kept",
            Lsn(from),
            Lsn(oldest)
        );
        self.violation("INV-40", what);
    }

    /// Applies what pg_rewind and the agent do to the slots of the node.
    pub fn rewind_slots(&mut self, node: usize, source: usize, shared: Tip) {
        let from = self.slot_directory(source).cloned();
        if let (Some(from), Some(directory)) = (from, self.slot_directory(node)) {
            directory.rewind_to(&from, shared.lsn);
        }
        self.slots.consumer.forget_copy(node);
    }

    // Observation.

    /// Names and positions of the standbys that stream from the node.
    fn readers(&self, node: usize) -> BTreeMap<String, u64> {
        let readers = (0..self.members()).filter(|reader| self.upstream_of(*reader) == Some(node));
        let place = |reader: usize| Some((self.nodes[reader].slot.clone(), self.tip(reader)?.lsn));
        readers.filter_map(place).collect()
    }

    pub fn observed_slots(&self, node: usize) -> Vec<Slot> {
        let server = &self.nodes[node].server;
        let Some(data) = &server.data else { return Vec::new() };
        let readers = self.readers(node);
        let slots = data.slots.slots.iter();
        // PostgreSQL itself keeps failover slots, except for those of a former primary.
        let seen = slots.filter(|(_, slot)| match slot.logical {
            None | Some(Decoding::Plain) => true,
            Some(Decoding::Failover) => server.recovering,
            Some(Decoding::Synced { .. }) => false,
        });
        let observed = seen.map(|(name, slot)| {
            let reader = readers.get(name);
            let logical = slot.logical.map(|_| LogicalSlot {
                database: DATABASE.to_owned(),
                plugin: PLUGIN.to_owned(),
                confirmed: Some(Lsn(slot.restart)),
                safe_with: slot.safe_with.clone(),
            });
            Slot {
                name: name.clone(),
                active: reader.is_some() || self.slots.consumer.reads_from(node, name),
                restart_lsn: Some(Lsn(reader.copied().unwrap_or(slot.restart))),
                logical,
                lost: slot.lost,
                holds_rows: slot.holds_rows,
                unsynced: slot.logical == Some(Decoding::Failover),
                waits_for_standbys: self.slots.has_failover_slots
                    && slot.logical == Some(Decoding::Plain),
                ..Slot::default()
            }
        });
        observed.collect()
    }

    pub fn observed_consumers(&self, node: usize) -> BTreeMap<String, ConsumerPosition> {
        let requested = self.slots.consumer.request_at(node);
        let position = |at| ConsumerPosition { confirmed: Lsn(at), requested };
        self.usable_slot(node)
            .map(|at| (CONSUMERS_SLOT.to_owned(), position(at)))
            .into_iter()
            .collect()
    }

    pub fn failover_slots(&self, node: usize) -> FailoverSlots {
        let Some(data) = &self.nodes[node].server.data else { return FailoverSlots::default() };
        let recovering = self.nodes[node].server.recovering;
        let ready = data.slots.slots.iter().filter(|(_, slot)| match slot.logical {
            _ if slot.lost => false,
            Some(Decoding::Failover) => !recovering,
            Some(Decoding::Synced { ready, .. }) => ready,
            None | Some(Decoding::Plain) => false,
        });
        let waits_for = self.slots.waits_for.get(&node).into_iter().flatten();
        FailoverSlots {
            ready: ready.map(|(name, _)| name.clone()).collect(),
            waits_for: waits_for.cloned().collect(),
            is_set_by_operator: false,
            is_copying_off: false,
            uncopied: Vec::new(),
        }
    }

    /// The logical slots with which a consumer could continue on the node.
    pub fn ready_logical_slots(&self, node: usize) -> Vec<String> {
        let observed = self.observed_slots(node).into_iter();
        let copies = observed.filter(|slot| slot.logical.is_some() && !slot.lost && !slot.unsynced);
        copies.map(|slot| slot.name).chain(self.failover_slots(node).ready).collect()
    }

    // What the agent does.

    pub fn apply_slot_plan(&mut self, node: usize, plan: &SlotPlan) {
        let readers = self.readers(node);
        let recovering = self.nodes[node].server.recovering;
        if let Some(names) = &plan.synchronized {
            self.slots.waits_for.insert(node, names.clone());
            let names = names.iter().cloned().collect::<Vec<_>>().join(", ");
            self.say(node, 91, |_| format!("synchronized_standby_slots = '{names}'"));
        }
        let drops_it = plan.unwanted.iter().any(|name| name == CONSUMERS_SLOT);
        if self.new_cluster.is_on
            && !recovering
            && (drops_it || plan.logical.contains_key(CONSUMERS_SLOT))
        {
            let name = &self.nodes[node].name;
            self.violation(
                "INV-40",
                format!("the primary {name} drops or creates the slot of a consumer"),
            );
        }
        let (mut is_new, is_synchronized) =
            (false, self.slots.logical == LogicalSlots::Synchronized);
        let Some(data) = &mut self.nodes[node].server.data else { return };
        let (end, directory) = (data.tip.lsn, &mut data.slots);
        for (name, position) in &plan.physical {
            match directory.slots.get_mut(name) {
                Some(_) if readers.contains_key(name) => {}
                Some(slot) if slot.logical.is_none() && !slot.lost => {
                    slot.restart = slot.restart.max(position.map_or(0, |to| to.0.min(end)));
                }
                Some(_) | None => directory.create(name, end),
            }
        }
        for (name, wanted) in &plan.logical {
            match (directory.slots.get_mut(name), wanted.position) {
                (Some(slot), Some(to)) => slot.restart = slot.restart.max(to.0.min(end)),
                (Some(slot), None) if !slot.lost => {}
                (Some(_) | None, None) if !recovering => {
                    let failover = wanted.failover && is_synchronized;
                    let logical = Some(if failover { Decoding::Failover } else { Decoding::Plain });
                    let slot = DiskSlot { restart: end, logical, ..DiskSlot::default() };
                    directory.slots.insert(name.clone(), slot);
                    is_new = true;
                }
                (Some(_) | None, _) => {}
            }
        }
        for name in plan.releases.keys() {
            if let Some(slot) = directory.slots.get_mut(name) {
                slot.holds_rows = false;
            }
        }
        for slot in plan.unproven.iter().flat_map(|slots| &slots.names) {
            if let Some(slot) = directory.slots.get_mut(slot) {
                slot.safe_with = plan.unproven.as_ref().map(|slots| slots.leader.name.clone());
            }
        }
        for name in &plan.unwanted {
            if !readers.contains_key(name) && !self.slots.consumer.reads_from(node, name) {
                directory.slots.remove(name);
            }
        }
        if is_new {
            self.say(node, 95, |_| format!("creates the slot {CONSUMERS_SLOT}"));
            self.check_new_slot(node);
            self.slots.consumer.note_new_slot(node, end);
        }
        if plan.unsynced.is_some() {
            self.drop_unsynced(node);
        }
        if plan.copies_failover_slots {
            self.synchronize_slot(node);
        }
    }

    /// Drops the slot of a former primary, if the leader has one of that name.
    fn drop_unsynced(&mut self, node: usize) {
        let Some(leader) = self.upstream_of(node).filter(|leader| self.is_primary(*leader)) else {
            return;
        };
        let there = self.slot_directory(leader).is_some_and(|slots| slots.has(CONSUMERS_SLOT));
        if let Some(directory) = self.slot_directory(node).filter(|_| there) {
            directory.slots.remove(CONSUMERS_SLOT);
            self.slots.consumer.forget_copy(node);
        }
    }

    /// Returns the files of the usable ones of these slots.
    pub fn slot_files(&mut self, node: usize, names: &[String]) -> Result<SlotFiles, PgError> {
        let Some(directory) = self.slot_directory(node) else { return Ok(SlotFiles::new()) };
        let usable = directory.slots.iter().filter(|(name, slot)| {
            names.contains(name) && !slot.lost && slot.logical == Some(Decoding::Plain)
        });
        let files = usable.map(|(name, slot)| (name.clone(), slot.restart.to_le_bytes().to_vec()));
        let files: SlotFiles = files.collect();
        if files.is_empty() {
            return Err(PgError::Failed { what: "logical slots", why: "it has none".to_owned() });
        }
        Ok(files)
    }

    /// One standby at a time restarts for slots.
    pub fn check_copies_apart(&mut self, node: usize) {
        let copies = |other: &usize| {
            let machine = &self.nodes[*other];
            let record = self.store.members.get(&machine.name);
            *other != node
                && self.is_healthy(*other, SECOND)
                && record.is_some_and(|(data, _)| data.copies_slots)
                && machine
                    .agent
                    .as_ref()
                    .is_some_and(|agent| agent.tasks.contains(&"copy_logical_slots"))
        };
        if let Some(other) = (0..self.members()).find(copies) {
            let (one, other) = (&self.nodes[node].name, &self.nodes[other].name);
            let what = format!("{one} restarts for logical slots while {other} does");
            self.violation("one restart for slots at a time", what);
        }
    }

    /// Writes the slots to a stopped server, with the WAL that they need.
    pub fn write_slot_files(&mut self, node: usize, files: &SlotFiles) {
        let Some(directory) = self.slot_directory(node) else { return };
        for (name, state) in files {
            let position = state.as_slice().try_into().map(u64::from_le_bytes);
            let restart = position.expect("the model wrote eight bytes");
            directory.oldest = directory.oldest.min(restart);
            let logical = Some(Decoding::Plain);
            let slot = DiskSlot { restart, logical, ..DiskSlot::default() };
            directory.slots.insert(name.clone(), slot);
        }
        self.say(node, 92, |_| "has copies of the leader's logical slots".into());
    }

    // Failover slots of PostgreSQL 17.

    /// Runs PostgreSQL's own synchronization once on a standby.
    fn synchronize_slot(&mut self, node: usize) {
        let Some(leader) = self.upstream_of(node).filter(|leader| self.is_primary(*leader)) else {
            return;
        };
        let Some(end) = self.tip(node).map(|tip| tip.lsn) else { return };
        let theirs = self.slot_directory(leader).and_then(|there| there.slots.get(CONSUMERS_SLOT));
        let theirs = theirs.filter(|slot| !slot.lost).map(|slot| slot.restart);
        // It takes over the leader's position, also if the leader created the slot anew.
        self.slots.consumer.note_source(node, leader);
        let Some(directory) = self.slot_directory(node) else { return };
        match (directory.slots.get_mut(CONSUMERS_SLOT), theirs) {
            (
                Some(DiskSlot {
                    logical: None | Some(Decoding::Plain | Decoding::Failover), ..
                }),
                _,
            ) => {}
            // The leader never had a usable copy. Its agent creates the slot anew.
            (Some(_), None) => {
                directory.slots.remove(CONSUMERS_SLOT);
                self.slots.consumer.forget_copy(node);
            }
            // The standby does not have what the consumer has confirmed.
            (_, Some(position)) if position > end => {}
            (Some(slot), Some(position)) => {
                slot.restart = position;
                if let Some(Decoding::Synced { begun, ready }) = &mut slot.logical
                    && !*ready
                    && position >= *begun
                {
                    *ready = true;
                    self.say(node, 96, |_| format!("has synchronized the slot {CONSUMERS_SLOT}"));
                }
            }
            (None, Some(restart)) => {
                let logical = Some(Decoding::Synced { begun: end, ready: false });
                let slot = DiskSlot { restart, logical, ..DiskSlot::default() };
                directory.slots.insert(CONSUMERS_SLOT.to_owned(), slot);
            }
            (None, None) => {}
        }
    }

    /// Makes copies of failover slots the own slots of a new primary. Those that were not ready are gone.
    fn end_copies_of_primary(&mut self, node: usize) {
        if !self.is_primary(node) {
            return;
        }
        let Some(directory) = self.slot_directory(node) else { return };
        directory
            .slots
            .retain(|_, slot| !matches!(slot.logical, Some(Decoding::Synced { ready: false, .. })));
        for slot in directory.slots.values_mut() {
            if let Some(Decoding::Synced { .. }) = slot.logical {
                slot.logical = Some(Decoding::Failover);
            }
        }
    }

    // For the consumer.

    /// The position from which the consumer's slot sends; `None`: a consumer cannot use the slot here.
    pub fn usable_slot(&self, node: usize) -> Option<u64> {
        let directory = &self.nodes[node].server.data.as_ref()?.slots;
        let slot = directory.slots.get(CONSUMERS_SLOT).filter(|slot| !slot.lost)?;
        match slot.logical? {
            Decoding::Plain | Decoding::Failover | Decoding::Synced { ready: true, .. } => {
                Some(slot.restart)
            }
            Decoding::Synced { ready: false, .. } => None,
        }
    }

    /// Moves the consumer's slot on a primary to the position that the consumer confirmed.
    pub fn confirm(&mut self, node: usize, received: Tip) {
        let slots = self.slot_directory(node).map(|directory| &mut directory.slots);
        if let Some(slot) = slots.and_then(|slots| slots.get_mut(CONSUMERS_SLOT)) {
            slot.restart = received.lsn;
        }
    }

    /// The end of what a primary sends to consumers of failover slots: what all listed standbys have.
    pub fn sent_to_consumers(&self, node: usize) -> u64 {
        let Some(data) = &self.nodes[node].server.data else { return 0 };
        let confirmed = |name: &String| {
            let slot = data.slots.slots.get(name);
            slot.filter(|slot| slot.logical.is_none() && !slot.lost).map_or(0, |slot| slot.restart)
        };
        let listed = self.slots.waits_for.get(&node).into_iter().flatten();
        listed.map(confirmed).min().unwrap_or(data.tip.lsn).min(data.tip.lsn)
    }
}
