//! Keeps the lists of `.config/nextest.toml` true. A name that matches no test is no error for cargo-nextest, so a renamed
//! test would leave the default tier in silence.

use std::process::Command;

#[test]
fn each_listed_name_is_a_test() {
    let program = std::env::current_exe().expect("this program");
    let list = Command::new(program).args(["--list", "--format=terse"]).output().expect("a list");
    let list = String::from_utf8_lossy(&list.stdout);
    let lists =
        std::fs::read_to_string(crate::checkout().join(".config/nextest.toml")).expect("the lists");
    let names: Vec<_> =
        lists.split("test(=").skip(1).filter_map(|rest| rest.split(')').next()).collect();
    assert!(!names.is_empty());
    let is_unknown =
        |name: &&str| !list.lines().any(|line| line.strip_suffix(": test") == Some(name));
    assert_eq!(names.into_iter().filter(is_unknown).collect::<Vec<_>>(), [""; 0]);
}

/// A test that ends in a group frees one place. If the next one needs more and the group is empty then, cargo-nextest
/// never runs the rest of the group (tests/upstream/nextest-group-left-behind.sh). The first override with a setting
/// wins.
#[test]
fn a_test_of_the_group_lease_takes_one_place() {
    let lists =
        std::fs::read_to_string(crate::checkout().join(".config/nextest.toml")).expect("the lists");
    let (before, after) = lists.split_once("test-group = \"lease\"\n").expect("the group");
    assert!(after.starts_with("threads-required = 1\n"));
    let may_join = |rule: &&str| {
        rule.contains("\nthreads-required = ") && !rule.contains("\ntest-group = \"@global\"")
    };
    let overrides = before.split(".overrides]]").skip(1);
    assert_eq!(overrides.filter(may_join).collect::<Vec<_>>(), [""; 0]);
}
