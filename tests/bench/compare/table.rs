//! The results of all contenders, and the table of their medians.

use crate::Contender;

/// The measurements by row, in the order of the table.
pub struct Table {
    rounds: usize,
    columns: Vec<&'static str>,
    rows: Vec<(String, Vec<Cell>)>,
    /// The rounds without a value: column, row, and the reason.
    notes: Vec<(&'static str, String, &'static str)>,
}

/// A column's name and what was measured in it.
type Cell = (&'static str, Vec<f64>);

impl Table {
    pub fn new(rounds: usize) -> Self {
        Self { rounds, columns: Vec::new(), rows: Vec::new(), notes: Vec::new() }
    }

    /// Adds the column and the row, unless they exist.
    fn extend_to(&mut self, contender: Contender, what: &str) {
        if !self.columns.contains(&contender.name) {
            self.columns.push(contender.name);
        }
        if !self.rows.iter().any(|(name, _)| name == what) {
            self.rows.push((what.to_owned(), Vec::new()));
        }
    }

    /// Records a round that has no value. The reason must fit into a cell.
    pub fn note(&mut self, contender: Contender, what: &str, why: &'static str) {
        eprintln!("{}: {what}: {why}", contender.name);
        self.extend_to(contender, what);
        self.notes.push((contender.name, what.to_owned(), why));
    }

    pub fn median_of(&self, column: &str, what: &str) -> Option<f64> {
        let (_, cells) = self.rows.iter().find(|(name, _)| name == what)?;
        cells.iter().find(|(name, _)| *name == column).map(|(_, values)| median(values))
    }

    pub fn add(&mut self, contender: Contender, what: &str, value: f64) {
        eprintln!("{}: {what}: {value:.3}", contender.name);
        self.extend_to(contender, what);
        let Some((_, cells)) = self.rows.iter_mut().find(|(name, _)| name == what) else { return };
        match cells.iter_mut().find(|(name, _)| *name == contender.name) {
            Some((_, values)) => values.push(value),
            None => cells.push((contender.name, vec![value])),
        }
    }

    /// Prints the table. The ratio is Patroni's median divided by that of hathi with etcd. Each baseline adds a column
    /// with hathi's median divided by that of the baseline.
    pub fn print(&self) {
        println!("medians; times from {} rounds", self.rounds);
        print!("{:52}", "");
        self.columns.iter().for_each(|c| print!("{c:>14}"));
        print!("{:>10}", "ratio");
        let stores = self.columns.iter().filter_map(|column| column.strip_prefix("baseline-"));
        stores.clone().for_each(|store| print!("{:>22}", format!("hathi/baseline, {store}")));
        println!();
        for (what, _) in &self.rows {
            print!("{what:52}");
            let of = |column: &str| self.median_of(column, what);
            for column in &self.columns {
                let note = self.notes.iter().find(|(name, row, _)| name == column && row == what);
                match (of(column), note) {
                    (Some(value), None) => print!("{:>14}", shown(value)),
                    (Some(value), Some(_)) => print!("{:>13}*", shown(value)),
                    (None, Some((_, _, why))) => print!("{why:>14}"),
                    (None, None) => print!("{:>14}", "-"),
                }
            }
            let ratio = |one: &str, other: &str| match (of(one), of(other)) {
                (Some(one), Some(other)) if other > 0.0 => format!("{:.2}", one / other),
                _ => String::new(),
            };
            print!("{:>10}", ratio("patroni-etcd", "hathi-etcd"));
            for store in stores.clone() {
                print!("{:>22}", ratio(&format!("hathi-{store}"), &format!("baseline-{store}")));
            }
            println!();
        }
        for (column, what, why) in &self.notes {
            println!("* {column}, one round of \"{what}\": {why}");
        }
    }
}

fn shown(value: f64) -> String {
    if value >= 1000.0 { format!("{value:.0}") } else { format!("{value:.3}") }
}

/// The middle one of several values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}
