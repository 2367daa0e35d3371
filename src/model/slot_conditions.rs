//! What the cluster remembers of its declared logical slots, in the key `operation`.
//!
//! ```text
//!  no entry ──► kept ──► lost, or outdated ──► accepted ──► kept
//!     the leader has it    the leader lacks it   the operator    the leader has created it again
//! ```
//! `/status` cannot remember this: a restore, an upgrade and every Patroni that leads replace that key.

use hathi_dcs::ClusterView;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The field of the key `operation`.
pub const FIELD: &str = "logical_slots";

/// The condition of a declared logical slot that has had a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SlotCondition {
    /// A consumer may rely on the slot, so a new one must not take its place.
    Kept,
    /// A leader had no usable slot. A slot of that name that appears later may lack changes.
    Lost,
    /// Lost, because the cluster has gone back to older data. A slot in these data is dropped: its consumer may be
    /// ahead of the WAL, and would receive nothing until the WAL has caught up.
    Outdated,
    /// The operator has accepted the loss, so the leader may create the slot.
    Accepted,
}

impl SlotCondition {
    /// True if the slot waits for `hathi ctl accept-loss`.
    pub fn is_lost(self) -> bool {
        matches!(self, Self::Lost | Self::Outdated)
    }
}

/// The conditions, by the name of the slot. A slot that never had a position has none.
pub type SlotConditions = BTreeMap<String, SlotCondition>;

/// Reads the value of [`FIELD`]. An entry that cannot be read counts as lost.
pub fn parse(value: Option<&Value>) -> SlotConditions {
    let entries = value.and_then(Value::as_object).into_iter().flatten();
    let condition =
        |value: &Value| SlotCondition::deserialize(value).unwrap_or(SlotCondition::Lost);
    entries.map(|(name, value)| (name.clone(), condition(value))).collect()
}

/// Returns the conditions that the DCS has.
pub fn stored(view: &ClusterView) -> SlotConditions {
    parse(view.operation.as_ref().and_then(|stored| stored.value.get(FIELD)))
}
