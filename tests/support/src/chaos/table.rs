//! Table of the faults that the cluster survived.

use crate::chaos::Fault;
use crate::problems::RaisedProblem;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    times: u32,
    survived: u32,
    moved: u32,
    two_writers: u32,
    longest_gap: Duration,
}

/// For each fault: how often it happened, was survived (the cluster accepted writes again), showed two
/// writers and changed the leader; and the longest time from its beginning without an acknowledged write.
#[derive(Clone, Debug, Default)]
pub struct Table {
    rows: BTreeMap<Fault, Row>,
    /// Number of agents that ended by themselves and were started again.
    pub agents_ended: u32,
    /// Number of problems that agents have raised.
    problems: usize,
    /// The lines of those that had no cause.
    false_alarms: Vec<String>,
}

impl Table {
    /// Counts a fault that was injected.
    pub fn begins(&mut self, fault: Fault) {
        self.rows.entry(fault).or_default().times += 1;
    }

    /// Counts a fault that the cluster survived. `gap` is the longest time without an acknowledged write;
    /// `moved` tells whether the leader changed.
    pub fn survived(&mut self, fault: Fault, gap: Duration, moved: bool) {
        let row = self.rows.entry(fault).or_default();
        row.survived += 1;
        row.moved += u32::from(moved);
        row.longest_gap = row.longest_gap.max(gap);
    }

    /// Notes that two primaries acknowledged rows after this fault had begun.
    pub fn two_writers(&mut self, fault: Fault) {
        self.rows.entry(fault).or_default().two_writers += 1;
    }

    /// Counts a problem that an agent has raised.
    pub fn count_problem(&mut self, problem: &RaisedProblem, has_cause: bool) {
        self.problems += 1;
        self.false_alarms.extend((!has_cause).then(|| problem.to_string()));
    }

    pub fn faults(&self) -> u32 {
        self.rows.values().map(|r| r.times).sum()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| fault | times | survived | two writers | lead moved | longest write gap |")?;
        writeln!(f, "|---|--:|--:|--:|--:|--:|")?;
        for (fault, row) in &self.rows {
            let gap = row.longest_gap.as_secs_f64();
            writeln!(
                f,
                "| {} | {} | {} | {} | {} | {gap:.1} s |",
                fault.name(),
                row.times,
                row.survived,
                row.two_writers,
                row.moved
            )?;
        }
        if self.agents_ended > 0 {
            writeln!(f, "\nagents that ended by themselves: {}", self.agents_ended)?;
        }
        let (raised, false_alarms) = (self.problems, self.false_alarms.len());
        writeln!(f, "\nproblems raised: {raised}, without a cause: {false_alarms}")?;
        self.false_alarms.iter().try_for_each(|line| writeln!(f, "  {line}"))
    }
}
