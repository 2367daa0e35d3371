//! The records that version 0.1.0 keeps in `/config`, under the names that they have in the key `operation`.
//! (HA-505 … HA-508)
//!
//! They count until that key exists. They are never shown, and no document of an operator creates, changes or removes
//! them, because a member of that version still reads them.

use super::{OperationKind, Operations};
use hathi_dcs::{ClusterView, Member, Removal};
use serde_json::{Map, Value};

/// The records of work that is under way. A saved copy of `/config` must not begin that work again. (HA-398)
pub const PENDING_KEYS: [&str; 2] = [OperationKind::Restore.name(), OperationKind::Upgrade.name()];
pub const ALL_KEYS: [&str; 5] = [
    OperationKind::Restore.name(),
    OperationKind::Restore.decided_field(),
    OperationKind::Upgrade.name(),
    OperationKind::Upgrade.decided_field(),
    Removal::KEY,
];

/// Returns the settings of a document, without the records. (HA-506)
pub fn settings(mut document: Map<String, Value>) -> Map<String, Value> {
    document.retain(|key, _| !ALL_KEYS.contains(&key.as_str()));
    document
}

/// Returns the value of `/config` for an operator's document: its settings, and the records of `stored`. (HA-506)
pub fn to_store(document: Map<String, Value>, stored: &Map<String, Value>) -> Map<String, Value> {
    let records = ALL_KEYS.into_iter().filter_map(|key| stored.get_key_value(key));
    let mut document = settings(document);
    document.extend(records.map(|(key, record)| (key.clone(), record.clone())));
    document
}

pub(super) fn is_running(record: &Value) -> bool {
    record.get("step").and_then(Value::as_str) == Some("running")
}

/// Returns a member whose hathi reads the records only from `/config`.
pub fn earlier_member(view: &ClusterView) -> Option<&Member> {
    view.members.iter().find(|it| it.data.agent.is_some() && !it.data.reads_operation)
}

/// Checks that every hathi in the cluster would notice a change of the key `operation`. (HA-507)
///
/// # Errors
/// The line for the operator.
pub fn check_members(view: &ClusterView) -> Result<(), String> {
    earlier_member(view).map_or(Ok(()), |member| {
        Err(format!(
            "{} runs an earlier version of hathi, which would not take part: update it first; nothing was changed",
            member.name
        ))
    })
}

/// Returns a new `/config` if its records would mislead a member of the earlier version, or an import after the loss of
/// the key. `current`: the records of the key. (HA-508)
pub fn corrected_config(view: &ClusterView, current: &Operations) -> Option<Map<String, Value>> {
    let stored = &view.config.as_ref().filter(|config| !config.value.is_empty())?.value;
    let is_read = earlier_member(view).is_some();
    let old = Operations::read(|_| None, |key| stored.get(key));
    let mut changes = Vec::new();
    for (kind, record) in &current.decided {
        // Not a plain comparison, because such a member writes its progress there.
        let is_behind = old.decided.get(kind).is_none_or(|it| it.position() < record.position());
        if is_behind && (is_read || stored.contains_key(kind.decided_field())) {
            changes.push((kind.decided_field(), Some(record.to_value())));
        }
    }
    let running = PENDING_KEYS.into_iter().filter(|key| stored.get(*key).is_some_and(is_running));
    changes.extend(running.map(|key| (key, None)));
    if old.removed.keys().any(|name| !current.removed.contains_key(name)) {
        changes.push((Removal::KEY, Some(Value::Object(current.removed.clone()))));
    }
    let mut config = (!changes.is_empty()).then(|| stored.clone())?;
    for (key, record) in changes {
        match record {
            Some(record) => config.insert(key.to_owned(), record),
            None => config.shift_remove(key),
        };
    }
    Some(config)
}
