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
