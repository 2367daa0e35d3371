//! The race: the request for the leader lock, and the first steps of the winner.

use super::on_refusal;
use crate::context::Cycle;
use crate::cycle::leader::{detect_missing_promotion_checkpoint, enforce_primary};
use crate::cycle::{slow_promotion, standby_cluster};
use crate::decision::{Decision, DemotionCause};
use crate::freshness;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::fencing::DemotionMargins;
use crate::rules::leader_trace::{LeaderTrace, find_leader_trace};
use crate::rules::schedule::ScheduleState;
use crate::rules::timeline_history::{SWITCHOVER, election_cause};
use futures::FutureExt;
use futures::future::BoxFuture;
use hathi_dcs::{ClusterView, DcsError, Expect, Failover, MemberName};
use hathi_model::decision::Lock;
use hathi_model::rule::Rule;
use hathi_model::task::Task;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::sync::Arc;

/// A view older than this is read again before the lock is acquired.
const MAX_VIEW_AGE_MS: u64 = 100;

/// Reads the DCS again if asking the members took long, which is up to two seconds. Checks that no member led
/// meanwhile, and that the request and the voters of this election are the same. (INV-8, INV-17)
pub async fn is_view_unchanged(cycle: &mut Cycle<'_>) -> bool {
    if cycle.now().since(cycle.observed_at.dcs_requested) <= MAX_VIEW_AGE_MS {
        return true;
    }
    let before = cycle.view.clone();
    cycle.reload_view().await
        && cycle.view.leader.is_none()
        && find_leader_trace(&before, &cycle.view).is_none()
        && cycle.view.failover == before.failover
        && cycle.view.sync == before.sync
}

/// Acquires the leader lock, and becomes the leader if that succeeds.
pub async fn acquire_lock(cycle: &mut Cycle<'_>) -> Decision {
    if let Some(decision) = freshness::ensure_fresh(cycle).await {
        return decision;
    }
    let margin_ms = DemotionMargins::of(cycle.settings.timing).immediate;
    let stop_at = cycle.lease.guarded_until(cycle.now()).map(|until| until.minus(margin_ms));
    if cycle.pg.is_primary && !cycle.settings.pause && stop_at.is_some_and(|at| cycle.now() >= at) {
        return on_refusal(cycle, &ElectionRefusal::LeaseEnded).await;
    }
    // From here on this member gives no failsafe promise; one that it gave a moment ago is kept.
    if !cycle.ports.promises.suspend_promises(cycle.now()) {
        let why = "I promised a primary without the store not to run for leader";
        cycle.add_reason(Rule::Promised, why);
        let at = cycle.now().plus(1_000);
        return Decision::line("not racing: another member goes on as the leader").again_at(at);
    }
    let by = cycle.dcs_deadline();
    cycle.loop_state.election.race_view = Some(cycle.view.clone());
    let scheduled_at = cycle.view.pending_failover().and_then(|it| it.value.scheduled_at);
    let is_due = scheduled_at.is_some_and(|at| cycle.schedule_state(&at) == ScheduleState::Now);
    let cause =
        election_cause(&cycle.view, is_due, cycle.loop_state.detach.silent_primary.as_ref());
    cycle.loop_state.election.was_switchover = cause == SWITCHOVER;
    let read_at = cycle.observed_at.dcs_requested;
    let unlocked_at = cycle.loop_state.switchover.unlocked_at.map_or(read_at, |at| at.min(read_at));
    let takeover_start = (cycle.view.status.optime, unlocked_at);
    let asked_at = cycle.now();
    match cycle.lease.acquire(cycle.ports, by).await {
        Ok(()) => {
            let is_standby = cycle.is_standby_cluster();
            cycle.loop_state.switchover.on_lock_acquired((!is_standby).then_some(takeover_start));
            cycle.loop_state.leader.election_cause =
                (!is_standby && !cycle.pg.is_primary).then(|| cause.to_owned());
            let hasty =
                slow_promotion::settings_for_first_steps(cycle, cycle.now().since(asked_at));
            let usual = hasty.map(|it| std::mem::replace(&mut cycle.settings, it));
            let decision = on_lock_acquired(cycle, usual.is_some()).await;
            if let Some(usual) = usual {
                cycle.settings = usual;
            }
            decision
        }
        Err(_) if is_mutated(Mutation::PromoteWithoutLock) => {
            Decision::task("promoted without lock", Task::Promote)
        }
        Err(DcsError::NotOwner { holder }) => {
            let holder = holder.as_ref().map_or("another member", MemberName::as_str);
            cycle.add_reason(Rule::RaceLost, format!("{holder} was faster"));
            let at = cycle.now();
            Decision::line("following the new leader, which acquired the lock first").again_at(at)
        }
        Err(error) => {
            // This member may own the lock now: the next cycle asks.
            cycle.add_reason(Rule::Race, format!("the race has no known outcome: {error}"));
            cycle.lock = Lock::Unseen { until: None };
            let at = cycle.now().plus(200);
            Decision::line("the leader race has no known outcome").again_at(at)
        }
    }
}

/// Clears the request that led to this election, and makes PostgreSQL the primary.
async fn on_lock_acquired(cycle: &mut Cycle<'_>, may_give_way: bool) -> Decision {
    cycle.add_reason(Rule::Race, "acquired the leader key");
    // In a standby cluster `/sync` bound no member; before a promotion it has to.
    let record = cycle.view.sync.as_ref().filter(|_| !cycle.is_standby_cluster());
    cycle.loop_state.sync.on_lock_acquired(record.map(|sync| sync.version));
    cycle.lock = cycle.confirmed_lock();
    cycle.loop_state.gate.is_admitted = true;
    // The answers of the members may be old, if this process or the DCS stood still.
    let is_view_old = cycle.now().since(cycle.observed_at.dcs_requested)
        > freshness::max_age_ms(cycle.settings.timing);
    let is_read = if cycle.pg.is_primary {
        !is_view_old || cycle.reload_view().await
    } else {
        // Both at once, because no member accepts writes meanwhile.
        let clearing = clear_request(cycle);
        futures::join!(cycle.reload_view(), clearing).0
    };
    if !is_read && may_give_way {
        return slow_promotion::release_unread_lock(cycle).await;
    }
    if !is_read {
        let at = cycle.now();
        return Decision::line("acquired the leader lock, and the store cannot be read now")
            .again_at(at);
    }
    // A late write of `/status` may be this primary's own.
    let has_history_changed = |race_view: &Arc<ClusterView>| {
        find_leader_trace(race_view, &cycle.view) == Some(LeaderTrace::History)
    };
    if cycle.pg.is_primary
        && !cycle.settings.pause
        && cycle.loop_state.election.race_view.as_ref().is_some_and(has_history_changed)
    {
        let why = "another member led while this primary waited for the lock";
        cycle.add_reason(Rule::OldObservation, why);
        let line = "demoting self: the cluster went on without me";
        return Decision::demote(line, DemotionCause::Superseded);
    }
    if cycle.pg.is_primary {
        // A promotion confirms the lock first, and a running primary would write the records of its successor. (INV-12)
        if cycle.has_lock_ended() {
            cycle.add_reason(Rule::LockRechecked, "the lock has ended since it was acquired");
            cycle.lock = Lock::Unseen { until: None };
            return Decision::line("looking again: the leader lock has ended")
                .again_at(cycle.now());
        }
        clear_request(cycle).await;
    }
    if cycle.is_standby_cluster() {
        return standby_cluster::run_standby_leader(cycle).await;
    }
    detect_missing_promotion_checkpoint(cycle).await;
    enforce_primary(cycle).await
}

/// Clears the request by which this member was elected. A newer one stays: the next cycle handles it.
fn clear_request(cycle: &mut Cycle<'_>) -> BoxFuture<'static, ()> {
    let Some(stored) = cycle.view.pending_failover().cloned() else {
        return std::future::ready(()).boxed();
    };
    let (dcs, by) = (cycle.ports.dcs.clone(), cycle.begin_write());
    let request = stored.value;
    // In pause the candidate is remembered until it is a primary.
    let remainder =
        if cycle.settings.pause && request.leader.is_some() && request.candidate.is_some() {
            Failover { leader: None, ..request }
        } else {
            Failover::default()
        };
    async move {
        let _ = dcs.write_failover(&remainder, Expect::Version(stored.version), by).await;
    }
    .boxed()
}
