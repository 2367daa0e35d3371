//! The rule that gives a member its next work in an upgrade.
//!
//! It reads only the DCS and the member's disk, so an agent that was killed goes on where it was.

use crate::operation::OperationStep;
use crate::restore::Restore;
use crate::upgrade::{MemberProgress, Upgrade};
use hathi_dcs::{ClusterView, MemberName, Role};
use serde::{Deserialize, Serialize};

/// Time in milliseconds for which the leader waits for the standbys, beside the predicted time of the whole upgrade.
const STANDBY_LIMIT_MS: u64 = 30_000;

/// What a member knows of itself.
#[derive(Clone, Copy, Debug)]
pub struct MemberFacts<'a> {
    pub name: &'a MemberName,
    /// The id of an upgrade that has changed its disk, and that it has neither committed nor undone.
    pub begun: Option<&'a str>,
    /// The system identifier in its data directory.
    pub system_id: Option<&'a str>,
    /// A server runs in its data directory.
    pub is_alive: bool,
    /// Its data directory is that of a standby.
    pub is_standby: bool,
    pub holds_lock: bool,
    /// Time in milliseconds since its last work in this upgrade ended.
    pub idle_ms: u64,
}

/// One piece of work. Each either can be repeated, or ends the upgrade if it was interrupted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeWork {
    /// Does nothing, for this reason. The ordinary cycle must not run either.
    Wait(String),
    /// Stops the primary, runs pg_upgrade, and publishes the bundle.
    UpgradePrimary,
    /// Replays the old version's WAL to its end.
    CatchUp,
    /// Builds the new data directory from the bundle, and restarts the standby on it.
    UpgradeStandby,
    /// Writes the decision.
    Decide,
    /// Marks the upgrade as failed, for this reason.
    Abort(String),
    /// Puts the old data directory back, and removes what the upgrade with this id made.
    Undo(String),
    /// Keeps what the upgrade made. It comes before any write to the new data.
    Commit,
    /// Makes the other records of the DCS describe the new data.
    ResetRecords,
    /// Starts the new primary, and admits clients when its standbys stream.
    StartPrimary,
    /// Makes the standby stream from the new primary.
    Attach,
    /// Stops a server whose data are outdated, and releases the leader lock.
    Stop,
    /// Upgrades outdated data if they are complete; otherwise sets them aside for a new copy.
    Replace,
}

/// Returns the next work of a member. `None`: it has no part in an upgrade now, and its cycle goes on as usual.
pub fn next_work(view: &ClusterView, me: &MemberFacts<'_>) -> Option<UpgradeWork> {
    let running = Upgrade::pending(view).filter(|upgrade| upgrade.step == OperationStep::Running);
    let last = Upgrade::last(view);
    if let Some(id) = me.begun
        && running.as_ref().is_none_or(|running| running.id != id)
    {
        let is_kept = last.is_some_and(|last| last.id == id);
        return Some(if is_kept { UpgradeWork::Commit } else { UpgradeWork::Undo(id.to_owned()) });
    }
    match running {
        // No election comes before the end of the record, so the decision and a leader with old data exclude each
        // other.
        Some(running) if view.leader_name() != Some(&running.leader) => {
            Some(UpgradeWork::Abort(format!("{} has lost the leader lock", running.leader)))
        }
        Some(running) if running.leader == *me.name => Some(of_leader(&running, view, me)),
        Some(running) => Some(of_standby(&running, me)),
        None => {
            let last = last.filter(|last| last.is_in_force(Restore::last(view).as_ref()))?;
            after_decision(&last, view, me)
        }
    }
}

fn of_leader(upgrade: &Upgrade, view: &ClusterView, me: &MemberFacts<'_>) -> UpgradeWork {
    if !me.holds_lock {
        return UpgradeWork::Abort(format!("{} has lost the leader lock", me.name));
    }
    if !upgrade.has_reached(me.name, MemberProgress::Upgraded) {
        return if me.begun.is_none()
            && me.is_alive
            && !me.is_standby
            && upgrade.checkpoint.is_none()
        {
            UpgradeWork::UpgradePrimary
        } else {
            UpgradeWork::Abort(format!("the work on {} was interrupted", me.name))
        };
    }
    let predicted_ms = upgrade.checks.get(me.name).and_then(|check| check.predicted_ms);
    let is_late = me.idle_ms > STANDBY_LIMIT_MS.saturating_add(predicted_ms.unwrap_or(0));
    let is_absent = |name| view.member(name).is_none() || view.is_gone(name);
    if let Some(name) = upgrade.unready_members().find(|name| is_late || is_absent(*name)) {
        return UpgradeWork::Abort(format!("{name} has not done its part in time"));
    }
    match upgrade.unready_members().next() {
        Some(name) => UpgradeWork::Wait(format!("waiting for {name} in the upgrade")),
        None => UpgradeWork::Decide,
    }
}

fn of_standby(upgrade: &Upgrade, me: &MemberFacts<'_>) -> UpgradeWork {
    let is_due = upgrade.unready_members().any(|name| name == me.name);
    match (is_due, upgrade.has_reached(me.name, MemberProgress::CaughtUp)) {
        (true, false) if upgrade.checkpoint.is_some() => UpgradeWork::CatchUp,
        (true, true) if upgrade.bundle.is_some() => UpgradeWork::UpgradeStandby,
        (_, _) => UpgradeWork::Wait(format!("waiting for {} in the upgrade", upgrade.leader)),
    }
}

fn after_decision(
    upgrade: &Upgrade,
    view: &ClusterView,
    me: &MemberFacts<'_>,
) -> Option<UpgradeWork> {
    let wait = |why: &str| Some(UpgradeWork::Wait(why.to_owned()));
    let (current, outdated) = upgrade.system_ids();
    let are_records_outdated = view.initialize.as_deref() == Some(outdated);
    if me.system_id.is_some_and(|id| upgrade.has_replaced(id)) {
        // Without a primary these may be the last data of the cluster.
        let has_primary =
            view.leader_member().is_some_and(|it| it.data.role == Some(Role::Primary))
                && view.initialize.as_deref() == Some(current)
                && upgrade.step >= OperationStep::Analyzing;
        return match (
            me.is_alive || me.holds_lock,
            upgrade.request.held_back.as_ref() == Some(me.name),
        ) {
            (true, _) => Some(UpgradeWork::Stop),
            (false, true) => {
                wait("held back on the old version until `hathi ctl upgrade --finish`")
            }
            (false, false) if has_primary => Some(UpgradeWork::Replace),
            (false, false) => wait("my data are outdated by an upgrade: waiting for a primary"),
        };
    }
    let is_leader = upgrade.leader == *me.name;
    // Only one member is known to have all the old data, and the records cannot show that until it serves.
    if upgrade.is_rolled_back && upgrade.step < OperationStep::Analyzing && !is_leader {
        return wait("waiting for the member that was held back");
    }
    if are_records_outdated {
        // All upgraded members have the same data.
        return if me.system_id == Some(current) && (me.holds_lock || view.is_unlocked()) {
            Some(UpgradeWork::ResetRecords)
        } else {
            wait("waiting for the leader of the upgraded cluster")
        };
    }
    // If the leader is lost from here on, an ordinary election follows.
    if view.leader_name() != Some(&upgrade.leader) || me.system_id != Some(current) {
        return None;
    }
    let is_unattached = upgrade.unattached_members().any(|name| name == me.name) && me.is_alive;
    match upgrade.step {
        OperationStep::Starting | OperationStep::Connecting if is_leader => {
            (me.holds_lock && !me.is_standby).then_some(UpgradeWork::StartPrimary)
        }
        OperationStep::Connecting if is_unattached => Some(UpgradeWork::Attach),
        // The ordinary cycle would ask the new primary, which admits no client yet.
        OperationStep::Starting | OperationStep::Connecting => wait("waiting for the new primary"),
        OperationStep::Checking
        | OperationStep::Running
        | OperationStep::Failed
        | OperationStep::Analyzing
        | OperationStep::Done
        | OperationStep::Finished => None,
    }
}
