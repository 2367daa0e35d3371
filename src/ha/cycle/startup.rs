//! Startup: a server that starts, an empty data directory, and the check that the data belongs to this cluster.

use crate::context::Cycle;
use crate::cycle::{creation, hang};
use crate::decision::{Decision, DemotionCause, ReleaseCause};
use crate::freshness;
use crate::rules::config_source;
use crate::switchover::on_leader;
use crate::upstream::{clone_source, is_promotion_pending, remote_primary};
use hathi_dcs::{DcsError, Expect, Millis, Role, State, Version};
use hathi_model::decision::Lock;
use hathi_model::delta_copy::PendingStep;
use hathi_model::event::LoopExit;
use hathi_model::observation::{DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::Task;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time until a starting server is observed again.
const START_POLL_MS: u64 = 500;
/// Time until a member that may not create a cluster looks for the permit again.
const PERMIT_POLL_MS: u64 = 1_000;

/// Decides while the server does not accept connections yet. `None`: the cycle goes on as if it ran.
pub async fn on_server_starting(cycle: &mut Cycle<'_>) -> Option<Decision> {
    // No event reports that a server accepts connections, so it is observed again soon.
    let again = cycle.now().plus(START_POLL_MS);
    cycle.wake_at(again);
    let starts_as_primary = cycle.pg.is_primary;
    let is_stuck = cycle.pg.is_start_stuck();
    if is_stuck {
        let why = "PostgreSQL is starting and has made no progress for a minute: its log shows why";
        cycle.add_warning(Rule::StartStuck, why);
    }
    match cycle.lock.clone() {
        Lock::Mine { .. } => {}
        // PostgreSQL would accept writes in a moment, without a lease.
        Lock::Lost { .. } | Lock::Free | Lock::Other { .. } if starts_as_primary => {
            cycle.add_reason(Rule::LockLostInStart, "the lock was lost while starting");
            let line = "demoting self because leader lock was lost while starting";
            return Some(Decision::demote(line, DemotionCause::NoLock));
        }
        // Crash recovery and replay would show progress. This server waits for WAL that its upstream does not have: the
        // steps of a running standby find out what to do.
        Lock::Other { .. } if is_stuck => return None,
        // A starting standby takes part in no election, and follows no leader yet.
        Lock::Free | Lock::Other { .. } | Lock::Unseen { .. } | Lock::Lost { .. } => {
            return Some(Decision::line("starting as a secondary in progress"));
        }
    }
    // A server that was found running keeps the state `starting` until its first answer, which overload may delay. The
    // rule for a hung server decides about it.
    if matches!(cycle.pg.server, ServerStatus::Unresponsive(_))
        && !cycle.loop_state.recovery.is_start_pending
    {
        let line = || Decision::line("waiting for the first answer of PostgreSQL");
        let decision = match on_leader::handle_request(cycle).await {
            Some(decision) => Some(decision),
            None => hang::replace_hung_server(cycle).await,
        };
        return Some(decision.unwrap_or_else(line));
    }
    let configured = u64::from(cycle.settings.primary_start_timeout) * 1000;
    let timeout_ms = cycle.loop_state.recovery.start_timeout_ms.unwrap_or(configured);
    let waited_ms = cycle.now().since(cycle.pg.state_since);
    if waited_ms < timeout_ms {
        if let Some(decision) = on_leader::handle_request(cycle).await {
            return Some(decision);
        }
        let remaining_seconds = (timeout_ms - waited_ms).div_ceil(1000);
        let line =
            format!("PostgreSQL is still starting up, {remaining_seconds} seconds until timeout");
        return Some(Decision::line(line).again_at(cycle.pg.state_since.plus(timeout_ms)));
    }
    if on_leader::can_any_member_take_over(cycle).await {
        if let Some(decision) = freshness::ensure_fresh(cycle).await {
            return Some(decision);
        }
        // Asking the members took time.
        cycle.observe_again().await;
        if matches!(cycle.pg.server, ServerStatus::Primary { .. } | ServerStatus::Standby(_)) {
            cycle.add_reason(Rule::StartSucceeded, "the start has succeeded meanwhile");
            return Some(Decision::line("PostgreSQL has started").again_at(cycle.now()));
        }
        cycle.add_reason(Rule::StartTimedOut, format!("not ready after {timeout_ms} ms"));
        let line = "demoting self because PostgreSQL takes too long to start";
        return Some(Decision::demote(line, DemotionCause::StartTimedOut));
    }
    Some(Decision::line("still starting up; no other member can take over"))
}

/// Releases the leader lock if the data directory is empty or unreadable, and fills an empty one. A server that still
/// runs is stopped before that. `None`: there is a data directory.
pub async fn on_empty_data_dir(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let inaccessible = match &cycle.pg.data_dir {
        DataDirContent::Present => return None,
        DataDirContent::Empty => None,
        DataDirContent::Inaccessible(why) => Some(why.clone()),
    };
    if cycle.pg.alive {
        return Some(stop_without_data(cycle));
    }
    cycle.ports.watchdog.disable();
    if cycle.pg.role != Role::Uninitialized {
        cycle.ports.postgres.set_role(Role::Uninitialized);
    }
    if cycle.holds_lock() {
        cycle.add_reason(Rule::NoData, "I hold the lock and have no data directory");
        cycle.ports.postgres.report_demotion();
        let line = "released leader key voluntarily as data dir empty or missing";
        return Some(Decision::release(line, ReleaseCause::NoData));
    }
    if let Some(why) = inaccessible {
        return Some(Decision::line(format!("the data directory cannot be read: {why}")));
    }
    Some(bootstrap(cycle).await)
}

/// Stops a server whose data directory is gone or cannot be read. Clients can still write to the files that it has
/// open, so the leader lock is released after that. (INV-23)
fn stop_without_data(cycle: &mut Cycle<'_>) -> Decision {
    cycle.add_reason(Rule::NoData, "PostgreSQL runs, and its data directory is gone or unreadable");
    let cause = DemotionCause::NoData { holds_lock: cycle.holds_lock() };
    Decision::demote("stopping PostgreSQL, whose data directory is gone", cause)
}

async fn bootstrap(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(leader) = cycle.view.leader_name().cloned() {
        if is_promotion_pending(cycle) {
            return Decision::line(format!("waiting for the promotion of {leader}"));
        }
        let Some(source) = clone_source(cycle) else {
            return Decision::line(format!(
                "waiting for {leader} to publish the address of its PostgreSQL"
            ));
        };
        let follow = cycle.upstream(&leader).unwrap_or_else(|| source.clone());
        cycle.add_reason(Rule::Bootstrap, format!("empty data directory, leader {leader}"));
        let line = format!("trying to bootstrap {}", source.as_origin(&cycle.view));
        return Decision::task(line, Task::Clone { source, follow });
    }
    if cycle.pg.pending_step == Some(PendingStep::ApplyDelta) {
        // This directory may have the last data of the cluster.
        let why = "a delta copy is half applied, and the rest needs no leader";
        cycle.add_reason(Rule::UnfinishedCopy, why);
        return Decision::task("finishing a delta copy", Task::CloneWithoutLeader);
    }
    let wait_decision = wait_for_bootstrap(cycle);
    let may_create = !cycle.settings.nofailover && cycle.settings.may_bootstrap;
    let expect = match cycle.view.initialize.as_deref() {
        None if may_create => Expect::Absent,
        Some("") => match detect_abandoned_bootstrap(cycle) {
            AbandonedBootstrap::Since(version) if may_create => Expect::Version(version),
            AbandonedBootstrap::CertainAt(at) => return wait_decision.again_at(at),
            AbandonedBootstrap::Since(_) | AbandonedBootstrap::No => return wait_decision,
        },
        None | Some(_) => return copy_without_leader(cycle).unwrap_or(wait_decision),
    };
    if let Err(why) = creation::check(cycle) {
        cycle.add_reason(Rule::NoPermit, why.clone());
        // No event reports the operator's file.
        let again = cycle.now().plus(PERMIT_POLL_MS);
        return Decision::line(format!("not creating a cluster: {why}")).again_at(again);
    }
    if let Some(why) = config_source::unknown_reason(&cycle.settings, &cycle.view) {
        cycle.add_reason(Rule::UnknownConfig, why);
        return Decision::line(format!("not creating a cluster: {why}"));
    }
    let by = cycle.begin_write();
    match cycle.ports.dcs.write_initialize("", expect, by).await {
        Ok(()) => {
            let why = "this member creates the cluster: it has acquired the initialize key";
            cycle.add_reason(Rule::Bootstrap, why);
            // The version of `initialize` shows later whether this member still owns the key.
            if !cycle.reload_view().await || !cycle.view.is_bootstrapping() {
                return Decision::line("acquired the initialize key, and cannot read it");
            }
            if let Some(remote) = remote_primary(cycle) {
                let why = "the cluster begins as a copy of the remote member";
                cycle.add_reason(Rule::Bootstrap, why);
                let line = "trying to bootstrap a new standby leader";
                return Decision::task(line, Task::BootstrapStandbyLeader { remote });
            }
            Decision::task("trying to bootstrap a new cluster", Task::Bootstrap)
        }
        Err(DcsError::Conflict { .. }) => Decision::line("another member creates the cluster"),
        Err(error) => {
            Decision::line(format!("the race for initialize has no known outcome: {error}"))
        }
    }
}

/// Restores the data directory from a backup while there is no leader and this member does not create the cluster. The
/// server starts as a standby, and an election decides whether it may lead. `None`: no replica method without a leader
/// is configured.
fn copy_without_leader(cycle: &mut Cycle<'_>) -> Option<Decision> {
    if !cycle.settings.copies_without_leader {
        return None;
    }
    let why = "empty data directory, no leader, a copy method that needs no leader";
    cycle.add_reason(Rule::Bootstrap, why);
    Some(Decision::task("trying to bootstrap without leader", Task::CloneWithoutLeader))
}

/// The state of an empty `initialize`: left behind by a member that died while it created the
/// cluster, or not.
enum AbandonedBootstrap {
    No,
    /// The state has not been seen for long enough, and becomes certain at this time.
    CertainAt(Millis),
    /// No member creates the cluster. The member that replaces this version takes over.
    Since(Version),
}

/// Finds out whether `initialize` is abandoned: for a ttl and two cycles no member was seen that has data or could be
/// creating the cluster.
fn detect_abandoned_bootstrap(cycle: &mut Cycle<'_>) -> AbandonedBootstrap {
    let Some(version) = cycle.view.initialize_version else { return AbandonedBootstrap::No };
    let me = cycle.my_name().clone();
    let others = cycle.view.members.iter().filter(|member| member.name != me);
    let busy = others.into_iter().any(|member| !is_idle(member.data.state));
    let now = cycle.now();
    if is_mutated(Mutation::BootstrapIsTakenOver) {
        return AbandonedBootstrap::Since(version);
    }
    if busy {
        cycle.loop_state.election.idle_initialize = None;
        return AbandonedBootstrap::No;
    }
    // Another version comes from another member that began to create the cluster: the time starts
    // again.
    let since = match cycle.loop_state.election.idle_initialize {
        Some((last_version, since)) if last_version == version => since,
        Some(_) | None => now,
    };
    cycle.loop_state.election.idle_initialize = Some((version, since));
    let timing = cycle.settings.timing;
    let certain_at = since.plus(timing.ttl_ms() + 2 * timing.loop_wait_ms());
    if now < certain_at {
        return AbandonedBootstrap::CertainAt(certain_at);
    }
    let why = "initialize is empty and no member creates the cluster";
    cycle.add_reason(Rule::BootstrapAbandoned, why);
    AbandonedBootstrap::Since(version)
}

/// True for a member without data that is not creating any.
fn is_idle(state: Option<State>) -> bool {
    match state {
        None | Some(State::Stopped | State::InitdbFailed | State::CustomBootstrapFailed) => true,
        Some(
            State::Initdb
            | State::CustomBootstrap
            | State::CreatingReplica
            | State::Running
            | State::Starting
            | State::BootstrapStarting
            | State::StartFailed
            | State::Restarting
            | State::RestartFailed
            | State::Stopping
            | State::StopFailed
            | State::Crashed,
        ) => false,
    }
}

fn wait_for_bootstrap(cycle: &Cycle<'_>) -> Decision {
    let what = if cycle.settings.standby_cluster.is_some() { "standby_" } else { "" };
    Decision::line(format!("waiting for {what}leader to bootstrap"))
}

/// The status line for an unreadable system identifier. It does not advise a new copy, because the data may be sound.
pub(super) const UNREADABLE_SYSTEM_ID: &str = "system ID is invalid or cannot be read: check global/pg_control with \
    pg_controldata, and the agent's limit of open files";

/// Checks that the data directory belongs to this cluster. `None`: it does.
pub async fn check_system_identifier(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let Some(mine) = cycle.pg.system_id.clone() else {
        let why = "the system identifier of the data directory cannot be read";
        cycle.add_reason(Rule::UnreadableSystemId, why);
        return Some(Decision::line(UNREADABLE_SYSTEM_ID));
    };
    match cycle.view.system_id() {
        Some(theirs) if theirs == mine || is_mutated(Mutation::IgnoreSystemId) => None,
        Some(theirs) => {
            cycle.add_reason(Rule::OtherCluster, format!("{mine} is not {theirs}"));
            let line = format!(
                "the data directory belongs to another cluster: its system identifier is {mine}, \
                 the cluster's is {theirs}; check scope and data_dir"
            );
            Some(Decision::exit(line.clone(), LoopExit::Fatal(line)))
        }
        None if cycle.view.leader.is_some() || cycle.loop_state.has_joined => None,
        None => claim_system_identifier(cycle, mine.as_str()).await,
    }
}

/// Writes the system identifier of this server to a cluster that has none and no leader, after a start of this agent.
async fn claim_system_identifier(cycle: &mut Cycle<'_>, mine: &str) -> Option<Decision> {
    // A standby cluster has only standbys; the identifier of one does not make it a primary.
    if let ServerStatus::Standby(_) = cycle.pg.server
        && cycle.settings.standby_cluster.is_none()
    {
        cycle.add_reason(Rule::NoSystemId, "a standby cannot give the cluster its identifier");
        let why = "the cluster has no system identifier yet and PostgreSQL runs here as a standby; \
                   start the agent of its primary first";
        let line = "standby of a cluster that does not exist";
        return Some(Decision::exit(line, LoopExit::Left(why.into())));
    }
    // The empty value may be that of another member's bootstrap, which may end at any moment.
    let expect = match cycle.view.initialize {
        None => Expect::Absent,
        Some(_) => cycle.view.initialize_version.map_or(Expect::Anything, Expect::Version),
    };
    let by = cycle.begin_write();
    match cycle.ports.dcs.write_initialize(mine, expect, by).await {
        Ok(()) => {
            cycle.add_reason(Rule::NoSystemId, "gave the cluster my system identifier");
            cycle.reload_view().await;
            None
        }
        Err(error) => Some(Decision::line(format!("initialize could not be written: {error}"))),
    }
}
