//! The table of stores and faults in docs/internals/store-tests.md. Each suite that ran compares its column with
//! the table, or writes it (`UPDATE_STORES=1`).

use super::{Summary, TESTS};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Each fault in words, and the tests that inflict it.
const ROWS: &[(&str, &[&str])] = &[
    ("all servers killed and started again", &["outage::a_dead_store_is_unreachable_and_returns"]),
    ("all servers freeze", &["outage::a_paused_store_is_unreachable"]),
    ("… for longer than the ttl", &["outage::a_pause_past_the_ttl_makes_no_second_owner"]),
    (
        "one of three killed",
        &["faults::one_killed_follower_costs_nothing", "faults::one_killed_leader_costs_nothing"],
    ),
    (
        "one of three freezes",
        &["faults::one_paused_follower_costs_nothing", "faults::one_paused_leader_costs_nothing"],
    ),
    ("one of three cut off in one direction, or slow", &["faults::one_half_cut_off_costs_nothing"]),
    ("two of three killed", &["outage::without_quorum_nothing_is_promised"]),
    (
        "cut from the store to the agent, and a late answer after a time-out",
        &[
            "faults::a_late_acquire_is_found_by_reading_again",
            "faults::a_late_compare_and_set_is_found_by_reading_again",
        ],
    ),
    ("cut from the agent to the store", &["faults::requests_that_do_not_arrive_change_nothing"]),
    ("carried out after its time-out", &["faults::a_write_while_paused_is_found_by_reading_again"]),
    (
        "slow answers",
        &[
            "faults::slow_answers_cost_time_only",
            "faults::a_renewal_at_the_end_of_a_lease_counts_in_full",
        ],
    ),
    (
        "connection cut between a write and its answer",
        &[
            "faults::a_lost_answer_is_no_lost_lock",
            "faults::a_lost_answer_is_no_second_bootstrap",
            "faults::a_lost_answer_costs_no_record",
        ],
    ),
    ("connection cut within a reading", &["faults::a_lost_answer_is_no_half_view"]),
    ("a deadline that cannot be met", &["outage::a_short_deadline_is_kept"]),
    ("watch lost with the store", &["watching::a_watch_survives_restarts"]),
    ("watch that falls silent", &["watching::a_silent_watch_is_not_trusted"]),
    ("watch cut, its history thrown away", &["watching::a_watch_survives_compaction"]),
    (
        "lease or session ended under its owner",
        &[
            "lock::a_lost_lease_is_replaced_if_the_lock_is_free",
            "lock::a_lost_lease_loses_the_lock_to_another_member",
            "records::a_member_record_lives_on_the_lease",
        ],
    ),
    ("owner silent past the ttl", &["lock::an_abandoned_lock_is_free_after_ttl"]),
    ("rights withdrawn while running", &["faults::withdrawn_rights_are_no_lost_lock"]),
    ("garbage and older forms in keys", &["records::garbage_does_not_prevent_a_view"]),
];

/// The title of the first row, which names the servers.
const SERVERS: &str = "run on";

const BEGIN: &str = "<!-- faults: written by the suites, with UPDATE_STORES=1 -->";
const END: &str = "<!-- end of faults -->";
const PASSED: &str = "✓";
const CANNOT: &str = "–";

fn page() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/internals/store-tests.md")
}

/// The cell of one store for a row with these tests.
fn mark(summary: &Summary, tests: &[&str]) -> &'static str {
    let passed = |test: &&&str| summary.passed.contains(*test);
    match tests.iter().filter(passed).count() {
        0 => CANNOT,
        count if count == tests.len() => PASSED,
        _ => "in part",
    }
}

/// Checks that every fault of the suite has a row, and that every test of a row exists.
fn every_fault_is_told() {
    let told: Vec<&str> = ROWS.iter().flat_map(|(_, tests)| tests.iter().copied()).collect();
    for test in TESTS {
        let fault = test.name.starts_with("faults::") || test.name.starts_with("outage::");
        assert!(!fault || told.contains(&test.name), "{} has no row in {}", test.name, file!());
    }
    for name in told {
        assert!(TESTS.iter().any(|test| test.name == name), "{name} is no test of the suite");
    }
}

/// Parses the table into rows of cells; the first row is the head.
fn cells(text: &str) -> Vec<Vec<String>> {
    let rows = text.lines().filter(|line| line.starts_with('|') && !line.starts_with("|--"));
    rows.map(|line| line.trim_matches('|').split('|').map(|c| c.trim().to_owned()).collect())
        .collect()
}

fn written(table: &[Vec<String>]) -> String {
    let mut text = String::new();
    for (n, row) in table.iter().enumerate() {
        let _ = writeln!(text, "| {} |", row.join(" | "));
        if n == 0 {
            let _ = writeln!(text, "|--{}|", "-|--".repeat(row.len() - 1));
        }
    }
    text
}

/// Returns the table with the column of this store replaced by the results of its suite.
fn with_column(old: &[Vec<String>], store: &str, summary: &Summary) -> Vec<Vec<String>> {
    let mut head = old.first().cloned().unwrap_or_else(|| vec!["Fault".into()]);
    let column = head.iter().position(|name| name == store).unwrap_or_else(|| {
        head.push(store.to_owned());
        head.len() - 1
    });
    let marks = ROWS.iter().map(|(what, tests)| (*what, mark(summary, tests).to_owned()));
    let servers = (SERVERS, summary.ran_on.join("; "));
    let mut table = vec![head];
    for (what, cell) in std::iter::once(servers).chain(marks) {
        let known = old.iter().find(|row| row.first().is_some_and(|cell| cell == what));
        let mut row = known.cloned().unwrap_or_else(|| vec![what.to_owned()]);
        row.resize(table[0].len(), "?".to_owned());
        row[column] = cell;
        table.push(row);
    }
    table
}

/// Compares the column `store` of docs/internals/store-tests.md with this run of the suite, or writes it. The
/// caller passes the result of the largest suite, because a single server cannot suffer the faults
/// that need three.
pub fn check(store: &str, summary: &Summary) {
    every_fault_is_told();
    let update = std::env::var_os("UPDATE_STORES").is_some();
    let lock = std::fs::File::open(page()).expect("docs/internals/store-tests.md is there");
    lock.lock().expect("a lock");
    let text = std::fs::read_to_string(page()).expect("docs/internals/store-tests.md can be read");
    let between = text.split_once(BEGIN).and_then(|(before, rest)| {
        let (table, after) = rest.split_once(END)?;
        Some((before, table, after))
    });
    let (before, table, after) =
        between.expect("docs/internals/store-tests.md has the two marks of the table");
    let old = cells(table);
    let new = with_column(&old, store, summary);
    if update {
        let whole = format!("{before}{BEGIN}\n{}{END}{after}", written(&new));
        std::fs::write(page(), whole).expect("docs/internals/store-tests.md can be written");
    } else {
        assert_eq!(
            old, new,
            "docs/internals/store-tests.md is not current: run the suites with UPDATE_STORES=1"
        );
    }
}
