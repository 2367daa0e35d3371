//! The record `store`: the members of the embedded store. No other DCS has it, and only the store itself writes it.

use crate::{MemberName, json};
use serde::{Deserialize, Serialize};

/// The value of `store`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreRecord {
    /// Sorted by name.
    pub servers: Vec<StoreServer>,
    /// The members that an operator has removed, unless a present one has the name.
    pub removed: Vec<MemberName>,
}

/// One server of a DCS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreServer {
    /// In the embedded store, the name of the node, or its address until it has told its name.
    pub name: String,
    /// `host:port`
    pub address: String,
    /// False for a learner, which has the data and does not count for the majority.
    pub is_voter: bool,
    /// It runs without PostgreSQL.
    pub is_witness: bool,
    /// Its last answer to the store's leader, in seconds since 1970 by that leader's clock; `None` while it answers.
    pub gone_since: Option<i64>,
}

impl StoreServer {
    /// Returns "db2 is gone since 2026-12-27 04:15:19 UTC"; `None` while the server answers.
    pub fn describe_absence(&self) -> Option<String> {
        Some(format!("{} is gone since {}", self.name, crate::timestamp::utc(self.gone_since?)))
    }
}

/// The voters of a store, counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voters {
    /// All of them.
    pub total: usize,
    /// Those that answer.
    pub answering: usize,
}

impl Voters {
    /// Counts voters, each of which is given as whether it answers.
    pub fn count(answers: impl Iterator<Item = bool>) -> Self {
        let add = |sum: Self, answers| Self {
            total: sum.total + 1,
            answering: sum.answering + usize::from(answers),
        };
        answers.fold(Self { total: 0, answering: 0 }, add)
    }

    /// Returns how many more voters may fail; `None` if those that answer are no majority.
    pub fn failures_survived(self) -> Option<usize> {
        self.answering.checked_sub(self.total / 2 + 1)
    }
}

impl std::fmt::Display for Voters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} voters answer: ", self.answering, self.total)?;
        match self.failures_survived() {
            None => f.write_str("that is no majority"),
            Some(0) => f.write_str("the next failure stops writes"),
            // The cluster may survive fewer failures than its store.
            Some(1) => f.write_str("the store has one to spare"),
            Some(count) => write!(f, "the store has {count} to spare"),
        }
    }
}

impl StoreRecord {
    /// The name of the key.
    pub const KEY: &str = "store";

    /// Parses the value of the key; `None` if it is unreadable.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// The value of the key.
    pub fn to_wire(&self) -> String {
        json::compact(self)
    }

    /// Finds a server by its name or its address. Of two with one address, the one that is gone is meant.
    pub fn server(&self, name: &str) -> Option<&StoreServer> {
        let matches =
            self.servers.iter().filter(|server| server.name == name || server.address == name);
        matches.max_by_key(|server| server.gone_since)
    }

    /// Counts the voters as the store's leader sees them.
    pub fn voters(&self) -> Voters {
        Voters::count(
            self.servers
                .iter()
                .filter(|server| server.is_voter)
                .map(|server| server.gone_since.is_none()),
        )
    }

    /// Returns the names of the servers that are gone.
    pub fn gone_names(&self) -> Vec<&str> {
        let gone = self.servers.iter().filter(|server| server.gone_since.is_some());
        gone.map(|server| server.name.as_str()).collect()
    }

    /// True if the member of this name is gone or removed. Its record may last for another ttl.
    pub fn is_lost(&self, name: &MemberName) -> bool {
        self.removed.contains(name) || self.gone_names().contains(&name.as_str())
    }

    /// Returns one line for the operator if a server is gone.
    pub fn problem(&self) -> Option<String> {
        let gone: Vec<_> = self.servers.iter().filter_map(StoreServer::describe_absence).collect();
        (!gone.is_empty()).then(|| format!("in the store, {} ({})", self.voters(), gone.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_counted_and_learners_are_not() {
        // V and L answer; v and l are gone.
        for (servers, expected) in [
            ("VVV", None),
            (
                "VVv",
                Some(
                    "2 of 3 voters answer: the next failure stops writes (2 is gone since 1970-01-01 00:01:00 UTC)",
                ),
            ),
            ("VVvL", Some("2 of 3 voters answer: the next failure stops writes")),
            ("VVVl", Some("3 of 3 voters answer: the store has one to spare (3 is gone")),
            ("VVVv", Some("3 of 4 voters answer: the next failure")),
            ("VVvv", Some("2 of 4 voters answer: that is no majority")),
            ("VVVVVVv", Some("6 of 7 voters answer: the store has 2 to spare")),
        ] {
            let server = |(n, kind): (usize, char)| StoreServer {
                name: n.to_string(),
                is_voter: kind.eq_ignore_ascii_case(&'v'),
                gone_since: kind.is_lowercase().then_some(60),
                ..StoreServer::default()
            };
            let record = StoreRecord {
                servers: servers.chars().enumerate().map(server).collect(),
                removed: Vec::new(),
            };
            let problem = StoreRecord::parse(&record.to_wire()).unwrap().problem();
            assert_eq!(problem.is_some(), expected.is_some(), "{servers}");
            assert!(
                problem.iter().zip(expected).all(|(line, part)| line.contains(part)),
                "{problem:?}"
            );
        }
    }
}
