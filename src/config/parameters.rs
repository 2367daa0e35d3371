//! The parameters that must be the same in the whole cluster. Only the dynamic configuration sets
//! them, within limits.

use super::document::Origins;
use super::reader::{IssueCollector, Reader};
use super::{BaseUnit, Parameters, boolean, integer, python_text};
use serde_json::{Map, Value};

/// Parameters that follow from `postgresql.listen` and the scope, never from `parameters`.
pub const AGENT_PARAMETERS: [&str; 3] = ["listen_addresses", "port", "cluster_name"];

/// The parameters that are whole numbers: name, default, minimum.
const INTEGER_PARAMETERS: [(&str, i64, i64); 6] = [
    ("max_connections", 100, 25),
    ("max_wal_senders", 10, 3),
    ("max_prepared_transactions", 0, 0),
    ("max_locks_per_transaction", 64, 32),
    ("max_replication_slots", 10, 4),
    ("max_worker_processes", 8, 2),
];

/// The parameters that are booleans, and their defaults. `hot_standby` is always on.
const BOOLEAN_PARAMETERS: [(&str, &str); 2] =
    [("track_commit_timestamp", "off"), ("wal_log_hints", "on")];

/// The recovery parameters, which belong into `recovery_conf`.
pub const RECOVERY_PARAMETERS: [&str; 16] = [
    "archive_cleanup_command",
    "primary_conninfo",
    "primary_slot_name",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_inclusive",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
    "restore_command",
    "trigger_file",
];

/// True for a parameter that only the dynamic document sets, or the agent itself.
pub(super) fn is_forced(name: &str) -> bool {
    AGENT_PARAMETERS.contains(&name)
        || ["wal_level", "hot_standby", "wal_keep_segments", "wal_keep_size"].contains(&name)
        || INTEGER_PARAMETERS.iter().any(|(number, _, _)| *number == name)
        || BOOLEAN_PARAMETERS.iter().any(|(switch, _)| *switch == name)
}

/// Merges the parameters: those that the cluster shares (checked), then this node's defaults, the other
/// ones of the dynamic document, and those of this node. The second result are the recovery parameters
/// found among them.
pub(super) fn merged(
    defaults: &Reader<'_>,
    dynamic: &Reader<'_>,
    local: &Reader<'_>,
) -> (Parameters, Parameters) {
    let (mut parameters, recovery) = without_forced(&[defaults, dynamic, local]);
    parameters.extend(cluster_wide_parameters(dynamic));
    (parameters, recovery)
}

/// Merges the parameters of one role in the same way. Those that all members must agree on are left out with a
/// warning: each member can take each role, and a standby with lower limits than its primary does not start.
pub(super) fn of_role(dynamic: &Reader<'_>, local: &Reader<'_>) -> (Parameters, Parameters) {
    for (name, reader) in [dynamic, local].into_iter().flat_map(Reader::entries) {
        let name = name.to_lowercase();
        if AGENT_PARAMETERS.contains(&name.as_str()) {
            reader.warn("is ignored here: it follows from postgresql.listen and scope");
        } else if is_forced(&name) {
            reader.warn(
                "is ignored here: it must be the same on all members, because each can take each role, and a \
                 standby with lower limits than its primary does not start; set it below \
                 postgresql.parameters of the dynamic configuration",
            );
        }
    }
    without_forced(&[dynamic, local])
}

/// Merges the parameters that a member may have for itself, and returns the recovery parameters separately.
fn without_forced(layers: &[&Reader<'_>]) -> (Parameters, Parameters) {
    let mut all = Parameters::new();
    for reader in layers {
        // A null of the file removes the dynamic value.
        for (name, _) in reader.map().iter().filter(|(_, value)| value.is_null()) {
            all.remove(&name.to_lowercase());
        }
        let given = super::options::parameters(reader);
        all.extend(given.into_iter().filter(|(name, _)| !is_forced(name)));
    }
    let (recovery, parameters): (Parameters, Parameters) =
        all.into_iter().partition(|(name, _)| RECOVERY_PARAMETERS.contains(&name.as_str()));
    (parameters, recovery)
}

/// Returns the value that every member uses if the dynamic document has this one. `None`: the parameter is none of those
/// that the members share.
pub fn shared_value(name: &str, value: &Value) -> Option<String> {
    let origins = Origins::default();
    let findings = IssueCollector::forgiving(&origins);
    let document = Value::Object(Map::from_iter([(name.to_owned(), value.clone())]));
    cluster_wide_parameters(&Reader::at(&findings, "", &document)).remove(name)
}

fn cluster_wide_parameters(dynamic: &Reader<'_>) -> Parameters {
    let given = dynamic.entries();
    let find = |name: &str| given.iter().rev().find(|(key, _)| key.eq_ignore_ascii_case(name));
    // The value in force: the given one if it passes the check, otherwise the default with a
    // warning.
    let checked =
        |name: &str, default: String, expected: &str, check: &dyn Fn(&Value) -> Option<String>| {
            let Some((_, reader)) = find(name) else { return default };
            let value = reader.raw().unwrap_or(&Value::Null);
            check(value).unwrap_or_else(|| {
                let value = python_text(value);
                reader.refuse(format!(
                    "{value} is out of range; it must be {expected}, or else {default} is used"
                ));
                default
            })
        };
    let mut forced = Parameters::new();
    for (name, default, min) in INTEGER_PARAMETERS {
        if name == "max_locks_per_transaction" && find(name).is_none() {
            continue; // The default depends on the major version.
        }
        let check = |value: &Value| {
            let number = integer(value, BaseUnit::None)?;
            (number >= min).then(|| number.to_string())
        };
        forced.insert(
            name.to_owned(),
            checked(name, default.to_string(), &format!("at least {min}"), &check),
        );
    }
    for (name, default) in BOOLEAN_PARAMETERS {
        let check = |value: &Value| Some(if boolean(value)? { "on" } else { "off" }.to_owned());
        forced.insert(name.to_owned(), checked(name, default.to_owned(), "on or off", &check));
    }
    let on = |value: &Value| boolean(value)?.then(|| "on".to_owned());
    forced.insert("hot_standby".to_owned(), checked("hot_standby", "on".to_owned(), "on", &on));
    let level = |value: &Value| match python_text(value).to_lowercase().as_str() {
        "hot_standby" | "replica" => Some("replica".to_owned()),
        "logical" => Some("logical".to_owned()),
        _ => None,
    };
    forced.insert(
        "wal_level".to_owned(),
        checked("wal_level", "replica".to_owned(), "replica or logical", &level),
    );
    let segments = |value: &Value| {
        let number = integer(value, BaseUnit::None)?;
        (number >= 1).then(|| format!("{}MB", number.saturating_mul(16)))
    };
    let size = |value: &Value| {
        let megabytes = integer(value, BaseUnit::Megabytes)?;
        (megabytes >= 16).then(|| python_text(value))
    };
    // Each of the two parameters determines the other, at 16 MB a segment.
    let default = checked("wal_keep_segments", "128MB".to_owned(), "at least 1", &segments);
    forced.insert(
        "wal_keep_size".to_owned(),
        checked("wal_keep_size", default, "at least 16MB", &size),
    );
    forced
}
