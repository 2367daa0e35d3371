//! A leader whose PostgreSQL hangs.
//!
//! A hung server is ended by signals that need no help from it. What follows is the same as after a crash, so the
//! leader lock is released only when the server is gone.

use crate::context::{Cycle, OBSERVATION_LIMIT_MS};
use crate::decision::{Decision, DemotionCause};
use crate::freshness;
use crate::loop_state::RunningTask;
use crate::rules::hang::limit_ms;
use crate::switchover::{on_leader, request};
use crate::task::demotion::FAILOVER_STEP_MS;
use crate::task::stop::immediate_stop;
use hathi_dcs::{Deadline, State};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::HangStatus;
use hathi_model::ports::Ports;
use hathi_model::rule::Rule;
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};

fn is_hung(settings: &HaSettings, hang: HangStatus) -> bool {
    !settings.pause
        && hang.silent_ms >= limit_ms(settings)
        && !is_mutated(Mutation::HungPrimaryStays)
}

fn is_planned_stop(task: RunningTask) -> bool {
    matches!(task.kind, TaskKind::Demote | TaskKind::Restart { .. })
}

/// True if the server counts as crashed. Otherwise a cycle follows when it would.
fn is_overdue(cycle: &mut Cycle<'_>) -> bool {
    let hang = cycle.pg.hang;
    // Each kill is for one silence, or for one planned stop.
    let is_stopping = cycle.loop_state.task.is_some_and(is_planned_stop);
    cycle.loop_state.leader.is_killing_server &= hang.ignores_logins || is_stopping;
    let left_ms = limit_ms(&cycle.settings).saturating_sub(hang.silent_ms);
    if hang.silent_ms > 0 && left_ms > 0 {
        cycle.wake_at(cycle.now().plus(left_ms));
    }
    is_hung(&cycle.settings, hang)
}

/// Replaces the hung server of the owner of the leader lock: by another member, or else by a new start. `None`: it is
/// not hung.
pub async fn replace_hung_server(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if !is_overdue(cycle) {
        return None;
    }
    let has_successor = on_leader::can_any_member_take_over(cycle).await;
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return Some(decision);
    }
    // The server may have answered while the members were asked.
    cycle.observe_again().await;
    if !is_overdue(cycle) {
        return None;
    }
    let silent_ms = cycle.pg.hang.silent_ms;
    cycle.add_reason(Rule::Hung, format!("PostgreSQL has answered no session for {silent_ms} ms"));
    if !has_successor {
        kill_server(cycle);
        return Some(Decision::line("stopping PostgreSQL, which hangs, to start it again"));
    }
    let line = "demoting self because PostgreSQL hangs";
    Some(Decision::demote(line, DemotionCause::Hung))
}

/// Ends the leader's server if a planned stop waits for it in vain. The task then goes on. An operator's failover does
/// not wait for the limit.
pub async fn supervise_stop(cycle: &mut Cycle<'_>, task: RunningTask) {
    let is_overdue = is_overdue(cycle);
    // A restart that has reached its start waits for no stop.
    if !is_planned_stop(task)
        || cycle.pg.state == State::Starting
        || cycle.lease.until(cycle.now()).is_none()
        || cycle.loop_state.leader.is_killing_server
    {
        return;
    }
    let pending = cycle.view.pending_failover().map(|stored| stored.value.clone());
    let pending = pending.filter(|request| {
        request.scheduled_at.is_none() && request.candidate.as_ref() != Some(cycle.my_name())
    });
    let is_failover = pending.as_ref().is_some_and(request::is_manual_failover);
    let is_switchover = pending.is_some() && !is_failover;
    // The stop may be that of an earlier switchover or restart, which has no limit of its own.
    let end = task.since.plus(2 * FAILOVER_STEP_MS);
    let is_late = cycle.now() >= end;
    if is_failover && !is_late {
        cycle.wake_at(end);
    }
    let is_requested = is_failover
        && (cycle.pg.hang.ignores_logins || is_late)
        && !is_mutated(Mutation::FailoverWaitsForServer);
    if !is_overdue && !is_requested {
        return;
    }
    // A demotion has checked its request. A restart has not, and the request may be rejected after it.
    if let Some(request) = pending.filter(|_| !is_overdue && task.kind != TaskKind::Demote)
        && on_leader::find_requested_candidate(cycle, &request).await.candidate.is_none()
    {
        return;
    }
    let why = "PostgreSQL does not answer or does not stop, so it is stopped immediately";
    cycle.add_reason(Rule::StopHangs, why);
    // The candidate of a switchover is elected without a comparison, which is safe only after a clean stop.
    if is_switchover {
        let by = cycle.begin_write();
        if request::clear(cycle.ports, &cycle.view, by).await.is_err() {
            return;
        }
    }
    kill_server(cycle);
}

fn kill_server(cycle: &mut Cycle<'_>) {
    if !std::mem::replace(&mut cycle.loop_state.leader.is_killing_server, true) {
        // The signals are sent whether or not the stream is read. The end of the server starts a cycle.
        drop(cycle.ports.postgres.stop(immediate_stop()));
    }
}

/// Does for the shutdown of the leader's agent, in which no cycle runs, what [`supervise_stop`] does for a task. Never
/// ends.
pub async fn supervise_shutdown<T>(ports: &Ports) -> T {
    loop {
        let settings = ports.configuration.settings();
        ports.clock.sleep_until(ports.clock.now().plus(settings.timing.loop_wait_ms())).await;
        let by = Deadline(ports.clock.now().plus(OBSERVATION_LIMIT_MS));
        if is_hung(&settings, ports.postgres.observe(by).await.hang) {
            drop(ports.postgres.stop(immediate_stop()));
            return futures::future::pending().await;
        }
    }
}
