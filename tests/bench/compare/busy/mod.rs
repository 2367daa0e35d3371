//! Switchovers and failovers of a cluster at work: the files of `hathi init`, on a disk.
//!
//! | `--part` | Case |
//! |---|---|
//! | `busy-switchover` | A switchover without other work. |
//! | `busy-report` | A switchover while a query on each standby holds a lock that the replay needs. |
//! | `busy-consumer` | A switchover while a logical consumer that reads 1 MB a second is 150,000 rows behind. |
//! | `busy-pgbench` | A switchover after eight clients of pgbench have run for ten seconds at scale 20. |
//! | `busy-backlog` | A switchover when both standbys begin to replay an update of 700,000 rows. |
//! | `busy-archiver` | A switchover between two members in strict mode, while the archiver is 16 seconds behind. |
//! | `busy-death` | The primary's machine dies, and the store's leader is on another one. |
//! | `busy-death-store` | The primary's machine dies while it leads the store. |
//! | `busy-death-report` | The primary's machine dies while a query on each standby holds a lock that the replay needs. |
//! | `busy-death-reports` | The primary's machine dies while the snapshots of fifty queries on each standby hold the replay. |
//! | `busy-death-backlog` | The primary's machine dies while the standby that does not take over replays a backlog slowly. |
//! | `busy-death-distant` | The primary's machine dies, with a round trip of 80 ms between any two machines. |
//! | `busy-death-second` | The primary's machine dies and comes back, and the next primary's machine dies within a `ttl` of the failover. |
//! | `busy-standby` | In a cluster of two members and a third vote in the store, the standby's machine dies. |
//! | `busy-warm` | A switchover with `pg_prewarm` installed, to a candidate that has nothing in its buffers or in the kernel's cache. |
//!
//! `busy-warm` runs a pgbench that fits into `shared_buffers` and writes in one of a hundred transactions.
//! Its figure is the time from the new primary's first commit until pgbench has 90 % of its former rate for half a second.
//! A virtual machine's host may still have the files in its own cache, which makes that time shorter.
//!
//! The switchovers share a cluster where they can, and each death gets a new one.
//! A second table divides each time by that of `--baseline PROGRAM`, of `busy-switchover` or of `busy-death` in the same run, and shows the ratio that is aimed at.

mod deaths;
pub mod floating;
pub mod stops;
mod switchovers;
mod testbed;
mod warmth;

use crate::table::Table;
use crate::{Contender, on_machines};
use hathi_test_support::{Network, yaml};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use testbed::{Layout, Testbed};

/// Seconds, or a word or two on why there are none.
type Outcome = Result<f64, &'static str>;

/// The situation of a row has not come about.
const NOT_REACHED: &str = "not reached";
/// The types of tmpfs and ramfs, as `statfs` gives them.
const IN_MEMORY: [i64; 2] = [0x0102_1994, 0x8584_58f6];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Switchover,
    Pgbench,
    Report,
    Consumer,
    Backlog,
    Archiver,
    Warmth,
    Death,
    DeathWithStore,
    DeathBesideReports(usize),
    DeathWithBacklog,
    DistantDeath,
    SecondDeath,
    StandbyDeath,
}

impl Case {
    fn layout(self) -> Layout {
        match self {
            Self::Switchover | Self::Pgbench | Self::Report | Self::Consumer | Self::Backlog => {
                Layout::Switchovers
            }
            Self::Archiver => Layout::StrictPair,
            Self::Warmth => Layout::Prewarm,
            Self::Death
            | Self::DeathWithStore
            | Self::DeathBesideReports(_)
            | Self::DeathWithBacklog
            | Self::SecondDeath => Layout::Death,
            Self::DistantDeath => Layout::Sites,
            Self::StandbyDeath => Layout::Witness,
        }
    }
}

/// What the time of a row is divided by.
#[derive(Clone, Copy)]
enum Reference {
    Baseline,
    /// This row of the same column.
    Row(&'static str),
}

/// A case, its name for `--part`, its title, and the ratio that is aimed at.
type Row = (Case, &'static str, &'static str, Reference, f64);

const IDLE: &str = "switchover, idle";
const DEATH: &str = "the primary's machine dies";

/// Rows that share a cluster are neighbours. The backlog is the last of them, because it leaves many WAL files.
#[rustfmt::skip]
const ROWS: [Row; 15] = [
    (Case::Switchover, "busy-switchover", IDLE, Reference::Baseline, 0.5),
    (Case::Report, "busy-report", "switchover beside a long report", Reference::Row(IDLE), 1.5),
    (Case::Consumer, "busy-consumer", "switchover beside a slow logical consumer", Reference::Row(IDLE), 1.5),
    (Case::Pgbench, "busy-pgbench", "switchover under pgbench", Reference::Baseline, 0.5),
    (Case::Backlog, "busy-backlog", "switchover, the standbys have 400 MB to replay", Reference::Row(IDLE), 1.5),
    (Case::Archiver, "busy-archiver", "switchover, two members, strict, archiver behind", Reference::Row(IDLE), 1.5),
    (Case::Death, "busy-death", DEATH, Reference::Baseline, 1.3 / 1.8),
    (Case::DeathWithStore, "busy-death-store", "the same, and it led the store", Reference::Baseline, 1.8 / 5.3),
    (Case::DeathBesideReports(1), "busy-death-report", "the same, a report on each standby", Reference::Baseline, 2.0 / 4.3),
    (Case::DeathBesideReports(50), "busy-death-reports", "the same, fifty reports on each standby", Reference::Baseline, 2.0 / 18.0),
    (Case::DeathWithBacklog, "busy-death-backlog", "the same, the other standby has a backlog", Reference::Baseline, 2.0 / 12.0),
    (Case::DistantDeath, "busy-death-distant", "the same, 80 ms between the sites", Reference::Baseline, 3.0 / 34.0),
    (Case::SecondDeath, "busy-death-second", "a second primary dies within a ttl", Reference::Row(DEATH), 1.0),
    (Case::StandbyDeath, "busy-standby", "the only synchronous standby's machine dies", Reference::Baseline, 2.0 / 27.0),
    (Case::Warmth, "busy-warm", "cold candidate: until 90 % of pgbench's rate", Reference::Baseline, 0.25),
];

/// The column of one build.
pub struct Column<'a> {
    who: Contender,
    program: &'a str,
    table: &'a mut Table,
    /// The rows that remain to be measured, each with its round.
    queue: VecDeque<(Row, usize)>,
    /// The numbers of acknowledged rows that were looked up, and that were missing.
    checked: usize,
    lost: usize,
}

impl Column<'_> {
    fn add(&mut self, title: &str, outcome: Outcome) {
        match outcome {
            Ok(seconds) => self.table.add(self.who, title, seconds),
            Err(why) => self.table.note(self.who, title, why),
        }
    }
}

/// Returns the temporary directory, and ends the program if that is in memory.
fn require_disk() -> std::path::PathBuf {
    let place = std::env::temp_dir();
    let file_system = rustix::fs::statfs(&place).expect("the temporary directory").f_type;
    if IN_MEMORY.contains(&file_system) {
        eprintln!("{} is in memory; set TMPDIR to a directory on a disk", place.display());
        std::process::exit(2);
    }
    place
}

/// Measures the wanted rows, and prints their medians and ratios.
pub fn compare(rounds: usize, builds: &[(Contender, String)], is_wanted: impl Fn(&str) -> bool) {
    let rows: Vec<Row> =
        ROWS.into_iter().filter(|(_, part, ..)| is_wanted("busy") || is_wanted(part)).collect();
    if rows.is_empty() {
        return;
    }
    let place = require_disk();
    let mut table = Table::new(rounds);
    let mut totals = Vec::new();
    for &(who, ref program) in builds {
        let queue = rows.iter().flat_map(|row| (0..rounds).map(move |round| (*row, round)));
        let queue = queue.collect();
        let mut column = Column { who, program, table: &mut table, queue, checked: 0, lost: 0 };
        while !column.queue.is_empty() {
            let measure = async |network: Arc<Network>| {
                measure_on_one_cluster(network, rounds, &mut column).await;
            };
            // The harness has printed the reason and the logs. The other rows are still worth their time.
            if catch_unwind(AssertUnwindSafe(|| on_machines(3, measure))).is_err()
                && let Some(((_, _, title, ..), _)) = column.queue.pop_front()
            {
                column.add(title, Err("failed"));
            }
        }
        totals.push((who, column.checked, column.lost));
    }
    println!(
        "\nseconds without a commit: the files of hathi init, with fsync in {}",
        place.display()
    );
    println!("PostgreSQL: {}", yaml::bin_dir());
    table.print();
    print_ratios(&table, &rows, builds);
    for (who, checked, lost) in totals {
        let verdict =
            if lost == 0 { "none is lost".to_owned() } else { format!("{lost} ARE LOST") };
        println!("{}: {checked} acknowledged rows were looked up; {verdict}", who.name);
    }
}

/// Measures the first row of the queue on a new cluster, and the following ones while that cluster serves for them.
async fn measure_on_one_cluster(network: Arc<Network>, rounds: usize, column: &mut Column<'_>) {
    let Some(&((case, part, ..), round)) = column.queue.front() else { return };
    let layout = case.layout();
    let label = format!("{}-{part}-{}", column.who.name, round + 1);
    let mut bed = Testbed::start(column.who, column.program, network, layout, label).await;
    while let Some(&((case, part, title, ..), round)) = column.queue.front()
        && case.layout() == layout
    {
        eprintln!("{}: {part}, round {}", column.who.name, round + 1);
        let phase = round as f64 / rounds as f64;
        let outcome = match case {
            Case::Switchover => switchovers::idle(&bed).await,
            Case::Pgbench => switchovers::under_pgbench(&bed).await,
            Case::Report => switchovers::beside_report(&bed).await,
            Case::Consumer => switchovers::beside_consumer(&bed).await,
            Case::Backlog => switchovers::with_backlog(&bed).await,
            Case::Archiver => switchovers::with_late_archiver(&bed).await,
            Case::Warmth => warmth::until_former_rate(&bed, column).await,
            Case::Death => deaths::of_primary(&mut bed, phase).await,
            Case::DeathWithStore => deaths::with_store_leader(&mut bed, phase).await,
            Case::DeathBesideReports(count) => deaths::beside_reports(&mut bed, phase, count).await,
            Case::DeathWithBacklog => deaths::with_backlog(&mut bed, phase).await,
            Case::DistantDeath => deaths::at_a_distance(&mut bed, phase).await,
            Case::SecondDeath => deaths::of_second_primary(&mut bed, phase, column).await,
            Case::StandbyDeath => deaths::of_only_standby(&mut bed, phase).await,
        };
        column.add(title, outcome);
        column.queue.pop_front();
        if outcome.is_err() || !layout.is_reused() {
            break;
        }
    }
    match bed.look_up_rows().await {
        Ok((checked, lost)) => {
            column.checked += checked;
            column.lost += lost;
        }
        Err(why) => println!("{}: THE ROWS WERE NOT LOOKED UP: {why}", column.who.name),
    }
}

/// Prints the ratio of each row to its reference, for each build of hathi but the baseline.
fn print_ratios(table: &Table, rows: &[Row], builds: &[(Contender, String)]) {
    let stores: Vec<&str> =
        builds.iter().filter_map(|(who, _)| who.name.strip_prefix("hathi-")).collect();
    print!("\n{:52}{:>28}{:>10}", "ratios", "divided by", "target");
    stores.iter().for_each(|store| print!("{:>14}", format!("hathi-{store}")));
    println!();
    for &(_, _, title, reference, target) in rows {
        let (divisor, other_row, other_build) = match reference {
            Reference::Baseline => ("the baseline", title, "baseline"),
            Reference::Row(row) => (row, row, "hathi"),
        };
        print!("{title:52}{divisor:>28}{target:>10.2}");
        for store in &stores {
            let own = table.median_of(&format!("hathi-{store}"), title);
            match own.zip(table.median_of(&format!("{other_build}-{store}"), other_row)) {
                Some((own, other)) => print!("{:>14.2}", own / other),
                None => print!("{:>14}", "-"),
            }
        }
        println!();
    }
}
