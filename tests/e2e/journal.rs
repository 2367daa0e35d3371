//! The priorities that the journal reads at the start of each line.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

/// Runs the program with a file as its standard error. `JOURNAL_STREAM` names that file, or another one.
fn errors_of(arguments: &[&str], is_journal: bool) -> String {
    let (home, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let found = file.as_file().metadata().unwrap();
    let stream = format!("{}:{}", found.dev(), found.ino() + u64::from(!is_journal));
    let mut command = Command::new(crate::hathi());
    command.args(arguments).current_dir(&home).env("JOURNAL_STREAM", stream);
    command.stderr(file.reopen().unwrap()).status().unwrap();
    std::fs::read_to_string(file.path()).unwrap()
}

#[test]
fn only_the_journal_gets_priorities() {
    // Without the name of a cluster `list` warns, and connects to nothing.
    let warns = ["ctl", "-d", "raft://127.0.0.1:9", "list"];
    for (arguments, prefix, words) in [
        (&warns[..], "<4>", " - WARNING - "),
        (&["witness", "missing.yml"], "<3>", "hathi: "),
        (&["guard"], "<3>", "hathi guard: "),
    ] {
        let (journal, other) = (errors_of(arguments, true), errors_of(arguments, false));
        assert!(journal.starts_with(prefix) && journal.contains(words), "{journal}");
        assert!(!other.starts_with('<') && other.contains(words), "{other}");
    }
}
