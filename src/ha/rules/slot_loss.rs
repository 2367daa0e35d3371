//! The loss of declared logical slots. A new slot begins at the end of the WAL, and PostgreSQL lets the consumer of an
//! old one continue from it without an error. So a slot that has had a position is created again only after the operator
//! has accepted its loss.

use crate::rules::lasting_slots;
use crate::rules::progress::report_delay_ms;
use hathi_dcs::{ClusterView, Lsn, Millis, Role};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::settings::PermanentSlot;
use hathi_model::slot_conditions::{self, SlotCondition, SlotConditions};
use hathi_model::slots::Slot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Shortest time in milliseconds until a primary looks whether a slot has been created.
const FIRST_RECHECK_MS: u64 = 100;

/// What a server has under the name of a declared logical slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Usable,
    /// A logical slot that is invalidated, or has another database or plugin.
    Unusable,
    Physical,
    /// No slot, or one whose creation has not ended.
    Nothing,
}

fn find(pg: &Observation, name: &str, declared: &PermanentSlot) -> Found {
    if pg.replication.failover.ready.iter().any(|ready| ready == name) {
        return Found::Usable;
    }
    match pg.slots.iter().find(|slot| slot.name == name && !slot.unsynced) {
        None => Found::Nothing,
        Some(Slot { logical: None, .. }) => Found::Physical,
        Some(slot) if slot.lost || !declared.is(slot) => Found::Unusable,
        Some(slot) if slot.position().is_none() => Found::Nothing,
        Some(_) => Found::Usable,
    }
}

/// The logical slots that the cluster has while it is no standby cluster.
pub fn declared(settings: &HaSettings) -> impl Iterator<Item = (&String, &PermanentSlot)> {
    settings.slots.iter().filter(|(_, slot)| slot.is_logical_on_primary())
}

/// Returns the declared logical slots with which a consumer can continue on this server.
pub fn usable_here(settings: &HaSettings, pg: &Observation) -> Vec<String> {
    let usable = declared(settings).filter(|(name, slot)| find(pg, name, slot) == Found::Usable);
    usable.map(|(name, _)| name.clone()).collect()
}

/// True if `/status` has a position of this slot, and it is no member's. Version 0.1.0 has stored a slot without one
/// as 0.
pub fn is_in_status(view: &ClusterView, name: &str) -> bool {
    view.status.slots.get(name).is_some_and(|lsn| *lsn > Lsn(0))
        && !view.status.retain_slots.iter().any(|slot| slot == name)
}

/// True if the leader is a primary, and publishes this slot. Before that, `/status` may be its predecessor's.
pub fn is_on_leader(view: &ClusterView, name: &str) -> bool {
    view.leader_member().is_some_and(|leader| {
        leader.data.role == Some(Role::Primary)
            && (is_in_status(view, name) || leader.data.failover_slots.iter().any(|it| it == name))
    })
}

/// Returns the conditions that the DCS has, or this member's copy if the DCS has lost the key.
pub fn recorded(view: &ClusterView, pg: &Observation) -> SlotConditions {
    match &pg.storage.operations {
        Some(copy) if !view.has_operation_key() => copy.logical_slots.clone(),
        Some(_) | None => slot_conditions::stored(view),
    }
}

/// Returns the condition of a slot on a primary. `was_published`: a leader that records no conditions had the slot.
fn next_condition(
    recorded: Option<SlotCondition>,
    found: Found,
    was_published: bool,
) -> Option<SlotCondition> {
    use SlotCondition::{Accepted, Kept, Lost, Outdated};
    match (recorded, found) {
        // Some consumers create a missing slot themselves.
        (Some(Lost | Outdated), _) => recorded,
        (Some(Kept | Accepted) | None, Found::Usable) => Some(Kept),
        (Some(Accepted), _) => recorded,
        (Some(Kept), _) | (None, Found::Unusable) => Some(Lost),
        (None, Found::Nothing) => was_published.then_some(Lost),
        (None, Found::Physical) => None,
    }
}

/// Returns the conditions that follow from the recorded ones and from this server. The leader records them.
pub fn judge(settings: &HaSettings, view: &ClusterView, pg: &Observation) -> SlotConditions {
    let mut conditions = recorded(view, pg);
    // A declaration that cannot be read is among the ignored slots, and is no removal.
    conditions.retain(|name, _| {
        declared(settings).any(|(other, _)| other == name)
            || settings.ignore_slots.iter().any(|ignored| ignored.name.as_ref() == Some(name))
    });
    let is_primary = matches!(pg.server, ServerStatus::Primary { .. });
    for (name, slot) in declared(settings).filter(|_| settings.use_slots) {
        let before = conditions.get(name).copied();
        let after = if settings.standby_cluster.is_some() {
            // The consumers of the followed cluster come here after the promotion.
            before.or(Some(SlotCondition::Kept))
        } else if lasting_slots::is_dropped(pg, name, slot) {
            conditions.remove(name).filter(|it| *it == SlotCondition::Outdated)
        } else if is_primary {
            let was_published = is_in_status(view, name) || slot.found_on.is_some();
            next_condition(before, find(pg, name, slot), was_published)
        } else {
            before
        };
        conditions.extend(after.map(|condition| (name.clone(), condition)));
    }
    conditions
}

/// Returns the last positions of the lost slots that have no recorded condition. They stay in `/status`, which is then the
/// only witness of these slots.
pub fn unrecorded_positions(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
) -> Vec<(String, Lsn)> {
    let recorded = recorded(view, pg);
    let conditions = judge(settings, view, pg).into_iter();
    let lost = conditions.filter(|(name, it)| it.is_lost() && !recorded.contains_key(name));
    lost.filter_map(|(name, _)| view.status.slots.get(&name).map(|lsn| (name, *lsn))).collect()
}

/// The declared logical slots that this server lacks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MissingSlots {
    /// On a primary: those that wait for the operator.
    lost: Vec<String>,
    /// Since when a primary creates each slot, or a standby waits for its copy.
    awaited_since: BTreeMap<String, Millis>,
    /// On a standby: those that have not come in time.
    overdue: Vec<String>,
    /// On a primary: those whose creation has not ended in time.
    unfinished: Vec<String>,
}

impl MissingSlots {
    /// Notes what is missing now. Returns when a primary should look again: a consumer may begin as soon as a slot is
    /// created, so the cluster must soon know of it.
    pub fn update(
        &mut self,
        settings: &HaSettings,
        view: &ClusterView,
        pg: &Observation,
        now: Millis,
    ) -> Option<Millis> {
        let is_primary = matches!(pg.server, ServerStatus::Primary { .. });
        let is_candidate = matches!(pg.server, ServerStatus::Standby(_))
            && !settings.nofailover
            && !settings.pause;
        let conditions = judge(settings, view, pg);
        let before = std::mem::take(self).awaited_since;
        let has_slots = settings.use_slots && settings.standby_cluster.is_none();
        let mut recheck_at: Option<Millis> = None;
        for (name, slot) in declared(settings).filter(|_| has_slots) {
            if is_primary && conditions.get(name).is_some_and(|it| it.is_lost()) {
                self.lost.push(name.clone());
                continue;
            }
            let is_due = is_primary || (is_candidate && is_on_leader(view, name));
            if !is_due || find(pg, name, slot) == Found::Usable {
                continue;
            }
            let since = before.get(name).copied().unwrap_or(now);
            self.awaited_since.insert(name.clone(), since);
            let waited_ms = now.since(since);
            if is_primary && waited_ms < settings.timing.loop_wait_ms() {
                let at = now.plus(waited_ms.max(FIRST_RECHECK_MS));
                recheck_at = Some(recheck_at.map_or(at, |other| other.min(at)));
            } else if waited_ms >= report_delay_ms(settings) {
                let is_begun = |it: &Slot| {
                    it.name == *name && !it.lost && it.logical.is_some() && it.position().is_none()
                };
                if !is_primary {
                    self.overdue.push(name.clone());
                } else if pg.slots.iter().any(is_begun) {
                    self.unfinished.push(name.clone());
                }
            }
        }
        recheck_at
    }

    /// Returns what the operator has to know of them.
    pub fn problem(&self) -> Option<Problem> {
        if !self.lost.is_empty() {
            return Some(Problem::lost_slots(&self.lost));
        }
        if !self.unfinished.is_empty() {
            let what = format!(
                "the logical slots {} cannot be used, because their creation has not ended",
                self.unfinished.join(", ")
            );
            return Some(Problem::new(ProblemKind::SlotCreation, &what));
        }
        (!self.overdue.is_empty()).then(|| {
            let what = format!(
                "this standby has no usable copy of the logical slots {}; a failover to it would lose them",
                self.overdue.join(", ")
            );
            Problem::new(ProblemKind::SlotCopy, &what)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SlotCondition::{Accepted, Kept, Lost, Outdated};

    #[test]
    fn a_position_of_zero_is_none() {
        let status = hathi_dcs::Status::parse(r#"{"optime":9,"slots":{"new":0,"old":5}}"#);
        let view = ClusterView { status, ..ClusterView::default() };
        assert_eq!(["new", "old"].map(|name| is_in_status(&view, name)), [false, true]);
    }

    #[test]
    fn only_the_operator_ends_a_loss() {
        let found = [Found::Usable, Found::Unusable, Found::Physical, Found::Nothing];
        for (recorded, was_published, expected) in [
            (None, false, [Some(Kept), Some(Lost), None, None]),
            (None, true, [Some(Kept), Some(Lost), None, Some(Lost)]),
            (Some(Kept), false, [Kept, Lost, Lost, Lost].map(Some)),
            (Some(Lost), false, [Some(Lost); 4]),
            (Some(Outdated), false, [Some(Outdated); 4]),
            (Some(Accepted), true, [Kept, Accepted, Accepted, Accepted].map(Some)),
        ] {
            let next = found.map(|found| next_condition(recorded, found, was_published));
            assert_eq!(next, expected, "{recorded:?}, published: {was_published}");
        }
    }
}
