//! Slots that no member needs and that have no entry in `slots`.
//!
//! A consumer may rely on such a slot, and would miss changes without a word if it had to create the slot again. So the agent
//! drops only what it knows to be its own or left over, unless the operator has set `unknown_slots_ttl`.

use hathi_dcs::{ClusterView, Millis, Role};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::slots::{Slot, SlotOrigin};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::BTreeMap;

/// For each unknown slot, since when it has had no reader, as far as this agent knows.
pub type IdleSince = BTreeMap<String, Millis>;

/// Notes the unknown slots that exist now, and returns them.
pub fn record_idle_times<'a>(
    unknown: Vec<&'a Slot>,
    since: &mut IdleSince,
    now: Millis,
) -> Vec<&'a Slot> {
    since.retain(|name, _| unknown.iter().any(|slot| slot.name == *name));
    for slot in &unknown {
        let idle_since = since.entry(slot.name.clone()).or_insert(now);
        if slot.active {
            *idle_since = now;
        }
    }
    unknown
}

/// True if no consumer can rely on this slot: an earlier agent kept it, or it has stayed behind on a former primary.
pub fn is_left_over(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    slot: &Slot,
    origin: Option<SlotOrigin>,
) -> bool {
    let has_other_primary = matches!(pg.server, ServerStatus::Standby(_))
        && view.leader_member().is_some_and(|leader| {
            leader.name != settings.me && leader.data.role == Some(Role::Primary)
        });
    match origin {
        _ if is_mutated(Mutation::DropsSlotOfConsumer) => true,
        // A consumer may have gone on with the copy of a logical slot.
        Some(SlotOrigin::Agent) => has_other_primary || slot.logical.is_none(),
        Some(SlotOrigin::Primary) => has_other_primary,
        Some(SlotOrigin::Standby) | None => false,
    }
}

/// True if `unknown_slots_ttl` drops the slot now. `are_unknown_judged`: the unknown slots were already judged since the last
/// start of the server, and since the last pause.
pub fn has_expired(
    ttl: u32,
    slot: &Slot,
    since: &IdleSince,
    are_unknown_judged: bool,
    now: Millis,
) -> bool {
    let idle_ms = since.get(&slot.name).map_or(0, |since| now.since(*since));
    match ttl {
        0 => !are_unknown_judged,
        ttl => idle_ms >= u64::from(ttl) * 1000,
    }
}

/// Returns what the log says about a slot that stays until `unknown_slots_ttl` drops it.
pub fn remark(ttl: u32, slot: &Slot) -> String {
    let when = match ttl {
        0 => "after the next start of PostgreSQL".to_owned(),
        ttl => format!("for {ttl} s"),
    };
    format!(
        "the slot {} belongs to no member and is not declared: it is dropped if it has no reader {when}; name it \
         in ignore_slots to keep it",
        slot.name
    )
}
