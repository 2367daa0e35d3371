//! One configuration document: its values as JSON, and the origin of each.

use super::Origin;
use super::yaml::{MapEntry, YamlNode, YamlValue};
use serde_json::{Map, Number, Value};
use std::collections::HashMap;

/// Values and their origins, merged from any number of sources. The values contain secrets.
#[derive(Clone, Default)]
pub(super) struct Document {
    pub values: Map<String, Value>,
    pub origins: Origins,
}

/// The origin of each path.
#[derive(Clone, Default, PartialEq)]
pub struct Origins {
    known: HashMap<String, Origin>,
    /// The origin of every path that `known` does not contain.
    otherwise: Option<Origin>,
}

impl Origins {
    /// Gives every path this origin.
    pub fn all_from(origin: Origin) -> Self {
        Self { known: HashMap::new(), otherwise: Some(origin) }
    }

    /// The files whose whole content is a value.
    pub fn whole_files(&self) -> impl Iterator<Item = &str> {
        self.known.values().filter_map(|origin| match origin {
            Origin::WholeFile(file) => Some(file.as_str()),
            _ => None,
        })
    }

    /// The origin of this path, or of the nearest path that contains it.
    pub fn of(&self, path: &str) -> Option<Origin> {
        let mut parents = std::iter::successors(Some(path), |it| Some(it.rsplit_once('.')?.0));
        parents.find_map(|path| self.known.get(path)).or(self.otherwise.as_ref()).cloned()
    }

    /// Returns the file of a `*_file` key, if the value at this path was read from one. No other value has a whole
    /// file as an origin of its own.
    pub fn secret_file(&self, path: &str) -> Option<&str> {
        match self.known.get(path)? {
            Origin::WholeFile(file) => Some(file),
            _ => None,
        }
    }

    /// Notes the origin of a path.
    pub fn set(&mut self, path: &str, origin: Origin) {
        self.known.insert(path.to_owned(), origin);
    }
}

impl Document {
    /// Merges the mapping of a file over the present values.
    pub fn merge_file(&mut self, file: &str, root: &YamlNode) {
        self.origins.otherwise = Some(Origin::WholeFile(file.to_owned()));
        walk("", root, &mut |path, node, entry| {
            let line = entry.map_or(node.line, |entry| entry.line);
            self.origins.set(path, Origin::File { file: file.to_owned(), line });
        });
        if let Value::Object(over) = value_of(root) {
            merge(&mut self.values, over);
        }
    }

    /// Merges the value of one variable over the present values.
    pub fn set(&mut self, path: &str, value: Value, origin: Origin) {
        self.origins.set(path, origin);
        let mut over = value;
        for key in path.rsplit('.') {
            over = Value::Object(Map::from_iter([(key.to_owned(), over)]));
        }
        if let Value::Object(over) = over {
            merge(&mut self.values, over);
        }
    }
}

/// Merges `over` into `base`, by the rules of files, `PATCH /config` and `edit-config`: mappings
/// merge, null removes, everything else replaces, and a value with equal text is no change.
pub fn merge(base: &mut Map<String, Value>, over: Map<String, Value>) {
    for (key, value) in over {
        match (base.get_mut(&key), value) {
            (_, Value::Null) => drop(base.shift_remove(&key)),
            (Some(Value::Object(under)), Value::Object(value)) => merge(under, value),
            (Some(old), value) if same_text(old, &value) => {}
            (_, value) => drop(base.insert(key, value)),
        }
    }
}

/// Compares single values by their text: `1` equals `"1"`.
fn same_text(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(_) | Value::Array(_), _) | (_, Value::Object(_) | Value::Array(_)) => {
            one == other
        }
        _ => super::python_text(one) == super::python_text(other),
    }
}

/// Converts YAML to JSON. JSON has no infinity, so non-finite numbers become the text that Python
/// writes.
pub(super) fn value_of(node: &YamlNode) -> Value {
    match &node.kind {
        YamlValue::Null => Value::Null,
        YamlValue::Bool(value) => Value::Bool(*value),
        YamlValue::Int(value) => Value::Number((*value).into()),
        YamlValue::Float(value) => match Number::from_f64(*value) {
            Some(number) => Value::Number(number),
            None if value.is_nan() => Value::String("nan".to_owned()),
            None => Value::String(value.to_string()),
        },
        YamlValue::Text(text) => Value::String(text.clone()),
        YamlValue::List(list) => Value::Array(list.iter().map(value_of).collect()),
        YamlValue::Map(map) => {
            Value::Object(map.iter().map(|e| (e.key.clone(), value_of(&e.value))).collect())
        }
    }
}

/// Visits everything below `node` in the order of the text: its path, its value, and its entry unless it is an item of
/// a list.
pub(super) fn walk(
    path: &str,
    node: &YamlNode,
    visit: &mut dyn FnMut(&str, &YamlNode, Option<&MapEntry>),
) {
    let mut enter = |key: &str, node: &YamlNode, entry: Option<&MapEntry>| {
        let path = join(path, key);
        visit(&path, node, entry);
        walk(&path, node, visit);
    };
    match &node.kind {
        YamlValue::Map(map) => map.iter().for_each(|it| enter(&it.key, &it.value, Some(it))),
        YamlValue::List(list) => {
            for (index, item) in list.iter().enumerate() {
                enter(&index.to_string(), item, None);
            }
        }
        _ => {}
    }
}

/// Returns the value at a dotted path.
pub(super) fn value_at<'a>(map: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let mut parts = path.split('.');
    let first = map.get(parts.next()?)?;
    parts.try_fold(first, |value, key| value.get(key))
}

pub(super) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mappings_merge_and_null_removes() {
        for (base, over, expected) in [
            (json!({"a": 1}), json!({"a": null}), json!({})),
            (json!({"a": 1}), json!({"b": null}), json!({"a": 1})),
            (json!({"a": 1}), json!({"a": "1"}), json!({"a": 1})),
            (
                json!({"a": {"b": 1, "c": 2}}),
                json!({"a": {"b": 3}}),
                json!({"a": {"b": 3, "c": 2}}),
            ),
            (json!({"a": {"b": 1}}), json!({"a": 5}), json!({"a": 5})),
            (json!({"a": 5}), json!({"a": {"b": 1}}), json!({"a": {"b": 1}})),
            (json!({"a": [1, 2]}), json!({"a": [3]}), json!({"a": [3]})),
            (json!({"a": {"b": 1}}), json!({"a": {"b": null}}), json!({"a": {}})),
        ] {
            let mut got = base.as_object().unwrap().clone();
            let over = over.as_object().unwrap().clone();
            merge(&mut got, over);
            assert_eq!(Value::Object(got), expected, "{base}");
        }
    }
}
