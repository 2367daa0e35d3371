//! The end of a cycle: the replication slots of this server.

use crate::context::Cycle;
use crate::cycle::operation;
use crate::rules::config_source;
use crate::rules::failover_slots::{first_synchronized_slots, is_usable};
use crate::rules::slot_copies::{self, CopyTurn};
use crate::rules::{retained_rows, slot_loss, slots};
use crate::switchover::failover_slots;
use crate::sync::detachment::is_deposed;
use hathi_dcs::{State, Timeline};
use hathi_model::effects::PgError;
use hathi_model::observation::ServerStatus;
use hathi_model::operation::{Operations, UpdateError};
use hathi_model::rule::Rule;
use hathi_model::slots::{SlotPlan, UnprovenSlots, UnsyncedSlots};
use hathi_model::task::Task;

/// Time until a standby checks again whether it may copy logical slots.
const COPY_POLL_MS: u64 = 2_000;

impl Cycle<'_> {
    /// Brings the replication slots of this server up to date. Copying logical slots that a standby lacks is a task,
    /// which is returned. `has_dcs`: the view is that of this cycle, not the last one before an outage.
    pub(super) async fn maintain_slots(&mut self, has_dcs: bool) -> Option<Task> {
        let announced = std::mem::take(&mut self.loop_state.slot_maintenance.announces_copy);
        // A member's slot at the position of another primary would let the consumers read what only this one has.
        if self.pg.state != State::Running || is_deposed(self) {
            return None;
        }
        let postmaster_start =
            self.pg.details.as_ref().map(|details| details.postmaster_start_time.clone());
        // Unknown slots are judged only when it is known which members need slots: with a leader, and after the first
        // cycle.
        let are_unknown_judged = postmaster_start.is_none()
            || self.loop_state.slot_maintenance.judged_postmaster == postmaster_start
            || self.view.leader.is_none()
            || !self.loop_state.has_joined
            || self.settings.pause;
        let now = self.now();
        let missing = &mut self.loop_state.slot_maintenance.missing;
        if let Some(at) = missing.update(&self.settings, &self.view, &self.pg, now) {
            self.wake_at(at);
        }
        let (has_joined, state) = (self.loop_state.has_joined, &mut self.loop_state.slots);
        let mut plan = slots::plan(
            &self.settings,
            &self.view,
            &self.pg,
            state,
            has_joined,
            are_unknown_judged,
            now,
        );
        if !are_unknown_judged {
            self.loop_state.slot_maintenance.judged_postmaster = postmaster_start;
        }
        self.reasons.append(&mut plan.remarks);
        if self.settings.pause {
            // The operator may have created them.
            plan.slots.unwanted.clear();
        }
        // The old view may show a loss as accepted, although the slot has been created and lost again since.
        let is_acceptance_old = !has_dcs && self.pg.is_primary;
        // A stream from another server does not show that the leader's positions lie in this WAL.
        let has_other_stream = self.loop_state.follower.has_other_upstream
            && matches!(&self.pg.server, ServerStatus::Standby(standby) if standby.streaming);
        if is_acceptance_old || has_other_stream {
            plan.slots.logical.clear();
        }
        if !self.settings.pause
            && self.settings.standby_cluster.is_none()
            && let Some(leader) = self.view.leader_name().and_then(|name| self.upstream(name))
        {
            if !plan.unproven.is_empty() {
                let (leader, names) = (leader.clone(), plan.unproven);
                let protected_by = retained_rows::slot_at_leader(&self.settings, &self.view);
                plan.slots.unproven = Some(UnprovenSlots { leader, names, protected_by });
            }
            if !plan.unsynced.is_empty() {
                plan.slots.unsynced = Some(UnsyncedSlots { leader, names: plan.unsynced });
            }
        }
        plan.slots.copies_failover_slots = failover_slots::must_copy_now(self);
        if !slots::is_plan_done(&plan.slots, &self.pg) {
            // A server that does not answer must not use up the time that the members' failsafe promises give.
            let by = self.deadline(1_000);
            let result = self.ports.postgres.set_slots(&plan.slots, by).await;
            let reason = match (result, &plan.slots.synchronized) {
                (Ok(()), Some(slots)) => {
                    let slots = slots.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                    Some((
                        Rule::SynchronizedSlots,
                        format!("synchronized_standby_slots is now '{slots}'"),
                    ))
                }
                (Ok(()), None) => None,
                (Err(error), _) => Some((
                    Rule::SlotsNotUpdated,
                    format!("slots could not be brought up to date: {error}"),
                )),
            };
            if let Some((rule, why)) = reason {
                self.add_reason(rule, why);
            }
        }
        if plan.to_copy.is_empty() || self.settings.pause {
            self.loop_state.slot_maintenance.awaited_member = None;
            return None;
        }
        let source = self.upstream(self.view.leader_name()?)?;
        if !self.may_copy_slots(announced) {
            return None;
        }
        self.add_reason(Rule::SlotCopy, format!("logical slots are copied from {}", source.name));
        self.loop_state.slots.on_copy_started(&plan.to_copy);
        Some(Task::CopySlots { source, names: plan.to_copy })
    }

    /// Compares the consumers of the declared logical slots with the history of this server.
    pub(super) async fn watch_consumers(&mut self) {
        let needs_history =
            self.loop_state.slot_maintenance.consumers.needs_history(&self.settings);
        let history = match self.pg.server {
            ServerStatus::Primary { timeline: Timeline(1), .. } => Some(Vec::new()),
            ServerStatus::Primary { timeline, .. } if needs_history => {
                self.ports.postgres.local_history(timeline, self.deadline(1_000)).await
            }
            ServerStatus::Primary { .. }
            | ServerStatus::Standby(_)
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => None,
        };
        let switches: Option<Vec<_>> =
            history.map(|ends| ends.iter().map(|end| end.switch_lsn).collect());
        let watch = &mut self.loop_state.slot_maintenance.consumers;
        for why in watch.update(&self.settings, &self.view, &self.pg, switches.as_deref()) {
            self.add_warning(Rule::ConsumerIsAhead, why);
        }
        let now = self.now();
        if let Some(at) = self.loop_state.slot_maintenance.consumers.next_look(&self.settings, now)
        {
            self.wake_at(at);
        }
    }

    /// Writes the conditions of the declared logical slots if they have changed. The next cycle repeats a failure. It
    /// is no part of `maintain_slots`, which also runs while the DCS does not answer.
    pub(super) async fn record_slot_conditions(&mut self) {
        let (settings, view, pg) = (&self.settings, &self.view, &self.pg);
        let consumers = &self.loop_state.slot_maintenance.consumers;
        if !self.holds_lock()
            || pg.state != State::Running
            || consumers.with_losses(slot_loss::judge(settings, view, pg))
                == slot_loss::recorded(view, pg)
            || config_source::unknown_reason(&self.settings, &self.view).is_some()
        {
            return;
        }
        let by = self.begin_write();
        let (settings, pg) = (&self.settings, &self.pg);
        let consumers = &self.loop_state.slot_maintenance.consumers;
        let written = Operations::update(&*self.ports.dcs, by, |all, view| {
            if view.leader_name() != Some(&settings.me) {
                return Err(UpdateError::Refused("the leader lock is gone".to_owned()));
            }
            if let Some(copy) = pg.storage.operations.as_deref() {
                operation::add_copy(all, copy, view);
            }
            all.logical_slots = consumers.with_losses(slot_loss::judge(settings, view, pg));
            Ok(())
        });
        let why = match written.await {
            Ok(()) => "the conditions of the logical slots are recorded".to_owned(),
            Err(error) => format!("the conditions of the logical slots were not recorded: {error}"),
        };
        self.add_reason(Rule::SlotConditions, why);
    }

    /// Sets `synchronized_standby_slots` before the promotion, because a consumer may connect before the first cycle
    /// after it, and that cycle may find no DCS.
    ///
    /// # Errors
    /// The list may not be in force, so the promotion has to wait.
    pub(super) async fn set_first_synchronized_slots(&mut self) -> Result<(), PgError> {
        let Some(mut slots) = first_synchronized_slots(&self.settings, &self.view, &self.pg) else {
            return Ok(());
        };
        // PostgreSQL refuses a list that names a missing slot.
        let missing = slots.iter().filter(|slot| !is_usable(&self.pg, slot));
        let physical = missing.map(|slot| (slot.clone(), None)).collect();
        let creation = SlotPlan { physical, ..SlotPlan::default() };
        if !creation.is_empty()
            && let Err(error) = self.ports.postgres.set_slots(&creation, self.deadline(1_000)).await
        {
            // A server without a free slot must still be promoted.
            self.add_reason(Rule::SlotsNotUpdated, format!("slots could not be created: {error}"));
            slots.retain(|slot| is_usable(&self.pg, slot));
        }
        if slots == self.pg.replication.failover.waits_for.iter().cloned().collect() {
            return Ok(());
        }
        let plan = SlotPlan { synchronized: Some(slots), ..SlotPlan::default() };
        self.ports.postgres.set_slots(&plan, self.deadline(1_000)).await
    }

    /// True if it is this standby's turn to restart for logical slots. `announced`: the last cycle meant to publish
    /// that it is about to.
    fn may_copy_slots(&mut self, announced: bool) -> bool {
        let published =
            self.loop_state.published_record.as_ref().is_some_and(|(data, _)| data.copies_slots);
        let (now, awaited_member) =
            (self.now(), &mut self.loop_state.slot_maintenance.awaited_member);
        let turn = slot_copies::decide_turn(
            &self.settings,
            &self.view,
            announced && published,
            awaited_member,
            now,
        );
        let (announces, first) = match turn {
            CopyTurn::Copy => return true,
            CopyTurn::Announce => (true, None),
            CopyTurn::KeepAnnouncement(first) => (true, Some(first)),
            CopyTurn::Wait(first) => (false, Some(first)),
        };
        self.loop_state.slot_maintenance.announces_copy = announces;
        // The view of the next cycle has to be newer than the record that this one writes.
        self.distrust_cache();
        if let Some(first) = &first {
            let why = format!("the leader's logical slots are copied after {first} is ready");
            self.add_reason(Rule::AwaitsSlotCopy, why);
        }
        let is_waiting = first.is_some() || announced;
        self.wake_at(now.plus(if is_waiting { COPY_POLL_MS } else { 0 }));
        false
    }
}
