//! Dead rows that the slots of standbys keep.
//!
//! A standby reports the oldest rows that it needs, and its physical slot on the upstream remembers
//! that. Its queries need rows of all tables (`xmin`), its logical slots only rows of the system
//! catalogs (`catalog_xmin`).

use crate::rules::cascade;
use crate::rules::slots::{SlotLastWanted, is_ignored};
use hathi_dcs::{ClusterView, Millis};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::Observation;
use hathi_model::slots::{RowRelease, Slot, SlotPlan};
use std::collections::BTreeMap;

/// Time in milliseconds for which the slot of a member without a record keeps dead rows. A member
/// that comes back sooner does not have to cancel its queries.
const ROWS_OF_ABSENT_MEMBER_MS: u64 = 60_000;

/// Returns the idle physical slots that keep dead rows needlessly. The primary cannot remove rows
/// that a slot keeps, also if the slot is a standby's own.
pub fn rows_to_release(
    settings: &HaSettings,
    pg: &Observation,
    last_wanted: &SlotLastWanted,
    now: Millis,
    plan: &SlotPlan,
) -> BTreeMap<String, RowRelease> {
    let release = |slot: &Slot| {
        let position = plan.physical.get(&slot.name)?;
        let absent_ms = last_wanted.get(&slot.name).map_or(0, |at| now.since(*at));
        let release = if position.is_some() {
            RowRelease::All
        } else if absent_ms > ROWS_OF_ABSENT_MEMBER_MS {
            RowRelease::AllButCatalog
        } else {
            return None;
        };
        let holds_rows = match release {
            RowRelease::All => slot.holds_rows || slot.holds_catalog,
            RowRelease::AllButCatalog => slot.holds_rows,
        };
        holds_rows.then(|| (slot.name.clone(), release))
    };
    let idle = pg.slots.iter().filter(|slot| slot.logical.is_none() && !slot.active && !slot.lost);
    idle.filter(|slot| !is_ignored(settings, slot)).filter_map(release).collect()
}

/// Returns the name of the physical slot on the leader through which this standby protects dead rows.
/// A standby that streams from another member does so through the slot of the member that is
/// connected to the leader.
pub fn slot_at_leader(settings: &HaSettings, view: &ClusterView) -> String {
    let mut connected = settings.me.clone();
    let mut upstream = settings.replicatefrom.clone();
    for _ in &view.members {
        let Some(member) = cascade::upstream(view, &connected, upstream.as_ref()) else { break };
        connected = member.name.clone();
        upstream = member.data.replicatefrom();
    }
    connected.slot_name()
}

/// Returns the declared logical slots of this standby for which the leader may not have kept all
/// rows. A promotion warns of them.
pub fn unsafe_slots<'a>(settings: &HaSettings, pg: &'a Observation) -> Vec<&'a str> {
    let is_unsafe = |slot: &&Slot| {
        let unproven = slot.logical.as_ref().is_some_and(|logical| logical.safe_with.is_none());
        // PostgreSQL itself looks after failover slots.
        unproven && !slot.lost && !slot.unsynced && settings.slots.contains_key(&slot.name)
    };
    pg.slots.iter().filter(is_unsafe).map(|slot| slot.name.as_str()).collect()
}
