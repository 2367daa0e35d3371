//! The checks that are shell scripts: the book, the containers and the packages.

use std::process::Command;

/// Runs a program of `scripts/`. It inherits `HATHI_BINARY`.
fn succeeds(script: &str, arguments: &[&str]) {
    let mut command = Command::new(crate::checkout().join("scripts").join(script));
    // The tests' directory in memory cannot hold the devices of a root file system.
    let status = command.args(arguments).env_remove("TMPDIR").status().expect("the script starts");
    assert!(status.success(), "{command:?}: {status}");
}

#[test]
fn the_reference_and_the_alert_rules_are_right() {
    succeeds("book", &["--sources"]);
}

#[test]
fn the_book_is_built() {
    let output = tempfile::tempdir().expect("a directory");
    succeeds("book", &[output.path().to_str().expect("a path in UTF-8")]);
}

#[test]
fn each_compose_file_makes_a_cluster() {
    succeeds("docker-smokes", &[]);
}

#[test]
fn the_files_of_the_packages_are_right() {
    succeeds("package-smoke", &[crate::hathi(), "--files"]);
}

#[test]
fn the_packages_are_installed() {
    succeeds("package-smoke", &[crate::hathi()]);
}
