//! Merges a PATCH into the dynamic configuration. Pure: the agent calls it with the configuration
//! that it read.

use hathi_ha::node_count::cede_strictness;
use serde_json::{Map, Value};

/// Returns the configuration after the patch; `None` if nothing changes and no write is needed.
///
/// Null deletes, objects merge into objects, everything else replaces. A value that differs in type
/// only (`"20"` for `20`) is a change.
pub fn apply_patch(
    current: &Map<String, Value>,
    patch: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    let mut config = current.clone();
    let is_ceded = cede_strictness(&mut config, |key| patch.contains_key(key));
    (merge_into(&mut config, patch) || is_ceded).then_some(config)
}

fn merge_into(config: &mut Map<String, Value>, patch: &Map<String, Value>) -> bool {
    let mut changed = false;
    for (key, value) in patch {
        changed |= match (config.get_mut(key), value) {
            (None, Value::Null) => false,
            (Some(_), Value::Null) => config.shift_remove(key).is_some(),
            (Some(Value::Object(into)), Value::Object(from)) => merge_into(into, from),
            (Some(old), new) if old == new => false,
            (Some(_) | None, new) => {
                config.insert(key.clone(), new.clone());
                true
            }
        };
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn map(value: Value) -> Map<String, Value> {
        match value {
            Value::Object(map) => map,
            other => panic!("{other} is no object"),
        }
    }

    #[test]
    fn strict_mode_that_a_patch_names_is_the_operators() {
        let current = map(json!({"synchronous_mode_strict": true, "automatic_strict_mode": true}));
        let named = map(json!({"synchronous_mode_strict": true}));
        assert_eq!(apply_patch(&current, &named), Some(named));
        assert_eq!(apply_patch(&current, &current), None);
    }

    #[test]
    fn a_patch_merges() {
        let current = json!({"ttl": 20, "postgresql": {"parameters": {"work_mem": "8MB"}}, "x": 1});
        for (patch, expected) in [
            (json!({"ttl": 20}), None),
            (json!({"nosuch": null}), None),
            (json!({"postgresql": {"parameters": {}}}), None),
            (
                json!({"ttl": "20"}),
                Some(
                    json!({"ttl": "20", "postgresql": {"parameters": {"work_mem": "8MB"}}, "x": 1}),
                ),
            ),
            (
                json!({"postgresql": {"parameters": {"work_mem": null}}}),
                Some(json!({"ttl": 20, "postgresql": {"parameters": {}}, "x": 1})),
            ),
            (
                json!({"x": {"a": null}, "postgresql": null}),
                Some(json!({"ttl": 20, "x": {"a": null}})),
            ),
            (json!({"postgresql": "text"}), Some(json!({"ttl": 20, "postgresql": "text", "x": 1}))),
        ] {
            let got = apply_patch(&map(current.clone()), &map(patch.clone())).map(Value::Object);
            assert_eq!(got, expected, "{patch}");
        }
        let keys: Vec<_> = apply_patch(&map(current), &map(json!({"ttl": 30, "new": 1})))
            .map(|config| config.keys().cloned().collect())
            .unwrap_or_default();
        assert_eq!(keys, ["ttl", "postgresql", "x", "new"], "the order stays");
    }
}
