//! How far each member was behind over the last minutes, as small graphs.

use hathi_dcs::MemberName;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Seconds that a column of a graph stands for. Members publish their position once in `loop_wait`.
pub const COLUMN_SECONDS: u64 = 10;
/// Width of the widest graph: half an hour.
pub const MAX_COLUMNS: usize = 180;
/// The bars, from no lag to one with which a member may not take over.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The lags of all members, in bytes.
#[derive(Clone, Debug, Default)]
pub struct LagHistory {
    /// Number of the column since the start, and the least lag of each member in it. The records of a leader and of
    /// a replica are of different moments: on a busy cluster a single pair shows a lag that is none.
    columns: VecDeque<(u64, BTreeMap<MemberName, u64>)>,
}

impl LagHistory {
    /// Adds what a view of the cluster shows. `at`: the time since the start.
    pub fn add(&mut self, at: Duration, lags: impl IntoIterator<Item = (MemberName, u64)>) {
        let number = at.as_secs() / COLUMN_SECONDS;
        let (before, mut column) = match self.columns.pop_back() {
            Some((newest, column)) if newest == number => (None, column),
            before => (before, BTreeMap::new()),
        };
        for (member, lag) in lags {
            column.entry(member).and_modify(|least| *least = lag.min(*least)).or_insert(lag);
        }
        self.columns.extend(before);
        self.columns.push_back((number, column));
        if self.columns.len() > MAX_COLUMNS {
            self.columns.pop_front();
        }
    }

    /// Returns the graph of a member, the newest column last. A full bar is a lag of `limit` or more, and a gap is a
    /// time in which the lag was not known.
    pub fn graph(&self, member: &MemberName, limit: u64, width: usize) -> String {
        let mut bars = vec![' '; width];
        let newest = self.columns.back().map_or(0, |(number, _)| *number);
        for (number, lags) in &self.columns {
            let age = usize::try_from(newest - number).unwrap_or(usize::MAX).saturating_add(1);
            let column = width.checked_sub(age).and_then(|column| bars.get_mut(column));
            if let (Some(column), Some(lag)) = (column, lags.get(member)) {
                *column = bar(*lag, limit);
            }
        }
        bars.into_iter().collect()
    }
}

fn bar(lag: u64, limit: u64) -> char {
    let limit = limit.max(1);
    let level = u128::from(lag.min(limit)) * 7 / u128::from(limit);
    usize::try_from(level).ok().and_then(|level| BARS.get(level)).copied().unwrap_or(' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_has_the_least_lag_of_its_time() {
        let mut history = LagHistory::default();
        let name = MemberName::from("a");
        assert_eq!(history.graph(&name, 70, 3), "   ");
        for (second, lag) in [(0, 70), (12, 999), (19, 30), (40, 0)] {
            history.add(Duration::from_secs(second), [(name.clone(), lag)]);
        }
        assert_eq!(history.graph(&name, 70, 7), "  █▄  ▁");
        assert_eq!(history.graph(&name, 70, 2), " ▁");
        assert_eq!(history.graph(&name, 0, 7), "  ██  ▁");
        assert_eq!(history.graph(&name, 70, 0), "");
        assert_eq!(history.graph(&"b".into(), 70, 2), "  ");
        for column in 0..1000 {
            history.add(Duration::from_secs(100 + column * COLUMN_SECONDS), []);
        }
        assert_eq!(history.columns.len(), MAX_COLUMNS);
    }
}
