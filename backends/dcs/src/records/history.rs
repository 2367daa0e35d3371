//! The record `history`: the timelines that have ended.

use crate::{Lsn, MemberName, Timeline, json};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;

/// One row of `history`: how a timeline ended. Old rows have only three fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The timeline that ended.
    pub timeline: Timeline,
    /// The position at which the next timeline begins.
    pub switch_lsn: Lsn,
    /// The reason, as PostgreSQL's history file gives it.
    pub reason: String,
    /// ISO 8601 with offset: the modification time of the history file on the node that wrote this
    /// row.
    pub at: Option<String>,
    /// The member that became leader on the next timeline.
    pub new_leader: Option<MemberName>,
}

/// The value of `history`: the ended timelines of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The timelines, the oldest first. All views share them until they change.
    pub entries: Arc<Vec<HistoryEntry>>,
    /// True if the key held a list: `[]` means timeline 1, garbage means an unknown timeline.
    pub readable: bool,
}

impl History {
    /// Parses the value of the key; rows that are no rows are left out.
    pub fn parse(text: &str) -> Self {
        let Ok(Value::Array(rows)) = serde_json::from_str(text) else { return Self::default() };
        let mut entries = Vec::with_capacity(rows.len());
        for row in &rows {
            let Some(parts) = row.as_array() else { continue };
            let number = |at: usize| parts.get(at).and_then(Value::as_u64);
            let text = |at: usize| parts.get(at).and_then(Value::as_str).map(str::to_owned);
            let (Some(timeline), Some(lsn)) = (number(0), number(1)) else { continue };
            entries.push(HistoryEntry {
                timeline: Timeline(u32::try_from(timeline).unwrap_or(0)),
                switch_lsn: Lsn(lsn),
                reason: text(2).unwrap_or_default(),
                at: text(3),
                new_leader: text(4).map(MemberName),
            });
        }
        Self { entries: entries.into(), readable: true }
    }

    /// The cluster's current timeline: the one after the last row. `None`: the key holds no list.
    pub fn cluster_timeline(&self) -> Option<Timeline> {
        let next = self.entries.last().map(|last| Timeline(last.timeline.0.saturating_add(1)));
        next.or(self.readable.then_some(Timeline(1)))
    }

    /// The rows of promotions. A promotion that has passed over numbers is followed by one more row with the same
    /// position, which only makes [`Self::cluster_timeline`] true, and is left out here.
    pub fn promotions(&self) -> &[HistoryEntry] {
        match &self.entries[..] {
            [rows @ .., last] if rows.last().is_some_and(|it| it.switch_lsn == last.switch_lsn) => {
                rows
            }
            rows => rows,
        }
    }

    /// The history as JSON, as `/history` shows it.
    pub fn to_value(&self) -> Value {
        let rows = self.entries.iter().map(|entry| {
            let mut row: Vec<Value> = vec![
                entry.timeline.0.into(),
                entry.switch_lsn.0.into(),
                entry.reason.as_str().into(),
            ];
            if let Some(at) = &entry.at {
                row.push(at.as_str().into());
                if let Some(leader) = &entry.new_leader {
                    row.push(leader.as_str().into());
                }
            }
            Value::Array(row)
        });
        Value::Array(rows.collect())
    }

    /// The value as it is written to the DCS.
    pub fn to_wire(&self) -> String {
        json::compact(&self.to_value())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_gives_the_cluster_timeline() {
        let wire = r#"[[1,50332136,"no recovery target specified","2026-11-23T20:36:24.035490+00:00","pg2"],[2,5,"x"]]"#;
        let history = History::parse(wire);
        assert_eq!(history.to_wire(), wire);
        assert_eq!(history.cluster_timeline(), Some(Timeline(3)));
        assert_eq!(History::parse("[]").cluster_timeline(), Some(Timeline(1)));
        assert_eq!(History::parse("{}").cluster_timeline(), None);
    }
}
