//! The dynamic document in the hands of its author: reads the YAML, and lists what members would not use as it is
//! written.

use super::document::value_of;
use super::local::LocalDocument;
use super::{BaseUnit, ConfigIssue, Local, Origin, effective, integer, keys, yaml};
use serde_json::{Map, Value};

/// The times that members correct if they do not fit together.
const TIMES: [&str; 3] = ["ttl", "loop_wait", "retry_timeout"];
/// Keys of which two or more tell the file of a node.
const NODE_KEYS: [&str; 5] = ["scope", "name", "restapi", "bootstrap", "log"];

/// Parses YAML as the configuration's files are parsed. `name` is the text's name in messages.
///
/// # Errors
/// The line, and what is wrong with it.
pub fn parse_yaml(name: &str, text: &str) -> Result<Value, ConfigIssue> {
    yaml::parse(text).map(|root| value_of(&root)).map_err(|fault| {
        let origin = Origin::File { file: name.to_owned(), line: fault.line };
        ConfigIssue::error(Some(origin), "", format!("bad YAML: {}", fault.text))
    })
}

/// Lists what is wrong with a dynamic document. `local` is the configuration of a member, if one is at hand: some
/// keys depend on it. An issue is only a warning if members use the document nearly as it is meant, or if another
/// program may know the key.
pub fn check_dynamic(local: Option<&Local>, dynamic: &Map<String, Value>) -> Vec<ConfigIssue> {
    if NODE_KEYS.iter().filter(|key| dynamic.contains_key(**key)).count() > 1 {
        return vec![ConfigIssue::error(
            None,
            "",
            "this is the file of a node, not a dynamic configuration: only what is written below bootstrap.dcs \
             belongs here",
        )];
    }
    let mut issues = Vec::new();
    if dynamic.is_empty() {
        let text =
            "an empty document changes nothing: members keep the configuration that they have";
        issues.push(ConfigIssue::error(None, "", text));
    }
    let nothing = LocalDocument::default();
    let section = local.map_or(&nothing, |local| &local.document);
    let foreign_keys = keys::dynamic().foreign_keys(dynamic);
    // A time that is not given may be corrected, too, because another one leaves no room for it.
    let corrected = |path: &str| {
        let value = dynamic.get(path);
        TIMES.contains(&path) && value.is_none_or(|value| integer(value, BaseUnit::None).is_some())
    };
    let (_, warnings) = effective::with_section(section, dynamic);
    issues.extend(warnings.into_iter().map(|ConfigIssue { path, text, .. }| {
        if foreign_keys.contains(&path) || corrected(&path) {
            ConfigIssue::warning(None, &path, text)
        } else {
            ConfigIssue::error(None, &path, text)
        }
    }));
    issues
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mistakes_differ_from_remarks() {
        for (document, path, is_mistake) in [
            (json!({"ttl": 30, "loop_wait": 10}), None, false),
            (json!({"ttll": 30}), Some("ttll"), true),
            (json!({"ttl": "long"}), Some("ttl"), true),
            (json!({"ttl": 15, "loop_wait": 5, "retry_timeout": 5}), Some("ttl"), false),
            (json!({"ttl": 21}), Some("loop_wait"), false),
            (json!({"pause": "perhaps"}), Some("pause"), true),
            (json!({"watchdog": {"mode": "off"}}), Some("watchdog"), true),
            (
                json!({"postgresql": {"parameters": {"max_connections": 5}}}),
                Some("postgresql.parameters.max_connections"),
                true,
            ),
            (json!({"annotations": {"owner": "x"}}), Some("annotations"), false),
            (json!({"scope": "x", "name": "y", "restapi": {}, "postgresql": {}}), Some(""), true),
            (json!({}), Some(""), true),
        ] {
            let issues = check_dynamic(None, document.as_object().unwrap());
            let issues: Vec<_> =
                issues.iter().map(|issue| (issue.path.as_str(), issue.is_error())).collect();
            let expected: Vec<_> = path.map(|path| (path, is_mistake)).into_iter().collect();
            assert_eq!(issues, expected, "{document}");
        }
    }

    #[test]
    fn yaml_is_read_as_in_the_files() {
        assert_eq!(parse_yaml("x", "on"), Ok(json!(true)));
        assert_eq!(parse_yaml("x", "010"), Ok(json!(8)));
        assert_eq!(parse_yaml("x", ""), Ok(json!(null)));
        let fault = parse_yaml("new.yaml", "a: 1\nb: [1\n").unwrap_err().to_string();
        assert!(fault.starts_with("new.yaml:"), "{fault}");
    }
}
