//! The problems that agents have raised, from their logs. A poll of the REST API would miss a short one.

use crate::cluster::Cluster;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// The beginning of a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaisedProblem {
    /// The name of the node that has raised it.
    pub node: String,
    pub kind: String,
    /// Its text, with the advice.
    pub what: String,
}

impl RaisedProblem {
    /// Reads a line of the log of this node; `None`: it is about something else.
    fn parse(node: &str, line: &str) -> Option<Self> {
        let (kind, rest) = line.split_once("problem (")?.1.split_once(')')?;
        let what = rest.strip_prefix(": ")?.to_owned();
        Some(Self { node: node.to_owned(), kind: kind.to_owned(), what })
    }
}

impl fmt::Display for RaisedProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: problem ({}): {}", self.node, self.kind, self.what)
    }
}

/// Follows the logs of a cluster: the file of each node, and how many of its bytes were read.
#[derive(Debug)]
pub struct ProblemLog(BTreeMap<String, (PathBuf, usize)>);

impl ProblemLog {
    /// Begins at the present end of the logs. While a cluster starts, its members rightly miss each other.
    pub fn from_now(cluster: &Cluster) -> Self {
        let mut log = Self(BTreeMap::new());
        log.read_new(cluster);
        log
    }

    /// Begins at the start of these files, each with the name of its node.
    pub fn of_files(files: impl Iterator<Item = (String, PathBuf)>) -> Self {
        Self(files.map(|(node, file)| (node, (file, 0))).collect())
    }

    /// Returns the problems that have begun since the last call, also those of nodes that are new.
    pub fn read_new(&mut self, cluster: &Cluster) -> Vec<RaisedProblem> {
        for node in &cluster.nodes {
            self.0.entry(node.name.clone()).or_default().0 = node.log();
        }
        self.read_files()
    }

    /// Returns the problems that have begun since the last call.
    pub fn read_files(&mut self) -> Vec<RaisedProblem> {
        let mut raised = Vec::new();
        for (node, (file, read)) in &mut self.0 {
            let log = std::fs::read(file).unwrap_or_default();
            // The last line may be incomplete.
            let end = log.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let start = Some(std::mem::replace(read, end)).filter(|start| *start <= end);
            let new = String::from_utf8_lossy(&log[start.unwrap_or(0)..end]);
            raised.extend(new.lines().filter_map(|line| RaisedProblem::parse(node, line)));
        }
        raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_beginning_of_a_problem_counts() {
        let read = |line| RaisedProblem::parse("a", line).map(|it| it.to_string());
        let expected = "a: problem (dcs): it fails (twice)".to_owned();
        assert_eq!(read("WARNING: problem (dcs): it fails (twice)"), Some(expected));
        assert_eq!(read("INFO: problem (dcs) has ended"), None);
    }
}
