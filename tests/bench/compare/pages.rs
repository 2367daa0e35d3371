//! The texts that are made of the results: the parts of the pages between markers, and the list of gaps.

use crate::faults::Fault;
use crate::results::{Figures, GIVEN_UP, Outcome, Results, Who};
use crate::rows::{Peer, Row, Step};
use std::collections::BTreeSet;
use std::path::Path;

/// Each page, and the name of a part between `<!-- bench: NAME -->` and [`END`].
const PARTS: [(&str, &str); 2] = [("docs/speed.md", "table"), ("README.md", "headline")];
const END: &str = "<!-- bench: end -->";

/// The columns of the table of faults. They are apart because a sleeping application can wait long after commits are back.
const COLUMNS: [(Time, Who, &str); 4] = [
    (Time::WithoutWrites, Who::Hathi, "No writes: hathi"),
    (Time::WithoutWrites, Who::Peer, "No writes: Patroni"),
    (Time::OfApplication, Who::Hathi, "Application waits: hathi"),
    (Time::OfApplication, Who::Peer, "Application waits: Patroni"),
];

/// What the figure of a fault is.
#[derive(Clone, Copy, PartialEq)]
enum Time {
    /// The pause in the commits of direct clients.
    WithoutWrites,
    /// The wait of an application behind a front.
    OfApplication,
}

impl Time {
    fn of(row: &Row) -> Self {
        if row.scene.front.is_some() { Self::OfApplication } else { Self::WithoutWrites }
    }
}

/// The rows of the table of medians.
const OTHERS: [(&str, &str); 7] = [
    ("500mb/return", "A former primary with 500 MB returns"),
    ("500mb/new-member", "A new member with 500 MB"),
    ("500mb/restore", "A restore of 500 MB"),
    ("etcd/list", "`hathi ctl list`"),
    ("rest/get/primary", "A health check with TLS"),
    ("costs/idle", "Processor time of an idle member"),
    ("costs/memory-200", "Private memory after 200 changes of the leader"),
];

fn amount(row: &Row, value: f64) -> String {
    let is_small = row.unit() == "s" && value < 1.;
    let (value, unit) = if is_small { (value * 1e3, "ms") } else { (value, row.unit()) };
    format!("{value:.digits$} {unit}", digits = usize::from(value < 100.))
}

/// Shows one figure of a cell, or why there is none.
fn shown(results: &Results, row: &Row, who: Who, choose: fn(&Figures) -> f64) -> String {
    match results.cell(row, who).map(|cell| &cell.outcome) {
        None => "not measured".to_owned(),
        Some(Outcome::Failed { .. }) => "failed".to_owned(),
        Some(Outcome::Measured(figures)) => {
            let is_given_up = matches!(row.step, Step::Outage(_)) && choose(figures) == GIVEN_UP;
            if is_given_up { format!("over {GIVEN_UP} s") } else { amount(row, choose(figures)) }
        }
    }
}

fn median(results: &Results, row: &Row, who: Who) -> String {
    shown(results, row, who, |it| it.median)
}

fn peer(results: &Results, row: &Row) -> String {
    match row.peer {
        Peer::None => String::new(),
        Peer::Bare(..) | Peer::Reference(..) => {
            format!("bare: {}", median(results, row, Who::Peer))
        }
        _ => median(results, row, Who::Peer),
    }
}

/// Sorts by what matters most: a failure, the ratio to the target, and then the figure.
fn worst_first<'a>(results: &Results, rows: &'a [Row]) -> Vec<&'a Row> {
    let rank = |row: &Row| {
        let has_failed = [Who::Hathi, Who::Peer, Who::Baseline]
            .into_iter()
            .any(|who| results.cell(row, who).is_some() && results.figures(row, who).is_none());
        let ratio = results.gap(row).map_or(0., |gap| gap.ratio);
        (has_failed, ratio, results.figures(row, Who::Hathi).map_or(0., |it| it.median))
    };
    let mut sorted = Vec::from_iter(rows);
    sorted.sort_by(|a, b| rank(b).partial_cmp(&rank(a)).expect("no figure is NaN"));
    sorted
}

fn fault_of(row: &Row) -> Option<Fault> {
    if let Step::Outage(fault) = row.step { Some(fault) } else { None }
}

/// True unless the row is about a planned change, or about two things that go wrong together.
fn is_single_failure(row: &Row) -> bool {
    use Fault::{HungArchive, LeftoverNames, SecondDeath, Switchover, Upgrade};
    fault_of(row).is_some_and(|it| {
        ![Switchover, Upgrade, HungArchive, LeftoverNames, SecondDeath].contains(&it)
    })
}

/// Returns those of the rows that have a cell in this column. A bare tool is no peer here.
fn in_column<'a>(results: &Results, rows: &[&'a Row], time: Time, who: Who) -> Vec<&'a Row> {
    let counts = |row: &&Row| {
        Time::of(row) == time
            && results.cell(row, who).is_some()
            && (who == Who::Hathi || !matches!(row.peer, Peer::Bare(..)))
    };
    rows.iter().copied().filter(counts).collect()
}

/// Shows the longest round of these rows in each column; nothing if none has been measured. A failure counts as the longest.
fn longest(results: &Results, rows: &[&Row]) -> [String; 4] {
    COLUMNS.map(|(time, who, _)| {
        let seconds = |row: &Row| results.figures(row, who).map_or(f64::INFINITY, |it| it.longest);
        let rows = in_column(results, rows, time, who).into_iter();
        let slowest = rows.max_by(|a, b| seconds(a).total_cmp(&seconds(b)));
        slowest.map_or(String::new(), |row| shown(results, row, who, |it| it.longest))
    })
}

fn headline(results: &Results, rows: &[Row]) -> String {
    let mut failures = Vec::from_iter(rows.iter().filter(|row| is_single_failure(row)));
    let [own, peer, wait, _] = longest(results, &failures);
    failures.retain(|row| fault_of(row) == Some(Fault::Death) && row.scene.round_trip_ms == 0);
    let [own_death, peer_death, ..] = longest(results, &failures);
    format!(
        "**{own}** with hathi, and {peer} with Patroni.\n\
         For the death of the primary's machine on a local network, it was {own_death} and {peer_death}.\n\
         Applications with default settings waited up to {wait} with hathi"
    )
}

fn table_line(title: &str, cells: &[String]) -> String {
    format!("| {title} | {} |\n", cells.join(" | "))
}

/// Has one line for each fault, whatever the cluster. Only distant members have lines of their own.
fn faults(results: &Results, rows: &[Row]) -> String {
    let mut lines: Vec<(String, Vec<&Row>)> = Vec::new();
    for (row, fault) in rows.iter().filter_map(|row| Some((row, fault_of(row)?))) {
        let title = match row.scene.round_trip_ms {
            0 => fault.names().1.to_owned(),
            ms => format!("{}, with {ms} ms between the members", fault.names().1),
        };
        match lines.iter_mut().find(|(known, _)| *known == title) {
            Some((_, same)) => same.push(row),
            None => lines.push((title, vec![row])),
        }
    }
    lines.sort_by_key(|(_, same)| !is_single_failure(same[0]));
    let mut text = table_line("Longest round", &COLUMNS.map(|(.., title)| title.to_owned()));
    text += "|---|---|---|---|---|\n";
    for same_kind in lines.chunk_by(|a, b| is_single_failure(a.1[0]) == is_single_failure(b.1[0])) {
        let kind = if is_single_failure(same_kind[0].1[0]) {
            "A single failure"
        } else {
            "A planned change, or two faults"
        };
        text += &format!("| **{kind}** | | | | |\n");
        for (title, same) in same_kind {
            text += &table_line(title, &longest(results, same));
        }
    }
    let all = Vec::from_iter(rows.iter().filter(|row| fault_of(row).is_some()));
    let rounds = COLUMNS.map(|(time, who, _)| {
        let rows = in_column(results, &all, time, who).into_iter();
        Vec::from_iter(rows.filter_map(|row| Some(results.figures(row, who)?.rounds)))
    });
    let single = rounds.each_ref().map(|counts| {
        format!("{} of {}", counts.iter().filter(|count| **count == 1).count(), counts.len())
    });
    let most = rounds.map(|counts| counts.into_iter().max().unwrap_or(0).to_string());
    text += "| **Rounds** | | | | |\n";
    text += &table_line("Measurements with only one round", &single);
    text + &table_line("Most rounds of a measurement", &most)
}

fn medians(results: &Results, rows: &[Row]) -> String {
    let mut text = "| Median | hathi | Patroni | Rounds |\n|---|---|---|---|\n".to_owned();
    for (name, title) in OTHERS {
        let row = rows.iter().find(|row| row.name == name).expect(name);
        let figures = [Who::Hathi, Who::Peer].map(|who| results.figures(row, who));
        let rounds = Vec::from_iter(figures.iter().flatten().map(|it| it.rounds.to_string()));
        let cells = [median(results, row, Who::Hathi), peer(results, row), rounds.join(" and ")];
        text += &table_line(title, &cells);
    }
    text
}

/// Says what the tables rest on. A longest time hides a cluster that was not measured, so those are named.
fn basis(results: &Results, rows: &[Row]) -> String {
    let is_shown =
        |row: &&Row| fault_of(row).is_some() || OTHERS.iter().any(|(name, _)| row.name == *name);
    let cells = rows.iter().filter(is_shown).filter_map(|row| results.cell(row, Who::Hathi));
    let builds =
        BTreeSet::from_iter(cells.filter_map(|cell| Some(&results.runs.get(&cell.run)?.commit)));
    let dirty = builds.iter().filter(|commit| commit.ends_with("-dirty")).count();
    let machines = results
        .runs
        .values()
        .map(|run| format!("Measured on {}, with {}.\n", run.machine, run.versions));
    let mut text = String::from_iter(BTreeSet::from_iter(machines));
    text += &format!(
        "The figures come from {} of hathi's builds, {dirty} of them with uncommitted changes.\n",
        builds.len()
    );
    let lacks = |row: &&Row| fault_of(row).is_some() && results.cell(row, Who::Hathi).is_none();
    let mut lacking =
        Vec::from_iter(rows.iter().filter(lacks).map(|row| format!("*{}*", row.scene.title)));
    lacking.dedup();
    if !lacking.is_empty() {
        text += &format!("The first table lacks the times of: {}.\n", lacking.join(", "));
    }
    text
}

fn table(results: &Results, rows: &[Row]) -> String {
    String::from_iter([faults, medians, basis].map(|part| format!("\n{}", part(results, rows))))
}

/// Returns the page with its part written again, or `None` if it has no such markers.
fn rewritten(page: &str, name: &str, results: &Results, rows: &[Row]) -> Option<String> {
    let begin = format!("<!-- bench: {name} -->");
    let (before, rest) = page.split_once(&begin)?;
    let after = rest.split_once(END)?.1;
    let part = if name == "table" { table(results, rows) } else { headline(results, rows) };
    Some(format!("{before}{begin}{part}{END}{after}"))
}

/// Writes the parts of the pages in this checkout.
pub fn write(results: &Results, rows: &[Row]) {
    for (file, name) in PARTS {
        let page = std::fs::read_to_string(Path::new(file)).expect("a page of the checkout");
        match rewritten(&page, name, results, rows) {
            Some(page) => std::fs::write(file, page).expect("the page can be written"),
            None => eprintln!("{file} has no part `{name}`, and stays as it is"),
        }
    }
}

/// Lists these rows, the worst first.
pub fn gaps(results: &Results, rows: &[Row]) -> String {
    let line = |[ratio, name, rest @ ..]: [String; 8]| {
        let rest = String::from_iter(rest.map(|cell| format!(" {cell:>13}")));
        format!("{ratio:>6} {name:40}{rest}\n")
    };
    let head = ["ratio", "row", "median", "longest", "rounds", "target", "baseline", "peer"];
    let lines = worst_first(results, rows).into_iter().map(|row| {
        let (gap, own) = (results.gap(row), results.figures(row, Who::Hathi));
        let baseline =
            results.cell(row, Who::Baseline).map(|_| median(results, row, Who::Baseline));
        line([
            gap.map_or(String::new(), |gap| format!("{:.2}", gap.ratio)),
            row.name.clone(),
            median(results, row, Who::Hathi),
            shown(results, row, Who::Hathi, |it| it.longest),
            own.map_or(String::new(), |it| it.rounds.to_string()),
            gap.map_or(String::new(), |gap| amount(row, gap.target)),
            baseline.unwrap_or_default(),
            peer(results, row),
        ])
    });
    line(head.map(str::to_owned)) + &String::from_iter(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::CHECKED_IN;
    use crate::results::tests::{row, set};
    use crate::rows;

    fn example() -> Results {
        let mut results = Results::default();
        set(&mut results, "first", "failures/death", Who::Hathi, &[1.2, 1.4, 4.4]);
        set(&mut results, "first", "failures/death", Who::Peer, &[GIVEN_UP]);
        set(&mut results, "first", "failures/hang", Who::Hathi, &[]);
        set(&mut results, "first", "etcd/dsn", Who::Peer, &[0.7]);
        set(&mut results, "second", "ctl/dsn", Who::Hathi, &[0.7]);
        results
    }

    #[test]
    fn only_the_text_between_the_markers_is_written() {
        let page = "before\n<!-- bench: table -->\nold\n<!-- bench: end -->\nafter\n";
        let new = rewritten(page, "table", &example(), &rows::all()).unwrap();
        assert!(new.starts_with("before\n<!-- bench: table -->\n| Longest round |"), "{new}");
        assert!(new.ends_with("<!-- bench: end -->\nafter\n") && !new.contains("\nold\n"), "{new}");
        for line in [
            "| The primary's machine dies | 4.4 s | over 60 s |  |  |",
            "| PostgreSQL hangs | failed |  |  |  |",
        ] {
            assert!(new.contains(line), "{line}\n{new}");
        }
        assert_eq!(new.matches("Measured on").count(), 1, "{new}");
        assert_eq!(rewritten(page, "headline", &example(), &rows::all()), None);
    }

    #[test]
    fn the_wait_of_an_application_is_no_time_without_writes() {
        let mut results = Results::default();
        set(&mut results, "first", "failures/death", Who::Hathi, &[1., 1.5]);
        set(&mut results, "first", "five/death", Who::Hathi, &[1.]);
        set(&mut results, "first", "failures/death", Who::Peer, &[35.]);
        set(&mut results, "first", "floating/death", Who::Hathi, &[2., 2., 2.]);
        set(&mut results, "first", "floating/death", Who::Peer, &[GIVEN_UP]);
        set(&mut results, "first", "500mb/upgrade", Who::Peer, &[3.]);
        let text = faults(&results, &rows::all());
        for line in [
            "| The primary's machine dies | 1.5 s | 35.0 s | 2.0 s | over 60 s |",
            "| A major upgrade |  |  |  |  |",
            "| Measurements with only one round | 1 of 2 | 1 of 1 | 0 of 1 | 1 of 1 |",
            "| Most rounds of a measurement | 2 | 1 | 3 | 1 |",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }

    #[test]
    fn the_page_counts_its_builds_and_names_the_clusters_that_it_lacks() {
        let mut results = Results::default();
        for (commit, name) in [("a", "five/death"), ("a-dirty", "nine/death"), ("b", "ctl/dsn")] {
            set(&mut results, commit, name, Who::Hathi, &[1.]);
            results.runs.get_mut(commit).unwrap().commit = commit.to_owned();
        }
        let text = basis(&results, &["five/death", "nine/death", "ctl/dsn"].map(row));
        assert!(text.ends_with("2 of hathi's builds, 1 of them with uncommitted changes.\n"));
        let text = basis(&results, &["five/death", "5gb/death", "5gb/upgrade"].map(row));
        assert!(text.ends_with("lacks the times of: *Two members with 5 GB*.\n"), "{text}");
    }

    #[test]
    fn the_headline_is_the_longest_round_of_any_single_failure() {
        let mut results = Results::default();
        set(&mut results, "first", "failures/death", Who::Hathi, &[1., 1., 2.]);
        set(&mut results, "first", "failures/death", Who::Peer, &[30.]);
        set(&mut results, "first", "pgbouncer/reboot", Who::Hathi, &[5.]);
        for (name, who, values, own, peer) in [
            ("floating/death", Who::Hathi, &[3.][..], "2.0 s", "30.0 s"),
            ("floating/death", Who::Peer, &[GIVEN_UP], "2.0 s", "30.0 s"),
            ("80ms/death", Who::Hathi, &[4.], "4.0 s", "30.0 s"),
            ("failures/disk", Who::Peer, &[GIVEN_UP], "4.0 s", "over 60 s"),
            ("failures/second-death", Who::Hathi, &[9.], "4.0 s", "over 60 s"),
            ("failures/switchover", Who::Hathi, &[9.], "4.0 s", "over 60 s"),
            ("failures/disk", Who::Hathi, &[], "failed", "over 60 s"),
        ] {
            set(&mut results, "first", name, who, values);
            let text = headline(&results, &rows::all());
            let first = format!("**{own}** with hathi, and {peer} with Patroni.");
            for part in [first.as_str(), "it was 2.0 s and 30.0 s.", "waited up to 5.0 s"] {
                assert!(text.contains(part), "after {name}: {part}\n{text}");
            }
        }
    }

    #[test]
    fn the_gaps_begin_with_failures_and_the_highest_ratio() {
        let rows = ["ctl/list", "failures/death", "ctl/dsn", "failures/hang"].map(row);
        let list = gaps(&example(), &rows);
        let names = Vec::from_iter(list.split_whitespace().filter(|word| word.contains('/')));
        assert_eq!(names, ["failures/hang", "ctl/dsn", "failures/death", "ctl/list"], "{list}");
    }

    /// Without a results file, a page without markers has figures that were written by hand. No test vouches for those.
    #[test]
    fn a_page_has_the_checked_in_results_once_there_are_any() {
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let results = Results::load(&checkout.join(CHECKED_IN)).unwrap();
        for (file, name) in PARTS {
            let page = std::fs::read_to_string(checkout.join(file)).unwrap();
            match rewritten(&page, name, &results, &rows::all()) {
                Some(new) => {
                    assert!(new == page, "run `scripts/bench --pages`; {file} should be:\n{new}")
                }
                None => assert!(results.runs.is_empty(), "{file} lacks the part `{name}`"),
            }
        }
    }
}
