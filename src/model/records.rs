//! The keys of `/config` that tell the state of a restore, an upgrade or a removal, and are no settings.

use crate::{restore, upgrade};
use hathi_dcs::Removal;
use serde_json::{Map, Value};

/// The records of work that is under way. A saved copy of `/config` must not begin that work again. (HA-398)
pub const PENDING_KEYS: [&str; 2] = [restore::PENDING_KEY, upgrade::PENDING_KEY];
pub const ALL_KEYS: [&str; 5] = [
    restore::PENDING_KEY,
    restore::LAST_KEY,
    upgrade::PENDING_KEY,
    upgrade::LAST_KEY,
    Removal::KEY,
];

/// Carries the records over into a document that replaces `/config` as a whole, unless it has its own. Without them, a
/// member that returns with its old data could lead. (HA-399)
pub fn keep_records(new: &mut Map<String, Value>, old: &Map<String, Value>) {
    for (key, record) in ALL_KEYS.into_iter().filter_map(|key| old.get_key_value(key)) {
        new.entry(key).or_insert_with(|| record.clone());
    }
}
