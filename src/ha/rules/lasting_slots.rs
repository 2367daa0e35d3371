//! The slots that consumers have created on the leader. The leader enters each lasting one into `slots` of `/config`, so
//! that every member, also one with Patroni, keeps it as it keeps a declared one.
//!
//! The slot stays its owner's: no agent creates or drops it on the leader. The entry names the timeline on which the leader
//! has found the slot. PostgreSQL loses no slot within a timeline, so there its absence means that the owner has dropped it.

use crate::rules::slots::is_ignored;
use crate::rules::{failover_slots, slot_loss};
use hathi_dcs::{ClusterView, Millis, Timeline, is_truthy};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::settings::{FOUND_ON_TIMELINE, PermanentSlot, PermanentSlotKind};
use hathi_model::slots::{Slot, SlotOrigin, SlotOrigins};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// The age in milliseconds from which a slot is lasting. The copy of a logical one restarts each standby, which a slot for
/// one quick read is not worth.
pub const LASTING_MS: u64 = 10_000;

/// Since when the leader has each slot that has no entry yet.
pub type FirstSeen = BTreeMap<String, Millis>;

/// True for the slot of one table's first copy. It may live for hours, and is of no use after a failover.
fn is_of_table_copy(name: &str) -> bool {
    let of_subscription = name.strip_prefix("pg_").and_then(|rest| rest.split_once("_sync_"));
    of_subscription.is_some_and(|(oid, _)| oid.parse::<u32>().is_ok())
}

/// Returns the timeline of a server on which consumers create slots: a primary, or the leader of a standby cluster.
fn source_timeline(settings: &HaSettings, pg: &Observation) -> Option<Timeline> {
    match &pg.server {
        ServerStatus::Primary { timeline, .. } => Some(*timeline),
        ServerStatus::Standby(standby) => {
            settings.standby_cluster.is_some().then_some(standby.timeline)
        }
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => None,
    }
}

fn is_members(view: &ClusterView, name: &str) -> bool {
    view.members.iter().any(|member| member.name.slot_name() == name)
}

/// Returns the slots of this leader that get an entry if they last.
pub fn without_entry<'a>(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &'a Observation,
    origins: &SlotOrigins,
) -> Vec<&'a Slot> {
    let is_on = settings.use_slots && settings.unknown_slots_ttl.is_none();
    if !is_on || source_timeline(settings, pg).is_none() {
        return Vec::new();
    }
    let is_of_consumer = |slot: &&Slot| {
        let name = &slot.name;
        let is_of_agent = match slot.logical {
            Some(_) => settings.standby_cluster.is_some(),
            None => origins.get(name) == Some(&SlotOrigin::Agent),
        };
        // The standbys follow a slot by its position.
        slot.position().is_some()
            && !(slot.lost || is_of_agent || is_of_table_copy(name) || is_ignored(settings, slot))
            && !(settings.slot_names.contains(name) || view.status.retain_slots.contains(name))
            && !(is_members(view, name) || *name == settings.me.slot_name())
    };
    pg.slots.iter().chain(&pg.replication.failover.uncopied).filter(is_of_consumer).collect()
}

/// Returns the consumers' logical slots that get the option `failover` on this primary. Without it, a consumer may read
/// WAL that a failover loses, and then skip rows. A slot gets it before it has lasted, so that its copies have it too.
pub fn to_convert(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    origins: &SlotOrigins,
) -> Vec<String> {
    let has_option = pg.details.as_ref().is_some_and(|it| it.server_version >= 170_000);
    if !has_option
        || settings.pause
        || !matches!(pg.server, ServerStatus::Primary { .. })
        || view.leader_name() != Some(&settings.me)
        || !failover_slots::are_supported_by_members(view)
    {
        return Vec::new();
    }
    let new = without_entry(settings, view, pg, origins);
    let is_wanted = |slot: &Slot| match settings.slots.get(&slot.name) {
        Some(PermanentSlot {
            kind: PermanentSlotKind::Logical { failover, .. }, found_on, ..
        }) => *failover && found_on.is_some(),
        Some(_) | None => new.contains(&slot),
    };
    let lacks_option = |slot: &Slot| {
        slot.logical.is_some()
            && slot.position().is_some()
            && !(slot.lost || slot.waits_for_standbys)
    };
    pg.slots
        .iter()
        .filter(|it| lacks_option(it) && is_wanted(it))
        .map(|it| it.name.clone())
        .collect()
}

/// True if the entry is one of the leader's, and this primary has had the slot and has it no more.
pub fn is_dropped(pg: &Observation, name: &str, entry: &PermanentSlot) -> bool {
    let is_it = |slot: &Slot| {
        slot.name == name && entry.is(slot) && (slot.lost || slot.position().is_some())
    };
    matches!(pg.server, ServerStatus::Primary { timeline, .. } if entry.found_on == Some(timeline))
        && !pg.slots.iter().any(is_it)
        && !pg.replication.failover.ready.iter().any(|ready| ready == name)
}

/// Returns the key of `config` with the entries. The readers take the oldest name that has some.
fn key_of_entries(config: &Map<String, Value>) -> &'static str {
    ["permanent_replication_slots", "permanent_slots"]
        .into_iter()
        .find(|key| config.get(*key).is_some_and(is_truthy))
        .unwrap_or("slots")
}

/// Adds the leader's entries of `current` to a document that replaces it. No file of a user has them, and without them the
/// standbys would drop their copies.
pub fn carry_over_slots(current: &Map<String, Value>, document: &mut Map<String, Value>) {
    let key = key_of_entries(document);
    let entries = current.get(key_of_entries(current)).and_then(Value::as_object);
    for (name, entry) in entries.into_iter().flatten() {
        if entry.get(FOUND_ON_TIMELINE).is_none() {
            continue;
        }
        if !document.get(key).is_some_and(is_truthy) {
            document.insert(key.to_owned(), json!({}));
        }
        if let Some(Value::Object(entries)) = document.get_mut(key) {
            entries.entry(name).or_insert_with(|| entry.clone());
        }
    }
}

/// Enters the `lasting` slots into `config`, and brings the earlier entries up to date. Returns the changes in words.
pub fn adjust(
    config: &mut Map<String, Value>,
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    lasting: &[&Slot],
) -> Vec<String> {
    let Some(timeline) = source_timeline(settings, pg).filter(|_| settings.use_slots) else {
        return Vec::new();
    };
    let key = key_of_entries(config);
    let mut entries = match config.get(key).filter(|it| is_truthy(it)) {
        None => Map::new(),
        Some(Value::Object(entries)) => entries.clone(),
        Some(_) => return Vec::new(),
    };
    let mut changes = Vec::new();
    let (conditions, usable) =
        (slot_loss::judge(settings, view, pg), slot_loss::usable_here(settings, pg));
    let stored = ClusterSettings::stored(view);
    for (name, entry) in stored.slots.iter().filter(|(_, entry)| entry.found_on.is_some()) {
        let is_here = match entry.kind {
            _ if settings.slots.get(name) != Some(entry) => continue,
            PermanentSlotKind::Physical => {
                let is_it = |it: &Slot| entry.is(it) && !it.lost && it.position().is_some();
                pg.slots.iter().any(|it| it.name == *name && is_it(it)) && !is_members(view, name)
            }
            // The entry keeps the report of a loss alive, until the operator accepts it.
            PermanentSlotKind::Logical { .. } => {
                let is_lost = conditions.get(name).is_some_and(|it| it.is_lost());
                if settings.standby_cluster.is_some() || is_lost && !usable.contains(name) {
                    continue;
                }
                usable.contains(name)
            }
        };
        if !is_here {
            entries.shift_remove(name);
            changes.push(format!("the slot {name} is gone, and the standbys drop their copies"));
        } else if entry.found_on != Some(timeline) {
            entries[name][FOUND_ON_TIMELINE] = timeline.0.into();
            changes.push(format!("the slot {name} has followed the leader"));
        }
    }
    for slot in lasting.iter().filter(|_| !is_mutated(Mutation::SlotStaysBehind)) {
        let mut entry = match &slot.logical {
            Some(it) => json!({"type": "logical", "database": it.database, "plugin": it.plugin}),
            None => json!({"type": "physical"}),
        };
        entry[FOUND_ON_TIMELINE] = timeline.0.into();
        if !entries.contains_key(&slot.name) {
            entries.insert(slot.name.clone(), entry);
            changes.push(format!("the slot {} follows the leader from now on", slot.name));
        }
    }
    match (changes.is_empty(), entries.is_empty()) {
        (true, _) => None,
        (false, true) => config.shift_remove(key),
        (false, false) => config.insert(key.to_owned(), entries.into()),
    };
    changes
}
