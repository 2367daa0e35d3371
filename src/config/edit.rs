//! Changes one value in the text of a configuration file.

use super::document::value_of;
use super::yaml::{self, MapEntry, YamlNode, YamlValue};
use serde_json::Value;

/// Returns the text with `key` of this section set to a scalar, or without the key if the value is null. The other lines
/// stay as they are, if each key has a line of its own. Any other text is written again, and keeps only the comments
/// that begin a line. `None`: the text is no YAML, or lacks the section.
pub fn with_value(text: &str, section: &[&str], key: &str, value: Value) -> Option<String> {
    let root = yaml::parse(text).ok()?;
    let mut wanted = value_of(&root);
    let map =
        section.iter().try_fold(&mut wanted, |value, key| value.get_mut(key))?.as_object_mut()?;
    match &value {
        Value::Null => map.shift_remove(key),
        value => map.insert(key.to_owned(), value.clone()),
    };
    let edited = edit_line(text, &root, section, key, &value);
    let is_right = |text: &String| yaml::parse(text).is_ok_and(|root| value_of(&root) == wanted);
    edited.filter(is_right).or_else(|| {
        let comments = text.lines().filter(|line| line.starts_with('#'));
        let comments: String = comments.flat_map(|line| [line, "\n"]).collect();
        Some(comments + &super::to_yaml(wanted.as_object()?)).filter(is_right)
    })
}

fn entries(node: &YamlNode) -> &[MapEntry] {
    match &node.kind {
        YamlValue::Map(entries) => entries,
        _ => &[],
    }
}

fn find<'a>(node: &'a YamlNode, key: &str) -> Option<&'a MapEntry> {
    entries(node).iter().find(|entry| entry.key == key)
}

/// Replaces, removes or adds one line. The caller checks the result.
fn edit_line(
    text: &str,
    root: &YamlNode,
    section: &[&str],
    key: &str,
    value: &Value,
) -> Option<String> {
    let section = section.iter().try_fold(root, |node, key| Some(&find(node, key)?.value))?;
    let present = find(section, key);
    // A new key goes behind the last one that has a text.
    let has_text = |entry: &&MapEntry| matches!(entry.value.kind, YamlValue::Text(_));
    let place = present.or(entries(section).iter().rfind(has_text))?.line.checked_sub(1)?;
    let mut lines: Vec<&str> = text.lines().collect();
    let indent = lines.get(place)?.chars().take_while(|c| *c == ' ').count();
    let new = (!value.is_null()).then(|| format!("{:indent$}{key}: {value}", ""));
    lines.splice(place + usize::from(present.is_none())..place + 1, new.as_deref());
    Some(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Only one line changes, and a layout that does not allow that keeps its values and its secret.
    #[test]
    fn one_value_changes() {
        let block = "# secret: s\na:\n  # Why.\n  b: x\n  c: [1]\nd: 2\n";
        for (text, key, value, expected) in [
            (block, "b", json!("7"), block.replace("b: x", "b: \"7\"")),
            (block, "b", json!(null), block.replace("  b: x\n", "")),
            (block, "e", json!("y"), block.replace("b: x\n", "b: x\n  e: \"y\"\n")),
            (block, "e", json!(null), block.to_owned()),
            (
                "# secret: s\na: {b: x, c: z}\n",
                "b",
                json!("w"),
                "# secret: s\na:\n  b: w\n  c: z\n".to_owned(),
            ),
            ("a:\n  b: &p x\nd: *p\n", "b", json!("w"), "a:\n  b: w\nd: x\n".to_owned()),
        ] {
            assert_eq!(with_value(text, &["a"], key, value), Some(expected));
        }
        assert_eq!(with_value(block, &["z"], "b", json!("x")), None);
    }
}
