//! The texts that are made of the results: the parts of the pages between markers, and the list of gaps.

use crate::results::{Figures, GIVEN_UP, Outcome, Results, Who};
use crate::rows::{Peer, Row, Step};
use std::path::Path;

/// Each page, and the name of a part between `<!-- bench: NAME -->` and [`END`].
const PARTS: [(&str, &str); 3] =
    [("docs/speed.md", "tables"), ("README.md", "summary"), ("README.md", "death")];
const END: &str = "<!-- bench: end -->";
/// A table with more rows shows only the worst ones.
const LONGEST_TABLE: usize = 15;
const WORST_ROWS: usize = 5;

const SUMMARY: [(&str, &str); 6] = [
    ("failures/death", "The primary's machine dies"),
    ("80ms/death", "The same with 80 ms between the machines"),
    ("failures/hang", "PostgreSQL hangs"),
    ("failures/disk", "The primary's disk hangs"),
    ("500mb/standby-death", "The machine of the only synchronous standby dies"),
    ("failures/switchover", "A switchover under pgbench"),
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
    let [own, other] = [Who::Hathi, Who::Peer].map(|who| Some(&results.cell(row, who)?.run));
    let note = if other.is_some() && own != other { " (another run)" } else { "" };
    match row.peer {
        Peer::None => String::new(),
        Peer::Bare(..) | Peer::Reference(..) => {
            format!("bare: {}{note}", median(results, row, Who::Peer))
        }
        _ => median(results, row, Who::Peer) + note,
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

fn table(results: &Results, rows: &[Row]) -> String {
    let mut text = format!("\n### {}\n\n", rows[0].scene.title);
    let mut chosen = Vec::from_iter(rows);
    if rows.len() > LONGEST_TABLE {
        text += &format!("The worst {WORST_ROWS} of {} rows:\n\n", rows.len());
        chosen = worst_first(results, rows)[..WORST_ROWS].to_vec();
    }
    text += "| | Median | Longest | Peer | Target |\n|---|---|---|---|---|\n";
    for row in chosen {
        let target = results.gap(row).map_or(String::new(), |gap| {
            amount(row, gap.target) + if gap.ratio > 1. { ", **missed**" } else { "" }
        });
        let is_repeated = results.figures(row, Who::Hathi).is_some_and(|it| it.rounds > 1);
        let longest = is_repeated.then(|| shown(results, row, Who::Hathi, |it| it.longest));
        let (own, peer) = (median(results, row, Who::Hathi), peer(results, row));
        let cells = [row.feature.clone(), own, longest.unwrap_or_default(), peer, target];
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text
}

fn part(name: &str, results: &Results, rows: &[Row]) -> String {
    let both = |name: &str| {
        let row = rows.iter().find(|row| row.name == name).expect("a row of the summary");
        (median(results, row, Who::Hathi), peer(results, row))
    };
    match name {
        "tables" if results.runs.is_empty() => "\nNothing has been measured yet.\n".to_owned(),
        "tables" => {
            let runs = results.runs.iter().map(|(start, run)| {
                format!("- {start}, commit `{}`: {}; {}.\n", run.commit, run.machine, run.versions)
            });
            let tables = rows.chunk_by(|a, b| a.scene == b.scene).map(|it| table(results, it));
            format!("\n{}\n", String::from_iter(runs.chain(tables)))
        }
        "summary" => {
            let lines = SUMMARY.map(|(name, title)| {
                let (own, peer) = both(name);
                format!("| {title} | {own} | {peer} |\n")
            });
            format!(
                "\n| Time without writes | hathi | Patroni |\n|---|---|---|\n{}\n",
                lines.concat()
            )
        }
        _ => {
            let (own, peer) = both(SUMMARY[0].0);
            format!("**{own}** with hathi, and after {peer} with Patroni")
        }
    }
}

/// Returns the page with its part written again, or `None` if it has no such markers.
fn rewritten(page: &str, name: &str, results: &Results, rows: &[Row]) -> Option<String> {
    let begin = format!("<!-- bench: {name} -->");
    let (before, rest) = page.split_once(&begin)?;
    let after = rest.split_once(END)?.1;
    Some(format!("{before}{begin}{}{END}{after}", part(name, results, rows)))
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
        let page = "before\n<!-- bench: tables -->\nold\n<!-- bench: end -->\nafter\n";
        let new = rewritten(page, "tables", &example(), &rows::all()).unwrap();
        assert!(new.starts_with("before\n<!-- bench: tables -->\n- first, commit"), "{new}");
        assert!(new.ends_with("<!-- bench: end -->\nafter\n") && !new.contains("\nold\n"), "{new}");
        for line in [
            "| The primary's machine dies | 1.4 s | 4.4 s | over 60 s | 4.0 s, **missed** |",
            "| PostgreSQL hangs | failed |  | not measured |  |",
            "| `dsn` | 700 ms |  | 700 ms (another run) | 350 ms, **missed** |",
        ] {
            assert!(new.contains(line), "{line}\n{new}");
        }
        assert_eq!(rewritten(page, "summary", &example(), &rows::all()), None);
        let summary = part("summary", &example(), &rows::all());
        assert!(
            summary.contains("| The primary's machine dies | 1.4 s | over 60 s |"),
            "{summary}"
        );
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
                Some(new) => assert!(new == page, "{file} is stale: run `scripts/bench --pages`"),
                None => assert!(results.runs.is_empty(), "{file} lacks the part `{name}`"),
            }
        }
    }
}
