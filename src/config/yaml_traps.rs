//! Finds plain scalars that YAML 1.1 reads as another number than people do: `0123` is octal, `12:30` has base
//! 60. Also finds keys that are written twice.

use super::document::walk;
use super::yaml::YamlNode;
use super::{ConfigIssue, Origin};

/// Lists them, each with its line. The value itself is not shown: it may be a password.
pub(super) fn find_yaml_traps(file: &str, root: &YamlNode) -> Vec<ConfigIssue> {
    let mut warnings = Vec::new();
    walk("", root, &mut |path, node, entry| {
        let mut warn = |line: usize, text: &str| {
            let origin = Origin::File { file: file.to_owned(), line };
            warnings.push(ConfigIssue::warning(Some(origin), path, text));
        };
        if let Some(entry) = entry.filter(|entry| entry.is_repeated) {
            warn(entry.line, "is written twice, and the first one is ignored; merge the two");
        }
        // The permissions of files are octal numbers.
        if node.is_odd_number && !path.ends_with("mode") && !path.ends_with("permissions") {
            let text = "is not a decimal number: YAML reads a leading 0 as octal, and colons as base 60; put it in \
                        quotes if it is text";
            warn(node.line, text);
        }
    });
    warnings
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
