//! The rules of an operation, checked against the true state. All other invariants are checked as in every run.

use super::{Fault, restore};
use crate::wal::Tip;
use crate::world::World;
use hathi_dcs::Lsn;
use hathi_model::operation::{OperationKind, OperationStep, Operations};
use hathi_model::restore::Restore;
use hathi_model::upgrade::Upgrade;
use serde_json::{Map, Value};

/// Returns the step of the run's operation in this value of the key.
pub(super) fn step_in(value: &Map<String, Value>, id: &str) -> Option<OperationStep> {
    let all = Operations::from(value.clone());
    all.find::<Restore>(id).map(|it| it.step).or(all.find::<Upgrade>(id).map(|it| it.step))
}

/// Lists the legal moves once more, so that the product's own list is not its judge. `None`: there is no record.
fn is_legal(is_upgrade: bool, from: Option<OperationStep>, to: Option<OperationStep>) -> bool {
    use OperationStep::*;
    match (from, to) {
        (None, Some(Checking))
        | (Some(Checking), Some(Running))
        | (Some(Running), Some(Failed | Starting))
        | (Some(Checking | Running | Failed), None) => true,
        (Some(Starting), Some(Done)) => !is_upgrade,
        (Some(Starting), Some(Connecting | Analyzing))
        | (Some(Connecting), Some(Analyzing))
        | (Some(Analyzing), Some(Done)) => is_upgrade,
        _ => from == to,
    }
}

impl World {
    /// Checks a value that the DCS is about to store under the key `operation`.
    pub fn check_operation_write(&mut self, value: &Map<String, Value>) {
        if self.operations.case.is_none() {
            return;
        }
        let (from, to) = (self.operations.step, step_in(value, &self.operations.id()));
        let is_decided = to.is_some_and(OperationStep::is_decided);
        if from != to {
            self.say(usize::MAX, 101, |_| format!("STORE /operation: {from:?} becomes {to:?}"));
        }
        // A member's copy may be several steps ahead of a damaged DCS.
        let is_allowed = if self.operations.is_store_damaged {
            if self.operations.is_decided { is_decided && from <= to } else { to.is_none() }
        } else {
            is_legal(self.operations.is(OperationKind::Upgrade), from, to)
        };
        if !is_allowed {
            self.violation("legal steps", format!("the record moves from {from:?} to {to:?}"));
        }
        if is_decided && !self.operations.is_decided {
            self.note_decision();
        }
        self.operations.step = to;
        self.edit_config_later(value);
    }

    fn note_decision(&mut self) {
        self.operations.is_decided = true;
        if self.operations.has_fault(Fault::StoreFromBeforeDecision) {
            self.operations.old_store = self.store.clone();
        }
        // A restore discards commits on purpose. An upgrade has taken them into WAL of its own.
        if let Some(source) = self.operations.upgraded.as_ref().map(|(source, _)| *source) {
            self.check_acknowledged("complete source", source, "the data that were upgraded");
        }
        self.watched.forget_commits();
        self.check_old_data();
    }

    /// Checks that data which end at `tip` have every commit that a client knows of.
    fn check_acknowledged(&mut self, rule: &str, tip: Tip, whose: &str) {
        let lost = self.watched.last_commits().find(|commit| !self.wal.holds(tip, *commit));
        if let Some(commit) = lost {
            let (end, lost) = (Lsn(tip.lsn), Lsn(commit.lsn));
            self.violation(rule, format!("{whose} end at {end}, and lack the commit at {lost}"));
        }
    }

    /// True if the node has the data of the new version, whose system identifier the DCS may not show yet.
    pub fn has_upgraded_data(&self, node: usize) -> bool {
        let both = self.nodes[node].server.data.as_ref().zip(self.operations.upgraded.as_ref());
        both.is_some_and(|(own, (_, new))| own.system_id == new.system_id)
    }

    /// Returns the rule that forbids the use of the node's data, if the decision has replaced them.
    fn rule_against_data(&self, node: usize) -> Option<&'static str> {
        let data = self.nodes[node].server.data.as_ref()?;
        if !self.operations.is_decided {
            let before = self.operations.before.as_ref()?;
            let is_other = (&data.system_id, &data.origin) != (&before.system_id, &before.origin);
            return (is_other && !self.has_new_data(node)).then_some("the right programs");
        }
        if self.operations.is_rolled_back {
            return (self.has_old_records() && self.has_upgraded_data(node)).then_some("rollback");
        }
        let rule = if self.operations.is(OperationKind::Upgrade) { "upgrade" } else { "restore" };
        (!self.has_new_data(node)).then_some(rule)
    }

    /// True if the DCS has another system identifier than the upgraded data.
    fn has_old_records(&self) -> bool {
        let both = self.store.initialize.as_ref().zip(self.operations.upgraded.as_ref());
        both.is_some_and(|((stored, _), (_, new))| stored != new.system_id.as_str())
    }

    /// True if this node has yet to reset the records for a rollback. Its request for the lock may outlive its agent.
    pub fn begins_rollback(&self, node: usize) -> bool {
        self.operations.is_rolled_back && !self.has_old_records() && !self.has_upgraded_data(node)
    }

    /// True if the present operation has made the node's data.
    fn has_new_data(&self, node: usize) -> bool {
        let origin = self.nodes[node].server.data.as_ref().and_then(|data| data.origin.as_ref());
        self.has_upgraded_data(node) || origin.is_some_and(|id| *id == self.operations.id())
    }

    /// Old data do not run after the decision. New data take no write before it.
    pub fn check_old_data(&mut self) {
        if self.operations.case.is_none() {
            return;
        }
        // A rollback discards the commits of the new version on purpose.
        if self.operations.is_rolled_back && !self.has_old_records() {
            self.watched.forget_commits();
        }
        for node in 0..self.members() {
            let (name, server) = (&self.nodes[node].name, &self.nodes[node].server);
            // These standbys stop when their agents read the decision, which a DCS may lose before.
            let may_be_standby = self.operations.is_store_damaged
                || self.operations.is_rolled_back
                || self.operations.held_back == Some(node);
            let runs = if may_be_standby { server.writable() } else { server.alive() };
            let is_new = self.has_new_data(node);
            let is_primary = server.ready() && !server.recovering;
            if let Some(rule) = self.rule_against_data(node).filter(|_| runs) {
                let what = format!("{name} runs its old data after the decision");
                self.violation(rule, what);
            } else if is_new && is_primary && !self.operations.is_decided {
                let what = format!("{name} is a primary with the new data before the decision");
                self.violation("no write before the decision", what);
            }
        }
    }

    /// After the decision old data are neither started, nor recovered, nor rewound.
    pub fn check_not_replaced(&mut self, node: usize, what: &str) {
        if let Some(rule) =
            self.rule_against_data(node).filter(|_| !self.operations.is_store_damaged)
        {
            let what = format!("{what} on the old data of {}", self.nodes[node].name);
            self.violation(rule, what);
        }
    }

    /// True if the operation is over, a primary serves, and the other members stream and have nothing left to do.
    pub(super) fn is_operation_settled(&self) -> bool {
        let is_over = if self.operations.is_decided {
            self.operations.step == Some(OperationStep::Done)
        } else {
            matches!(self.operations.step, None | Some(OperationStep::Failed))
        };
        let is_held_back =
            |node| self.operations.is_decided && self.operations.held_back == Some(node);
        let is_idle = |node: usize| {
            let machine = &self.nodes[node];
            machine.agent.as_ref().is_some_and(|agent| agent.tasks.is_empty())
                && !self.operations.disks[node].has_mark()
                && (machine.server.writable() || machine.server.streaming || is_held_back(node))
        };
        is_over
            && self.primary().is_some()
            && (0..self.members()).filter(|node| Some(*node) != self.operations.away).all(is_idle)
    }

    /// A restore that is cancelled late, or whose recovery fails, leaves the primary on its timeline.
    fn check_undo_is_no_failover(&mut self) {
        let operations = &self.operations;
        let is_plain = operations.struck.as_ref().is_none_or(|place| {
            operations.has_fault(Fault::Fails) && place.ends_with(restore::RECOVERY)
        });
        let applies = is_plain && operations.is(OperationKind::Restore) && !operations.is_decided;
        let before = operations.backup.as_ref().map(|backup| backup.tip.branch);
        // In a sequence the backup may be of any earlier timeline.
        if applies
            && !operations.is_sequence
            && self.primary().and_then(|node| self.tip(node)).map(|tip| tip.branch) != before
        {
            self.violation("undo in place", "the undo of the restore was a failover".to_owned());
        }
    }

    /// Checks the end of every run, and that the primary has every commit that the operation has not discarded.
    pub(super) fn check_operation_end(&mut self) {
        self.check_end();
        self.check_undo_is_no_failover();
        self.check_commits();
        if self.operations.is_rolled_back
            && let Some((source, _)) = self.operations.upgraded
            && !self
                .primary()
                .and_then(|node| self.tip(node))
                .is_some_and(|tip| self.wal.holds(tip, source))
        {
            self.violation("rollback", "the rollback has lost WAL of the old version".to_owned());
        }
    }

    pub(super) fn check_commits(&mut self) {
        let may_lose = self.operations.has_fault(Fault::PowerLost) && !self.is_synchronous();
        if let Some(tip) = self.primary().and_then(|node| self.tip(node)).filter(|_| !may_lose) {
            let is_upgrade = self.operations.is(OperationKind::Upgrade);
            let rule = if is_upgrade {
                "complete data after an upgrade"
            } else {
                "complete data after a restore"
            };
            self.check_acknowledged(rule, tip, "the data of the last primary");
        }
    }
}
