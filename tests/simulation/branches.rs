//! Coverage of the core's decisions by the branches that the runs took. A branch is a place in src/ha that
//! gives a reason, ends a cycle with a status line, or marks itself as reached.

use crate::root;
use hathi_model::testing::branch_coverage;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;

/// Minimum coverage: number of seeds, and the percentage of all branches that they must reach.
const MIN_COVERAGE: &[(u64, usize)] = &[(10_000, 72), (2_000, 70), (300, 55), (100, 45)];

/// File below src/ha, and line number.
type Branch = (String, u32);

static REACHED: Mutex<BTreeSet<Branch>> = Mutex::new(BTreeSet::new());

/// Adds the branches that this thread reached to the total.
pub fn hand_in() {
    let mine = branch_coverage::take().into_iter().filter_map(|(file, line)| {
        let file = file.rsplit_once("src/ha/")?.1;
        Some((file.to_owned(), line))
    });
    REACHED.lock().unwrap().extend(mine);
}

/// All branches in the source, with the text of their lines.
fn all() -> BTreeMap<Branch, String> {
    let mut found = BTreeMap::new();
    read(&root().join("src/ha"), "", &mut found);
    found
}

fn read(folder: &Path, below: &str, found: &mut BTreeMap<Branch, String>) {
    for entry in std::fs::read_dir(folder).expect("the folder of the core") {
        let path = entry.expect("a directory entry").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() && name != "tests" {
            read(&path, &format!("{below}{name}/"), found);
        } else if name.ends_with(".rs") {
            let text = std::fs::read_to_string(&path).expect("a source file");
            // The rest of the file is a test.
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for (line, number) in code.lines().zip(1..) {
                if is_branch(line) && !is_the_marker(&name, line) {
                    found.insert((format!("{below}{name}"), number), line.trim().to_owned());
                }
            }
        }
    }
}

fn is_branch(line: &str) -> bool {
    const BRANCH_MARKS: &[&str] = &[
        ".add_reason(",
        ".add_warning(",
        ".add_failure(",
        "Decision::line(",
        "Decision::release(",
        "Decision::demote(",
        "Decision::task(",
        "Decision::exit(",
        "branch_coverage::mark_reached()",
    ];
    let code = line.split("//").next().unwrap_or_default();
    BRANCH_MARKS.iter().any(|mark| code.contains(mark))
}

/// True for the files and lines that define the marks. They are no branches.
fn is_the_marker(file: &str, line: &str) -> bool {
    const MARKERS: [&str; 2] = ["branch_coverage::mark_reached()", "self.add_reason(rule, why)"];
    ["context.rs", "decision.rs"].contains(&file)
        && MARKERS.iter().any(|marker| line.contains(marker))
}

fn share() -> (usize, usize, Vec<String>) {
    let reached = REACHED.lock().unwrap();
    let all = all();
    let missed: Vec<String> = all
        .iter()
        .filter(|(branch, _)| !reached.contains(*branch))
        .map(|((file, line), text)| format!("src/ha/{file}:{line}  {text}"))
        .collect();
    (all.len() - missed.len(), all.len(), missed)
}

pub fn print() {
    let (hit, all, missed) = share();
    println!("branches of the decisions reached: {hit} of {all}, {} %; never:", hit * 100 / all);
    for branch in missed {
        println!("  {branch}");
    }
}

/// Fails if fewer branches were reached than before: something cannot happen any more, or no fault leads to a
/// new feature.
pub fn assert_floor(seeds: u64) {
    let Some((_, floor)) = MIN_COVERAGE.iter().find(|(at_least, _)| seeds >= *at_least) else {
        return;
    };
    let (hit, all, _) = share();
    assert!(
        hit * 100 >= all * floor,
        "{seeds} seeds reach {hit} of {all} branches, less than {floor} %"
    );
}
