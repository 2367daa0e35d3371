//! The consumer of logical replication: it reads, stops and comes back, and follows the leader. It must miss
//! no row, and wait for no member that is gone. If it does get ahead of the next leader, the cluster must report
//! that. (INV-40, INV-63)

use crate::random::Random;
use crate::slots::CONSUMERS_SLOT;
use crate::wal::{RECORDS_WITHOUT_ROWS, Tip};
use crate::world::{MS, SECOND, World};
use hathi_dcs::{Lsn, MemberName};
use hathi_model::slot_conditions::SlotCondition;
use std::collections::BTreeSet;

/// Bytes that the consumer may lack without waiting: about a second of writing.
const USUAL_LAG: u64 = 20_000;

/// The consumer, and what it has received.
pub struct Consumer {
    reads: bool,
    /// The server that it reads from.
    at: Option<usize>,
    /// The last row that it received; `None`: it has not begun.
    received: Option<Tip>,
    waits_since: Option<u64>,
    /// Servers with a usable copy of the slot that did not begin after the consumer's last row. It must stay so.
    copies: BTreeSet<usize>,
    /// Where the slot began that was created after the operator had accepted a loss. Older copies are moved up to there.
    accepted_gap_end: u64,
    /// It missed a row, for whatever reason.
    missed: bool,
    /// Its last row, if the next leader need not have it: an operator's failover gave the leader lock to a member outside
    /// `/sync`, or a member of `/sync` had lost its slot.
    unprotected: Option<Tip>,
    /// The position from which it has asked its present server to send.
    requested: Lsn,
    /// Its last row when the cluster last reported the slot as lost.
    reported: Option<Tip>,
    /// Since when it reads from a server that it was ahead of, without a report.
    unreported_since: Option<u64>,
}

impl Default for Consumer {
    fn default() -> Self {
        let copies = BTreeSet::new();
        Self {
            reads: true,
            at: None,
            received: None,
            waits_since: None,
            copies,
            accepted_gap_end: 0,
            missed: false,
            unprotected: None,
            requested: Lsn(0),
            reported: None,
            unreported_since: None,
        }
    }
}

impl Consumer {
    pub fn reads_from(&self, node: usize, slot: &str) -> bool {
        self.reads && self.at == Some(node) && slot == CONSUMERS_SLOT
    }

    /// The position in its `START_REPLICATION`, if it reads from this server.
    pub fn request_at(&self, node: usize) -> Option<Lsn> {
        self.reads_from(node, CONSUMERS_SLOT).then_some(self.requested)
    }

    /// Notes that the operator has learned that the slot is lost.
    pub fn note_report(&mut self) {
        (self.reported, self.unreported_since) = (self.received, None);
    }

    /// Notes that a primary created the slot at `begin`. If it never had a copy, the next copies begin as late.
    pub fn note_new_slot(&mut self, node: usize, begin: u64) {
        if !self.copies.contains(&node) {
            self.accepted_gap_end = begin;
            self.copies.clear();
        }
    }

    /// Notes that a standby copies the slot of this leader. The copy is no better than that slot.
    pub fn note_source(&mut self, node: usize, leader: usize) {
        if !self.copies.contains(&leader) {
            self.copies.remove(&node);
        }
    }

    /// Notes that an operator accepts the loss of the rows that were received so far.
    pub fn note_forced_failover(&mut self) {
        self.unprotected = self.received;
    }

    /// Notes that the server's copy of the slot went for a good reason.
    pub fn forget_copy(&mut self, node: usize) {
        self.copies.remove(&node);
    }
}

/// Plans when the consumer stops and comes back.
pub fn plan(world: &mut World, random: &mut Random) {
    for _ in 0..random.between(0, 4) {
        let at = random.between(30, 400) * SECOND;
        let lasts = random.between(2, 120) * SECOND;
        world.at(at, |world| world.switch_consumer(false));
        world.at((at + lasts).min(430 * SECOND), |world| world.switch_consumer(true));
    }
}

impl World {
    pub fn switch_consumer(&mut self, reads: bool) {
        let consumer = &mut self.slots.consumer;
        if std::mem::replace(&mut consumer.reads, reads) != reads {
            consumer.at = None;
            let what = if reads { "consumer reads again" } else { "consumer stops reading" };
            self.say(usize::MAX, 93, |_| what.into());
        }
    }

    /// The consumer stays connected to a server while that accepts clients. Then it looks for the leader.
    fn server_of_consumer(&self) -> Option<usize> {
        let writable = |node: &usize| self.nodes[*node].server.writable();
        let leads = || self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        self.slots.consumer.at.filter(writable).or_else(|| leads().filter(writable))
    }

    /// Sends the consumer what the leader has for it.
    pub fn consumer_reads(&mut self) {
        self.note_copies();
        if !self.slots.consumer.reads {
            return;
        }
        // A deposed primary may have the lock back until its next cycle. The router prefers the later timeline.
        let is_deposed = |node: usize| {
            self.watched.revoked_leases.contains_key(&node) && self.lacks_confirmed_commits(node)
        };
        let Some(node) = self.server_of_consumer().filter(|node| !is_deposed(*node)) else {
            self.slots.consumer.at = None;
            self.slots.consumer.waits_since = None;
            return;
        };
        let Some(tip) = self.tip(node) else { return };
        let Some(begin) = self.usable_slot(node) else {
            // PostgreSQL ends the WAL sender of a slot that it invalidates.
            self.slots.consumer.at = None;
            return self.consumer_waits(node, "its slot is not there");
        };
        let is_new_server = self.slots.consumer.at.replace(node) != Some(node);
        if is_new_server {
            let consumer = &mut self.slots.consumer;
            consumer.requested = Lsn(consumer.received.map_or(0, |have| have.lsn));
            consumer.unreported_since = None;
            self.say(node, 94, |_| format!("consumer reads, from {}", Lsn(begin)));
        }
        let have = match self.slots.consumer.received {
            None => self.wal.place(tip, begin),
            Some(have) => self.continue_from(node, tip, begin, have),
        };
        self.check_report(node);
        let end =
            if self.slots.has_failover_slots { self.sent_to_consumers(node) } else { tip.lsn };
        let received = self.wal.place(tip, end.max(have.lsn));
        let before = self.slots.consumer.received.replace(received);
        // A new slot begins at the end of the WAL, whatever the standbys have. No row up to there was sent.
        let is_begin_of_slot = have.lsn > end && before.is_none_or(|before| before.lsn < have.lsn);
        if is_begin_of_slot || (received.lsn > have.lsn && self.lacks_slot_of_voter(node)) {
            self.slots.consumer.unprotected = Some(received);
        }
        self.slots.consumer.copies.insert(node);
        self.confirm(node, received);
        if tip.lsn > received.lsn + USUAL_LAG && !self.keeps_only_gone_voters() {
            self.consumer_waits(node, "not all listed standbys have the WAL");
        } else {
            self.slots.consumer.waits_since = None;
        }
    }

    /// True if `/sync` names a member that has been gone for so long that its slot was dropped.
    fn lacks_slot_of_voter(&self, node: usize) -> bool {
        let Some(data) = &self.nodes[node].server.data else { return false };
        let has_lost_slot = |voter: &MemberName| {
            !self.store.members.contains_key(voter) && !data.slots.has(&voter.slot_name())
        };
        self.record().is_some_and(|record| record.voters.iter().any(has_lost_slot))
    }

    /// True if commits wait for members that are gone. So do consumers.
    fn keeps_only_gone_voters(&self) -> bool {
        let is_gone = |voter| !self.store.members.contains_key(voter);
        let has_no_standby = self.nodes.iter().all(|it| it.nosync || !it.server.streaming);
        self.base.synchronous.strict
            && (has_no_standby
                || self.record().is_some_and(|record| record.voters.iter().all(is_gone)))
    }

    /// Says what the consumer has, for the end of a transcript; `None`: there is none.
    pub fn describe_consumer(&self) -> Option<String> {
        let received = self.slots.consumer.received.filter(|_| self.slots.on)?;
        let leads = (0..self.members()).find(|node| self.nodes[*node].server.writable());
        let tip = self.tip(leads?)?;
        let lacks = tip.lsn.saturating_sub(received.lsn) > USUAL_LAG || self.slots.consumer.missed;
        let has = if lacks { "lacks rows" } else { "has received every row" };
        Some(format!("  the consumer {has}"))
    }

    /// Returns the last row that the consumer has and this server too. INV-40: no row is between it and the
    /// first one that the slot sends.
    fn continue_from(&mut self, node: usize, tip: Tip, begin: u64, have: Tip) -> Tip {
        let shared = self.wal.shared(tip, have);
        if have.lsn > shared.lsn + RECORDS_WITHOUT_ROWS {
            // The server sends nothing that the consumer seems to have already.
            self.slots.consumer.missed = true;
            self.check_lead(node, have, shared);
            self.expect_report(node, tip, begin, have);
            // The consumer goes back, and the copies do not.
            self.slots.consumer.copies.clear();
            // It passes over the WAL up to here, whatever the standbys have. No row of that was sent.
            let end = self.wal.place(tip, tip.lsn);
            self.slots.consumer.unprotected = Some(end);
            return end;
        }
        if begin > shared.lsn + RECORDS_WITHOUT_ROWS {
            self.slots.consumer.missed = true;
            self.check_gap(node, have, begin);
            return self.wal.place(tip, begin);
        }
        shared
    }

    /// True if a configured limit or an operator's own work on PostgreSQL may be the reason for a missed row.
    fn rows_may_be_missed(&self) -> bool {
        self.slots.limit.is_some()
            || self.any_in_operators_hands()
            || !self.watched.pause.branches.is_empty()
    }

    /// The consumer has rows that the new leader lacks. With failover slots and synchronous replication that
    /// cannot happen. Otherwise the rows were lost, as every commit of the last moment may be.
    fn check_lead(&mut self, node: usize, have: Tip, shared: Tip) {
        let listed = self.slots.has_failover_slots && self.is_synchronous();
        let is_unprotected = self.slots.consumer.unprotected == Some(have);
        if !listed || is_unprotected || self.rows_may_be_missed() {
            return self.count("consumers ahead of the next leader");
        }
        let what = format!(
            "the consumer has received changes up to {}, and {} has them up to {}",
            Lsn(have.lsn),
            self.nodes[node].name,
            Lsn(shared.lsn)
        );
        self.violation("INV-40", what);
    }

    /// Notes that the cluster has to report this consumer, which is ahead. A position has no timeline, so it must lie after
    /// the last promotion. An agent that has just started cannot know whether the consumer has read here before.
    /// Nor does a primary know what the consumer has read from a second one, which an operator ran beside it. A slot that
    /// was created after the promotion, because the operator had accepted a loss, shows nothing of an earlier consumer.
    fn expect_report(&mut self, node: usize, tip: Tip, begin: u64, have: Tip) {
        let is_created_after =
            |fork: u64| begin >= fork && begin == self.slots.consumer.accepted_gap_end;
        let fork = self.wal.fork_of(tip);
        let is_visible = fork.is_some_and(|it| have.lsn > it.lsn && !is_created_after(it.lsn))
            && !self.watched.pause.branches.contains(&have.branch)
            && self.is_healthy(node, self.longest_wait_us());
        let is_new = self.slots.consumer.reported != Some(have)
            && self.slot_condition() == Some(SlotCondition::Kept);
        if is_visible && is_new {
            self.slots.consumer.unreported_since = Some(self.now_us);
        }
    }

    /// INV-63: a healthy leader reports the slot of a consumer that was ahead of it as lost.
    fn check_report(&mut self, node: usize) {
        let Some(since) = self.slots.consumer.unreported_since else { return };
        if !self.leader_acts(node) {
            self.slots.consumer.unreported_since = None;
        } else if since + self.longest_wait_us() < self.now_us {
            let (name, from) = (&self.nodes[node].name, self.slots.consumer.requested);
            let what = format!(
                "the consumer continues on {name} from {from}, in lost WAL, and no loss is reported"
            );
            self.violation("INV-63", what);
        }
    }

    fn check_gap(&mut self, node: usize, have: Tip, begin: u64) {
        let consumer = &self.slots.consumer;
        let is_accepted = begin <= consumer.accepted_gap_end;
        if !consumer.copies.contains(&node) || is_accepted || self.rows_may_be_missed() {
            return self.count("consumers whose slot had not reached the next leader");
        }
        let what = format!(
            "the consumer misses the changes from {} to {}: the slot on {} begins there",
            Lsn(have.lsn),
            Lsn(begin),
            self.nodes[node].name
        );
        self.violation("INV-40", what);
    }

    /// Notes on which standbys the consumer could continue.
    fn note_copies(&mut self) {
        let Some(have) = self.slots.consumer.received else { return };
        for node in 0..self.members() {
            let server = &self.nodes[node].server;
            let Some(data) = &server.data else {
                self.slots.consumer.forget_copy(node);
                continue;
            };
            let holds = server.recovering && self.wal.holds(data.tip, have);
            if holds && self.usable_slot(node).is_some_and(|begin| begin <= have.lsn) {
                self.slots.consumer.copies.insert(node);
            }
        }
    }

    /// The time in which a healthy leader does what the consumer needs.
    fn longest_wait_us(&self) -> u64 {
        (2 * self.base.timing.loop_wait_ms() + 20_000) * MS
    }

    /// True if this node leads, and nothing keeps its agent from acting.
    fn leader_acts(&self, node: usize) -> bool {
        let (machine, store) = (&self.nodes[node], &self.store);
        self.is_healthy(node, self.longest_wait_us())
            && self.sees_store(node)
            && store.lose_requests + store.lose_answers + store.slow_ms == 0
            && store.leader.as_ref().is_some_and(|held| held.name == machine.name)
            && machine.slow == 1
            && machine.failing == 0
            && !self.any_in_operators_hands()
    }

    /// INV-40: the consumer does not wait for long at a healthy leader.
    fn consumer_waits(&mut self, node: usize, why: &str) {
        let (longest, now) = (self.longest_wait_us(), self.now_us);
        if !self.leader_acts(node) {
            self.slots.consumer.waits_since = None;
            return;
        }
        let since = *self.slots.consumer.waits_since.get_or_insert(now);
        if since + longest < now {
            let name = self.nodes[node].name.clone();
            let seconds = (now - since) / SECOND;
            self.violation(
                "INV-40",
                format!("the consumer waits at {name} for {seconds} s: {why}"),
            );
        }
    }

    /// INV-40, long after the last fault: the consumer could continue on each member that may lead.
    pub fn check_copies_at_end(&mut self, leader: usize) {
        if !self.slots.on || self.slots.limit.is_some() {
            return;
        }
        let missing = (0..self.members()).find(|node| {
            let machine = &self.nodes[*node];
            *node != leader
                && !machine.nofailover
                && !machine.foreign
                && self.usable_slot(*node).is_none()
        });
        if let Some(node) = missing {
            let name = self.nodes[node].name.clone();
            self.violation("INV-40", format!("{name} has no usable copy of the consumer's slot"));
        }
    }
}
