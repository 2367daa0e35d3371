//! Puts each command that a problem, a refusal or a log line can advise through the parser of `hathi`.

use super::Hathi;
use clap::Parser;
use clap::error::ErrorKind;
use hathi_model::advice::{Command, complete};
use hathi_model::problem::{Problem, ProblemKind};
use std::path::Path;

/// The folders whose texts reach an operator of a running cluster.
const FOLDERS: [&str; 8] = [
    "backends",
    "src/agent",
    "src/citus",
    "src/ctl",
    "src/ha",
    "src/model",
    "src/postgres",
    "src/upgrade",
];

/// Adds each file below this path that is no test, with its code. Comments and tests are left out.
fn add_code(path: &Path, found: &mut Vec<(String, String)>) {
    let name = path.file_name().unwrap().to_string_lossy();
    if name.contains("test") {
        return;
    }
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| add_code(&entry.unwrap().path(), found));
    } else if name.ends_with(".rs") {
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().map(str::trim).take_while(|line| !line.ends_with("mod tests {"));
        let lines = lines.filter(|line| !line.starts_with("//"));
        let code = lines.map(|line| line.strip_suffix('\\').unwrap_or(line)).collect();
        found.push((path.display().to_string(), code));
    }
}

/// Returns each command in backquotes that the parser refuses, with the reason. What follows "by" or "of", or is an
/// argument of its own, is the name of a command, and needs no arguments.
fn find_faults(text: &str) -> Vec<String> {
    let fault = |(at, _): (usize, &str)| {
        let command = text[at + 1..].split_once('`')?.0;
        // The value of a variable is not known here. A number is a name too.
        let words = command.split(' ').map(|word| if word.contains('{') { "1" } else { word });
        let error = Hathi::try_parse_from(words).err()?;
        let is_name = [" by ", " of ", ", \""].iter().any(|word| text[..at].ends_with(word));
        let is_excused = is_name && error.kind() == ErrorKind::MissingRequiredArgument
            || command.starts_with("hathi ctl {");
        (!is_excused).then(|| format!("`{command}`: {}", error.kind()))
    };
    text.match_indices("`hathi ").filter_map(fault).collect()
}

#[test]
fn each_advised_command_is_complete() {
    let mut texts = Vec::new();
    for folder in FOLDERS {
        add_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut texts);
    }
    let mut faults = Vec::new();
    for (place, code) in &texts {
        // The error of a copy is quoted by this problem, which adds the names.
        let mut problem = Problem::new(ProblemKind::Replication, code);
        if !place.contains("src/ctl") {
            complete(&mut problem, "main", &"db1".into(), None);
        }
        faults.extend(find_faults(&problem.what).iter().map(|it| format!("{place}: {it}")));
    }
    use Command::*;
    for command in
        [Reinit, Restart, FailoverToThisMember, FailoverToBestMember, RemoveMember, AcceptSlotLoss]
    {
        let advice = [hathi_model::advice::Part::Run(command)];
        let mut problem = Problem::with_advice(ProblemKind::Start, "", advice);
        complete(&mut problem, "main", &"db1".into(), None);
        faults.extend(find_faults(&problem.advice));
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    let count: usize = texts.iter().map(|(_, code)| code.matches("`hathi ").count()).sum();
    assert!(count > 80, "only {count} commands were found");
}

#[test]
fn an_incomplete_advice_is_found() {
    let text = "run `hathi ctl restart`, `hathi ctl list`, or `hathi ctl lsit`; see the log of `hathi route`";
    assert_eq!(find_faults(text).len(), 2, "{:?}", find_faults(text));
}
