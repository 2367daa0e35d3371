//! A standby that gets no closer to streaming is given the remedies in turn, the cheapest first.
//!
//! ```text
//!  a new connection ─► a restart ─► a rewind, if it has diverged ─► a new copy beside the old data
//! ```
//! The result counts, and not the leader's answer that this member could follow. What would discard data waits for an
//! operator.

use crate::commands::reinitialize::find_loss;
use crate::context::Cycle;
use crate::cycle::{follower, leader};
use crate::decision::{Action, Decision};
use crate::loop_state::RunningTask;
use crate::loop_state::rewind::RewindState;
use crate::task::stop::immediate_stop;
use crate::upstream::choose_upstream;
use hathi_dcs::{Member, MemberName, Role, State};
use hathi_model::decision::Lock;
use hathi_model::effects::StopRequest;
use hathi_model::fast_failover::stall_limit_ms;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task, TaskKind};
use hathi_model::upstream::Upstream;

/// Time without WAL after which the next cheap remedy follows. PostgreSQL tries a new connection every five seconds.
const STALL_MS: u64 = 12_000;
/// Time between two looks at such a standby.
const POLL_MS: u64 = 1_000;
/// Time that the processes of a standby get to end by themselves.
const KILL_AFTER_MS: u64 = 300;
/// Time from the report of the problem to a new copy. A delta copy or a second round of pg_rewind comes before.
const COPY_AFTER_MS: u64 = 45_000;

fn is_running(member: &Member) -> bool {
    member.data.state == Some(State::Running)
}

/// Reconnects, and then restarts once, a standby that gets no WAL. Its receiver may hang, or PostgreSQL may aim at a dead
/// timeline, or wait for its `restore_command`.
pub async fn reconnect_or_restart(
    cycle: &mut Cycle<'_>,
    upstream: &Upstream,
    leader: Option<&MemberName>,
) -> Option<Decision> {
    let ServerStatus::Standby(standby) = &cycle.pg.server else { return None };
    let (now, state) = (cycle.now(), &mut *cycle.loop_state);
    let could_follow = leader == Some(&upstream.name) && state.rewind == RewindState::NotNeeded;
    let is_behind = |it: &Member| {
        if standby.streaming { it.data.lsn() > Some(standby.lsn()) } else { could_follow }
    };
    let lacks_wal = cycle.view.member(&upstream.name).is_some_and(|it| is_running(it) && is_behind(it))
        // There the remote primary has answered, and the standby leader may be dead.
        && cycle.settings.standby_cluster.is_none()
        && !state.follower.wal_is_gone
        && !standby.replay_paused
        && standby.apply_delay.is_none();
    let stalls_ms = state.remedies.stall_ms(standby, &upstream.name, lacks_wal, now)?;
    // In a synchronous cluster commits may be waiting for this standby.
    let limit_ms = stall_limit_ms(&cycle.settings, &cycle.view).unwrap_or(STALL_MS);
    let is_archive_hung = cycle.pg.archive_wait_ms >= limit_ms.min(STALL_MS);
    let has_reconnected = state.remedies.reconnected_at == Some(standby.lsn());
    // WAL that does not replay may be of another history. It has overwritten the segment, and a restart would replay it.
    let has_rejected_wal =
        !standby.streaming && !has_reconnected && standby.received > standby.replayed;
    if (stalls_ms < STALL_MS || has_rejected_wal) && !is_archive_hung {
        // Under load a sound standby is often behind the leader's record.
        if !standby.streaming || stalls_ms > 0 {
            cycle.wake_at(now.plus(POLL_MS));
        }
        return None;
    }
    let why = format!("no WAL and no replay for {stalls_ms} ms");
    if standby.streaming && !has_reconnected {
        state.remedies.reconnected_at = Some(standby.lsn());
        cycle.add_warning(Rule::NotStreaming, why);
        let line = Decision::line(format!("connecting to {} again", upstream.name));
        return Some(follower::stop_streaming(cycle, (Rule::NotStreaming, "no WAL"), line).await);
    }
    state.remedies.on_restart_for(&upstream.name);
    cycle.add_reason(Rule::NotStreaming, why);
    if !is_archive_hung {
        return Some(kill_standby(cycle));
    }
    cycle.add_warning(Rule::HungArchive, "the replay waits for restore_command in vain");
    cycle.ports.postgres.skip_archive();
    let task = Task::Follow { upstream: Some(upstream.clone()), restart: true };
    Some(Decision::task(format!("restarting to stream from {}", upstream.name), task))
}

/// Ends a standby by signals that need no help from it. What follows is the same as after a crash.
pub fn kill_standby(cycle: &mut Cycle<'_>) -> Decision {
    let immediate_at = Some(cycle.now().plus(KILL_AFTER_MS));
    // The signals are sent whether or not the stream is read. The end of the server starts a cycle.
    drop(cycle.ports.postgres.stop(StopRequest {
        prepared: true,
        immediate_at,
        ..immediate_stop()
    }));
    cycle.add_warning(Rule::Hung, "this standby makes no progress");
    Decision::line("stopping PostgreSQL, which hangs, to start it again")
}

/// True for a standby that has answered no session for too long. An election may need its vote, and does not wait for a ttl.
pub fn is_hung(cycle: &Cycle<'_>) -> bool {
    let in_election =
        stall_limit_ms(&cycle.settings, &cycle.view).filter(|_| cycle.view.is_unlocked());
    cycle.pg.hang.silent_ms >= in_election.unwrap_or(cycle.settings.timing.ttl_ms())
        && cycle.pg.state != State::Stopping
        && !cycle.pg.may_become_primary()
}

/// True if a copy may replace data that are an earlier state of the leader's.
pub fn may_copy_unasked(cycle: &Cycle<'_>) -> bool {
    cycle.settings.reinitialize_without_wal && find_loss(cycle).is_none()
}

/// Returns the reason for a copy that discards no more than the configuration gives up, if it is known that it does not.
fn harmless_copy(cycle: &Cycle<'_>) -> Option<ReinitReason> {
    match cycle.loop_state.rewind {
        RewindState::NotNeeded => may_copy_unasked(cycle).then_some(ReinitReason::WalIsGone),
        // The rewind would have discarded the same commits, and their WAL is kept in the same way.
        RewindState::Needed | RewindState::Failed => (cycle.pg.can_rewind
            && cycle.settings.may_copy_for_rewind
            && !cycle.pg.storage.has_apply_delay)
            .then_some(ReinitReason::RewindFailed),
        RewindState::Unchecked
        | RewindState::Check
        | RewindState::OtherHistory
        | RewindState::Succeeded => None,
    }
}

/// Replaces a wait, a start or a rewind by a new copy, if they have long been in vain while the leader has answered. Does so
/// at once if the leader has removed the next WAL that this member needs.
pub fn copy_if_stuck(cycle: &mut Cycle<'_>, decision: Decision) -> Decision {
    let Lock::Other { holder } = &cycle.lock else { return decision };
    let leads = |it: &Member| {
        is_running(it) && matches!(it.data.role, Some(Role::Primary | Role::StandbyLeader))
    };
    // In a cascade the fault may be that of the member in between.
    let source = choose_upstream(cycle, holder).filter(|it| {
        it.name == *holder && !cycle.settings.pause && cycle.view.leader_member().is_some_and(leads)
    });
    let (now, state) = (cycle.now(), &mut *cycle.loop_state);
    // In a standby cluster it is the remote primary that has answered.
    let is_stuck =
        source.is_some() && state.progress.lacks_wal() && cycle.settings.standby_cluster.is_none();
    let stuck_ms = state.remedies.stuck_ms(holder, state.progress.furthest_replay(), is_stuck, now);
    let has_no_other_wal = match &cycle.pg.server {
        ServerStatus::Standby(it) => {
            (it.received.is_some() || it.on_disk.is_some()) && !it.streaming && !it.from_archive
        }
        server => *server == ServerStatus::Starting,
    };
    let is_wal_gone = state.follower.wal_is_gone && has_no_other_wal && !cycle.pg.tries_delta_copy;
    // If a new copy does not stream either, the cause is not in the data.
    let is_due = is_wal_gone || stuck_ms >= COPY_AFTER_MS && !state.remedies.has_new_copy;
    let is_futile = matches!(
        decision.action,
        Action::Wait | Action::Start(Task::Follow { restart: false, .. } | Task::Rewind { .. })
    );
    let may_begin = is_due && is_futile && now >= state.remedies.copies.next_allowed_at(0);
    let (Some(source), Some(why)) = (source.filter(|_| may_begin), harmless_copy(cycle)) else {
        return decision;
    };
    cycle.loop_state.remedies.copies.record_attempt(now);
    let cause = if is_wal_gone { "the WAL that I need is gone" } else { "nothing else has helped" };
    cycle
        .add_warning(Rule::NotStreaming, format!("copying the data from {}: {cause}", source.name));
    let task = Task::Reinitialize { follow: source.clone(), source, why };
    Decision::task(format!("reinitializing because {cause}"), task)
}

/// Ends a rewind or a copy whose source neither leads nor streams. Its program would wait for a dead or paused machine.
pub fn end_without_source(cycle: &mut Cycle<'_>, task: RunningTask) {
    let (Some(source), Lock::Other { holder }) = (&cycle.loop_state.remedies.source, &cycle.lock)
    else {
        return;
    };
    let streams = cycle.view.member(source).is_some_and(|it| it.data.is_streaming());
    let is_useless = match task.kind {
        // No other member could finish it. Before pg_rewind and after it, the task has its own time limits.
        TaskKind::Rewind if cycle.pg.unfinished_rewind.is_some() => true,
        // A copy that goes on may be one from a backup, and its start replays the WAL that it has.
        _ => {
            !streams
                && cycle.pg.state == State::CreatingReplica
                && cycle.loop_state.progress.standstill_ms(task.since, cycle.now()) >= STALL_MS
        }
    };
    if is_useless && source != holder && !task.is_cancelled {
        let why = format!("{source} leads no more; {} ends", task.name);
        cycle.add_reason(Rule::TaskCancelled, why);
        leader::cancel_task(cycle, task);
    }
}
