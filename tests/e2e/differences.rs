//! Keeps the table of differences in docs/patroni.md complete.

use crate::ctl::comparison::INTENDED;
use std::collections::BTreeSet;

fn read(path: &str) -> String {
    std::fs::read_to_string(crate::checkout().join(path)).expect(path)
}

#[test]
fn each_difference_that_a_comparison_tolerates_is_listed() {
    let page = read("docs/patroni.md");
    let rows = page.lines().filter(|line| line.starts_with('|'));
    let comments = rows.filter_map(|row| row.split_once("<!--")).map(|(_, comment)| comment);
    let listed: BTreeSet<&str> = comments.flat_map(|it| it.split([' ', ',', ';'])).collect();

    let mut tolerated: BTreeSet<String> = INTENDED.iter().map(|it| it.0.to_owned()).collect();
    for path in ["tests/e2e/rest/golden.rs", "src/api/tests/golden.rs"] {
        // These have a comment `Difference NAME: …` wherever they expect another answer than Patroni's.
        let source = read(path);
        let marks = source.split("// Difference ").skip(1);
        let names: Vec<&str> = marks.filter_map(|rest| rest.split(':').next()).collect();
        assert!(!names.is_empty(), "{path} names no difference");
        tolerated.extend(names.into_iter().map(str::to_owned));
    }
    tolerated.retain(|name| !listed.contains(name.as_str()));
    assert!(tolerated.is_empty(), "docs/patroni.md lacks {tolerated:?}");
}
