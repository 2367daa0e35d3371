//! Reinitialize: an operator asks for a new copy of this member's data. (HA-055)

use crate::context::Cycle;
use crate::decision::Decision;
use crate::freshness;
use crate::upstream::{clone_source, is_promotion_pending};
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The answer to the command.
pub enum ReinitDecision {
    Started(Decision),
    Refused(String),
    AfterTask,
}

/// Starts a new copy of the data directory: never on the leader, and only while there is a leader
/// to copy from. (HA-055, INV-20)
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
    if mine && !is_mutated(Mutation::LeaderReinitializes) {
        return ReinitDecision::Refused("I am the leader, can not reinitialize".into());
    }
    if let Some(task) = cycle.loop_state.task {
        if !force {
            return ReinitDecision::Refused(format!("{} already in progress", task.name));
        }
        cycle.add_reason("HA-055", format!("{} is cancelled for a forced reinitialize", task.name));
        cycle.ports.postgres.cancel();
        return ReinitDecision::AfterTask;
    }
    if is_promotion_pending(cycle) {
        return ReinitDecision::Refused(format!(
            "the leader {leader} is not promoted yet, can not reinitialize"
        ));
    }
    let source = if from_leader { cycle.upstream(&leader) } else { clone_source(cycle) };
    let Some(source) = source else {
        return ReinitDecision::Refused(format!(
            "the leader {leader} has not published the address of its PostgreSQL, can not reinitialize"
        ));
    };
    cycle.add_reason("HA-055", format!("an operator asked for a new copy of {}", source.name));
    let follow = cycle.upstream(&leader).unwrap_or_else(|| source.clone());
    let why = ReinitReason::Asked { from_leader };
    // A server that takes writes has to stop at once, without any checks before.
    let task =
        if cycle.pg.tries_delta_copy && !full && !(cycle.pg.alive && cycle.pg.may_become_primary())
        {
            Task::DeltaCopy { leader: follow, fallback: Some(source), why }
        } else {
            Task::Reinitialize { source, follow, why }
        };
    ReinitDecision::Started(Decision::task("reinitialize in progress", task))
}
