//! The changes that arguments ask for, and what two editors changed.

use super::EditConfigArguments;
use crate::outcome::CtlError;
use hathi_config::{ServerRole, merge, parse_yaml, python_text};
use hathi_ha::node_count::cede_strictness;
use hathi_process::owner;
use serde_json::{Map, Value};
use std::path::PathBuf;

/// Returns the configuration after all changes of the arguments; `None` if they ask for none.
///
/// # Errors
/// A file that cannot be read or holds no mapping, and a setting that is none.
pub async fn apply_arguments(
    arguments: &EditConfigArguments,
    before: &Map<String, Value>,
) -> Result<Option<Map<String, Value>>, CtlError> {
    let EditConfigArguments { set, pg, apply, replace, .. } = arguments;
    if set.is_empty() && pg.is_empty() && apply.is_none() && replace.is_none() {
        return Ok(None);
    }
    if apply.as_deref() == Some("-") && replace.as_deref() == Some("-") {
        let text = "--apply and --replace cannot both read the standard input";
        return Err(CtlError::Usage(text.into()));
    }
    let mut document = match replace {
        Some(file) => read_document("--replace", file).await?,
        None => before.clone(),
    };
    hathi_ha::carry_over_slots(before, &mut document);
    if let Some(file) = apply {
        let applied = read_document("--apply", file).await?;
        cede_strictness(&mut document, |key| applied.contains_key(key));
        merge(&mut document, applied);
    }
    let keys = set.iter().filter_map(|setting| Some(setting.split_once('=')?.0.trim()));
    cede_strictness(&mut document, |key| keys.clone().any(|named| named == key));
    for setting in set {
        apply_setting(&mut document, setting, "")?;
    }
    for setting in pg {
        apply_setting(&mut document, setting, "postgresql.parameters.")?;
    }
    Ok(Some(document))
}

/// Reads a YAML file that holds a mapping; `-` is stdin.
async fn read_document(option: &str, file: &str) -> Result<Map<String, Value>, CtlError> {
    let name = if file == "-" { "standard input" } else { file };
    let path = PathBuf::from(file);
    // stdin may keep the thread waiting, but not Ctrl-C.
    let text = hathi_tasks::spawn_blocking(move || owner::text(&owner::read_argument(&path)?));
    let text = text.await.unwrap_or_else(|why| Err(std::io::Error::other(why)));
    let text = text.map_err(|why| CtlError::refused(format!("{option} {name}: {why}")))?;
    match parse_yaml(name, &text) {
        Ok(Value::Object(document)) => Ok(document),
        Ok(_) => Err(CtlError::refused(format!(
            "{option} {name}: a mapping of keys to values is expected"
        ))),
        Err(problem) => Err(CtlError::refused(format!("{option} {problem}"))),
    }
}

/// True if parameters stand below this key of `postgresql`.
fn has_parameters(key: &str) -> bool {
    key == "parameters" || ServerRole::ALL.iter().any(|role| role.parameters_key() == key)
}

/// Returns the value of a parameter as it is typed, without quotes around all of it. YAML would make 83 of `0123`. A
/// number that keeps its spelling is stored as a number, as by `patronictl`.
fn parameter_value(text: &str) -> Value {
    let is_quoted =
        ['\'', '"'].iter().any(|quote| text.starts_with(*quote) && text.ends_with(*quote));
    match parse_yaml("", text) {
        _ if matches!(text.trim(), "" | "null") => Value::Null,
        Ok(value @ Value::String(_)) if is_quoted => value,
        Ok(value @ Value::Number(_)) if python_text(&value) == text => value,
        Ok(_) | Err(_) => text.into(),
    }
}

/// Applies `a.b=value`. The value is YAML, and null removes the key. Below `postgresql.parameters`, and the parameters
/// of one role, the value is text, and the rest of the path is one name, because extensions have dots in theirs.
fn apply_setting(
    document: &mut Map<String, Value>,
    setting: &str,
    prefix: &str,
) -> Result<(), CtlError> {
    let wrong = |why: &str| CtlError::refused(format!("Invalid parameter setting {setting}{why}"));
    let (path, text) = setting.split_once('=').ok_or_else(|| wrong(""))?;
    let text = if path.ends_with(' ') { text.trim_start() } else { text };
    let path = format!("{prefix}{}", path.trim());
    let section = path.strip_prefix("postgresql.").and_then(|rest| rest.split_once('.'));
    let (parts, value) = match section {
        Some((section, name)) if has_parameters(section) => {
            (vec!["postgresql", section, name], Ok(parameter_value(text)))
        }
        _ => (path.split('.').collect(), parse_yaml("value", text)),
    };
    if parts.iter().any(|part| part.is_empty()) {
        return Err(wrong(": a part of its name is empty"));
    }
    let value = value.map_err(|problem| {
        wrong(&format!(": {}; put the value in quotes if it is text", problem.text))
    })?;
    set_path(document, &parts, value);
    Ok(())
}

/// Sets a value. A parent that is no mapping becomes one, and a parent that becomes empty vanishes.
fn set_path(map: &mut Map<String, Value>, path: &[&str], value: Value) {
    let Some((key, rest)) = path.split_first() else { return };
    if rest.is_empty() {
        match value {
            Value::Null => drop(map.shift_remove(*key)),
            value => drop(map.insert((*key).to_owned(), value)),
        }
        return;
    }
    let mut child = match map.get_mut(*key).map(Value::take) {
        Some(Value::Object(child)) => child,
        _ => Map::new(),
    };
    set_path(&mut child, rest, value);
    if child.is_empty() {
        map.shift_remove(*key);
    } else {
        map.insert((*key).to_owned(), child.into());
    }
}

/// Returns the patch that turns one document into the other: null removes a key.
pub fn patch(from: &Map<String, Value>, to: &Map<String, Value>) -> Map<String, Value> {
    let removed = from.keys().filter(|key| !to.contains_key(*key));
    let mut changes: Map<String, Value> = removed.map(|key| (key.clone(), Value::Null)).collect();
    for (key, new) in to {
        match (from.get(key), new) {
            (Some(old), new) if old == new => {}
            (Some(Value::Object(old)), Value::Object(new)) => {
                changes.insert(key.clone(), patch(old, new).into());
            }
            _ => drop(changes.insert(key.clone(), new.clone())),
        }
    }
    changes
}

/// Returns the paths to which two patches give different values.
pub fn collisions(one: &Map<String, Value>, other: &Map<String, Value>) -> Vec<String> {
    let mut paths = Vec::new();
    for (key, mine) in one {
        match (mine, other.get(key)) {
            (_, None) => {}
            (Value::Object(mine), Some(Value::Object(theirs))) => {
                let below = collisions(mine, theirs);
                paths.extend(below.into_iter().map(|path| format!("{key}.{path}")));
            }
            (mine, Some(theirs)) if mine == theirs => {}
            _ => paths.push(key.clone()),
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_rest::config_patch::apply_patch;
    use serde_json::json;

    fn map(value: Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    /// Each line is what `patronictl` 4.1.5 made of it.
    #[test]
    fn settings_are_applied() {
        for (before, settings, after) in [
            (json!({}), vec!["a=1"], json!({"a": 1})),
            (json!({}), vec![" a =on"], json!({"a": true})),
            (json!({}), vec!["a=010", "b=1:30", "c=1e3"], json!({"a": 8, "b": 90, "c": "1e3"})),
            (json!({}), vec!["a=b=c"], json!({"a": "b=c"})),
            (json!({}), vec!["a='null'", "b=~", "c= "], json!({"a": "null"})),
            (json!({}), vec!["a={b: null, c: 1}"], json!({"a": {"b": null, "c": 1}})),
            (json!({"a": 5}), vec!["a.b=1"], json!({"a": {"b": 1}})),
            (json!({"a": [1]}), vec!["a.b=1"], json!({"a": {"b": 1}})),
            (json!({"a": 5}), vec!["a.b=null"], json!({})),
            (json!({"a": {}}), vec!["a.b=null"], json!({})),
            (json!({"a": {"b": 1, "c": 2}}), vec!["a.b="], json!({"a": {"c": 2}})),
            (json!({"a": {"b": {"c": 1}}, "d": 1}), vec!["a.b.c=null"], json!({"d": 1})),
            (json!({"a": {"b": {}}}), vec!["a.x.y=null"], json!({"a": {"b": {}}})),
            (json!({"a": {"b": 1}}), vec!["a={c: 1}"], json!({"a": {"c": 1}})),
            (
                json!({}),
                vec!["postgresql.parameters.a.b.c=1"],
                json!({"postgresql": {"parameters": {"a.b.c": 1}}}),
            ),
            (
                json!({}),
                vec!["postgresql.parameters_replica.a.b=1", "postgresql.pg_hba_replica=[x]"],
                json!({"postgresql": {"parameters_replica": {"a.b": 1}, "pg_hba_replica": ["x"]}}),
            ),
            (
                json!({"postgresql": {"parameters": {"a.b": 1}}}),
                vec!["postgresql.parameters.a.b=null"],
                json!({}),
            ),
        ] {
            let mut document = map(before.clone());
            for setting in &settings {
                apply_setting(&mut document, setting, "").unwrap();
            }
            assert_eq!(Value::Object(document), after, "{before} {settings:?}");
        }
        let error = apply_setting(&mut Map::new(), "a", "").unwrap_err();
        assert_eq!(error.to_string(), "Invalid parameter setting a");
        for wrong in ["=1", "a..b=1", "a=[1"] {
            assert!(apply_setting(&mut Map::new(), wrong, "").is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_parameter_keeps_its_spelling() {
        for text in [
            "0123",
            "1.10",
            "NO",
            "on",
            "12:30",
            "floor #3",
            "%m [%p] ",
            "a: b",
            "~",
            r#""$user", public"#,
        ] {
            assert_eq!(parameter_value(text), text);
        }
        for (text, value) in [
            ("200", json!(200)),
            ("'it''s'", json!("it's")),
            ("''", json!("")),
            ("null", json!(null)),
        ] {
            assert_eq!(parameter_value(text), value, "{text}");
        }
    }

    #[tokio::test]
    async fn changes_follow_one_another() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            Some(path.display().to_string())
        };
        let arguments = EditConfigArguments {
            cluster_name: None,
            dry_run: false,
            quiet: false,
            set: vec!["ttl=20".into()],
            pg: vec!["work_mem=4MB".into()],
            apply: file("apply", "{ttl: 10, gone: null, loop_wait: 5}"),
            replace: file("replace", "{gone: 1, ttl: 5, postgresql: {use_slots: on}}"),
            force: false,
            yes_i_am_aware: false,
        };
        let after = apply_arguments(&arguments, &map(json!({"old": 1}))).await.unwrap().unwrap();
        let expected = json!({
            "ttl": 20, "postgresql": {"use_slots": true, "parameters": {"work_mem": "4MB"}}, "loop_wait": 5
        });
        assert_eq!(Value::Object(after), expected);
        let list = EditConfigArguments { replace: file("list", "[1]"), ..arguments };
        assert!(apply_arguments(&list, &Map::new()).await.is_err());
    }

    /// Both changes are kept, and a collision is named.
    #[test]
    fn two_changes_are_merged() {
        let base = map(json!({"ttl": 30, "a": {"b": 1, "c": 2}, "x": 1}));
        let mine = map(json!({"ttl": 20, "a": {"b": 1, "c": 3}}));
        let theirs = map(json!({"ttl": 30, "a": {"b": 5, "c": 2}, "x": 1, "new": true}));
        let own = patch(&base, &mine);
        assert_eq!(Value::Object(own.clone()), json!({"x": null, "ttl": 20, "a": {"c": 3}}));
        assert_eq!(apply_patch(&base, &own), Some(mine));
        let both = apply_patch(&theirs, &own).unwrap();
        assert_eq!(Value::Object(both), json!({"ttl": 20, "a": {"b": 5, "c": 3}, "new": true}));
        assert_eq!(collisions(&own, &patch(&base, &theirs)), Vec::<String>::new());
        let other = patch(&base, &map(json!({"ttl": 40, "a": {"b": 1, "c": 4}})));
        assert_eq!(collisions(&own, &other), ["ttl", "a.c"]);
    }
}
