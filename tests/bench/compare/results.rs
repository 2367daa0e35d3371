//! The results file, and how far each figure is from its target.

use crate::rows::{Peer, Row, Step};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The results of the release build, relative to the checkout.
pub const CHECKED_IN: &str = "tests/bench/results.json";
/// The seconds after which an outage is given up, and the figure of such a round.
pub const GIVEN_UP: f64 = 60.;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Who {
    Hathi,
    Peer,
    Baseline,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    pub rounds: usize,
    pub median: f64,
    pub longest: f64,
}

impl Figures {
    /// Takes at least one value. Of two middle values the median is the larger, because either may be [`GIVEN_UP`].
    pub fn of(mut values: Vec<f64>) -> Self {
        values.iter_mut().for_each(|value| *value = (*value * 1e6).round() / 1e6);
        values.sort_by(f64::total_cmp);
        let rounds = values.len();
        Self { rounds, median: values[rounds / 2], longest: values[rounds - 1] }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Outcome {
    Measured(Figures),
    Failed { failed: String },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    /// A key of [`Results::runs`].
    pub run: String,
    /// The seconds that all rounds took, to hold against the budget.
    pub took: u64,
    #[serde(flatten)]
    pub outcome: Outcome,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub commit: String,
    pub machine: String,
    pub versions: String,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Results {
    /// By the time of their start.
    pub runs: BTreeMap<String, Run>,
    pub rows: BTreeMap<String, BTreeMap<Who, Cell>>,
}

/// The target that a row misses by most, or comes closest to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Gap {
    pub target: f64,
    /// Above 1 if the target is missed.
    pub ratio: f64,
}

impl Results {
    /// A missing file has no results.
    pub fn load(file: &Path) -> Result<Self, String> {
        let loaded = match std::fs::read_to_string(file) {
            Ok(text) => serde_json::from_str(&text).map_err(|why| why.to_string()),
            Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(why) => Err(why.to_string()),
        };
        loaded.map_err(|why| format!("{}: {why}; repair or delete it", file.display()))
    }

    pub fn save(&self, file: &Path) {
        let (new, text) = (file.with_extension("new"), serde_json::to_string_pretty(self));
        let written = std::fs::write(&new, text.expect("plain data") + "\n");
        written.and_then(|()| std::fs::rename(&new, file)).expect("the results can be written");
    }

    /// Replaces one cell, and forgets the runs of which no cell is left.
    pub fn set(&mut self, name: &str, who: Who, cell: Cell, run: &Run) {
        self.runs.insert(cell.run.clone(), run.clone());
        let cells = self.rows.entry(name.to_owned()).or_default();
        // A baseline says nothing about a later build.
        cells.retain(|other, old| *other != Who::Baseline || old.run == cell.run);
        cells.insert(who, cell);
        let cells = || self.rows.values().flat_map(BTreeMap::values);
        self.runs.retain(|start, _| cells().any(|cell| cell.run == *start));
    }

    pub fn cell(&self, row: &Row, who: Who) -> Option<&Cell> {
        match &row.peer {
            Peer::PatroniOf(other) if who == Who::Peer => self.rows.get(other)?.get(&who),
            _ => self.rows.get(&row.name)?.get(&who),
        }
    }

    pub fn figures(&self, row: &Row, who: Who) -> Option<Figures> {
        self.cell(row, who)?.figures()
    }

    /// Leaves out each target for which a figure is missing.
    pub fn gap(&self, row: &Row) -> Option<Gap> {
        let own = self.figures(row, Who::Hathi)?;
        let peer = self.figures(row, Who::Peer).map(|it| it.median);
        let by_peer = peer.and_then(|peer| match row.peer {
            Peer::Patroni(_) | Peer::WaitingPatroni | Peer::PatroniOf(_) => Some(peer / 2.),
            Peer::Bare(..) => Some(1.1 * peer + 2.),
            Peer::None | Peer::Reference(..) => None,
        });
        let by_size = row.usual.as_ref().and_then(|name| {
            let usual = |who| Some(self.rows.get(name)?.get(&who)?.figures()?.median);
            let is_bare = matches!(row.peer, Peer::Bare(..));
            let growth = if is_bare { peer? / usual(Who::Peer)? } else { 1. };
            Some(usual(Who::Hathi)? * growth.max(1.))
        });
        let for_fixed = if matches!(row.step, Step::Outage(_)) { own.longest } else { own.median };
        let targets = [(own.median, by_peer), (own.median, by_size), (for_fixed, row.at_most)];
        let gap = |(figure, target): (f64, Option<f64>)| {
            target.map(|target| Gap { target, ratio: figure / target })
        };
        targets.into_iter().filter_map(gap).max_by(|a, b| a.ratio.total_cmp(&b.ratio))
    }
}

impl Cell {
    fn figures(&self) -> Option<Figures> {
        match self.outcome {
            Outcome::Measured(figures) => Some(figures),
            Outcome::Failed { .. } => None,
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn row(name: &str) -> Row {
        crate::rows::all().into_iter().find(|row| row.name == name).expect(name)
    }

    /// A cell without values has failed.
    pub fn set(results: &mut Results, run: &str, name: &str, who: Who, values: &[f64]) {
        let outcome = match values {
            [] => Outcome::Failed { failed: "interrupted".to_owned() },
            _ => Outcome::Measured(Figures::of(values.to_vec())),
        };
        results.set(name, who, Cell { run: run.to_owned(), took: 1, outcome }, &Run::default());
    }

    #[test]
    fn a_gap_is_that_of_the_hardest_target() {
        let mut results = Results::default();
        for (name, own, peer, expected) in [
            ("failures/death", &[1., 2., 6.][..], &[30.][..], Some((4., 1.5))),
            ("failures/backend", &[1.], &[1.], Some((0.5, 2.))),
            ("500mb/new-member", &[6.5], &[10.], Some((13., 0.5))),
            // The bare tool has grown tenfold.
            ("5gb/new-member", &[97.5], &[100.], Some((65., 1.5))),
            ("failures/switchover", &[1.], &[], None),
            ("failures/hang", &[], &[30.], None),
        ] {
            set(&mut results, "first", name, Who::Hathi, own);
            set(&mut results, "first", name, Who::Peer, peer);
            let expected = expected.map(|(target, ratio)| Gap { target, ratio });
            assert_eq!(results.gap(&row(name)), expected, "{name}");
        }
    }

    #[test]
    fn a_later_run_replaces_only_its_rows() {
        let mut results = Results::default();
        set(&mut results, "first", "ctl/list", Who::Baseline, &[2.]);
        set(&mut results, "first", "ctl/list", Who::Hathi, &[1.]);
        set(&mut results, "second", "ctl/dsn", Who::Hathi, &[3.]);
        set(&mut results, "third", "ctl/list", Who::Hathi, &[]);
        let text = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<Results>(&text).unwrap(), results);
        assert_eq!(Vec::from_iter(results.runs.keys()), ["second", "third"]);
        assert_eq!(results.figures(&row("ctl/dsn"), Who::Hathi).unwrap().median, 3.);
        assert_eq!(results.figures(&row("ctl/list"), Who::Hathi), None);
        assert_eq!(results.cell(&row("ctl/list"), Who::Baseline), None);
    }
}
