//! Rewind: checks whether the data here can follow the leader, and decides what to do if they diverged.
//!
//! A standby logs in to the next leader as soon as that member has the lock. It streams only after the promotion,
//! because only the history of a primary shows whether it may.

use crate::context::{Cycle, OBSERVATION_LIMIT_MS};
use crate::cycle::follower;
use crate::decision::{Decision, ReleaseCause};
use crate::freshness;
use crate::loop_state::rewind::RewindState;
use crate::rules::divergence::{Divergence, compare_histories};
use crate::rules::lineage::{self, SourceLineage};
use crate::rules::timeline_origin;
use crate::switchover::on_leader;
use crate::upstream::is_promotion_pending;
use hathi_dcs::{Deadline, Role};
use hathi_model::fast_failover::longest_round_trip_ms;
use hathi_model::observation::{DivergedData, ServerStatus, WalEnd};
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd, Upstream};

/// Asks the first source whether this member can follow it, and returns what to do if it cannot. The sources are the
/// leader, or in a standby cluster the remote primary and, while that is away, the standby leader. `None`: this member
/// can follow, or no source can tell yet.
pub async fn rewind_if_needed(
    cycle: &mut Cycle<'_>,
    sources: &[Upstream],
    running: bool,
) -> Option<Decision> {
    if is_mutated(Mutation::SkipRewind) {
        return None;
    }
    let source = sources.first()?.clone();
    let is_backing_off = cycle.now() < cycle.loop_state.rewind_attempts.rounds.next_allowed_at(0);
    if cycle.loop_state.rewind == RewindState::Failed && !is_backing_off {
        // The failure may have passed, so another round follows after a pause.
        cycle.loop_state.rewind = RewindState::Check;
    }
    // A server that is down starts meanwhile, and the leader of a standby cluster is not promoted.
    let awaits_promotion = running && cycle.settings.standby_cluster.is_none();
    if cycle.loop_state.rewind == RewindState::Check
        && !check_divergence(cycle, &source, awaits_promotion).await
    {
        for other in sources.iter().skip(1) {
            check_divergence(cycle, other, false).await;
        }
    }
    if let Some(why) = preservation_reason(cycle) {
        return Some(preserve_data(cycle, why, running).await);
    }
    match cycle.loop_state.rewind {
        RewindState::Needed
            if cycle.pg.is_unused_copy && !source.remote && !cycle.settings.pause =>
        {
            return Some(replace_unused_copy(cycle, source));
        }
        RewindState::Needed if is_backing_off => return None,
        RewindState::Needed => {}
        RewindState::Failed => return on_rewind_failed(cycle, source),
        RewindState::OtherHistory => return Some(on_other_history(cycle, source, running).await),
        RewindState::Unchecked
        | RewindState::Check
        | RewindState::NotNeeded
        | RewindState::Succeeded => return None,
    }
    if cycle.pg.can_rewind {
        let primary_history =
            fetch_source_history(cycle, &source, false).await.filter(|it| !it.in_recovery);
        // No server is stopped, and no attempt is used up, for a rewind that cannot begin.
        if let Some(why) = primary_history.as_ref().and_then(|it| it.rewind_login_error.as_ref()) {
            let name = &source.name;
            let why = format!("the user for pg_rewind cannot log in to {name}: {why}");
            cycle.add_failure(Rule::NoRewindLogin, why);
            let line = format!("waiting for a login to {name} before rewind");
            return Some(Decision::line(line).again_at(cycle.now().plus(LOGIN_POLL_MS)));
        }
        let checkpointing = match &primary_history {
            None => true,
            // A remote primary has no member record; its control file shows whether the checkpoint is done.
            Some(history) if source.remote => {
                history.checkpoint_timeline.is_some_and(|timeline| timeline < history.timeline)
            }
            // A member record from before the promotion proves nothing about the checkpoint after it.
            // (INV-30)
            Some(history) => cycle.view.member(&source.name).is_none_or(|member| {
                member.data.checkpoint_after_promote == Some(false)
                    || member.data.role != Some(Role::Primary)
                    || member.data.timeline != Some(history.timeline)
            }),
        };
        let name = source.name.clone();
        if checkpointing {
            let why = format!("{name} has not finished its checkpoint");
            cycle.add_reason(Rule::AwaitsCheckpoint, why);
            let line = format!("Waiting for checkpoint on {name} before rewind");
            return Some(Decision::line(line).again_at(cycle.now().plus(500)));
        }
        cycle.add_reason(Rule::Rewind, format!("rewinding to {name}"));
        let delta_copy = cycle.pg.tries_delta_copy && !source.remote && !cycle.settings.pause;
        let task = Task::Rewind { source, stop_first: running, delta_copy };
        return Some(Decision::task(format!("running pg_rewind from {name}"), task));
    }
    // A new copy from another site is the operator's decision.
    if cycle.settings.standby_cluster.is_none()
        && cycle.settings.remove_data_directory_on_diverged_timelines
    {
        cycle.add_reason(Rule::DivergedDataRemoved, "diverged, and pg_rewind is not possible here");
        let task =
            Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
        return Some(Decision::task("reinitializing due to diverged timelines", task));
    }
    cycle.add_failure(Rule::NoRewind, "diverged, and neither rewind nor removal is allowed".into());
    None
}

/// Time until a login that a rewind needs is tried again.
const LOGIN_POLL_MS: u64 = 3_000;

/// The reason why the data here must stay as they are, if there is one.
fn preservation_reason(cycle: &Cycle<'_>) -> Option<String> {
    let diverged = cycle.loop_state.gate.diverged.as_ref();
    diverged.filter(|data| data.is_kept).map(|data| data.why.clone())
}

/// Leaves data alone that may be the only copy of confirmed commits, whatever the configuration allows. A stream would
/// overwrite their WAL.
async fn preserve_data(cycle: &mut Cycle<'_>, why: String, running: bool) -> Decision {
    cycle.add_reason(Rule::DataKept, why);
    // The next leader may have that WAL.
    cycle.loop_state.rewind = RewindState::Check;
    let line = "not following: I have commits that the leader has lost".to_owned();
    if running {
        return follower::stop_streaming(
            cycle,
            (Rule::DataKept, "my data are kept"),
            Decision::line(line),
        )
        .await;
    }
    Decision::line(line)
}

/// Copies again if a delta copy is ahead of the leader that followed its source. It has no WAL for pg_rewind.
fn replace_unused_copy(cycle: &mut Cycle<'_>, source: Upstream) -> Decision {
    cycle.add_reason(Rule::UnusedCopy, "the delta copy is of a leader whose last WAL is lost");
    let task = Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
    Decision::task("reinitializing due to diverged timelines", task)
}

/// Prevents streaming between two timelines that only share their number: it would mix two histories without an error.
/// A stream that runs already is ended.
async fn on_other_history(cycle: &mut Cycle<'_>, source: Upstream, running: bool) -> Decision {
    cycle.add_reason(
        Rule::TimelineHistory,
        format!("pg_rewind cannot find where my WAL diverged from that of {}", source.name),
    );
    // It may be possible to follow another leader.
    cycle.loop_state.rewind = RewindState::Check;
    if source.remote || !cycle.settings.remove_data_directory_on_diverged_timelines {
        // No other step answers a request while the leader's PostgreSQL is down. An unanswered request would be carried
        // out much later, when no operator expects it any more. (INV-24)
        if !running
            && cycle.holds_lock()
            && let Some(decision) = on_leader::handle_request(cycle).await
        {
            return decision;
        }
        if let Some(decision) = hand_over_lock(cycle).await {
            return decision;
        }
        let line = "not following: my timeline diverged from the leader's; reinitialize me";
        if running {
            return follower::stop_streaming(
                cycle,
                (Rule::TimelineHistory, "another history"),
                Decision::line(line),
            )
            .await;
        }
        return Decision::line(line);
    }
    let task = Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
    Decision::task("reinitializing due to diverged timelines", task)
}

/// Releases the leader lock of a standby cluster if another member can lead. This member cannot follow the remote
/// primary, and must not be copied again without an operator's decision.
async fn hand_over_lock(cycle: &mut Cycle<'_>) -> Option<Decision> {
    // The lock is handed over only once: if all members have this WAL, it would circulate indefinitely.
    let may_hand_over = cycle.holds_lock() && !cycle.loop_state.leader.has_handed_over_lock;
    if !may_hand_over || !on_leader::can_any_member_take_over(cycle).await {
        return None;
    }
    let why = "I cannot follow the remote member, but another member can";
    cycle.add_reason(Rule::TimelineHistory, why);
    let line = "released leader key: my timeline diverged from the remote member's";
    Some(Decision::release(line, ReleaseCause::Diverged))
}

fn on_rewind_failed(cycle: &mut Cycle<'_>, source: Upstream) -> Option<Decision> {
    let remove = cycle.settings.remove_data_directory_on_rewind_failure
        || cycle.settings.remove_data_directory_on_diverged_timelines;
    // The first round may have met a failure of some seconds.
    if !remove || cycle.loop_state.rewind_attempts.rounds.attempts() < 2 {
        return None;
    }
    cycle.add_reason(Rule::NoRewind, "pg_rewind failed, and the configuration says to start over");
    // The owner of the lock keeps what it has. (INV-20)
    if cycle.holds_lock() {
        cycle.loop_state.rewind = RewindState::Unchecked;
        return None;
    }
    let task =
        Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::RewindFailed };
    Some(Decision::task("reinitializing after a failed pg_rewind", task))
}

/// Compares the local data directory with the history of one source, and notes the result in the loop state. False:
/// this source cannot tell, another one may.
async fn check_divergence(
    cycle: &mut Cycle<'_>,
    source: &Upstream,
    awaits_promotion: bool,
) -> bool {
    let by = cycle.deadline(3_000);
    let Some(mut local) = cycle.ports.postgres.local_end(by).await else {
        cycle.add_reason(Rule::UnknownWalEnd, "the end of this data directory is not known now");
        return true;
    };
    let Some(mut history) = fetch_source_history(cycle, source, awaits_promotion).await else {
        return false;
    };
    if history.rewind_login_error.is_some() && is_mutated(Mutation::FollowingNeedsRewindLogin) {
        return false;
    }
    // In a standby cluster every source may be in recovery, also the server behind the remote primary's address. Such a
    // source can confirm that this member can follow it. Only a primary can tell that it cannot.
    let standby_cluster = cycle.settings.standby_cluster.is_some();
    if history.in_recovery && !standby_cluster {
        cycle.add_reason(Rule::SourceNotReady, format!("{} is still in recovery", source.name));
        return false;
    }
    // The replay may have passed the switch of the timelines during the wait.
    if awaits_promotion && local.timeline < history.timeline && !is_replay_at_rest(&cycle.pg.server)
    {
        let later = cycle.ports.postgres.local_end(cycle.deadline(3_000)).await;
        local = later.filter(|later| later.timeline == local.timeline).unwrap_or(local);
    }
    // The control file is behind the WAL. That of rewound data names a position that the source may not have flushed
    // yet.
    let on_one_timeline = |end: &WalEnd| [local.timeline, end.timeline] == [history.timeline; 2];
    match cycle.pg.wal_end().filter(|end| !standby_cluster && on_one_timeline(end)) {
        Some(end) => local.lsn = local.lsn.max(end.lsn),
        None => history.position = None,
    }
    let has_foreign_origin = has_two_origins(cycle, &local, source, &history);
    let own_ends = read_history(cycle, &local).await;
    let has_forked =
        has_foreign_origin || has_other_switch_points(&local, own_ends.as_deref(), &history);
    let shares_numbers = "we share the numbers of our timelines, not their history";
    let (divergence, rule) =
        if has_foreign_origin || has_forked && local.timeline == history.timeline {
            (Divergence::OtherHistory(shares_numbers), Rule::TimelineHistory)
        } else if has_forked {
            (Divergence::Diverged(shares_numbers), Rule::TimelineHistory)
        } else {
            compare_histories(&local, &history)
        };
    let own_ends = own_ends.unwrap_or_default();
    if !standby_cluster && !judge_leader(cycle, divergence, (&local, &own_ends), source, &history) {
        return true;
    }
    match divergence {
        Divergence::None => {
            cycle.add_reason(rule, format!("no rewind needed, according to {}", source.name));
            cycle.loop_state.follower.wal_is_gone = is_wal_gone(cycle, &local, &history).await;
            cycle.loop_state.rewind = RewindState::NotNeeded;
            cycle.loop_state.leader.has_handed_over_lock = false;
            timeline_origin::expect_timeline(
                &mut cycle.loop_state.origin,
                &local,
                source,
                &history,
            );
            true
        }
        Divergence::Diverged(why) | Divergence::OtherHistory(why) if history.in_recovery => {
            let why = format!("{} is in recovery, and {why}", source.name);
            cycle.add_reason(Rule::SourceNotReady, why);
            false
        }
        Divergence::Diverged(why) => {
            cycle.add_reason(rule, why);
            cycle.loop_state.rewind = RewindState::Needed;
            true
        }
        Divergence::OtherHistory(why) => {
            cycle.add_failure(rule, why.into());
            cycle.loop_state.rewind = RewindState::OtherHistory;
            true
        }
        Divergence::Ahead => true,
    }
}

/// True if the source has removed WAL that this member has not received. A copy may follow from that, so an unknown
/// position counts as false, and the next check asks again.
async fn is_wal_gone(cycle: &Cycle<'_>, local: &LocalEnd, history: &SourceHistory) -> bool {
    let Some(oldest) = history.oldest.filter(|oldest| local.lsn < *oldest) else { return false };
    // A standby that lags in its replay has the WAL that it received.
    match &cycle.pg.server {
        ServerStatus::Standby(standby) if standby.lsn() >= oldest => false,
        // The source may remove WAL as soon as it is received, so only a position from after its answer proves a gap.
        ServerStatus::Standby(_) => {
            let later = cycle.ports.postgres.observe(cycle.deadline(OBSERVATION_LIMIT_MS)).await;
            matches!(later.server, ServerStatus::Standby(standby) if standby.lsn() < oldest)
        }
        // A start that is stuck has replayed all that it has.
        ServerStatus::Starting => cycle.pg.is_start_stuck(),
        // A stopped standby may have much more WAL than its control file shows, and is judged after its start.
        ServerStatus::Primary { .. } | ServerStatus::Down | ServerStatus::Unresponsive(_) => false,
    }
}

/// True for a standby that has replayed all of its WAL, and gets no more.
fn is_replay_at_rest(server: &ServerStatus) -> bool {
    matches!(server, ServerStatus::Standby(it) if !it.streaming && !it.from_archive && it.replayed >= Some(it.lsn()))
}

/// Notes what the comparison with the leader means for the data here: they may follow it, or may have to be kept.
/// `local`: their end and their history. False: `/history` does not show yet whether the leader's timeline is the
/// cluster's.
fn judge_leader(
    cycle: &mut Cycle<'_>,
    divergence: Divergence,
    (local, own_ends): (&LocalEnd, &[TimelineEnd]),
    source: &Upstream,
    history: &SourceHistory,
) -> bool {
    let is_later = local.timeline > history.timeline || own_ends.len() > history.ends.len();
    cycle.loop_state.gate.record_divergence(divergence, local, source, history, is_later);
    super::outdated_dcs::keep_diverged_data(cycle, divergence, &source.name);
    match divergence {
        Divergence::None => {
            if let Some(note) = &mut cycle.loop_state.records.note {
                // The local timeline is noted: a promoted copy of a delayed standby could take the leader's number.
                note.led_timeline = Some(local.timeline);
            }
        }
        Divergence::Diverged(_) | Divergence::OtherHistory(_) => {
            let leader = source.name.clone();
            match lineage::judge_source(
                &cycle.view.history,
                own_ends,
                history.timeline,
                &history.ends,
            ) {
                SourceLineage::Known => {}
                SourceLineage::Unrecorded => {
                    let why = format!("{leader} has not written /history yet");
                    cycle.add_failure(Rule::AwaitsHistory, why);
                    cycle.wake_at(cycle.now().plus(500));
                    return false;
                }
                SourceLineage::Foreign(end) => {
                    let why = format!(
                        "the history of the leader {leader} leaves timeline {} at {}, where no leader is known to have been promoted",
                        end.timeline, end.switch_lsn
                    );
                    cycle.loop_state.gate.keep(DivergedData { leader, why, is_kept: true });
                }
            }
        }
        Divergence::Ahead => {}
    }
    true
}

/// True if a source with the number of this server's timeline has the same history, too. False also if it does not
/// answer.
pub async fn shares_timeline(cycle: &mut Cycle<'_>, source: &Upstream) -> bool {
    if cycle.pg.wal_end().is_some_and(|end| end.timeline.0 == 1) {
        return true;
    }
    let Some(local) = cycle.ports.postgres.local_end(cycle.deadline(3_000)).await else {
        return false;
    };
    let Some(history) = fetch_source_history(cycle, source, false).await else { return false };
    let is_twin =
        has_other_switch_points(&local, read_history(cycle, &local).await.as_deref(), &history);
    if is_twin {
        let why = format!("the timeline of {} has another history", source.name);
        cycle.add_failure(Rule::TimelineHistory, why);
    }
    !is_twin
}

/// Reads the history file of the local timeline. `None`: it cannot be read.
async fn read_history(cycle: &Cycle<'_>, local: &LocalEnd) -> Option<Vec<TimelineEnd>> {
    cycle.ports.postgres.local_history(local.timeline, cycle.deadline(1_000)).await
}

/// True if the earlier timelines ended at other positions in the source's history. Then two members
/// were promoted from the same timeline without knowing of each other.
fn has_other_switch_points(
    local: &LocalEnd,
    own_ends: Option<&[TimelineEnd]>,
    source: &SourceHistory,
) -> bool {
    match own_ends {
        Some(mine) if local.timeline <= source.timeline => {
            let points = |ends: &[TimelineEnd]| -> Vec<_> {
                let before = ends.iter().filter(|end| end.timeline < local.timeline);
                before.map(|end| (end.timeline, end.switch_lsn)).collect()
            };
            points(mine) != points(&source.ends)
        }
        // Timeline 1 has no history, and what cannot be read proves nothing.
        Some(_) | None => false,
    }
}

/// True if this stopped primary has lost WAL, and the leader has all that is left. It then recovers as a standby, and
/// streams the rest. `None`: the leader cannot tell yet.
pub async fn is_earlier_state_of_leader(cycle: &mut Cycle<'_>) -> Option<bool> {
    let lost = cycle.loop_state.gate.lost_wal.as_ref().map(|loss| loss.end);
    let leader = cycle.view.leader_name().filter(|leader| *leader != cycle.my_name());
    let (Some(end), Some(leader)) = (lost, leader) else { return Some(false) };
    let source = cycle.upstream(leader)?;
    let history = fetch_source_history(cycle, &source, false).await.filter(|it| !it.in_recovery)?;
    let local = LocalEnd {
        timeline: end.timeline,
        lsn: end.max_sent_lsn,
        was_primary: false,
        checkpoint_end: None,
    };
    let is_shared = compare_histories(&local, &history).0 == Divergence::None
        && !has_two_origins(cycle, &local, &source, &history)
        && !has_other_switch_points(&local, read_history(cycle, &local).await.as_deref(), &history);
    Some(is_shared)
}

/// Longest time in milliseconds for which one cycle waits for the promotion of the leader. It sees no event meanwhile.
const PROMOTION_WAIT_MS: u64 = 1_000;

/// Time limit in milliseconds for that wait and the answer, without the round trips of a login, if the source may be dead.
const DOUBTED_LIMIT_MS: u64 = PROMOTION_WAIT_MS + 400;

/// Asks a source for its timeline and history. `None`: it does not answer.
async fn fetch_source_history(
    cycle: &mut Cycle<'_>,
    source: &Upstream,
    awaits_promotion: bool,
) -> Option<SourceHistory> {
    let (ports, now) = (cycle.ports, cycle.now());
    // The winner of an election may die, and the next election must not wait for this answer.
    let is_doubted = awaits_promotion && is_promotion_pending(cycle)
        || cycle.loop_state.detach.silent_primary.as_ref() == Some(&source.name);
    let short_ms = DOUBTED_LIMIT_MS + 8 * longest_round_trip_ms(&cycle.view, None);
    let by = Deadline(now.plus(if is_doubted { short_ms.min(3_000) } else { 3_000 }));
    let answer = if awaits_promotion {
        // The first commit there waits for a standby, and the DCS would tell of the promotion much later.
        let wait_ms = PROMOTION_WAIT_MS.min(freshness::max_age_ms(cycle.settings.timing));
        ports.postgres.history_after_promotion(source, Deadline(now.plus(wait_ms)), by).await
    } else {
        ports.postgres.source_history(source, by).await
    };
    match answer {
        Ok(history) => Some(history),
        Err(error) => {
            let why = format!("{} does not answer: {error}", source.name);
            cycle.add_failure(Rule::SourceNotReady, why);
            cycle.loop_state.remedies.restart_waits();
            None
        }
    }
}

/// True if the timeline that this server received from one primary was also begun by another.
fn has_two_origins(
    cycle: &mut Cycle<'_>,
    local: &LocalEnd,
    source: &Upstream,
    history: &SourceHistory,
) -> bool {
    let (origin, me) = (&cycle.loop_state.origin, cycle.my_name());
    let found = timeline_origin::find_two_origins(origin, &cycle.view, me, local, source, history);
    let Some((originator, other)) = found else { return false };
    let why = format!("{other} began the timeline that I got from {originator}");
    cycle.add_reason(Rule::TimelineHistory, why);
    true
}
