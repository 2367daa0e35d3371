//! Recovery: PostgreSQL is down, or its data diverged from the leader's history. (section 5)

use crate::cycle::context::Cycle;
use crate::cycle::follower;
use crate::cycle::freshness;
use crate::cycle::standby_cluster;
use crate::cycle::unfinished_rewind;
use crate::cycle::{gate, leader};
use crate::loop_state::RewindState;
use crate::rules::divergence::{Divergence, diverged};
use crate::rules::timeline_origin;
use crate::switchover::on_leader;
use hathi_dcs::{Deadline, Role, State};
use hathi_model::decision::{Decision, Lock};
use hathi_model::delta_copy::PendingStep;
use hathi_model::observation::{ControlData, ControlState, DivergedData, ServerStatus, WalEnd};
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd, Upstream};

/// Judges a start in the first cycle after it. `None`: PostgreSQL runs, or there was no start to
/// judge. (HA-054)
pub async fn judge_start(cycle: &mut Cycle<'_>) -> Option<Decision> {
    cycle.loop_state.recovering = false;
    if cycle.pg.alive || cycle.loop_state.rewind == RewindState::Needed {
        cycle.loop_state.recovered_in_single_user_mode = false;
        if cycle.loop_state.rewind == RewindState::Succeeded {
            cycle.loop_state.rewind = RewindState::NotAsked;
        }
        return None;
    }
    cycle.add_reason("HA-054", "PostgreSQL does not run after it was started");
    cycle.ports.watchdog.disable();
    let at = cycle.now();
    if !cycle.holds_lock() {
        cycle.ports.postgres.report_demotion(); // PG-089
        return Some(Decision::line("failed to start postgres").again_at(at));
    }
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        cycle.loop_state.recovering = true;
        return Some(decision);
    }
    cycle.ports.postgres.set_role(Role::Demoted);
    cycle.ports.postgres.report_demotion(); // PG-089
    let by = cycle.dcs_deadline();
    let _ = cycle.lease.release(cycle.ports, None, by).await;
    cycle.loop_state.want_latest = true;
    let line = "removed leader key after trying and failing to start postgres";
    Some(Decision::line(line).again_at(at))
}

/// Decides what to do while PostgreSQL does not run. (HA-041 … HA-049)
pub async fn not_running(cycle: &mut Cycle<'_>) -> Decision {
    let decision = without_server(cycle).await;
    let starts = matches!(decision.start, Some(Task::Follow { .. }));
    match cycle.lock {
        // Another member leads, or may in a moment, and no start follows that would run the
        // callbacks. (PG-089)
        Lock::Free | Lock::Other { .. } | Lock::Lost { .. } if !starts => {
            cycle.ports.postgres.report_demotion();
        }
        Lock::Free
        | Lock::Other { .. }
        | Lock::Lost { .. }
        | Lock::Mine { .. }
        | Lock::Unseen { .. } => {}
    }
    decision
}

async fn without_server(cycle: &mut Cycle<'_>) -> Decision {
    let crashed = cycle.pg.state.implies_crash();
    if crashed && cycle.pg.state != State::Crashed {
        cycle.add_reason("HA-041", "the postmaster is gone");
        cycle.ports.postgres.set_state(State::Crashed);
        cycle.pg.state = State::Crashed;
    }
    if cycle.loop_state.release_after_task && cycle.holds_lock() {
        return give_up_the_key(cycle, "stopped the crash recovery to fail over").await; // HA-160
    }
    cycle.loop_state.release_after_task = false;
    let by = Deadline(cycle.now().plus(2_000));
    let control = cycle.ports.postgres.control(by).await;
    if let Some(control) = &control {
        timeline_origin::record_origin_when_stopped(cycle, control).await;
    }
    let first = match cycle.holds_lock() {
        true => fail_over(cycle, crashed).await,
        false => {
            cycle.ports.watchdog.disable();
            yield_to_others(cycle)
        }
    };
    if let Some(decision) = first {
        return decision;
    }
    if let Some(decision) = gate::before_start(cycle, control.as_ref()).await {
        return decision;
    }
    if cycle.holds_lock() {
        if let Some(decision) = start_in_place(cycle, control.as_ref(), crashed).await {
            return decision;
        }
        cycle.ports.watchdog.disable(); // HA-044: it is not a primary any more
    }
    if let Some(decision) = single_user(cycle, control.as_ref()).await {
        return decision;
    }
    if let Lock::Mine { .. } = cycle.lock
        && cycle.settings.standby_cluster.is_none()
    {
        cycle.add_reason("HA-045", "I own the lock; the promotion comes after the start");
        cycle.loop_state.rewind = RewindState::NotAsked;
        cycle.loop_state.recovering = true;
        let task = Task::Follow { upstream: None, restart: false };
        return Decision::task("starting as readonly because i had the session lock", task);
    }
    start_as_standby(cycle).await
}

/// Releases the leader lock of a primary that is down, if the configuration prefers another member. (HA-042, HA-313)
async fn fail_over(cycle: &mut Cycle<'_>, crashed: bool) -> Option<Decision> {
    let settings = cycle.settings.clone();
    // A PostgreSQL that was stopped to demote it to a standby leader did not crash.
    let may_fail_over = crashed || settings.standby_cluster.is_none();
    if settings.primary_start_timeout == 0
        && may_fail_over
        && leader::someone_can_take_over(cycle).await
    {
        cycle.add_reason("HA-042", "primary_start_timeout is 0 and another member can take over");
        let line = "stopped PostgreSQL to fail over after a crash";
        return Some(give_up_the_key(cycle, line).await);
    }
    if crashed_too_often(cycle) && leader::someone_can_take_over(cycle).await {
        cycle.add_reason("HA-313", "it crashed too often, and another member can take over");
        let line = "stopped PostgreSQL to fail over after several crashes";
        return Some(give_up_the_key(cycle, line).await);
    }
    None
}

/// Restarts a crashed primary that owns the leader lock. (HA-043)
async fn start_in_place(
    cycle: &mut Cycle<'_>,
    control: Option<&ControlData>,
    crashed: bool,
) -> Option<Decision> {
    let (settings, control) = (cycle.settings.clone(), control?);
    let was_primary = matches!(cycle.pg.role, Role::Primary | Role::Promoted);
    let restartable = matches!(
        control.state,
        ControlState::InProduction
            | ControlState::InCrashRecovery
            | ControlState::ShuttingDown
            | ControlState::ShutDown
    );
    // Never as a primary in a standby cluster. (HA-043, INV-19)
    if settings.primary_start_timeout == 0
        || settings.standby_cluster.is_some()
        || !crashed
        || !was_primary
        || control.has_standby_signal
        || !restartable
    {
        return None;
    }
    if !standby_cluster::rearm_fence(cycle).await
        || !cycle.confirm_lock().await
        || !cycle.ports.promises.claim(cycle.now())
    {
        return None;
    }
    if let Err(why) = leader::arm_watchdog(cycle) {
        cycle.add_reason("HA-100", format!("the watchdog is required and does not work: {why}"));
        return None;
    }
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return Some(decision);
    }
    cycle.add_reason("HA-043", "a crashed primary with the lock starts in place");
    cycle.loop_state.recovering = true;
    if settings.primary_restart_limit > 0 {
        let now = cycle.now();
        cycle.loop_state.crashes.push(now);
    }
    let by = cycle.now().plus(u64::from(settings.primary_start_timeout) * 1000);
    Some(Decision::task("starting primary after failure", Task::StartAsPrimary { by }))
}

/// True if the primary crashed as often within `primary_start_timeout` as the operator allows.
/// (HA-313)
fn crashed_too_often(cycle: &mut Cycle<'_>) -> bool {
    let limit = cycle.settings.primary_restart_limit as usize;
    let window = u64::from(cycle.settings.primary_start_timeout) * 1000;
    let now = cycle.now();
    cycle.loop_state.crashes.retain(|at| now.since(*at) <= window);
    limit > 0 && cycle.loop_state.crashes.len() >= limit
}

/// Releases the leader lock. PostgreSQL is dead, so nothing is written here any more. (INV-23)
async fn give_up_the_key(cycle: &mut Cycle<'_>, line: &str) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    cycle.loop_state.release_after_task = false;
    cycle.loop_state.crashes.clear();
    cycle.ports.watchdog.disable();
    cycle.ports.postgres.set_role(Role::Demoted);
    cycle.ports.postgres.report_demotion(); // PG-089
    let status = cycle.view.status.clone();
    let by = cycle.dcs_deadline();
    let released = cycle.lease.release(cycle.ports, Some(&status), by).await;
    cycle.loop_state.want_latest = true;
    cycle.loop_state.left_to_others_at = Some(cycle.now());
    // The next cycle decides what this member does without the lock.
    match released {
        Ok(()) => Decision::line(line).again_at(cycle.now()),
        Err(error) => Decision::line(format!("the leader lock was not released: {error}"))
            .again_at(cycle.now().plus(200)),
    }
}

/// Time for which PostgreSQL stays down after its member released the leader lock, so that another
/// member gets it.
const YIELD_MS: u64 = 2_000;

/// Keeps PostgreSQL down after this member released the lock for another one. Crash recovery and a
/// start write WAL, which could make this member win the election that it is meant to lose. A new
/// leader ends the wait at once. (HA-026)
fn yield_to_others(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let until = cycle.loop_state.left_to_others_at?.plus(YIELD_MS);
    if !cycle.view.is_unlocked() || cycle.now() >= until {
        cycle.loop_state.left_to_others_at = None;
        return None;
    }
    cycle.add_reason("HA-026", "the leader lock was released for another member");
    Some(Decision::line("waiting for another member to take over").again_at(until))
}

/// Starts a crash recovery in single-user mode for a server that was not shut down cleanly, once
/// per outage. (HA-044)
async fn single_user(cycle: &mut Cycle<'_>, control: Option<&ControlData>) -> Option<Decision> {
    let control = control?;
    let dirty = matches!(
        control.state,
        ControlState::InProduction | ControlState::ShuttingDown | ControlState::InCrashRecovery
    );
    let worth_it = cycle.view.is_unlocked() || cycle.pg.can_rewind;
    if !dirty
        || control.has_backup_label
        || cycle.loop_state.recovered_in_single_user_mode
        || !worth_it
    {
        return None;
    }
    match is_earlier_state_of_leader(cycle).await {
        Some(false) => {}
        Some(true) => return None,
        None => {
            let line = "waiting for the leader: my WAL may be an earlier state of its own";
            return Some(Decision::line(line).again_at(cycle.now().plus(500)));
        }
    }
    cycle.add_reason("HA-044", "the server was not shut down cleanly");
    cycle.loop_state.recovered_in_single_user_mode = true;
    Some(Decision::task("doing crash recovery in a single user mode", Task::SingleUser))
}

/// True if this stopped primary has lost WAL, and the leader has all that is left. It then recovers as a standby, and
/// streams the rest. `None`: the leader cannot tell yet. (HA-373)
async fn is_earlier_state_of_leader(cycle: &mut Cycle<'_>) -> Option<bool> {
    let lost = cycle.loop_state.gate.lost_wal.as_ref().map(|(end, _)| *end);
    let leader = cycle.view.leader_name().filter(|leader| *leader != cycle.my_name());
    let (Some(end), Some(leader)) = (lost, leader) else { return Some(false) };
    let source = cycle.upstream(leader)?;
    let history = ask_source(cycle, &source).await.filter(|history| !history.in_recovery)?;
    let local = LocalEnd {
        timeline: end.timeline,
        lsn: end.reach,
        was_primary: false,
        checkpoint_end: None,
    };
    let is_shared = diverged(&local, &history).0 == Divergence::None
        && !timeline_origin::has_foreign_origin(cycle, &local, &source, &history)
        && !parted(cycle, &local, &history).await;
    Some(is_shared)
}

/// Asks a source for its timeline and history. `None`: it does not answer.
async fn ask_source(cycle: &mut Cycle<'_>, source: &Upstream) -> Option<SourceHistory> {
    let by = Deadline(cycle.now().plus(3_000));
    match cycle.ports.postgres.source_history(source, by).await {
        Ok(history) => Some(history),
        Err(error) => {
            cycle.add_failure("PG-145", format!("{} does not answer: {error}", source.name));
            None
        }
    }
}

/// Starts PostgreSQL as a standby, after a rewind if its data diverged. (HA-046, HA-049)
pub async fn start_as_standby(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = unfinished_rewind::repair(cycle).await {
        return decision; // HA-350
    }
    let leader = match cycle.lock.clone() {
        Lock::Other { holder } => Some(holder),
        Lock::Lost { holder } => holder,
        Lock::Free | Lock::Mine { .. } | Lock::Unseen { .. } => None,
    };
    if !cycle.loop_state.rewind.was_executed() {
        cycle.loop_state.rewind.ask();
    }
    let sources = standby_cluster::sources(cycle, leader.as_ref());
    if let Some(decision) = rewind_if_needed(cycle, &sources, false).await {
        return decision;
    }
    if leader.is_none()
        && cycle.settings.standby_cluster.is_none()
        && cycle.loop_state.rewind.was_executed()
    {
        // Without the WAL of its rewind source it would never finish its recovery.
        cycle.add_reason("HA-315", "after a rewind it starts behind a leader only");
        return Decision::line("waiting for a leader after a rewind");
    }
    let (upstream, line) = match standby_cluster::start_place(cycle) {
        Some(place) => place,
        None => {
            let upstream = leader.as_ref().and_then(|name| cycle.upstream(name));
            if leader.is_some() && upstream.is_none() {
                return Decision::line("waiting for the leader to say where its PostgreSQL is");
            }
            (upstream, "starting as a secondary")
        }
    };
    // It is not yet known whether the leader has all WAL of this member. Until then PostgreSQL runs
    // without an upstream. (PG-147)
    let known = cycle.loop_state.rewind != RewindState::Check || sources.is_empty();
    if cycle.pg.pending_step == Some(PendingStep::CheckWal)
        && cycle.pg.tries_delta_copy
        && !cycle.settings.pause
        && let Some(leader) = upstream.clone().filter(|upstream| !upstream.remote)
    {
        cycle.add_reason("HA-360", "rewound data start only with the WAL since the divergence");
        if !known {
            return Decision::line(format!("waiting for {} after a rewind", leader.name))
                .again_at(cycle.now().plus(1_000));
        }
        if let Some(decision) = freshness::ensure_fresh(cycle).await {
            return decision;
        }
        let fallback = cycle.settings.reinitialize_without_wal.then(|| leader.clone());
        return Decision::task(
            "looking for the log that I need after a rewind",
            Task::DeltaCopy { leader, fallback, why: ReinitReason::WalIsGone },
        );
    }
    let upstream = upstream.filter(|_| known);
    cycle.add_reason("HA-049", "starting as a standby");
    cycle.loop_state.recovering = true;
    Decision::task(line, Task::Follow { upstream, restart: false })
}

/// Asks the first source whether this member can follow it, and returns what to do if it cannot.
/// The sources are the leader, or in a standby cluster the remote primary and, while that is away,
/// the standby leader. `None`: this member can follow, or no source can tell yet. (HA-047)
pub async fn rewind_if_needed(
    cycle: &mut Cycle<'_>,
    sources: &[Upstream],
    running: bool,
) -> Option<Decision> {
    if is_mutated(Mutation::SkipRewind) {
        return None;
    }
    let source = sources.first()?.clone();
    let is_resting = cycle.now() < cycle.loop_state.rewind_rounds.due(0);
    if cycle.loop_state.rewind == RewindState::Failed && !is_resting {
        cycle.loop_state.rewind = RewindState::Check; // HA-386
    }
    if cycle.loop_state.rewind == RewindState::Check && !check(cycle, &source).await {
        for other in sources.iter().skip(1) {
            check(cycle, other).await;
        }
    }
    if let Some(why) = kept_data(cycle) {
        return Some(keep_data(cycle, why, running).await);
    }
    match cycle.loop_state.rewind {
        RewindState::Needed
            if cycle.pg.is_unused_copy && !source.remote && !cycle.settings.pause =>
        {
            return Some(replace_unused_copy(cycle, source).await);
        }
        RewindState::Needed if is_resting => return None,
        RewindState::Needed => {}
        RewindState::Failed => return after_failed_rewind(cycle, source).await,
        RewindState::OtherHistory => return Some(another_history(cycle, source, running).await),
        RewindState::NotAsked
        | RewindState::Check
        | RewindState::NotNeeded
        | RewindState::Succeeded => return None,
    }
    if cycle.pg.can_rewind {
        let leads_on = ask_source(cycle, &source).await.filter(|history| !history.in_recovery);
        // No server is stopped, and no attempt is used up, for a rewind that cannot begin. (HA-375)
        if let Some(why) = leads_on.as_ref().and_then(|it| it.rewind_login_error.as_ref()) {
            let name = &source.name;
            cycle.add_failure(
                "HA-375",
                format!("the user for pg_rewind cannot log in to {name}: {why}"),
            );
            let line = format!("waiting for a login to {name} before rewind");
            return Some(Decision::line(line).again_at(cycle.now().plus(LOGIN_POLL_MS)));
        }
        let checkpointing = match &leads_on {
            None => true,
            // It has no member record here; its control file shows it. (PG-154)
            Some(history) if source.remote => {
                history.checkpoint_timeline.is_some_and(|done| done < history.timeline)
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
            cycle.add_reason("PG-154", format!("{name} has not finished its checkpoint"));
            let line = format!("Waiting for checkpoint on {name} before rewind");
            return Some(Decision::line(line).again_at(cycle.now().plus(500)));
        }
        if let Some(decision) = freshness::ensure_fresh(cycle).await {
            return Some(decision);
        }
        cycle.add_reason("HA-047", format!("rewinding to {name}"));
        let delta_copy = cycle.pg.tries_delta_copy && !source.remote && !cycle.settings.pause;
        let task = Task::Rewind { source, stop_first: running, delta_copy };
        return Some(Decision::task(format!("running pg_rewind from {name}"), task));
    }
    // A new copy from another site is the operator's decision. (HA-047, PG-161)
    if cycle.settings.standby_cluster.is_none()
        && cycle.settings.remove_data_directory_on_diverged_timelines
    {
        if let Some(decision) = freshness::ensure_fresh(cycle).await {
            return Some(decision);
        }
        cycle.add_reason("PG-161", "diverged, and pg_rewind is not possible here");
        let task =
            Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
        return Some(Decision::task("reinitializing due to diverged timelines", task));
    }
    cycle.add_failure("PG-160", "diverged, and neither rewind nor removal is allowed".into());
    None
}

/// Time until a login that a rewind needs is tried again.
const LOGIN_POLL_MS: u64 = 3_000;

/// The reason why the data here must stay as they are, if there is one.
fn kept_data(cycle: &Cycle<'_>) -> Option<String> {
    let diverged = cycle.loop_state.gate.diverged.as_ref();
    diverged.filter(|data| data.is_kept).map(|data| data.why.clone())
}

/// Leaves data alone that may be the only copy of confirmed commits, whatever the configuration allows. A stream would
/// overwrite their WAL. (HA-382)
async fn keep_data(cycle: &mut Cycle<'_>, why: String, running: bool) -> Decision {
    cycle.add_reason("HA-382", why);
    // The next leader may have that WAL.
    cycle.loop_state.rewind = RewindState::Check;
    let line = "not following: I have commits that the leader has lost".to_owned();
    if running {
        return follower::stop_streaming(cycle, ("HA-382", "my data are kept"), line).await;
    }
    Decision::line(line)
}

/// Copies anew if a delta copy is ahead of the leader that followed its source. It has no WAL for pg_rewind. (PG-641)
async fn replace_unused_copy(cycle: &mut Cycle<'_>, source: Upstream) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    cycle.add_reason("PG-641", "the delta copy is of a leader whose last WAL is lost");
    let task = Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
    Decision::task("reinitializing due to diverged timelines", task)
}

/// Prevents streaming between two timelines that only share their number: it would mix two
/// histories without an error. A stream that runs already is ended. (PG-147; the simulator, seeds
/// 4556, 7544)
async fn another_history(cycle: &mut Cycle<'_>, source: Upstream, running: bool) -> Decision {
    cycle.add_reason(
        "PG-147",
        format!("pg_rewind cannot find where my WAL parted from that of {}", source.name),
    );
    // It may be possible to follow another leader.
    cycle.loop_state.rewind = RewindState::Check;
    if source.remote || !cycle.settings.remove_data_directory_on_diverged_timelines {
        // No other step answers a request while the leader's PostgreSQL is down. An unanswered
        // request would be carried out much later, when no operator expects it any more. (INV-24;
        // the simulator, seed 1819)
        if !running
            && cycle.holds_lock()
            && let Some(decision) = on_leader::on_owner(cycle).await
        {
            return decision;
        }
        if let Some(decision) = hand_over_lock(cycle).await {
            return decision;
        }
        let line = "not following: my timeline parted from the leader's; reinitialize me";
        if running {
            return follower::stop_streaming(cycle, ("PG-147", "another history"), line.into())
                .await;
        }
        return Decision::line(line);
    }
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    let task = Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::Diverged };
    Decision::task("reinitializing due to diverged timelines", task)
}

/// Releases the leader lock of a standby cluster if another member can lead. This member cannot
/// follow the remote primary, and must not be copied again without an operator's decision. (PG-147;
/// the simulator, seed 9856)
async fn hand_over_lock(cycle: &mut Cycle<'_>) -> Option<Decision> {
    // Once: if all members have this WAL, the lock would pass from one to the next for ever.
    let wants = cycle.holds_lock() && !cycle.loop_state.gave_way;
    if !wants || !leader::someone_can_take_over(cycle).await {
        return None;
    }
    cycle.loop_state.gave_way = true;
    cycle.add_reason("PG-147", "I cannot follow the remote member, but another member can");
    cycle.give_up_lock().await;
    Some(Decision::line("released leader key: my timeline parted from the remote member's"))
}

async fn after_failed_rewind(cycle: &mut Cycle<'_>, source: Upstream) -> Option<Decision> {
    let remove = cycle.settings.remove_data_directory_on_rewind_failure
        || cycle.settings.remove_data_directory_on_diverged_timelines;
    // The first round may have met a failure of some seconds. (HA-386)
    if !remove || cycle.loop_state.rewind_rounds.times() < 2 {
        return None;
    }
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return Some(decision);
    }
    cycle.add_reason("PG-160", "pg_rewind failed, and the configuration says to start over");
    cycle.loop_state.rewind = RewindState::NotAsked;
    // The owner of the lock keeps what it has. (INV-20)
    if cycle.holds_lock() {
        return None;
    }
    let task =
        Task::Reinitialize { follow: source.clone(), source, why: ReinitReason::RewindFailed };
    Some(Decision::task("reinitializing after a failed pg_rewind", task))
}

/// Compares the local data directory with the history of one source, and notes the result in the
/// loop state. False: this source cannot tell, another one may. (PG-144 … PG-151)
async fn check(cycle: &mut Cycle<'_>, source: &Upstream) -> bool {
    let by = Deadline(cycle.now().plus(3_000));
    let Some(mut local) = cycle.ports.postgres.local_end(by).await else {
        cycle.add_reason("PG-144", "the end of this data directory is not known now");
        return true;
    };
    let Some(mut history) = ask_source(cycle, source).await else { return false };
    if history.rewind_login_error.is_some() && is_mutated(Mutation::FollowingNeedsRewindLogin) {
        return false;
    }
    // In a standby cluster every source may be in recovery, also the server behind the remote
    // primary's address. Such a source can confirm that this member can follow it. Only a primary
    // can tell that it cannot. (PG-145)
    let standby_cluster = cycle.settings.standby_cluster.is_some();
    if history.in_recovery && !standby_cluster {
        cycle.add_reason("PG-145", format!("{} is still in recovery", source.name));
        return false;
    }
    // The control file is behind the WAL. That of rewound data names a position that the source may not have flushed yet.
    let on_one_timeline = |end: &WalEnd| [local.timeline, end.timeline] == [history.timeline; 2];
    match cycle.pg.wal_end().filter(|end| !standby_cluster && on_one_timeline(end)) {
        Some(end) => local.lsn = local.lsn.max(end.lsn),
        None => history.position = None,
    }
    let twin = timeline_origin::has_foreign_origin(cycle, &local, source, &history);
    let parted = twin || parted(cycle, &local, &history).await;
    let shares_numbers = "we share the numbers of our timelines, not their history";
    let (answer, rule) = if twin || parted && local.timeline == history.timeline {
        (Divergence::OtherHistory(shares_numbers), "PG-147")
    } else if parted {
        (Divergence::Diverged(shares_numbers), "PG-147")
    } else {
        diverged(&local, &history)
    };
    if !standby_cluster {
        note_divergence(cycle, answer, &local, source, &history);
    }
    match answer {
        Divergence::None => {
            cycle.add_reason(rule, format!("no rewind needed, according to {}", source.name));
            // A standby that lags in its replay has the WAL that it received.
            let has = match &cycle.pg.server {
                ServerStatus::Standby(standby) if standby.timeline == local.timeline => {
                    standby.lsn().max(local.lsn)
                }
                _ => local.lsn,
            };
            cycle.loop_state.wal_is_gone = history.oldest.is_some_and(|oldest| has < oldest);
            cycle.loop_state.rewind = RewindState::NotNeeded;
            cycle.loop_state.gave_way = false;
            timeline_origin::expect_timeline(cycle.loop_state, &local, source, &history);
            true
        }
        Divergence::Diverged(why) | Divergence::OtherHistory(why) if history.in_recovery => {
            cycle.add_reason("PG-145", format!("{} is in recovery, and {why}", source.name));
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

/// Remembers data with WAL that the leader lacks although no later timeline has replaced it. Either the leader has gone
/// back in time, or this server was promoted without the leader lock. (HA-382)
fn note_divergence(
    cycle: &mut Cycle<'_>,
    answer: Divergence,
    local: &LocalEnd,
    source: &Upstream,
    history: &SourceHistory,
) {
    let (name, mine, theirs) = (&source.name, local.timeline, history.timeline);
    let gate = &mut cycle.loop_state.gate;
    let has_successor = |data: &DivergedData| answer == Divergence::None && data.leader != *name;
    if gate.diverged.as_ref().is_some_and(|data| data.is_kept && !has_successor(data)) {
        return;
    }
    let leader = name.clone();
    gate.diverged = if answer == Divergence::Ahead {
        let position = history.position.unwrap_or_default();
        let why = format!(
            "I have timeline {mine} up to {}, and the leader {name} had it only up to {position}",
            local.lsn
        );
        Some(DivergedData { leader, why, is_kept: true })
    } else {
        let why = format!("I am on timeline {mine}, and the leader {name} was on {theirs}");
        (mine > theirs).then_some(DivergedData {
            leader,
            why,
            is_kept: mine <= gate.cluster_timeline,
        })
    };
    if let Some(data) = &gate.diverged {
        gate.ineligible = Some(data.why.clone());
    }
}

/// True if the earlier timelines ended at other positions in the source's history. Then two members
/// were promoted from the same timeline without knowing of each other.
async fn parted(cycle: &Cycle<'_>, local: &LocalEnd, source: &SourceHistory) -> bool {
    let by = Deadline(cycle.now().plus(1_000));
    match cycle.ports.postgres.local_history(local.timeline, by).await {
        Some(mine) if local.timeline <= source.timeline => {
            let points = |ends: &[TimelineEnd]| -> Vec<_> {
                let before = ends.iter().filter(|end| end.timeline < local.timeline);
                before.map(|end| (end.timeline, end.switch_lsn)).collect()
            };
            points(&mine) != points(&source.ends)
        }
        // Timeline 1 has no history, and what cannot be read proves nothing.
        Some(_) | None => false,
    }
}
