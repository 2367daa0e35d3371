//! This member owns the leader lock, or just lost it.

use crate::context::Cycle;
use crate::cycle::{hang, promotion_checks, remedies, slow_promotion, standby_cluster};
use crate::decision::{Decision, DemotionCause, ReleaseCause};
use crate::fitness::is_disk_dead;
use crate::loop_state::RunningTask;
use crate::loop_state::leader::PromotionCheckpoint;
use crate::rules::config_source;
use crate::rules::fencing::DemotionMargins;
use crate::rules::leader_trace::find_leader_trace;
use crate::rules::timeline_history::HistorySource;
use crate::rules::{
    lineage, retained_rows, slots, target_timeline, timeline_history, timeline_origin,
};
use crate::switchover::{failback, on_leader};
use crate::sync;
use crate::task::stop::{fast_stop_within_lease, immediate_stop};
use crate::{failsafe, freshness};
use futures::FutureExt;
use futures::future::BoxFuture;
use hathi_dcs::{DcsError, Expect, MemberName, Record, Reservation, Role, Status, Timeline};
use hathi_model::decision::Lock;
use hathi_model::effects::StopRequest;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{Task, TaskKind};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Demotes a primary whose leader lock is gone according to the DCS, with or without a new owner.
pub fn on_lock_lost(cycle: &mut Cycle<'_>, holder: Option<MemberName>) -> Decision {
    if !cycle.pg.may_become_primary() {
        return Decision::line("not promoting because failed to update leader lock in DCS");
    }
    let owner = holder.as_ref().map_or("no member that is known", MemberName::as_str);
    cycle.add_reason(Rule::LockLost, format!("the lock belongs to {owner}"));
    if is_mutated(Mutation::KeepAfterLoss) {
        return Decision::line("kept on purpose");
    }
    let line = "demoted self because failed to update leader lock in DCS";
    Decision::demote(line, DemotionCause::NoLock)
}

/// Runs the steps of the leader while PostgreSQL runs.
pub async fn run_as_leader(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = promotion_checks::confirm_claim(cycle).await {
        return decision;
    }
    if let Some(successor) = sync::detachment::successor(cycle) {
        cycle.add_reason(Rule::Superseded, format!("/sync names {successor} as the leader"));
        let line = format!("demoting self: {successor} has taken over");
        return Decision::demote(line, DemotionCause::Superseded);
    }
    write_status(cycle).await;
    if !cycle.is_lease_running_out() {
        failsafe::write_map(cycle).await;
    }
    if cycle.is_lease_running_out() {
        return end_cycle_early(cycle);
    }
    if let Some(decision) = demote_on_dead_disk(cycle).await {
        return decision;
    }
    if let Some(decision) = on_leader::handle_request(cycle).await {
        return decision;
    }
    if let Some(decision) = hang::replace_hung_server(cycle).await {
        return decision;
    }
    if cycle.is_standby_cluster() {
        return standby_cluster::run_standby_leader(cycle).await;
    }
    warn_of_slow_stop(cycle);
    detect_missing_promotion_checkpoint(cycle).await;
    start_promotion_checkpoint(cycle);
    start_requested_checkpoint(cycle).await;
    let decision = enforce_primary(cycle).await;
    if decision.is_idle {
        failback::run(cycle).await;
    }
    decision
}

/// Demotes a primary whose disk does not complete writes any more. Its processes may not even die, so the leader lock
/// is not released but expires, and the guard does what is possible before that.
async fn demote_on_dead_disk(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let stalls_ms = cycle.pg.disk_stalls_ms;
    if !is_disk_dead(&cycle.settings, stalls_ms) || cycle.settings.pause || !cycle.pg.is_primary {
        return None;
    }
    let why = format!("a write to the data directory has not ended for {stalls_ms} ms");
    cycle.add_reason(Rule::DiskUnresponsive, why);
    if !on_leader::can_any_member_take_over(cycle).await {
        return None;
    }
    // Only the disk is checked again: this demotion must not wait for the DCS.
    if freshness::is_server_observation_old(cycle) {
        cycle.observe_again().await;
        if !is_disk_dead(&cycle.settings, cycle.pg.disk_stalls_ms) {
            return Some(
                Decision::line("looking again: the disk has answered").again_at(cycle.now()),
            );
        }
    }
    let line = "demoting self because the disk of the data directory does not answer";
    Some(Decision::demote(line, DemotionCause::DiskUnresponsive))
}

/// Warns if a recent fast stop took longer than the lease leaves for one.
fn warn_of_slow_stop(cycle: &mut Cycle<'_>) {
    let Some(stop_ms) = cycle.pg.fast_stop_ms else { return };
    let margins = DemotionMargins::of(cycle.settings.timing);
    let available_ms = margins.demote - margins.immediate;
    if stop_ms <= available_ms || cycle.loop_state.last_seen.slow_stop_ms == Some(stop_ms) {
        return;
    }
    cycle.loop_state.last_seen.slow_stop_ms = Some(stop_ms);
    let sufficient_ttl = stop_ms.saturating_mul(12).div_ceil(1000);
    cycle.add_reason(
        Rule::SlowStop,
        format!(
            "a fast stop took {stop_ms} ms here, and the lease leaves {available_ms} ms for it: a demotion \
             in a store outage would end in an immediate stop; a ttl of {sufficient_ttl} s would do"
        ),
    );
}

/// Ends the cycle early because the DCS is slow and the lease runs down. The next cycle deals with that.
fn end_cycle_early(cycle: &mut Cycle<'_>) -> Decision {
    cycle.add_reason(Rule::LeaseDeadline, "the lease is running out while the store is slow");
    let at = cycle.now();
    Decision::line(format!("I am ({}), the leader, and the store is slow", cycle.my_name()))
        .again_at(at)
}

/// Writes `/status` after the renewal, if PostgreSQL reported a position. The DCS client skips an unchanged value.
pub async fn write_status(cycle: &mut Cycle<'_>) {
    let status = slots::status(
        &cycle.settings,
        &cycle.view,
        &cycle.pg,
        &cycle.loop_state.slots,
        cycle.now(),
    );
    if let Some(mut status) = status {
        status.current_site.clone_from(&cycle.settings.site);
        status.archived = hathi_model::archive::position_to_publish(&cycle.view.status, &cycle.pg);
        status.reservation = lineage::remaining_reservation(&cycle.view, &cycle.pg.server);
        status.synchronous_commits = sync::commits::value_to_publish(cycle);
        let by = cycle.dcs_deadline();
        // The lock may have been revoked since the renewal, and a successor may have written. (INV-29)
        let expect = cycle.view.status_version.map_or(Expect::Absent, Expect::Version);
        if let Err(error) = cycle.ports.dcs.write_status(&status, expect, by).await {
            cycle.add_reason(Rule::RecordNotWritten, format!("status was not written: {error}"));
        }
    }
}

/// Writes the system identifier and `/config` again if they are missing in the DCS.
pub async fn write_missing_records(cycle: &mut Cycle<'_>) {
    if cycle.view.system_id().is_none()
        && let Some(mine) = cycle.pg.system_id.clone()
    {
        cycle.add_reason(Rule::MissingInitialize, "initialize does not hold a system identifier");
        let expect = match cycle.view.initialize {
            None => Expect::Absent,
            Some(_) => Expect::Anything,
        };
        // The next cycle repeats it.
        let by = cycle.begin_write();
        let _ = cycle.ports.dcs.write_initialize(mine.as_str(), expect, by).await;
    }
    let absent = cycle.view.config.as_ref().is_none_or(|config| config.value.is_empty());
    if let Some(dynamic) = absent.then(|| cycle.ports.configuration.dynamic())
        && !dynamic.is_empty()
        && config_source::unknown_reason(&cycle.settings, &cycle.view).is_none()
    {
        cycle.add_reason(Rule::MissingConfig, "/config is absent, empty, or cannot be read");
        let by = cycle.begin_write();
        // The cluster runs with this configuration, so the limits for a new one do not apply.
        let _ = cycle.ports.dcs.write(Record::Config(&dynamic), Expect::Anything, by).await;
    }
}

/// Makes PostgreSQL a primary, or keeps it one, with the watchdog armed.
pub async fn enforce_primary(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = super::outdated_dcs::replace_records(cycle).await {
        return decision;
    }
    if let Err(why) = arm_watchdog(cycle) {
        return on_watchdog_failure(cycle, &why);
    }
    if cycle.is_lease_running_out() {
        return end_cycle_early(cycle);
    }
    let me = cycle.my_name().clone();
    if !standby_cluster::rearm_fence(cycle).await {
        return Decision::line("not promoting: the leader key could not be confirmed");
    }
    match &cycle.pg.server {
        ServerStatus::Primary { timeline, .. } => {
            let timeline = *timeline;
            if cycle.pg.role != Role::Primary {
                cycle.ports.postgres.set_role(Role::Primary);
                cycle.pg.role = Role::Primary;
            }
            // The promotion by an operator may be older than the lock, so each cycle asks.
            cycle.ports.postgres.report_role_change();
            let again = sync::reconcile::run(cycle).await;
            if sync::detachment::is_deposed(cycle) {
                return Decision::line("looking again: another member has taken over")
                    .again_at(cycle.now());
            }
            if !cycle.is_lease_running_out() {
                write_history(cycle, timeline).await;
            }
            let line = Decision::line(format!("no action. I am ({me}), the leader with the lock"))
                .idle(true);
            match again {
                Some(at) => line.again_at(at),
                None => line,
            }
        }
        ServerStatus::Unresponsive(why) => {
            let why = why.clone();
            // That alone is no reason for a demotion. `hang` has the limit.
            cycle.add_reason(Rule::Unresponsive, format!("PostgreSQL does not answer: {why}"));
            let line = format!("postgres communication error; I am ({me}), the leader");
            slow_promotion::on_silent_standby(cycle).await.unwrap_or_else(|| Decision::line(line))
        }
        ServerStatus::Down | ServerStatus::Starting => {
            Decision::line(format!("I am ({me}), the leader, and PostgreSQL is starting"))
        }
        ServerStatus::Standby(_) => {
            match config_source::unknown_reason(&cycle.settings, &cycle.view) {
                // The lock dates from before a restart of this agent.
                Some(why) => {
                    cycle.add_reason(Rule::UnknownConfig, why);
                    let line = "released leader key: the configuration of the cluster is not known";
                    Decision::release(line, ReleaseCause::UnknownConfiguration)
                }
                None => promote(cycle).await,
            }
        }
    }
}

/// Arms the watchdog, unless it is armed or the cluster is paused.
///
/// # Errors
/// The watchdog is required and does not work: this server must not be a primary.
pub fn arm_watchdog(cycle: &Cycle<'_>) -> Result<(), String> {
    if cycle.settings.pause {
        return Ok(());
    }
    let until = match &cycle.lock {
        Lock::Mine { until } => *until,
        Lock::Free | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => cycle.now(),
    };
    if is_mutated(Mutation::PromoteUnwatched) && !cycle.pg.is_primary {
        return Ok(());
    }
    cycle.ports.watchdog.activate(until)
}

/// Demotes a primary, or releases the leader lock, because a required watchdog does not work.
fn on_watchdog_failure(cycle: &mut Cycle<'_>, why: &str) -> Decision {
    let why = format!("the watchdog is required and does not work: {why}");
    cycle.add_reason(Rule::WatchdogFailed, why);
    if cycle.pg.is_primary {
        let line = "Demoting self because watchdog could not be activated";
        return Decision::demote(line, DemotionCause::CannotFence);
    }
    let line = "Not promoting self because watchdog could not be activated";
    Decision::release(line, ReleaseCause::CannotFence)
}

/// Promotes the standby that owns the leader lock, if every check here passes. No other function asks for a promotion.
async fn promote(cycle: &mut Cycle<'_>) -> Decision {
    if !cycle.ports.promises.suspend_promises(cycle.now()) {
        // The lock may be the late result of an election from before the promise.
        cycle.add_reason(Rule::Promised, "I promised a primary without the store not to lead");
        let line = "released leader key: another member goes on as the leader";
        return Decision::release(line, ReleaseCause::Promised);
    }
    if let Some(why) = cycle.ports.fence.failure_reason() {
        cycle.add_reason(Rule::CannotFence, format!("the guard does not work: {why}"));
        let line = "released leader key: PostgreSQL could not be fenced here";
        return Decision::release(line, ReleaseCause::CannotFence);
    }
    // A trace since the race dates from before this member owned the lock.
    let race_view = cycle.loop_state.election.race_view.as_ref();
    let trace = race_view.and_then(|before| find_leader_trace(before, &cycle.view));
    if trace.is_some() || failsafe::is_self_outside_map(cycle) {
        cycle.add_reason(Rule::Race, "another member led after I was found eligible");
        let line = "released leader key: the cluster went on without me";
        return Decision::release(line, ReleaseCause::Superseded);
    }
    if let Some(until) = sync::detachment::awaited_stop(cycle).await {
        let why = "the former primary may still act on the other groups of Citus";
        cycle.add_reason(Rule::AwaitsFormerPrimary, why);
        // This wait is no lack of progress.
        cycle.loop_state.progress.restart_promotion();
        let line = "postponing promotion until the former primary has stopped";
        return Decision::line(line).again_at(until);
    }
    if let Some(decision) = leave_dead_timeline(cycle) {
        return decision;
    }
    if let Some(decision) = slow_promotion::remedy(cycle).await {
        return decision;
    }
    if !sync::promotion::is_election_valid(cycle).await {
        let line = "released leader key: the synchronous members changed";
        return Decision::release(line, ReleaseCause::VotersChanged);
    }
    if cycle.settings.pause {
        // No election has checked this, and the reservation must not vouch for a copy that an operator has named.
        promotion_checks::check_lineage(cycle).await;
    }
    // Both at once, because no member accepts writes meanwhile.
    let reserving = reserve_timeline(cycle);
    let (reserved, is_prepared) = futures::join!(reserving, sync::promotion::prepare(cycle));
    let reserved = match reserved {
        Ok(reserved) => reserved,
        Err(error) => {
            let why = format!("the next timeline was not reserved: {error}");
            cycle.add_failure(Rule::TimelineNotReserved, why);
            let line = "postponing promotion because its timeline is not reserved";
            return Decision::line(line).again_at(cycle.now().plus(100));
        }
    };
    // The DCS may lose the reservation, and the machine its power before the next cycle.
    if let Some(timeline) = reserved.as_ref().filter(|it| it.from.is_some()).map(|it| it.timeline)
        && let Some(note) = &mut cycle.loop_state.records.note
    {
        note.led_timeline = Some(timeline);
        cycle.ports.postgres.note_records(note);
    }
    // The task reads it from this view, and an agent that ends before its next read writes `/status` from the last one.
    if let Some((last, _)) = &mut cycle.loop_state.view {
        std::sync::Arc::make_mut(last).status.reservation.clone_from(&reserved);
    }
    std::sync::Arc::make_mut(&mut cycle.view).status.reservation = reserved;
    if !is_prepared {
        let line = "postponing promotion because synchronous replication is not prepared";
        return Decision::line(line).again_at(cycle.now().plus(500));
    }
    if let Err(error) = cycle.set_first_synchronized_slots().await {
        let why = format!("synchronized_standby_slots was not set: {error}");
        cycle.add_reason(Rule::SynchronizedSlots, why);
        let line = "postponing promotion because the failover slots are not prepared";
        return Decision::line(line).again_at(cycle.now().plus(500));
    }
    if !cycle.holds_lock() {
        return Decision::line("the lease ended before the promotion");
    }
    warn_of_unsafe_slots(cycle);
    let me = cycle.my_name().clone();
    let line = format!("promoted self to leader by acquiring session lock; I am ({me})");
    Decision::task(line, Task::Promote)
}

/// Writes the number of the next timeline into `/status`, unless it is there, and returns what the DCS then has.
fn reserve_timeline(
    cycle: &mut Cycle<'_>,
) -> BoxFuture<'static, Result<Option<Reservation>, DcsError>> {
    let note = cycle.loop_state.records.note.as_ref();
    let is_trusted = !cycle.loop_state.gate.is_diverged()
        && lineage::has_evidence(&cycle.view, note.and_then(|note| note.led_timeline));
    let reservation = lineage::reserve(&cycle.view, cycle.my_name(), &cycle.pg, note, is_trusted);
    if reservation == cycle.view.status.reservation {
        return std::future::ready(Ok(reservation)).boxed();
    }
    let status = Status { reservation, ..cycle.view.status.clone() };
    let expect = cycle.view.status_version.map_or(Expect::Absent, Expect::Version);
    let (dcs, by) = (cycle.ports.dcs.clone(), cycle.begin_write());
    async move { dcs.write_status(&status, expect, by).await.map(|()| status.reservation) }.boxed()
}

/// Time without progress after which the archive is taken to have no more WAL for a promotion, in milliseconds.
/// PostgreSQL asks the archive every five seconds by default.
const REPLAY_STALL_LIMIT_MS: u64 = 10_000;

/// Restarts a standby that aims at a timeline whose beginning it does not reach, so that it is promoted from its own.
fn leave_dead_timeline(cycle: &mut Cycle<'_>) -> Option<Decision> {
    cycle.update_target_timeline();
    if !target_timeline::blocks_promotion(cycle.loop_state.target_timeline.wanted, &cycle.pg)
        || cycle.settings.pause
        || cycle.pg.may_become_primary()
    {
        return None;
    }
    let now = cycle.now();
    if cycle.loop_state.progress.promotion_stall_ms(now) < REPLAY_STALL_LIMIT_MS {
        let line = "postponing promotion: the WAL up to a later timeline may still arrive";
        return Some(Decision::line(line).again_at(now.plus(500)));
    }
    let why = "I have the history of a later timeline, and not the WAL that leads there";
    cycle.add_reason(Rule::UnreachableTimeline, why);
    cycle.loop_state.progress.restart_promotion();
    let task = Task::Follow { upstream: None, restart: true };
    Some(Decision::task("restarting on my own timeline before the promotion", task))
}

/// Warns of logical slots that were copied so recently that the former leader may have removed rows of the system
/// catalogs that their consumers need.
fn warn_of_unsafe_slots(cycle: &mut Cycle<'_>) {
    let slots = retained_rows::unsafe_slots(&cycle.settings, &cycle.pg).join(", ");
    if !slots.is_empty() {
        let why = format!(
            "the logical slots {slots} may lack rows of the system catalogs, because the former leader did not \
             keep them for this member yet: if decoding fails, recreate the slots and copy the tables again"
        );
        cycle.add_warning(Rule::UnsafeSlots, why);
    }
}

/// Notices that the checkpoint after a promotion is missing: the agent that promoted may have died before it, or an
/// operator promoted in a pause. Published before another member can take this primary for one that has made its
/// checkpoint. (INV-30)
pub async fn detect_missing_promotion_checkpoint(cycle: &mut Cycle<'_>) {
    let ServerStatus::Primary { timeline, .. } = cycle.pg.server else { return };
    if cycle.loop_state.leader.checked_timeline == Some(timeline) {
        return;
    }
    cycle.loop_state.leader.checked_timeline = Some(timeline);
    let by = cycle.deadline(1_000);
    let control = cycle.ports.postgres.control(by).await;
    if control.is_none_or(|control| control.checkpoint_timeline != timeline) {
        cycle.loop_state.leader.checkpoint = PromotionCheckpoint::Due;
    }
}

/// Requests the checkpoint after a promotion. It runs in the background, once.
fn start_promotion_checkpoint(cycle: &mut Cycle<'_>) {
    let ServerStatus::Primary { .. } = cycle.pg.server else { return };
    if cycle.loop_state.leader.checkpoint != PromotionCheckpoint::Due {
        return;
    }
    cycle.add_reason(Rule::PromotionCheckpoint, "checkpoint after promotion");
    cycle.loop_state.leader.checkpoint = PromotionCheckpoint::Running;
}

/// Requests a checkpoint for a standby that is about to restart. It runs, and shows in the member record, as the one
/// after a promotion does.
async fn start_requested_checkpoint(cycle: &mut Cycle<'_>) {
    let ServerStatus::Primary { lsn, .. } = cycle.pg.server else { return };
    let asked = cycle.view.members.iter().filter_map(|it| it.data.preparation.as_ref());
    let position = asked.filter_map(|it| it.checkpoint_after).filter(|at| *at <= lsn).max();
    let is_free = cycle.loop_state.leader.checkpoint == PromotionCheckpoint::Done;
    let Some(position) = position.filter(|_| is_free) else { return };
    let by = cycle.deadline(1_000);
    if cycle.ports.postgres.control(by).await.is_some_and(|it| it.checkpoint < position) {
        cycle.add_reason(Rule::RestartCheckpoint, "checkpoint for a standby that is about to stop");
        cycle.loop_state.leader.checkpoint = PromotionCheckpoint::Running;
    }
}

/// Writes `/history` if it lacks the timeline of this primary.
async fn write_history(cycle: &mut Cycle<'_>, timeline: Timeline) {
    let corrected = timeline_origin::corrected_history(
        &cycle.loop_state.origin,
        &cycle.view,
        cycle.my_name(),
        timeline,
    );
    let stale = corrected.is_some() || timeline_history::is_stale(&cycle.view.history, timeline);
    if !stale {
        return;
    }
    let stored = corrected.unwrap_or_else(|| cycle.view.history.clone());
    let local = if timeline == Timeline(1) {
        Vec::new()
    } else {
        let by = cycle.deadline(1_000);
        match cycle.ports.postgres.local_history(timeline, by).await {
            Some(ends) => ends,
            None => return,
        }
    };
    let max = cycle.settings.max_timelines_history;
    let cause = cycle.loop_state.leader.election_cause.as_deref();
    let (name, reserved) = (&cycle.settings.me, cycle.view.status.reservation.as_ref());
    let is_trusted = reserved.is_some_and(|it| it.from.is_some());
    let source = HistorySource { name, timeline, ends: &local, cause, is_trusted };
    let new = timeline_history::merge(&stored, source, max);
    if new == cycle.view.history {
        return;
    }
    cycle.add_reason(Rule::HistoryWritten, format!("history now ends before timeline {timeline}"));
    let by = cycle.dcs_deadline();
    // The next cycle repeats it.
    let _ = cycle.ports.dcs.write_history(&new, by).await;
}

/// Decides whether the running task goes on, and enforces the end of the lease while the task controls PostgreSQL.
pub async fn supervise_task(cycle: &mut Cycle<'_>, task: RunningTask) -> Decision {
    let line = Decision::line(format!("{} in progress", task.name));
    hang::supervise_stop(cycle, task).await;
    if slow_promotion::must_end(cycle, task).await {
        cancel_task(cycle, task);
    }
    let until = match &cycle.lock {
        Lock::Mine { until } => Some(*until),
        Lock::Unseen { until } => *until,
        Lock::Free | Lock::Other { .. } | Lock::Lost { .. } => None,
    };
    match effect_of_lock_loss(task.kind) {
        OnLockLoss::Continue if task.kind == TaskKind::SingleUser => {
            supervise_crash_recovery(cycle, task, line).await
        }
        OnLockLoss::Continue => {
            remedies::end_without_source(cycle, task);
            line
        }
        OnLockLoss::Cancel | OnLockLoss::CancelAndStop if cycle.settings.pause => line,
        effect @ (OnLockLoss::Cancel | OnLockLoss::CancelAndStop) => match until {
            Some(until) if !cycle.is_demotion_due(until) => {
                line.again_at(until.minus(DemotionMargins::of(cycle.settings.timing).demote))
            }
            // The lock is not lost, but the DCS does not confirm it: there is time for a fast stop.
            // (INV-31)
            Some(until) => {
                cancel_task_on_lock_loss(
                    cycle,
                    task,
                    effect,
                    fast_stop_within_lease(cycle.settings.timing, until),
                );
                line
            }
            None => {
                cancel_task_on_lock_loss(cycle, task, effect, immediate_stop());
                line
            }
        },
    }
}

/// The effect of a lost leader lock on a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnLockLoss {
    /// The task goes on: it does not make a primary, or it stops one.
    Continue,
    /// The task is cancelled: it has not made a primary yet.
    Cancel,
    /// The task is cancelled and PostgreSQL stopped: the server is a primary, or starts as one.
    CancelAndStop,
}

pub(super) fn effect_of_lock_loss(kind: TaskKind) -> OnLockLoss {
    match kind {
        TaskKind::Promote => OnLockLoss::Cancel,
        TaskKind::StartAsPrimary
        | TaskKind::Restart { primary: true }
        | TaskKind::Upgrade { primary: true, .. } => OnLockLoss::CancelAndStop,
        TaskKind::Bootstrap
        | TaskKind::Clone
        | TaskKind::Follow
        | TaskKind::Demote
        | TaskKind::Rewind
        | TaskKind::SingleUser
        | TaskKind::CopySlots
        | TaskKind::Restore
        | TaskKind::Upgrade { primary: false, .. }
        | TaskKind::Restart { primary: false } => OnLockLoss::Continue,
    }
}

/// Cancels the task, once. Its end wakes the HA loop.
fn cancel_task_on_lock_loss(
    cycle: &mut Cycle<'_>,
    task: RunningTask,
    effect: OnLockLoss,
    how: StopRequest,
) {
    if task.is_cancelled || is_mutated(Mutation::IgnoreLeaseDeadline) {
        return;
    }
    let restart = matches!(task.kind, TaskKind::Restart { .. });
    if restart && is_mutated(Mutation::RestartIgnoresTheLoss) {
        return;
    }
    cancel_task(cycle, task);
    if effect == OnLockLoss::CancelAndStop {
        let why = format!("the lock was lost during {}; it is stopped", task.name);
        cycle.add_reason(Rule::TaskStopped, why);
        cycle.loop_state.rewind.request_check();
        // The signal is sent whether or not the stream is read. The task notices that the server
        // ended.
        drop(cycle.ports.postgres.stop(how));
    } else {
        let why = format!("the lock was lost during {}; it is cancelled", task.name);
        cycle.add_reason(Rule::TaskCancelled, why);
    }
}

/// Ends a crash recovery that exceeds `primary_start_timeout`, if another member can take over.
async fn supervise_crash_recovery(
    cycle: &mut Cycle<'_>,
    task: RunningTask,
    line: Decision,
) -> Decision {
    if !cycle.holds_lock() || task.is_cancelled {
        return line;
    }
    let limit = task.since.plus(u64::from(cycle.settings.primary_start_timeout) * 1000);
    if cycle.now() < limit {
        return line.again_at(limit);
    }
    if !on_leader::can_any_member_take_over(cycle).await {
        return line;
    }
    let why = "the crash recovery takes too long, and a member can take over";
    cycle.add_reason(Rule::RecoveryTimedOut, why);
    cycle.loop_state.recovery.must_release_lock = true;
    cancel_task(cycle, task);
    Decision::line("terminated crash recovery because of startup timeout")
}

pub(super) fn cancel_task(cycle: &mut Cycle<'_>, task: RunningTask) {
    cycle.loop_state.task = Some(RunningTask { is_cancelled: true, ..task });
    cycle.ports.postgres.cancel();
}
