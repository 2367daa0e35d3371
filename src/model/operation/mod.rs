//! The operations on the whole cluster, a restore and a major upgrade, and their key in the DCS.
//!
//! ```text
//!  pending   checking ──► running ──► failed        until here, removing the record undoes everything
//!                            │ one write decides
//!  decided                   └──► starting ──► done                                          a restore
//!                                 starting ──► connecting ──► analyzing ──► done ──► finished  an upgrade
//! ```
//! The last decided operation of each kind stays, because a member that was down may return with its old data at any
//! time. `is_legal_move` lists the moves, and [`Operations::update`] is the only function that writes them.

mod lineage;
pub mod replication;
#[cfg(test)]
mod tests;

use crate::archive::ArchiveGap;
use crate::backup::Backups;
use crate::operation::replication::ReplicationSurvey;
use crate::restore::{Restore, is_plain_word};
use crate::slot_conditions::{self, SlotCondition, SlotConditions};
use crate::upgrade::Upgrade;
use hathi_dcs::{ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, MemberData, Removal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Attempts of a write to the key, to which all members write at the same time.
const WRITE_ATTEMPTS: usize = 100;
/// The field of the key with the id of the last operation that has failed or was cancelled.
const UNDONE_FIELD: &str = "undone";

/// The kinds of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationKind {
    Restore,
    Upgrade,
}

impl OperationKind {
    const ALL: [Self; 2] = [Self::Restore, Self::Upgrade];

    /// The command of `hathi ctl`, and the field of the key for an operation that is not decided.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::Upgrade => "upgrade",
        }
    }

    /// The field of the key for the last operation that was decided.
    pub const fn decided_field(self) -> &'static str {
        match self {
            Self::Restore => "restored",
            Self::Upgrade => "upgraded",
        }
    }

    /// `waits_for` in the record of a member that keeps its PostgreSQL down for such an operation. Members of other
    /// versions read it, so it cannot change.
    pub fn waits_for(self) -> &'static str {
        match self {
            Self::Restore => "the restore of the cluster",
            Self::Upgrade => "the upgrade of the cluster",
        }
    }

    /// Returns the kind of operation for which this member keeps its PostgreSQL down.
    pub fn awaited_by(member: &MemberData) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| member.waits_for.as_deref() == Some(kind.waits_for()))
    }
}

/// The steps of an operation, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationStep {
    /// The members check whether they can take part. The cluster runs as usual.
    Checking,
    /// The primary stops, and the members make the new data.
    Running,
    /// The cluster goes on with its old data.
    Failed,
    /// The operation is decided, and the new primary starts.
    Starting,
    /// The upgraded primary admits only its standbys.
    Connecting,
    /// The upgraded cluster serves, and the leader collects statistics.
    Analyzing,
    Done,
    /// The members remove the data of the old version.
    Finished,
}

impl OperationStep {
    /// True if the new data have become the cluster's.
    pub fn is_decided(self) -> bool {
        self >= Self::Starting
    }
}

/// Lists the moves of a record. Within a step the members add their checks and their progress.
fn is_legal_move(before: &Operation, after: &Operation) -> bool {
    use OperationKind as Kind;
    use OperationStep::*;
    match (before.kind(), before.step(), after.step()) {
        // A rollback is the only way back, and there is none from it.
        (_, from, to) if before.is_rolled_back() != after.is_rolled_back() => {
            after.is_rolled_back() && (Starting..=Done).contains(&from) && to == Starting
        }
        (_, Checking, Running)
        | (_, Running, Failed | Starting)
        | (Kind::Restore, Starting, Done)
        | (Kind::Upgrade, Starting, Connecting)
        | (Kind::Upgrade, Starting | Connecting, Analyzing)
        | (Kind::Upgrade, Analyzing, Done)
        | (Kind::Upgrade, Done, Finished) => true,
        (_, from, to) => from == to,
    }
}

/// The record of one operation. Each kind has an id, a member that does the work, a step, and the members' checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Operation {
    Restore(Restore),
    Upgrade(Upgrade),
}

impl Operation {
    /// Reads a record; `None` if it is damaged.
    fn parse(kind: OperationKind, value: &Value) -> Option<Self> {
        match kind {
            OperationKind::Restore => Restore::parse(value).map(Self::Restore),
            OperationKind::Upgrade => Upgrade::parse(value).map(Self::Upgrade),
        }
    }

    fn to_value(&self) -> Value {
        serde_json::to_value(self).unwrap_or_default()
    }

    fn kind(&self) -> OperationKind {
        match self {
            Self::Restore(_) => OperationKind::Restore,
            Self::Upgrade(_) => OperationKind::Upgrade,
        }
    }

    fn id(&self) -> &str {
        match self {
            Self::Restore(Restore { id, .. }) | Self::Upgrade(Upgrade { id, .. }) => id,
        }
    }

    fn step(&self) -> OperationStep {
        match self {
            Self::Restore(Restore { step, .. }) | Self::Upgrade(Upgrade { step, .. }) => *step,
        }
    }

    fn is_rolled_back(&self) -> bool {
        matches!(self, Self::Upgrade(upgrade) if upgrade.is_rolled_back)
    }

    /// The place in the history of the cluster. No legal move and no new operation lowers it.
    fn position(&self) -> (&str, bool, OperationStep, bool) {
        let holds_back = matches!(self, Self::Upgrade(it) if it.request.held_back.is_some());
        (self.id(), self.is_rolled_back(), self.step(), !holds_back)
    }
}

/// The record of one kind of operation.
pub trait OperationRecord: Clone + Send + Sync {
    const KIND: OperationKind;

    /// Returns the record if the operation is of this kind.
    fn of(operation: &Operation) -> Option<&Self>;

    fn into_operation(self) -> Operation;

    fn replication(&self) -> &ReplicationSurvey;

    fn replication_mut(&mut self) -> &mut ReplicationSurvey;
}

/// The reason why the key was not changed.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// The key has no record with this id any more.
    #[error("the {} was cancelled", .0.name())]
    Gone(OperationKind),
    /// The records do not allow the change.
    #[error("{0}")]
    Refused(String),
    /// The change may have been written: read the record again.
    #[error(transparent)]
    Dcs(#[from] DcsError),
}

/// The value of the key `operation`. It has one place for a pending operation, so two cannot run together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Map<String, Value>", into = "Map<String, Value>")]
pub struct Operations {
    pending: Option<Operation>,
    decided: BTreeMap<OperationKind, Operation>,
    /// The id of the last operation that has failed or was cancelled after its start.
    undone: Option<String>,
    /// The entries of [`Removal`], by the name of the member.
    pub removed: Map<String, Value>,
    /// The last gap that was found in the WAL archive.
    pub archive_gap: Option<ArchiveGap>,
    /// The declared logical slots that have had a position.
    pub logical_slots: SlotConditions,
    /// The backups, which share the key and are no operation.
    pub backups: Backups,
}

impl Operations {
    /// Reads the records of the cluster.
    pub fn of(view: &ClusterView) -> Self {
        Self::read(|field| view.operation_value(field))
    }

    fn read<'a>(field: impl Fn(&str) -> Option<&'a Value>) -> Self {
        let kinds = OperationKind::ALL.into_iter();
        let pending = kinds.clone().find_map(|kind| Operation::parse(kind, field(kind.name())?));
        let decided = kinds.filter_map(|kind| Operation::parse(kind, field(kind.decided_field())?));
        Self {
            pending: pending.filter(|it| !it.step().is_decided()),
            decided: decided
                .filter(|it| it.step().is_decided())
                .map(|it| (it.kind(), it))
                .collect(),
            undone: field(UNDONE_FIELD)
                .and_then(Value::as_str)
                .filter(|id| is_plain_word(id))
                .map(str::to_owned),
            removed: field(Removal::KEY).and_then(Value::as_object).cloned().unwrap_or_default(),
            archive_gap: field(ArchiveGap::KEY).and_then(|gap| ArchiveGap::deserialize(gap).ok()),
            logical_slots: slot_conditions::parse(field(slot_conditions::FIELD)),
            backups: Backups::parse(field(Backups::KEY)),
        }
    }

    /// Returns the last operation of this kind that was decided.
    pub fn last<R: OperationRecord>(&self) -> Option<&R> {
        R::of(self.decided.get(&R::KIND)?)
    }

    /// Returns the operation with this id, decided or not.
    pub fn find<R: OperationRecord>(&self, id: &str) -> Option<&R> {
        self.decided.values().chain(&self.pending).filter(|it| it.id() == id).find_map(R::of)
    }

    /// Returns the records that a member keeps on its disk. A copy must never begin an operation again, nor bring back
    /// the claim of a backup.
    pub fn without_pending(self) -> Self {
        Self { pending: None, backups: Backups::default(), ..self }
    }

    /// Takes over each decided operation that `copy` knows better, and returns whether there was one. A pending
    /// operation from before it has come back with old records, and is dropped. So is one that has been undone, which
    /// counts as a step that the records lacked.
    pub fn catch_up(&mut self, copy: &Self) -> bool {
        let is_undone = |it: &mut Operation| {
            it.step() != OperationStep::Failed && Some(it.id()) <= copy.undone.as_deref()
        };
        let mut was_behind = self.pending.take_if(is_undone).is_some();
        self.undone = self.undone.take().max(copy.undone.clone());
        for (kind, known) in &copy.decided {
            if self.decided.get(kind).is_none_or(|own| own.position() < known.position()) {
                self.pending.take_if(|pending| pending.id() <= known.id());
                self.decided.insert(*kind, known.clone());
                was_behind = true;
            }
        }
        was_behind
    }

    /// Returns the id for a new operation. Ids tell which record is the later one, so it is greater than the others
    /// also if `time`, a plain word, comes from a clock that is wrong.
    pub fn next_id(&self, time: String) -> String {
        let ids = self.decided.values().map(Operation::id).chain(self.undone.as_deref());
        ids.map(|id| format!("{id}x")).fold(time, String::max)
    }

    /// True from the check of an operation until it has failed or is complete. An upgrade can be rolled back until it
    /// is finished.
    pub fn is_under_way(&self) -> bool {
        self.pending.iter().chain(self.decided.values()).any(|it| match it.step() {
            OperationStep::Failed | OperationStep::Finished => false,
            step => step != OperationStep::Done || it.kind() == OperationKind::Upgrade,
        })
    }

    /// Returns why no operation of this kind may begin, as a line for the operator.
    pub fn obstacle(&self, kind: OperationKind) -> Option<&'static str> {
        use OperationKind as Kind;
        use OperationStep::{Connecting, Finished, Running, Starting};
        let pending = self.pending.as_ref().map(|it| (it.kind(), it.step()));
        Some(match (kind, pending, self.decided.get(&Kind::Upgrade).map(Operation::step)) {
            (Kind::Restore, Some((Kind::Restore, Running)), _) => {
                "another restore has begun: watch it with `hathi ctl restore`"
            }
            (Kind::Restore, Some((Kind::Upgrade, Running)), _)
            | (Kind::Restore, _, Some(Starting | Connecting)) => {
                "an upgrade is under way: see `hathi ctl upgrade`"
            }
            (Kind::Upgrade, Some((Kind::Restore, _)), _) => {
                "a restore is under way or has failed: see `hathi ctl restore`"
            }
            (Kind::Upgrade, Some((Kind::Upgrade, Running)), _) => {
                "another upgrade is under way: watch it with `hathi ctl upgrade`"
            }
            (Kind::Upgrade, _, Some(step)) if step != Finished => {
                "the last upgrade is not finished: run `hathi ctl upgrade --finish` first"
            }
            (Kind::Restore | Kind::Upgrade, _, _) => return None,
        })
    }

    /// Makes a record in the step `checking` the pending one. It replaces a check or a failure.
    ///
    /// # Errors
    /// `Refused`, with the [`Self::obstacle`].
    pub fn begin<R: OperationRecord>(&mut self, record: R) -> Result<(), UpdateError> {
        if let Some(why) = self.obstacle(R::KIND) {
            return Err(UpdateError::Refused(why.to_owned()));
        }
        let mut record = record.into_operation();
        self.pass_on(&mut record);
        self.pending = Some(record);
        Ok(())
    }

    /// Removes the pending operation with this id, unless it is past the step `latest`. The members undo their parts.
    ///
    /// # Errors
    /// `Gone`: there is none.
    pub fn withdraw(
        &mut self,
        kind: OperationKind,
        id: &str,
        latest: OperationStep,
    ) -> Result<(), UpdateError> {
        let removed = self.pending.take_if(|it| it.id() == id && it.step() <= latest);
        if removed.ok_or(UpdateError::Gone(kind))?.step() != OperationStep::Checking {
            self.undone = Some(id.to_owned());
        }
        Ok(())
    }

    /// Changes the record with this id, and returns the new one.
    ///
    /// # Errors
    /// `Gone`; `Refused` if `change` refuses, or makes a move that is not legal.
    pub fn advance<R: OperationRecord>(
        &mut self,
        id: &str,
        change: impl FnOnce(&mut R) -> Result<(), String>,
    ) -> Result<R, UpdateError> {
        let mut record = self.find::<R>(id).ok_or(UpdateError::Gone(R::KIND))?.clone();
        let before = record.clone().into_operation();
        change(&mut record).map_err(UpdateError::Refused)?;
        let after = record.clone().into_operation();
        if !is_legal_move(&before, &after) {
            let name = R::KIND.name();
            let why = format!("the {name} has gone on meanwhile: see `hathi ctl {name}`");
            return Err(UpdateError::Refused(why));
        }
        // A rollback replaces the data, as the operation that runs does.
        if before.is_rolled_back() != after.is_rolled_back()
            && self.pending.as_ref().is_some_and(|it| it.step() == OperationStep::Running)
        {
            return Err(UpdateError::Refused(self.obstacle(R::KIND).unwrap_or_default().into()));
        }
        self.outdate_slots(&before, &after);
        if after.step().is_decided() {
            if let Some(restore) = Restore::of(&after).filter(|_| !before.step().is_decided()) {
                self.close_upgrade(restore);
            }
            self.pending.take_if(|pending| *pending == before);
            self.decided.insert(R::KIND, after);
        } else {
            if after.step() == OperationStep::Failed {
                self.undone = Some(id.to_owned());
            }
            self.pending = Some(after);
        }
        Ok(record)
    }

    /// Marks the logical slots as outdated if this move discards WAL that their consumers may have read.
    fn outdate_slots(&mut self, before: &Operation, after: &Operation) {
        let is_restored = after.kind() == OperationKind::Restore
            && after.step().is_decided()
            && !before.step().is_decided();
        let is_rolled_back = after.is_rolled_back()
            && !before.is_rolled_back()
            && before.step() >= OperationStep::Analyzing;
        for condition in self.logical_slots.values_mut() {
            // The consumer of a slot that the upgrade has lost has read nothing of the new version.
            if is_restored || (is_rolled_back && !condition.is_lost()) {
                *condition = SlotCondition::Outdated;
            }
        }
    }

    /// Returns the next value of the key. A field that is as `before` keeps its stored form, with all that this version
    /// cannot read. Only a new pending operation replaces an unreadable one.
    fn into_stored(self, before: Self, view: &ClusterView) -> Map<String, Value> {
        let is_new = self.pending.is_some() && self.pending != before.pending;
        let (before, mut after) = (Map::from(before), Map::from(self));
        for (field, stored) in view.operation.iter().flat_map(|stored| &stored.value) {
            let is_replaced = is_new && OperationKind::ALL.iter().any(|kind| kind.name() == field);
            if before.get(field) == after.get(field) && !is_replaced {
                after.insert(field.clone(), stored.clone());
            }
        }
        after
    }

    /// Changes the key by a compare-and-set, and returns the result of `change`. That gets the present records and
    /// view, and may be called several times.
    ///
    /// # Errors
    /// Those of `change`, after which nothing is written, and those of the DCS.
    pub async fn update<T: Send>(
        dcs: &dyn Dcs,
        by: Deadline,
        change: impl Fn(&mut Self, &ClusterView) -> Result<T, UpdateError> + Send + Sync,
    ) -> Result<T, UpdateError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let view = dcs.load(Freshness::Latest, by).await?;
            let mut operations = Self::of(&view);
            let before = operations.clone();
            let result = change(&mut operations, &view)?;
            let value = operations.into_stored(before, &view);
            let expect = match &view.operation {
                Some(stored) if stored.value == value => return Ok(result),
                Some(stored) => Expect::Version(stored.version),
                None => Expect::Absent,
            };
            match dcs.write_operation(&value, expect, by).await {
                Err(DcsError::Conflict { .. }) if attempts < WRITE_ATTEMPTS => {}
                written => return written.map(|_| result).map_err(UpdateError::Dcs),
            }
        }
    }
}

/// Changes the record with this id in the DCS, by [`Operations::advance`]. Returns the new record.
///
/// # Errors
/// See [`UpdateError`]. An error of `change` refuses the update.
pub async fn update<R: OperationRecord>(
    dcs: &dyn Dcs,
    id: &str,
    by: Deadline,
    change: impl Fn(&mut R, &ClusterView) -> Result<(), String> + Send + Sync,
) -> Result<R, UpdateError> {
    Operations::update(dcs, by, |all, view| all.advance(id, |record: &mut R| change(record, view)))
        .await
}

impl From<Map<String, Value>> for Operations {
    fn from(value: Map<String, Value>) -> Self {
        Self::read(|field| value.get(field))
    }
}

impl From<Operations> for Map<String, Value> {
    fn from(operations: Operations) -> Self {
        let pending = operations.pending.iter().map(|it| (it.kind().name(), it.to_value()));
        let decided =
            operations.decided.values().map(|it| (it.kind().decided_field(), it.to_value()));
        // The field is written even without entries, because an empty object counts as an absent key.
        let removed = (Removal::KEY, Value::Object(operations.removed));
        let gap = operations.archive_gap.and_then(|gap| serde_json::to_value(gap).ok());
        let decided = decided.chain(gap.map(|gap| (ArchiveGap::KEY, gap)));
        let slots = Some(&operations.logical_slots).filter(|slots| !slots.is_empty());
        let slots = slots.map(|slots| (slot_conditions::FIELD, serde_json::json!(slots)));
        let backups = (operations.backups != Backups::default())
            .then(|| (Backups::KEY, serde_json::to_value(&operations.backups).unwrap_or_default()));
        let undone = operations.undone.map(|id| (UNDONE_FIELD, Value::String(id)));
        let fields =
            pending.chain(decided).chain(undone).chain([removed]).chain(slots).chain(backups);
        fields.map(|(name, value)| (name.to_owned(), value)).collect()
    }
}
