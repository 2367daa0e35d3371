//! Keeps the table of differences in docs/differences.md complete.

use std::collections::BTreeSet;

fn read(path: &str) -> String {
    std::fs::read_to_string(crate::checkout().join(path)).expect(path)
}

/// Returns the ids of rules in a text, such as `HA-012`.
fn rules_in(text: &str) -> BTreeSet<String> {
    let is_rule = |word: &&str| {
        word.split_once('-').is_some_and(|(family, number)| {
            !family.is_empty() && number.len() == 3 && number.parse::<u16>().is_ok()
        })
    };
    let words = text.split(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '-');
    words.filter(is_rule).map(str::to_owned).collect()
}

/// Returns the rules that the rows of the tables name in their comments.
fn listed_rules() -> BTreeSet<String> {
    let page = read("docs/differences.md");
    let rows = page.lines().filter(|line| line.starts_with('|'));
    rows.filter_map(|row| row.split_once("<!--")).flat_map(|(_, rules)| rules_in(rules)).collect()
}

/// Proves CFG-582 (the comparisons).
#[test]
fn each_difference_that_a_comparison_tolerates_is_listed() {
    let listed = listed_rules();
    let ctl = read("tests/e2e/ctl/comparison.rs");
    let intended = ctl.split("const INTENDED").nth(1).and_then(|rest| rest.split("\n};").next());
    let mut tolerated = rules_in(intended.expect("the list of intended differences"));
    assert!(!tolerated.is_empty());
    for path in ["tests/e2e/rest/golden.rs", "src/api/tests/golden.rs"] {
        // These give the rule in a plain comment, wherever they expect another answer than Patroni's.
        let source = read(path);
        let comments = source.lines().filter(|line| line.trim_start().starts_with("// "));
        let rules: Vec<String> = comments.flat_map(rules_in).collect();
        assert!(!rules.is_empty(), "{path} names no rule");
        tolerated.extend(rules);
    }
    let missing: Vec<&String> = tolerated.difference(&listed).collect();
    assert!(missing.is_empty(), "docs/differences.md lacks {missing:?}");
}

/// Proves CFG-582 (the tags).
#[test]
fn the_listed_rules_are_those_with_the_tag() {
    let mut tagged = BTreeSet::new();
    for entry in std::fs::read_dir(crate::checkout().join("docs/spec")).expect("the specification")
    {
        let page = std::fs::read_to_string(entry.expect("an entry").path()).expect("a page");
        for (id, _) in page.lines().filter_map(|line| line.split_once(" | [D] ")) {
            tagged.extend(rules_in(id));
        }
    }
    let listed = listed_rules();
    let missing: Vec<&String> = tagged.difference(&listed).collect();
    assert!(missing.is_empty(), "docs/differences.md lacks {missing:?}");
    let untagged: Vec<&String> = listed.difference(&tagged).collect();
    assert!(untagged.is_empty(), "docs/spec has no tag [D] on {untagged:?}");
}
