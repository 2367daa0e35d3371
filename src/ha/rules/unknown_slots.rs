//! Slots that no member needs, that are not declared, and that this agent never kept: another tool or an operator
//! created them. (PG-267, PG-456)

use hathi_dcs::Millis;
use hathi_model::ha_settings::HaSettings;
use hathi_model::slots::Slot;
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

/// True if the slot is dropped now. `are_unknown_judged`: the unknown slots were already judged since the last start of the
/// server, and since the last pause.
pub fn is_due(
    settings: &HaSettings,
    slot: &Slot,
    since: &IdleSince,
    are_unknown_judged: bool,
    now: Millis,
) -> bool {
    let idle_ms = since.get(&slot.name).map_or(0, |since| now.since(*since));
    match settings.unknown_slots_ttl {
        _ if slot.active => false,
        0 => !are_unknown_judged,
        ttl => idle_ms >= u64::from(ttl) * 1000,
    }
}

/// Returns what the log says about a slot that stays for the present.
pub fn remark(settings: &HaSettings, slot: &Slot) -> String {
    let when = match settings.unknown_slots_ttl {
        0 => "after the next start of PostgreSQL".to_owned(),
        ttl => format!("for {ttl} s"),
    };
    format!(
        "the slot {} belongs to no member and is not declared: it is dropped if it has no reader {when}; name it \
         in ignore_slots to keep it",
        slot.name
    )
}
