//! What a restore and an upgrade have in common in a cycle: this member's part, and the key `operation`, which is kept
//! up to date with this member's copy of it.
//!
//! A DCS that has forgotten a restore or an upgrade would let old data run, and would take the new data for old ones.
//! So the later record counts, wherever it is. That comes before every situation, because no member may be able to lead
//! until the record is back. The copy also names the last operation that was undone, so an old DCS cannot begin that
//! operation again.

use crate::context::Cycle;
use crate::cycle::{restore, restore_undo, upgrade};
use crate::decision::Decision;
use crate::freshness;
use hathi_dcs::{ClusterView, Stored, Version};
use hathi_model::decision::Lock;
use hathi_model::observation::DataDirContent;
use hathi_model::operation::Operations;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upgrade::UpgradeWork;
use std::sync::Arc;

/// The part of this member in an operation. It controls PostgreSQL, also in a pause.
#[derive(Debug)]
pub enum Part {
    Restore(Box<restore::Part>),
    Upgrade(UpgradeWork),
}

/// Brings the records up to date, and returns this member's part, if it has one.
pub async fn find_part(cycle: &mut Cycle<'_>) -> Option<Part> {
    reconcile(cycle).await;
    let of_restore = restore::find_part(cycle).await;
    restore_undo::observe(cycle, of_restore.as_ref());
    let part = match of_restore {
        Some(part) => Part::Restore(Box::new(part)),
        None => Part::Upgrade(upgrade::find_work(cycle)?),
    };
    // The gate has compared data and records of different histories.
    cycle.loop_state.gate.ineligible = None;
    Some(part)
}

/// Decides the next step of that part. Even a wait forgets what was known of the old data, so each step needs a fresh
/// observation.
pub async fn decide(cycle: &mut Cycle<'_>, part: &Part) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    match part {
        Part::Restore(part) => restore::decide(cycle, part).await,
        Part::Upgrade(work) => upgrade::decide(cycle, work.clone()),
    }
}

/// Gives the cycle's view the latest records that are known here, and writes them where they are missing.
async fn reconcile(cycle: &mut Cycle<'_>) {
    let (none, copy) = (Operations::default(), cycle.pg.storage.operations.clone());
    let mut known = Operations::of(&cycle.view);
    // The next data are checked against what the agent remembers, which may be of a cluster that was removed.
    let is_empty = cycle.pg.data_dir == DataDirContent::Empty;
    if copy.is_none() && known == none && !is_empty {
        return;
    }
    // Data with another identifier than the cluster's are its own only if an operation has changed that.
    let ids = cycle.view.system_id().zip(cycle.pg.system_id.clone()).filter(|(a, b)| a != b);
    let own = copy
        .as_deref()
        .filter(|copy| {
            ids.as_ref().is_none_or(|(cluster_id, _)| copy.has_system_id(cluster_id.as_str()))
        })
        .unwrap_or(&none);
    let has_key = cycle.view.has_operation_key();
    let is_behind = add_copy(&mut known, own, &cycle.view);
    let must_write = match cycle.lock {
        // A new cluster must not inherit the records of data that a member has kept.
        _ if cycle.view.is_bootstrapping() => false,
        Lock::Mine { .. } => is_behind || !has_key && known != none,
        // The demotion of a primary must not wait for a write.
        Lock::Free | Lock::Other { .. } => is_behind && !cycle.pg.is_primary,
        Lock::Lost { .. } | Lock::Unseen { .. } => false,
    };
    let ports = cycle.ports;
    if must_write {
        let why = "/operation is absent, or older than the records known here";
        cycle.add_reason(Rule::OperationOutdated, why);
        let by = cycle.begin_write();
        // The next cycle repeats it.
        let _ = Operations::update(&*ports.dcs, by, |all, view| Ok(add_copy(all, own, view))).await;
    }
    if is_behind {
        let view = Arc::make_mut(&mut cycle.view);
        let version = view.operation.as_ref().map_or(Version(0), |stored| stored.version);
        view.operation = Some(Stored { value: known.clone().into(), version });
    }
    let note = known.without_pending();
    // Data that have strayed into this cluster must not carry its records back to their own.
    let is_foreign = ids.is_some_and(|(_, own_id)| !note.has_system_id(own_id.as_str()));
    let is_new = !is_foreign && note != *copy.as_deref().unwrap_or(&none);
    // A task may be replacing the data directory.
    if cycle.loop_state.task.is_none() && (is_new || is_empty) {
        ports.postgres.note_operations(&note);
    }
}

/// Adds a member's copy to the records of this view. Returns whether they lacked an operation or one of its steps.
pub(super) fn add_copy(records: &mut Operations, copy: &Operations, view: &ClusterView) -> bool {
    // Removals have no order, so the copy serves only if the key is lost.
    if !view.has_operation_key() && !copy.removed.is_empty() {
        records.removed.clone_from(&copy.removed);
    }
    if !view.has_operation_key() && records.archive_gap.is_none() {
        records.archive_gap.clone_from(&copy.archive_gap);
    }
    let is_behind = !is_mutated(Mutation::IgnoresOperationCopy) && records.catch_up(copy);
    // Nor have the conditions of slots, but an operation may have changed them.
    if is_behind || !view.has_operation_key() {
        records.logical_slots.extend(copy.logical_slots.clone());
    }
    is_behind
}
