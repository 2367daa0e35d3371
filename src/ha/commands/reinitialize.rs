//! Reinitialize: an operator asks for a new copy of this member's data.

use crate::context::Cycle;
use crate::decision::Decision;
use crate::freshness;
use crate::upstream::{clone_source, is_promotion_pending, remote_primary};
use hathi_model::observation::{DataDirContent, ServerStatus, WalEnd};
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::Upstream;

/// The answer to the command.
pub enum ReinitDecision {
    /// With a sentence on what the copy discards, if the operator has accepted a loss.
    Started(Decision, Option<String>),
    Refused(String),
    /// The request lacks `force`, and the text says what the copy would discard.
    NeedsConsent(String),
    AfterTask,
}

/// Returns what a new copy would discard that the leader cannot give back, as the object of a sentence. The advice of a
/// problem and the command both ask here.
pub fn find_loss(cycle: &Cycle<'_>) -> Option<&'static str> {
    let (pg, state) = (&cycle.pg, &*cycle.loop_state);
    if pg.data_dir != DataDirContent::Present || pg.is_unused_copy || pg.unfinished_rewind.is_some()
    {
        return None;
    }
    if pg.system_id.is_some() && cycle.view.system_id().is_some_and(|id| Some(id) != pg.system_id) {
        return Some("the data of another cluster");
    }
    if state.gate.is_diverged()
        || state.rewind.is_diverged()
        || pg.alive && pg.may_become_primary()
        || pg.wal_end().is_some_and(|end| is_beyond_history(cycle, end))
    {
        return Some("what may be the only copy of some commits");
    }
    // An operator who needs that state after an accident stops the server first.
    let is_held_back = pg.storage.has_apply_delay
        || matches!(&pg.server, ServerStatus::Standby(standby)
            if standby.apply_delay.is_some() || standby.replay_paused);
    if is_held_back {
        return Some("the earlier state of the data that a delayed or paused replay keeps");
    }
    has_rejected_stream(cycle).then_some(
        "what may be the only copy of some commits, because the WAL that was received last does not replay here",
    )
}

/// True if this standby has long been unable to replay WAL that it has received. That is the only sign of a leader that has
/// written other WAL on the same timeline, as a copy does that was started without a promotion.
fn has_rejected_stream(cycle: &Cycle<'_>) -> bool {
    let state = &*cycle.loop_state;
    state.progress.lacks_wal()
        && !state.follower.wal_is_gone
        && matches!(&cycle.pg.server, ServerStatus::Standby(it) if it.received > it.replayed)
}

/// True if the records show that the leader's history does not contain this end of WAL. In a pause the leader is not
/// asked for a stopped server.
fn is_beyond_history(cycle: &Cycle<'_>, end: WalEnd) -> bool {
    let view = &cycle.view;
    let leaders = view.leader_member().and_then(|leader| leader.data.timeline);
    let mut rows = view.history.entries.iter();
    cycle.settings.standby_cluster.is_none()
        && (leaders.is_some_and(|timeline| end.timeline > timeline)
            || rows.any(|row| row.timeline == end.timeline && row.switch_lsn < end.lsn))
}

/// Returns the remote primary, if this member leads a standby cluster and does not stream. If their histories have parted,
/// only a copy of that server lets the site follow again.
fn source_of_standby_leader(cycle: &Cycle<'_>) -> Option<Upstream> {
    let is_cut_off = cycle.holds_lock()
        && !(cycle.pg.alive && cycle.pg.may_become_primary())
        && !matches!(&cycle.pg.server, ServerStatus::Standby(it) if it.streaming);
    remote_primary(cycle).filter(|remote| is_cut_off && remote.has_address())
}

/// Starts a new copy of the data directory: never on a leader that does its work, and only while there is a leader.
/// (INV-20)
pub async fn reinitialize(
    cycle: &mut Cycle<'_>,
    force: bool,
    from_leader: bool,
    full: bool,
) -> ReinitDecision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return ReinitDecision::Refused(decision.line);
    }
    let Some(leader) = cycle.view.leader_name().cloned() else {
        return ReinitDecision::Refused("Cluster has no leader, can not reinitialize".into());
    };
    let mine = leader == *cycle.my_name() || cycle.lease.until(cycle.now()).is_some();
    let remote = source_of_standby_leader(cycle);
    if mine && remote.is_none() && !is_mutated(Mutation::LeaderReinitializes) {
        return ReinitDecision::Refused("I am the leader, can not reinitialize".into());
    }
    let loss = find_loss(cycle).or(mine.then_some("what may be the only copy of some commits"));
    if let Some(loss) = loss.filter(|_| !force) {
        return ReinitDecision::NeedsConsent(format!(
            "a new copy would discard {loss}; save the data if you need them, and then reinitialize with force"
        ));
    }
    if let Some(task) = cycle.loop_state.task {
        if !force {
            return ReinitDecision::Refused(format!("{} already in progress", task.name));
        }
        let why = format!("{} is cancelled for a forced reinitialize", task.name);
        cycle.add_reason(Rule::Reinitialize, why);
        cycle.ports.postgres.cancel();
        return ReinitDecision::AfterTask;
    }
    if is_promotion_pending(cycle) {
        return ReinitDecision::Refused(format!(
            "the leader {leader} is not promoted yet, can not reinitialize"
        ));
    }
    let source = if from_leader { cycle.upstream(&leader) } else { clone_source(cycle) };
    let Some(source) = remote.clone().or(source) else {
        return ReinitDecision::Refused(format!(
            "the leader {leader} has not published the address of its PostgreSQL, can not reinitialize"
        ));
    };
    cycle.add_reason(
        Rule::Reinitialize,
        format!("an operator asked for a new copy of {}", source.name),
    );
    let follow = remote.or_else(|| cycle.upstream(&leader)).unwrap_or_else(|| source.clone());
    let why = ReinitReason::Asked { from_leader, force };
    // A server that takes writes has to stop at once, without any checks before.
    let takes_writes = cycle.pg.alive && cycle.pg.may_become_primary();
    let task = if cycle.pg.tries_delta_copy && !full && !source.remote && !takes_writes {
        Task::DeltaCopy { leader: follow, fallback: Some(source), why }
    } else {
        // The task checks again, with more time.
        let by = cycle.deadline(2_000);
        if !force
            && let Some(lack) =
                cycle.ports.postgres.find_lack_of_room(&source, why.method(), by).await
        {
            return ReinitDecision::NeedsConsent(format!(
                "a new copy would discard the old data before it is whole: {lack}; or reinitialize with force"
            ));
        }
        Task::Reinitialize { source, follow, why }
    };
    let loss = loss.map(|loss| format!("the new copy of {} discards {loss}", cycle.my_name()));
    ReinitDecision::Started(Decision::task("reinitialize in progress", task), loss)
}
