//! Finds plain scalars that YAML 1.1 reads as another number than people do: `0123` is octal, `12:30` has base
//! 60. (CFG-462)

use super::document::join;
use super::yaml::{YamlNode, YamlValue};
use super::{ConfigIssue, Origin};

/// Lists them, each with its line. The value itself is not shown: it may be a password.
pub(super) fn odd_numbers(file: &str, root: &YamlNode) -> Vec<ConfigIssue> {
    let mut warnings = Vec::new();
    collect(file, "", root, &mut warnings);
    warnings
}

fn collect(file: &str, path: &str, node: &YamlNode, warnings: &mut Vec<ConfigIssue>) {
    match &node.kind {
        YamlValue::Map(map) => {
            for entry in map {
                collect(file, &join(path, &entry.key), &entry.value, warnings);
            }
        }
        YamlValue::List(list) => {
            for (index, item) in list.iter().enumerate() {
                collect(file, &join(path, &index.to_string()), item, warnings);
            }
        }
        // The permissions of files are octal numbers.
        _ if !node.is_odd_number || path.ends_with("mode") || path.ends_with("permissions") => {}
        _ => {
            let text = "is no decimal number: YAML reads a leading 0 as octal, and colons as base 60; put it in \
                        quotes if it is text"
                .to_owned();
            let origin = Some(Origin::File { file: file.to_owned(), line: node.line });
            warnings.push(ConfigIssue::warning(origin, path, text));
        }
    }
}
