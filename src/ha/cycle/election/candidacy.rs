//! Who may lead, as far as a member can tell by itself.

use super::comparison::compare_with_peers;
use super::requested::{check_request, withdraw_candidacy};
use super::votes::is_named_in_sync;
use crate::context::Cycle;
use crate::cycle::{outdated_dcs, promotion_checks};
use crate::failsafe;
use crate::rules::election_refusal::ElectionRefusal;
use hathi_dcs::{Fitness, Unfit};
use hathi_model::observation::ServerStatus;
use hathi_model::settings::FastFailoverMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Checks whether this member may lead. The first rule that forbids it decides.
pub async fn check(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    let now = cycle.now();
    let ttl = cycle.settings.timing.ttl_ms();
    let has_given_way = cycle.pg.is_primary
        && cycle.loop_state.detach.gives_way
        && cycle.settings.fast_failover == FastFailoverMode::On;
    if has_given_way || cycle.loop_state.election.is_abstaining(now, ttl) {
        return Err(ElectionRefusal::Abstaining);
    }
    // Only a fault of its machine keeps a running primary from the lock.
    let is_standby = matches!(cycle.pg.server, ServerStatus::Standby(_));
    let is_of_machine = |it| matches!(it, Unfit::Guard | Unfit::Watchdog | Unfit::DiskTimeout);
    check_fitness(cycle, |it| is_of_machine(it) || is_standby && it == Unfit::Configuration)
        .await?;
    let cluster_timeline = cycle.view.history.cluster_timeline();
    match &cycle.pg.server {
        ServerStatus::Primary { .. } if !is_named_in_sync(cycle) => {
            return Err(ElectionRefusal::PrimaryOutsideSync);
        }
        ServerStatus::Primary { timeline, .. } => {
            if is_mutated(Mutation::StalePrimaryRaces) {
                return Ok(());
            }
            let timeline = *timeline;
            let Some(cluster) = cluster_timeline.filter(|cluster| timeline < *cluster) else {
                // `/history` is not enough: an etcd leader that continues after a standstill ends every lease, also
                // that of a new leader whose row is still missing.
                return promotion_checks::check_running_server(cycle)
                    .await
                    .map_or(Ok(()), |why| Err(ElectionRefusal::FailedChecks(why)));
            };
            return Err(ElectionRefusal::OldPrimary { mine: timeline, cluster });
        }
        ServerStatus::Standby(_) => {}
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
            return Err(ElectionRefusal::NotRunning);
        }
    }
    promotion_checks::check_lineage(cycle).await;
    let is_overruled = promotion_checks::is_overruled(cycle);
    check_fitness(cycle, |it| !is_overruled || Fitness::from(it).overruled().has(it)).await?;
    if failsafe::is_self_outside_map(cycle) {
        withdraw_candidacy(cycle).await;
        return Err(ElectionRefusal::OutsideFailsafe);
    }
    if let Some(verdict) = outdated_dcs::check_candidate(cycle).await {
        return verdict;
    }
    match cycle.view.pending_failover().map(|stored| stored.value.clone()) {
        Some(request) => check_request(cycle, &request).await,
        None => compare_with_peers(cycle, None).await,
    }
}

/// Checks this member's own reasons against leading, as far as they count.
async fn check_fitness(
    cycle: &mut Cycle<'_>,
    counts: impl Fn(Unfit) -> bool,
) -> Result<(), ElectionRefusal> {
    let mut exclusions = cycle.assess_fitness().exclusions.into_iter();
    let Some(exclusion) = exclusions.find(|it| counts(it.reason)) else { return Ok(()) };
    withdraw_candidacy(cycle).await;
    Err(ElectionRefusal::Unfit { reason: exclusion.reason, evidence: Some(exclusion.evidence) })
}
