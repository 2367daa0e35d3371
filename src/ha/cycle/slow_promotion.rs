//! A winner that does not become a primary goes on without the archive, or gives way.

use crate::context::Cycle;
use crate::decision::{Decision, DemotionCause};
use crate::loop_state::RunningTask;
use crate::rules::backlog;
use crate::rules::timeline_history::BY_OPERATOR;
use crate::switchover::on_leader;
use hathi_dcs::Role;
use hathi_model::decision::Lock;
use hathi_model::fast_failover::stall_limit_ms;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{Task, TaskKind};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::sync::Arc;

/// The time that a promotion gets with a `primary_start_timeout` of 0, which only forbids a start in place, in
/// milliseconds.
const DEFAULT_LIMIT_MS: u64 = 300_000;
/// Time between two looks at the replay during a promotion with a short limit, in milliseconds.
const POLL_MS: u64 = 250;
/// A DCS that has needed more than this part of the limit to give the lock is slow for every member.
const SLOW_DCS_DIVISOR: u64 = 5;

/// Returns the limit of fast failover, if it applies.
fn short_limit_ms(cycle: &Cycle<'_>) -> Option<u64> {
    stall_limit_ms(&cycle.settings, &cycle.view).filter(|_| !cycle.settings.pause)
}

/// Returns the settings for the first steps of a standby that has won an automatic election, if another member could
/// do better. No request to the DCS outlasts the limit then, so that the next cycle can give way in time. `race_ms`:
/// how long the request for the lock took.
pub fn settings_for_first_steps(cycle: &Cycle<'_>, race_ms: u64) -> Option<Arc<HaSettings>> {
    let may_give_way = !cycle.pg.may_become_primary()
        && !cycle.is_standby_cluster()
        && !cycle.loop_state.progress.has_abandoned_promotion
        && cycle.view.pending_failover().is_none()
        && !is_mutated(Mutation::WinnerWaitsForDcs);
    let limit_ms =
        short_limit_ms(cycle).filter(|ms| may_give_way && race_ms < ms / SLOW_DCS_DIVISOR)?;
    let mut settings = HaSettings::clone(&cycle.settings);
    let limit = u32::try_from(limit_ms.div_ceil(1000)).ok()?;
    settings.timing.retry_timeout = settings.timing.retry_timeout.min(limit);
    Some(Arc::new(settings))
}

/// Releases the lock of a winner that cannot read the DCS. Its cycles would decide nothing, while the keeper renews the
/// lock for good. It has begun no promotion, so the election is only repeated.
pub async fn release_unread_lock(cycle: &mut Cycle<'_>) -> Decision {
    let by = cycle.begin_write();
    // If this fails, the lock expires: the lease is given up already.
    let _ = cycle.lease.release(cycle.ports, None, by).await;
    cycle.lock = Lock::Unseen { until: None };
    Decision::line("released leader key: the store cannot be read now").again_at(cycle.now())
}

/// Decides for a winner whose standby does not answer. That is a promotion without progress like any other.
pub async fn on_silent_standby(cycle: &mut Cycle<'_>) -> Option<Decision> {
    short_limit_ms(cycle).filter(|_| !cycle.pg.is_primary)?;
    if is_overdue(cycle).await {
        return Some(give_way(cycle));
    }
    cycle.wake_at(cycle.now().plus(POLL_MS));
    None
}

/// True if the promotion has made no progress for its limit. Otherwise a cycle follows when it would have.
fn has_stalled(cycle: &mut Cycle<'_>) -> bool {
    let limit_ms = short_limit_ms(cycle).unwrap_or(match cycle.settings.primary_start_timeout {
        0 => DEFAULT_LIMIT_MS,
        seconds => u64::from(seconds) * 1000,
    });
    let now = cycle.now();
    let left_ms = limit_ms.saturating_sub(cycle.loop_state.progress.promotion_stall_ms(now));
    if left_ms > 0 {
        cycle.wake_at(now.plus(left_ms));
    }
    left_ms == 0
}

/// True if the promotion has stalled, and another member can take over. A member gives way once in an outage: if all
/// are as slow, one of them has to finish.
pub async fn is_overdue(cycle: &mut Cycle<'_>) -> bool {
    // If `/sync` has no voters by now, as after a failover in priority mode that is not strict, it vouches for no
    // other member. The lock then stays here, and the wait becomes the problem `promotion`.
    let may_abandon = !cycle.settings.pause && !cycle.loop_state.progress.has_abandoned_promotion;
    has_stalled(cycle) && may_abandon && on_leader::can_any_member_take_over(cycle).await
}

/// True if one `restore_command` hangs, and the votes have shown that this member has every confirmed commit. The next
/// member would run the same command. If a restart has not helped, the cause is another one.
fn is_held_by_archive(cycle: &Cycle<'_>) -> bool {
    let state = &*cycle.loop_state;
    let has_proof = state.sync.race_version.is_some()
        && state.leader.election_cause.as_deref().is_some_and(|cause| cause != BY_OPERATOR)
        && cycle.view.status.do_commits_wait();
    let hangs = short_limit_ms(cycle).is_some_and(|limit| cycle.pg.archive_wait_ms >= limit);
    hangs && has_proof && !state.progress.has_skipped_archive
}

/// True if this task is a promotion that [`remedy`] has to replace.
pub async fn must_end(cycle: &mut Cycle<'_>, task: RunningTask) -> bool {
    let is_watched = task.kind == TaskKind::Promote && !task.is_cancelled && cycle.holds_lock();
    let ServerStatus::Standby(standby) = &cycle.pg.server else { return false };
    if !is_watched || short_limit_ms(cycle).is_none() {
        return false;
    }
    // The script `pre_promote` may take as long as it needs.
    let may_run_script = cycle.pg.role != Role::Promoted
        && backlog::behind(standby.replayed, Some(standby.lsn())).is_none();
    cycle.wake_at(cycle.now().plus(POLL_MS));
    if may_run_script {
        cycle.loop_state.progress.restart_promotion();
        return false;
    }
    is_held_by_archive(cycle) || is_overdue(cycle).await
}

/// Decides about a promotion that has stalled. Only a stop takes the request for one back, or ends a `restore_command`.
pub async fn remedy(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if is_held_by_archive(cycle) {
        cycle.add_warning(Rule::HungArchive, "the promotion waits for restore_command in vain");
        cycle.ports.postgres.skip_archive();
        cycle.loop_state.progress.has_skipped_archive = true;
        cycle.loop_state.progress.restart_promotion();
        let task = Task::Follow { upstream: None, restart: true };
        return Some(Decision::task("restarting without the archive before the promotion", task));
    }
    if !is_overdue(cycle).await {
        return None;
    }
    // The promotion may have ended while the members were asked.
    cycle.observe_again().await;
    if matches!(cycle.pg.server, ServerStatus::Primary { .. }) {
        return Some(
            Decision::line("looking again: the promotion has ended").again_at(cycle.now()),
        );
    }
    Some(give_way(cycle))
}

fn give_way(cycle: &mut Cycle<'_>) -> Decision {
    let why = "my promotion makes no progress, and another member can take over";
    cycle.add_reason(Rule::PromotionTimedOut, why);
    let line = "demoting self because the promotion takes too long";
    Decision::demote(line, DemotionCause::PromotionTimedOut)
}
