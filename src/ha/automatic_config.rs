//! The keys of `/config` that follow from the members and from their consumers.

use crate::context::Cycle;
use crate::rules::lasting_slots::{self, LASTING_MS};
use crate::rules::{config_source, node_count};
use hathi_dcs::{Expect, State};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::rule::Rule;
use serde_json::{Map, Value};

/// Writes `/config` if one of these keys has to change. The next cycle repeats a failure.
pub async fn adjust(cycle: &mut Cycle<'_>) {
    let first_seen = std::mem::take(&mut cycle.loop_state.slot_maintenance.first_seen);
    let (settings, view, now) = (cycle.settings.clone(), cycle.view.clone(), cycle.now());
    let Some(stored) = &view.config else { return };
    if !cycle.holds_lock()
        || cycle.pg.state != State::Running
        || ClusterSettings::stored(&view).pause
        || config_source::unknown_reason(&settings, &view).is_some()
    {
        return;
    }
    let origins = cycle.loop_state.slots.origins();
    let mut slots = lasting_slots::without_entry(&settings, &view, &cycle.pg, origins);
    let seen = &mut cycle.loop_state.slot_maintenance.first_seen;
    for slot in &slots {
        seen.insert(slot.name.clone(), first_seen.get(&slot.name).copied().unwrap_or(now));
    }
    // A switchover waits for the copies of these slots.
    let is_urgent = cycle.loop_state.switchover.wait.is_some();
    slots.retain(|slot| is_urgent || now.since(seen[&slot.name]) >= LASTING_MS);
    let next = seen.values().map(|at| at.plus(LASTING_MS)).filter(|at| *at > now).min();

    let mut config = Map::clone(&stored.value);
    let mut changes = node_count::adjust(&mut config, &view);
    changes.extend(lasting_slots::adjust(&mut config, &settings, &view, &cycle.pg, &slots));
    if let Some(at) = next {
        cycle.wake_at(at);
    }
    write(cycle, &config, &changes).await;
}

/// Removes the entries of the slots that their owners have dropped. The next leader would take its copy for the slot.
pub async fn forget_dropped_slots(cycle: &mut Cycle<'_>) {
    let (settings, view) = (cycle.settings.clone(), cycle.view.clone());
    let Some(stored) = &view.config else { return };
    if settings.slots.iter().any(|(name, it)| lasting_slots::is_dropped(&cycle.pg, name, it)) {
        let mut config = Map::clone(&stored.value);
        let changes = lasting_slots::adjust(&mut config, &settings, &view, &cycle.pg, &[]);
        write(cycle, &config, &changes).await;
    }
}

async fn write(cycle: &mut Cycle<'_>, config: &Map<String, Value>, changes: &[String]) {
    let Some(stored) = cycle.view.config.clone().filter(|_| !changes.is_empty()) else { return };
    // The version protects an edit by an operator.
    let (expect, by) = (Expect::Version(stored.version), cycle.begin_write());
    let changes = changes.join("; ");
    match cycle.ports.dcs.write_config(config, expect, by).await {
        Ok(_) => cycle.add_reason(Rule::AutomaticConfig, format!("/config has changed: {changes}")),
        Err(why) => {
            cycle.add_failure(Rule::AutomaticConfig, format!("/config was not changed: {why}"))
        }
    }
}
