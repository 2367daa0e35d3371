//! Tells whether a change of `/config` is of use to any member.

use hathi_config::ConfigIssue;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Returns the paths of the values that are of no use, in lower case, as PostgreSQL compares names.
pub fn refused_paths(issues: &[ConfigIssue]) -> BTreeSet<String> {
    issues.iter().filter(|issue| issue.is_refusal()).map(|issue| canonical(&issue.path)).collect()
}

/// True if PostgreSQL refuses every value that the change sets, and the change does nothing else.
pub fn is_refused_whole(
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    refused: &BTreeSet<String>,
) -> bool {
    let mut changed = Vec::new();
    add_changes("", before, after, &mut changed);
    !changed.is_empty() && changed.iter().all(|path| refused.contains(&canonical(path)))
}

/// Returns one spelling for all of a value's: a recovery parameter may also stand among the others.
fn canonical(path: &str) -> String {
    path.to_lowercase().replace(".recovery_conf.", ".parameters.")
}

/// Adds the paths whose values differ. A removed value is a change, too.
fn add_changes(
    at: &str,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    changed: &mut Vec<String>,
) {
    let nothing = Map::new();
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for key in keys {
        let path = if at.is_empty() { key.clone() } else { format!("{at}.{key}") };
        match (before.get(key), after.get(key)) {
            (old, new) if old == new => {}
            (Some(Value::Object(old)), Some(Value::Object(new))) => {
                add_changes(&path, old, new, changed);
            }
            (None, Some(Value::Object(new))) if !new.is_empty() => {
                add_changes(&path, &nothing, new, changed);
            }
            _ => changed.push(path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_change_with_one_good_value_is_of_use() {
        let refused = refused_paths(&[
            ConfigIssue::refusal(None, "postgresql.parameters.wrok_mem", "is left out"),
            ConfigIssue::refusal(None, "postgresql.parameters.jit", "is left out"),
            ConfigIssue::warning(None, "postgresql.parameters.work_mem", "is corrected"),
        ]);
        let before = json!({"ttl": 30, "postgresql": {"parameters": {"work_mem": "1MB"}}});
        for (after, expected) in [
            (json!({"Wrok_Mem": "9MB", "work_mem": "1MB"}), true),
            (json!({"wrok_mem": "9MB", "jit": "offf", "work_mem": "1MB"}), true),
            (json!({"wrok_mem": "9MB", "work_mem": "2MB"}), false),
            (json!({"wrok_mem": "9MB"}), false),
            (json!({"work_mem": "1MB"}), false),
        ] {
            let document = json!({"ttl": 30, "postgresql": {"parameters": after}});
            let (before, document) = (before.as_object().unwrap(), document.as_object().unwrap());
            assert_eq!(is_refused_whole(before, document, &refused), expected, "{document:?}");
        }
        let first = json!({"postgresql": {"parameters": {"jit": "offf"}}});
        assert!(is_refused_whole(&Map::new(), first.as_object().unwrap(), &refused));
    }
}
