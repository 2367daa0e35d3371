//! The checks that a dynamic configuration has to pass before any writer stores it.

use crate::json;
use serde_json::{Map, Value};

/// The largest configuration, in bytes of compact JSON. Kubernetes has the least room: 256 KiB for the annotations of
/// one object, which also has the history, the events and the record of the operations.
pub const MAX_CONFIG_BYTES: usize = 192 << 10;
/// Bytes of switches and numbers at the top level that do not count. A pause, and the leader's own adjustments, must
/// work in a cluster whose configuration is full.
const UNCOUNTED_BYTES: usize = 2 << 10;

/// Replaces a secret.
pub const MASK: &str = "***";

/// Checks a configuration that is to replace `stored`. What is wrong with that one already does not prevent a change.
///
/// # Errors
/// One line for the author.
pub fn check_config(
    config: &Map<String, Value>,
    stored: Option<&Map<String, Value>>,
) -> Result<(), String> {
    let size = counted_bytes(config);
    if size > MAX_CONFIG_BYTES && stored.is_none_or(|stored| size > counted_bytes(stored)) {
        return Err(format!(
            "the dynamic configuration would have {size} bytes as JSON, and the limit is {MAX_CONFIG_BYTES}; \
             move long lists, such as pg_hba, to the files of the members"
        ));
    }
    let known = stored.map(masked_paths).unwrap_or_default();
    match masked_paths(config).into_iter().find(|path| !known.contains(path)) {
        Some(path) => Err(format!(
            "{path:.200}: {MASK} stands for a value that was hidden from the reader; read the configuration \
             again with the login of the REST API"
        )),
        None => Ok(()),
    }
}

/// Lists the keys whose value is the mask, or a list with it.
pub fn masked_paths(config: &Map<String, Value>) -> Vec<String> {
    fn below(value: &Value) -> Vec<String> {
        match value {
            Value::Object(map) => masked_paths(map).iter().map(|path| format!(".{path}")).collect(),
            Value::Array(items) => items.iter().flat_map(below).collect(),
            other => Vec::from_iter((other == MASK).then(String::new)),
        }
    }
    let paths = config.iter().flat_map(|(key, value)| {
        below(value).into_iter().map(move |rest| format!("{key:.100}{rest}"))
    });
    paths.collect()
}

fn counted_bytes(config: &Map<String, Value>) -> usize {
    let mut rest = config.clone();
    rest.retain(|_, value| !value.is_boolean() && !value.is_number());
    json::compact(&rest).len().max(json::compact(config).len().saturating_sub(UNCOUNTED_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(config: &Value, stored: &Value) -> Result<(), String> {
        check_config(config.as_object().unwrap(), stored.as_object())
    }

    #[test]
    fn a_configuration_grows_up_to_the_limit_and_may_always_shrink() {
        let of_size = |bytes: usize| json!({"a": "x".repeat(bytes - 8)});
        let paused = |bytes: usize| json!({"a": "x".repeat(bytes - 8), "pause": true, "ttl": 30});
        let (max, none) = (MAX_CONFIG_BYTES, Value::Null);
        let many_numbers = Value::from_iter((0..max / 4).map(|n| (n.to_string(), 0)));
        for (n, (config, stored, is_accepted)) in [
            (of_size(max), none.clone(), true),
            (of_size(max + 1), none.clone(), false),
            (of_size(max + 1), of_size(max), false),
            // Each is stored as `\u00e4`.
            (json!({"a": "ä".repeat(max / 5)}), none.clone(), false),
            (many_numbers, none, false),
            (of_size(2 * max), of_size(3 * max), true),
            (of_size(2 * max + 1), of_size(2 * max), false),
            (paused(max), of_size(max), true),
            (paused(2 * max), of_size(2 * max), true),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(check(&config, &stored).is_ok(), is_accepted, "row {n}");
        }
    }

    #[test]
    fn a_mask_does_not_replace_a_value() {
        let rules = |rule: &str| json!({"postgresql": {"pg_hba": ["local all all peer", rule]}});
        let why = check(&rules(MASK), &rules("host all all all ldap")).unwrap_err();
        assert!(why.starts_with("postgresql.pg_hba: *** stands for"), "{why}");
        assert_eq!(check(&json!({"a": MASK, "pause": true}), &json!({"a": MASK})), Ok(()));
    }
}
