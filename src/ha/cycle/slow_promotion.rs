//! A winner that does not become a primary goes on without the archive, or gives way.

use crate::context::Cycle;
use crate::decision::{Decision, DemotionCause};
use crate::loop_state::RunningTask;
use crate::rules::backlog;
use crate::rules::timeline_history::BY_OPERATOR;
use crate::switchover::on_leader;
use hathi_dcs::Role;
use hathi_model::fast_failover::stall_limit_ms;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{Task, TaskKind};

/// The time that a promotion gets with a `primary_start_timeout` of 0, which only forbids a start in place, in
/// milliseconds.
const DEFAULT_LIMIT_MS: u64 = 300_000;
/// Time between two looks at the replay during a promotion with a short limit, in milliseconds.
const POLL_MS: u64 = 250;

/// Returns the limit of fast failover, unless the user has written one.
fn short_limit_ms(cycle: &Cycle<'_>) -> Option<u64> {
    let applies = !cycle.settings.has_start_timeout && !cycle.settings.pause;
    stall_limit_ms(&cycle.settings, &cycle.view).filter(|_| applies)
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
    let why = "my promotion makes no progress, and another member can take over";
    cycle.add_reason(Rule::PromotionTimedOut, why);
    let line = "demoting self because the promotion takes too long";
    Some(Decision::demote(line, DemotionCause::PromotionTimedOut))
}
