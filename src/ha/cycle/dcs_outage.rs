//! DCS outage: what a primary and a standby do while the DCS does not answer.
//!
//! No answer is not a refusal: the primary goes on while its lease leaves time for a stop. A standby never acts on it.

use crate::context::Cycle;
use crate::cycle::leader::{self, OnLockLoss, effect_of_lock_loss};
use crate::decision::{Decision, DemotionCause};
use crate::failsafe;
use crate::rules::fencing::{self, DemotionMargins};
use hathi_model::decision::Lock;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::sync::Arc;

/// Time until members that did not agree are asked again, while the lease lasts.
const FAILSAFE_RETRY_MS: u64 = 1_000;

/// Asks the members to let a restarting primary continue, as for a running one. Otherwise its restart would be
/// cancelled at the end of the lease.
pub async fn extend_lease_during_task(cycle: &mut Cycle<'_>) {
    let Some(task) = cycle.loop_state.task else { return };
    let is_primary = effect_of_lock_loss(task.kind) == OnLockLoss::CancelAndStop;
    let Lock::Unseen { until: Some(until) } = cycle.lock else { return };
    let may_ask = is_primary
        && cycle.settings.failsafe_mode
        && !task.is_cancelled
        && !cycle.is_demotion_due(until);
    if !may_ask {
        return;
    }
    let is_accepted = failsafe::all_members_accept(cycle, until).await;
    // Asking took time, and the keeper may have got an answer from the DCS meanwhile.
    cycle.lock = Lock::Unseen { until: cycle.lease.until(cycle.now()) };
    if !is_accepted {
        let retry_at = cycle.now().plus(FAILSAFE_RETRY_MS);
        cycle.wake_at(retry_at);
    }
}

/// Decides when the DCS does not answer, or did not confirm the lock in time.
pub async fn on_dcs_unreachable(cycle: &mut Cycle<'_>) -> Decision {
    if cycle.settings.pause {
        cycle.add_reason(Rule::OutageInPause, "in a pause a store outage changes nothing");
        return Decision::line("DCS is not accessible");
    }
    if !cycle.pg.alive {
        return Decision::line("DCS is not accessible");
    }
    if !cycle.pg.may_become_primary() {
        cycle.add_reason(Rule::StandbyAwaitsDcs, "a standby waits for the store");
        // It is armed if a promotion was postponed, and the next attempt arms it again.
        if fencing::cannot_write(&cycle.pg.server) {
            cycle.ports.watchdog.disable();
        }
        if cycle.settings.failsafe_mode {
            advance_slots_from_promise(cycle).await;
        }
        return Decision::line("DCS is not accessible; I am a secondary");
    }
    let until = match cycle.lock {
        Lock::Unseen { until } => until,
        Lock::Mine { until } => Some(until),
        Lock::Free | Lock::Other { .. } | Lock::Lost { .. } => None,
    };
    if is_mutated(Mutation::IgnoreLeaseDeadline) {
        return Decision::line("DCS is not accessible (broken on purpose)");
    }
    if is_mutated(Mutation::UnreachableIsLost) {
        return leader::on_lock_lost(cycle, None);
    }
    if cycle.settings.failsafe_mode
        && let Some(until) = until
        && !cycle.is_demotion_due(until)
        && failsafe::all_members_accept(cycle, until).await
    {
        cycle.lock = cycle.confirmed_lock();
        cycle.maintain_slots(false).await;
        return Decision::line(
            "continue to run as a leader because failsafe mode is enabled and all members are \
             accessible",
        );
    }
    // Asking took time, and the keeper may have got an answer from the DCS meanwhile.
    let until = until.and_then(|_| cycle.lease.until(cycle.now()));
    match until {
        Some(until) if !cycle.is_demotion_due(until) => {
            let remaining_ms = until.since(cycle.now());
            let why = format!("the lease is valid for another {remaining_ms} ms");
            cycle.add_reason(Rule::LeaseDeadline, why);
            let at = until.minus(DemotionMargins::of(cycle.settings.timing).demote);
            let retry_at = cycle.now().plus(FAILSAFE_RETRY_MS);
            let at = if cycle.settings.failsafe_mode { at.min(retry_at) } else { at };
            Decision::line("DCS is not accessible; I am the leader until my lease ends")
                .again_at(at)
        }
        Some(_) | None => {
            cycle.add_reason(Rule::LeaseEnds, "the lease ends and the store does not answer");
            let line = "demoting self because DCS is not accessible and I was a leader";
            Decision::demote(line, DemotionCause::LeaseEnds { until })
        }
    }
}

/// Advances the slots of a standby during a DCS outage to the positions of the primary that has its promise.
async fn advance_slots_from_promise(cycle: &mut Cycle<'_>) {
    let promised = cycle.ports.promises.current_promise(cycle.now());
    if let (Some(promise), ServerStatus::Standby(_)) = (promised, &cycle.pg.server) {
        let mut view = (*cycle.view).clone();
        view.status.slots.extend(promise.call.slots);
        cycle.view = Arc::new(view);
        // No slot is copied during a DCS outage.
        let _ = cycle.maintain_slots(false).await;
    }
}
