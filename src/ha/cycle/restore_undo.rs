//! The return of the former leader after a restore that has failed or was cancelled.
//!
//! ```text
//!  the former leader   puts its data back ──► acquires the lock ──► the gate ──► starts in place
//!  the standbys        start, and hold no election while its record says that it comes back
//! ```
//! A promotion would empty the unlogged tables and begin a timeline. Nothing here is needed for safety: a member that
//! has forgotten the restore holds an ordinary election, and the lock and the gate decide between the two ways.

use crate::context::Cycle;
use crate::cycle::promotion_checks;
use crate::cycle::restore::Part;
use crate::decision::Decision;
use crate::freshness;
use crate::loop_state::small_parts::UndoState;
use crate::rules::sync;
use futures::StreamExt;
use hathi_dcs::{Role, State};
use hathi_model::decision::Lock;
use hathi_model::observation::{ControlData, ControlState};
use hathi_model::operation::{OperationKind, OperationStep};

/// Time in milliseconds that a leader which has just stopped gets to say in its record that it comes back.
const NOTICE_MS: u64 = 2_000;
/// Time in milliseconds until a member that waits, or did not get the lock, looks again.
const POLL_MS: u64 = 250;

/// Remembers a restore that is not decided, until a primary runs again.
pub fn observe(cycle: &mut Cycle<'_>, part: Option<&Part>) {
    let has_primary = if cycle.holds_lock() {
        cycle.pg.alive
    } else {
        cycle.view.leader_member().is_some_and(|leader| {
            leader.name != *cycle.my_name()
                && leader.data.role == Some(Role::Primary)
                && leader.data.state == Some(State::Running)
        })
    };
    let undo = &mut cycle.loop_state.restore.undo;
    match part {
        Some(Part::Recover(_) | Part::Undo(_)) => *undo = Some(UndoState::default()),
        Some(Part::Wait(restore)) if restore.step == OperationStep::Running => {
            *undo = Some(UndoState::default());
        }
        Some(_) => *undo = None,
        None if has_primary => *undo = None,
        None => {}
    }
}

/// True if the stopped data here are those of the leader that the restore has stopped, and no member has led since, as
/// far as the DCS shows. The gate asks the members.
pub fn may_resume(cycle: &Cycle<'_>, control: Option<&ControlData>) -> bool {
    let (Some(undo), Some(control)) = (&cycle.loop_state.restore.undo, control) else {
        return false;
    };
    let leader_of_sync = sync::active_record(&cycle.settings, &cycle.view)
        .and_then(|record| record.value.leader.as_ref());
    // A member that has lost or released the lock again leaves the rest to an election.
    (cycle.holds_lock() || (matches!(cycle.lock, Lock::Free) && !undo.has_had_lock))
        && control.state == ControlState::ShutDown
        && !control.has_standby_signal
        && !control.has_backup_label
        && Some(control.checkpoint_timeline) >= cycle.view.history.cluster_timeline()
        && leader_of_sync.is_none_or(|leader| sync::is_same_name(leader, cycle.my_name()))
        && cycle.settings.standby_cluster.is_none()
        && !cycle.loop_state.records.is_outdated()
        // A former leader may have the tag nofailover, and its data go through the gate at the start.
        && cycle.assess_fitness().published.overruled().to_lead().is_ok()
}

/// Acquires the leader lock for such a member. `None`: it has the lock, and this cycle has read the DCS since.
pub async fn take_lock(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if cycle.holds_lock() {
        cycle.loop_state.restore.undo.as_mut()?.has_had_lock = true;
        return None;
    }
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return Some(decision);
    }
    let mut again_at = cycle.now().plus(POLL_MS);
    // A failsafe promise binds here as in an election.
    if cycle.ports.promises.suspend_promises(cycle.now()) {
        let by = cycle.begin_write();
        if cycle.lease.acquire(cycle.ports, by).await.is_ok() {
            again_at = cycle.now();
        }
        // Without a lease the outcome counts as unknown, and the next cycle asks.
        cycle.lock = cycle.confirmed_lock();
    }
    Some(Decision::line("taking the leader lock back after the restore").again_at(again_at))
}

/// Postpones the election while the former leader may come back.
pub async fn postpone_election(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if cycle.pg.is_primary || promotion_checks::is_overruled(cycle) {
        return None;
    }
    let now = cycle.now();
    let waited_ms =
        now.since(*cycle.loop_state.restore.undo.as_mut()?.waits_since.get_or_insert(now));
    let announced = cycle.view.members.iter().filter(|member| {
        member.name != *cycle.my_name()
            && OperationKind::awaited_by(&member.data) == Some(OperationKind::Restore)
    });
    let announced: Vec<_> =
        announced.map(|it| (it.name.clone(), it.data.api_url.clone())).collect();
    let waits = if announced.is_empty() {
        waited_ms < NOTICE_MS
    } else if waited_ms < cycle.settings.timing.ttl_ms() {
        true
    } else if waited_ms < u64::from(cycle.settings.primary_start_timeout) * 1000 {
        // The record of a dead agent has expired by now, but not on Kubernetes.
        let asked = announced.into_iter().filter_map(|(name, url)| Some((name, url?))).collect();
        let answers = cycle.ports.peers.heartbeats(asked, None, cycle.probe_deadline());
        answers.collect::<Vec<_>>().await.iter().any(|(_, answer)| answer.is_some())
    } else {
        false
    };
    let line = "waiting for the former leader to return after the restore";
    waits.then(|| Decision::line(line).again_at(cycle.now().plus(POLL_MS)))
}
