//! Finds plain scalars that YAML 1.1 reads as another number than people do: `0123` is octal, `12:30` has base
//! 60. Also finds keys that are written twice.

use super::document::join;
use super::yaml::{YamlNode, YamlValue};
use super::{ConfigIssue, Origin};

/// Lists them, each with its line. The value itself is not shown: it may be a password.
pub(super) fn find_yaml_traps(file: &str, root: &YamlNode) -> Vec<ConfigIssue> {
    let mut warnings = Vec::new();
    collect(file, "", root, &mut warnings);
    warnings
}

fn collect(file: &str, path: &str, node: &YamlNode, warnings: &mut Vec<ConfigIssue>) {
    match &node.kind {
        YamlValue::Map(map) => {
            for entry in map {
                if entry.is_repeated {
                    let origin = Some(Origin::File { file: file.to_owned(), line: entry.line });
                    let text =
                        "is written twice, and the first one is ignored; merge the two".to_owned();
                    warnings.push(ConfigIssue::warning(origin, &join(path, &entry.key), text));
                }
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
            let text = "is not a decimal number: YAML reads a leading 0 as octal, and colons as base 60; put it in \
                        quotes if it is text"
                .to_owned();
            let origin = Some(Origin::File { file: file.to_owned(), line: node.line });
            warnings.push(ConfigIssue::warning(origin, path, text));
        }
    }
}

#[cfg(test)]
mod tests {
    /// A key that replaces one from `<<` is intended, and gets no warning.
    #[test]
    fn a_repeated_key_is_named() {
        let root =
            crate::yaml::parse("a: &a {x: 1}\nb: {<<: *a, x: 2}\nctl: {y: 1}\nctl: {z: 1}\n")
                .unwrap();
        let warnings: Vec<_> =
            super::find_yaml_traps("f", &root).iter().map(ToString::to_string).collect();
        assert!(
            warnings.len() == 1 && warnings[0].starts_with("f:4: ctl: is written twice"),
            "{warnings:?}"
        );
    }
}
