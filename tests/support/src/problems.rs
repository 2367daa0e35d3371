//! The problems that agents have raised, from their logs. A poll of the REST API would miss a short one.

use crate::cluster::Cluster;
use std::collections::BTreeMap;

/// The kinds for which no fault of a machine, a process or the network is a cause.
const UNRELATED_TO_FAULTS: [&str; 14] = [
    "disk_space",
    "configuration",
    "parameters",
    "archive",
    "archive_recovery",
    "wraparound",
    "script",
    "callback",
    "slot",
    "slot_lost",
    "slot_copy",
    "agent_task",
    "dcs_credentials",
    "backup",
];

/// The beginning of a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaisedProblem {
    pub kind: String,
    /// The name of the node, and the line of its log.
    pub line: String,
}

impl RaisedProblem {
    /// Reads a line of the log of this node; `None`: it is about something else.
    fn parse(node: &str, line: &str) -> Option<Self> {
        let (kind, rest) = line.split_once("problem (")?.1.split_once(')')?;
        rest.starts_with(": ")
            .then(|| Self { kind: kind.to_owned(), line: format!("{node}: {line}") })
    }

    /// True if a fault of a chaos run can cause a problem of this kind.
    pub fn may_follow_fault(&self) -> bool {
        !UNRELATED_TO_FAULTS.contains(&self.kind.as_str())
    }
}

/// Follows the logs of a cluster: how many bytes of each node's log were read.
#[derive(Debug)]
pub struct ProblemLog(BTreeMap<String, usize>);

impl ProblemLog {
    /// Begins at the present end of the logs. While a cluster starts, its members rightly miss each other.
    pub fn from_now(cluster: &Cluster) -> Self {
        let mut log = Self(BTreeMap::new());
        log.read_new(cluster);
        log
    }

    /// Returns the problems that have begun since the last call.
    pub fn read_new(&mut self, cluster: &Cluster) -> Vec<RaisedProblem> {
        let mut raised = Vec::new();
        for node in &cluster.nodes {
            let log = std::fs::read(node.log()).unwrap_or_default();
            // The last line may be incomplete.
            let end = log.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let start = self.0.insert(node.name.clone(), end).filter(|start| *start <= end);
            let new = String::from_utf8_lossy(&log[start.unwrap_or(0)..end]);
            raised.extend(new.lines().filter_map(|line| RaisedProblem::parse(&node.name, line)));
        }
        raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_beginning_of_a_problem_counts() {
        let has_cause = |line| RaisedProblem::parse("a", line).map(|it| it.may_follow_fault());
        assert_eq!(has_cause("WARNING: problem (dcs): it fails (twice); repair it"), Some(true));
        assert_eq!(has_cause("WARNING: problem (archive): it lags"), Some(false));
        assert_eq!(has_cause("INFO: problem (dcs) has ended"), None);
    }
}
