//! Another member is the leader, and this one follows it.

use crate::context::Cycle;
use crate::cycle::rewind::rewind_if_needed;
use crate::cycle::{remedies, standby_cluster};
use crate::decision::{Decision, DemotionCause};
use crate::loop_state::LoopState;
use crate::loop_state::follower::FOLLOW_CHECK_MS;
use crate::loop_state::rewind::RewindState;
use crate::rules::target_timeline;
use crate::upstream::choose_upstream;
use hathi_dcs::{MemberName, Role};
use hathi_model::advice::describe_delay;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{FollowChange, Upstream};

/// Time until the next cycle while a standby does not stream yet.
const STREAMING_POLL_MS: u64 = 500;
/// The same for the remote primary of a standby cluster.
const REMOTE_POLL_MS: u64 = 2_000;

/// The upstream this member should follow now, and its role.
pub struct FollowPlan {
    /// `None`: no upstream, because none is wanted or none is known.
    pub upstream: Option<Upstream>,
    /// The servers that can tell whether the upstream has all WAL of this member. A rewind uses the
    /// first.
    pub sources: Vec<Upstream>,
    pub role: Role,
    /// `None`: the remote primary of a standby cluster.
    pub leader: Option<MemberName>,
    /// The status line when nothing is to be done.
    pub line: String,
}

/// Runs one cycle as a follower of this leader; demotes PostgreSQL if it is a primary.
pub async fn follow(cycle: &mut Cycle<'_>, leader: &MemberName) -> Decision {
    if cycle.pg.may_become_primary() && !is_mutated(Mutation::KeepAfterLoss) {
        // That is immediate in a standby cluster too: a fast stop could last until that cluster is promoted.
        let why = format!("a primary without the lock; {leader} holds it");
        cycle.add_reason(Rule::PrimaryWithoutLock, why);
        let line = format!("demoting self because {leader} holds the leader lock");
        return Decision::demote(line, DemotionCause::NoLock);
    }
    if cycle.settings.standby_cluster.is_some() && cycle.upstream(leader).is_none() {
        let why = format!("{leader} has not published the address of its PostgreSQL");
        cycle.add_reason(Rule::NoLeaderAddress, why);
        return Decision::line("continue following the old known standby leader");
    }
    let plan = FollowPlan {
        upstream: choose_upstream(cycle, leader),
        sources: standby_cluster::rewind_sources(cycle, Some(leader)),
        role: Role::Replica,
        leader: Some(leader.clone()),
        line: no_action_line(cycle, leader),
    };
    apply_follow_plan(cycle, plan).await
}

/// Time until a PostgreSQL that does not answer is observed again.
const UNRESPONSIVE_POLL_MS: u64 = 1_000;

/// Carries out the plan: checks that this member can follow the upstream, then changes what
/// PostgreSQL streams from.
pub async fn apply_follow_plan(cycle: &mut Cycle<'_>, plan: FollowPlan) -> Decision {
    if let ServerStatus::Unresponsive(why) = &cycle.pg.server {
        // The role of PostgreSQL is unknown; an operator may have promoted it in a pause. So it is observed again long
        // before the next cycle would be due.
        let why = format!("PostgreSQL does not answer: {why}");
        cycle.add_reason(Rule::Unresponsive, why);
        let again = cycle.now().plus(UNRESPONSIVE_POLL_MS);
        let line = format!("postgres communication error; I am ({})", cycle.my_name());
        return Decision::line(line).again_at(again);
    }
    cycle.loop_state.follower.has_other_upstream = plan.upstream.is_some();
    let is_other_role = cycle.pg.role != plan.role;
    // Only a new standby leader has something to report although its upstream stays.
    let is_idle = !(is_other_role && plan.role == Role::StandbyLeader);
    if is_other_role && !cycle.pg.is_primary {
        cycle.ports.postgres.set_role(plan.role);
        cycle.pg.role = plan.role;
    }
    if let Some(leader) = &plan.leader {
        let timeline = cycle.view.member(leader).and_then(|member| member.data.timeline);
        let (now, LoopState { follower, rewind, has_joined, .. }) =
            (cycle.now(), &mut *cycle.loop_state);
        follower.request_divergence_check(rewind, &cycle.pg, timeline, *has_joined, now);
    }
    standby_cluster::request_rewind_after_remote_promotion(cycle).await;
    let began = cycle.now();
    let was_check_due = cycle.loop_state.rewind == RewindState::Check;
    if let Some(decision) = rewind_if_needed(cycle, &plan.sources, true).await {
        return decision;
    }
    if cycle.loop_state.rewind == RewindState::NotNeeded
        && target_timeline::blocks_streaming(cycle.loop_state.target_timeline.wanted, &cycle.pg)
    {
        let why = "my recovery target is another timeline than the leader's";
        cycle.add_reason(Rule::WrongTargetTimeline, why);
        let task = Task::Follow { upstream: plan.upstream, restart: true };
        return Decision::task("restarting to follow the timeline of the leader", task);
    }
    let Some(upstream) = plan.upstream else {
        return if cycle.settings.nostream {
            stop_streaming(
                cycle,
                (Rule::Upstream, "nostream"),
                Decision::line(plan.line).idle(is_idle),
            )
            .await
        } else {
            Decision::line(plan.line).idle(is_idle)
        };
    };
    let by = cycle.deadline(2_000);
    match cycle.ports.postgres.follow_change(Some(&upstream), by).await {
        FollowChange::Nothing => {
            cycle.loop_state.follower.has_other_upstream = false;
            let delay = cycle.pg.awaited_delay().map(describe_delay);
            if let Some(delay) = &delay {
                cycle.add_reason(Rule::ApplyDelay, format!("{} {delay}", cycle.my_name()));
            }
            if let Some(decision) =
                remedies::reconnect_or_restart(cycle, &upstream, plan.leader.as_ref()).await
            {
                return decision;
            }
            let line = Decision::line(plan.line).idle(is_idle);
            match &cycle.pg.server {
                ServerStatus::Standby(standby) if !standby.streaming && !standby.from_archive => {
                    recheck_stalled_streaming(cycle);
                    if let Some(decision) =
                        handle_missing_wal(cycle, &upstream, plan.leader.as_ref()).await
                    {
                        return decision;
                    }
                    if delay.is_some() {
                        return line;
                    }
                    line.again_at(cycle.now().plus(streaming_poll_ms(&upstream)))
                }
                ServerStatus::Standby(standby) if !standby.streaming => {
                    try_delta_copy(cycle, plan.leader.as_ref()).await.unwrap_or(line)
                }
                ServerStatus::Starting => {
                    let wait_decision = Decision::line("starting as a secondary, without progress");
                    handle_missing_wal(cycle, &upstream, plan.leader.as_ref())
                        .await
                        .unwrap_or(wait_decision)
                }
                ServerStatus::Standby(_)
                | ServerStatus::Primary { .. }
                | ServerStatus::Down
                | ServerStatus::Unresponsive(_) => line,
            }
        }
        FollowChange::Reload => {
            cycle.add_reason(Rule::Upstream, format!("following {}", upstream.name));
            // First make sure that the leader has all WAL of this member: a different timeline with the same number
            // would be streamed without an error. One check in a cycle is enough.
            if !was_check_due {
                cycle.loop_state.rewind.request_check();
                if let Some(decision) = rewind_if_needed(cycle, &plan.sources, true).await {
                    return decision;
                }
            }
            if cycle.loop_state.rewind == RewindState::Check && !plan.sources.is_empty() {
                let line = match &plan.leader {
                    Some(leader) => format!("following {leader} as soon as it is a primary"),
                    None => "following the remote member as soon as it answers".to_owned(),
                };
                // After a wait for the promotion, the next one follows without a gap.
                return Decision::line(line).again_at(began.plus(500).max(cycle.now()));
            }
            let by = cycle.deadline(2_000);
            let upstream_name =
                plan.leader.as_ref().map_or("the remote member", MemberName::as_str);
            match cycle.ports.postgres.follow_by_reload(Some(&upstream), by).await {
                Ok(()) => {
                    let line = Decision::line(match plan.role {
                        Role::StandbyLeader => plan.line,
                        Role::Replica
                        | Role::Primary
                        | Role::Promoted
                        | Role::Demoted
                        | Role::Uninitialized => {
                            format!("following a different leader ({upstream_name})")
                        }
                    });
                    let line = line.idle(is_idle && plan.role == Role::StandbyLeader);
                    schedule_after_reload(cycle, line, Some(&upstream))
                }
                Err(error) => Decision::line(format!("could not follow {upstream_name}: {error}")),
            }
        }
        FollowChange::Restart => {
            let why = format!("following {} needs a restart", upstream.name);
            cycle.add_reason(Rule::Upstream, why);
            cycle.loop_state.rewind.request_check();
            let task = Task::Follow { upstream: Some(upstream), restart: true };
            Decision::task("changing primary_conninfo and restarting", task)
        }
    }
}

/// Time until the next cycle while this standby does not stream. Other members wait until it does,
/// and no event reports that. The remote primary of another site may be away for long.
fn streaming_poll_ms(upstream: &Upstream) -> u64 {
    if upstream.remote { REMOTE_POLL_MS } else { STREAMING_POLL_MS }
}

/// Runs the next cycle early, to publish the effect of the reload. A reload that had no effect is
/// not repeated within `loop_wait`: another tool may override the setting.
fn schedule_after_reload(
    cycle: &mut Cycle<'_>,
    line: Decision,
    upstream: Option<&Upstream>,
) -> Decision {
    let now = cycle.now();
    let loop_wait = cycle.settings.timing.loop_wait_ms();
    let name = upstream.map(|upstream| &upstream.name);
    cycle.loop_state.remedies.restart_waits();
    if cycle.loop_state.follower.record_reload(name, now, loop_wait) {
        return line;
    }
    line.again_at(now.plus(upstream.map_or(STREAMING_POLL_MS, streaming_poll_ms)))
}

/// Ends the stream and follows no upstream. Either `nostream` was set while this standby streamed, and an archive feeds
/// it, or the stream is not the continuation of its own WAL.
pub async fn stop_streaming(
    cycle: &mut Cycle<'_>,
    (rule, why): (Rule, &'static str),
    line: Decision,
) -> Decision {
    let by = cycle.deadline(2_000);
    match cycle.ports.postgres.follow_change(None, by).await {
        FollowChange::Nothing => line,
        FollowChange::Reload => {
            cycle.add_reason(rule, format!("{why}: following no upstream"));
            match cycle.ports.postgres.follow_by_reload(None, by).await {
                Ok(()) => schedule_after_reload(cycle, line, None),
                Err(error) => Decision::line(format!("could not stop streaming: {error}")),
            }
        }
        FollowChange::Restart => {
            cycle.add_reason(rule, format!("{why}: following no upstream needs a restart"));
            let task = Task::Follow { upstream: None, restart: true };
            Decision::task("changing primary_conninfo and restarting", task)
        }
    }
}

/// Handles a standby whose next WAL the upstream has removed; it would ask for that WAL for ever. An archive may still
/// have it. Otherwise only a new copy helps, which is the last of the remedies.
async fn handle_missing_wal(
    cycle: &mut Cycle<'_>,
    upstream: &Upstream,
    leader: Option<&MemberName>,
) -> Option<Decision> {
    if let Some(decision) = try_delta_copy(cycle, leader).await {
        return Some(decision);
    }
    if !cycle.loop_state.follower.wal_is_gone || cycle.loop_state.rewind != RewindState::NotNeeded {
        return None;
    }
    let name = upstream.name.clone();
    cycle.add_failure(Rule::WalIsGone, format!("{name} no longer has all WAL that I need"));
    // PostgreSQL first replays the WAL that it has, and may not need a copy after that.
    if cycle.pg.tries_delta_copy
        && leader.is_some()
        && matches!(&cycle.pg.server, ServerStatus::Standby(it) if it.received.is_none())
    {
        return None;
    }
    let line = format!("the WAL that I need is gone from {name}: reinitialize me");
    Some(Decision::line(line).again_at(cycle.now().plus(FOLLOW_CHECK_MS)))
}

/// Time without progress after which the archive is taken to lack the next WAL.
const ARCHIVE_STALL_LIMIT_MS: u64 = 60_000;

/// Starts a delta copy for a standby that has replayed all it can get. It needs no permission, because the data stay
/// until better ones are proved.
async fn try_delta_copy(cycle: &mut Cycle<'_>, leader: Option<&MemberName>) -> Option<Decision> {
    if !cycle.pg.tries_delta_copy || cycle.settings.pause {
        return None;
    }
    let (is_wal_gone, now) = (cycle.loop_state.follower.wal_is_gone, cycle.now());
    let mut may_copy_all = is_wal_gone && remedies::may_copy_unasked(cycle);
    let is_stalled = match &cycle.pg.server {
        ServerStatus::Standby(standby) if standby.from_archive => {
            // The archive may only be out of reach.
            may_copy_all = false;
            let follower = &mut cycle.loop_state.follower;
            follower.archive_stall_ms(standby.replayed?, standby.replay_paused, now)
                >= ARCHIVE_STALL_LIMIT_MS
        }
        // A standby asks for a stream only at the end of its own WAL.
        ServerStatus::Standby(standby) => {
            is_wal_gone && standby.received.is_some() && !standby.replay_paused
        }
        // The control file of rewound data does not tell which WAL they need. The task finds it out.
        ServerStatus::Starting => cycle.pg.is_start_stuck(),
        ServerStatus::Primary { .. } | ServerStatus::Down | ServerStatus::Unresponsive(_) => false,
    };
    let can_follow = cycle.loop_state.rewind == RewindState::NotNeeded;
    if !is_stalled || !can_follow {
        return None;
    }
    let leader = cycle.upstream(leader?)?;
    let why = cycle
        .pg
        .copy_failure
        .clone()
        .unwrap_or(format!("{} does not send the WAL that I need", leader.name));
    cycle.add_reason(Rule::DeltaCopy, why);
    let fallback = may_copy_all.then(|| leader.clone());
    let line =
        format!("the WAL that I need does not come from {}: trying a delta copy", leader.name);
    Some(Decision::task(line, Task::DeltaCopy { leader, fallback, why: ReinitReason::WalIsGone }))
}

/// Checks again whether this standby can follow, after it has not streamed for `loop_wait`. The old stream went on
/// between the first check and the change of the upstream, and may have delivered WAL that the new leader never had. Or
/// two timelines have the same number. Neither ends by itself.
fn recheck_stalled_streaming(cycle: &mut Cycle<'_>) {
    let now = cycle.now();
    if cycle.loop_state.follower.is_recheck_due(now, cycle.settings.timing.loop_wait_ms()) {
        let why = "still not streaming: can this data directory follow the leader?";
        cycle.add_reason(Rule::NotStreaming, why);
        cycle.loop_state.rewind.invalidate_good_result();
    }
}

fn no_action_line(cycle: &Cycle<'_>, leader: &MemberName) -> String {
    let what = if cycle.settings.standby_cluster.is_some() { "standby " } else { "" };
    format!(
        "no action. I am ({}), a secondary, and following a {what}leader ({leader})",
        cycle.my_name()
    )
}
