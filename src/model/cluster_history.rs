//! The history of a cluster, as far as a restore has to find its way back through it.
//!
//! An archive also has timelines that were never the cluster's, such as that of a trial restore. So `latest` is no
//! answer.

use crate::restore::{AbandonedTimeline, Restore};
use crate::upgrade::Upgrade;
use crate::upstream::TimelineEnd;
use chrono::{DateTime, Utc};
use hathi_dcs::{ClusterView, Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// A timeline, and the ends of its ancestors as far as they are known, the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub timeline: Timeline,
    pub ends: Vec<(Timeline, Lsn)>,
}

impl Lineage {
    /// True if the position is known not to lie on the way to this timeline.
    pub fn excludes(&self, timeline: Timeline, at: Lsn) -> bool {
        let is_listed =
            timeline == self.timeline || self.ends.iter().any(|(ended, _)| *ended == timeline);
        // `max_timelines_history` drops the oldest rows.
        let is_skipped =
            !is_listed && self.ends.first().is_some_and(|(first, _)| *first < timeline);
        // A recovery that stops on an ancestor of its target timeline ends that ancestor, too.
        let is_left = self.ends.iter().any(|(ended, end)| *ended >= timeline && *end <= at);
        timeline > self.timeline || is_skipped || is_left
    }

    /// True if a history file ends a timeline elsewhere: it is of another server that has taken the same number.
    pub fn contradicts(&self, history: &[TimelineEnd]) -> bool {
        history.iter().any(|other| {
            self.ends
                .iter()
                .any(|(ended, end)| *ended == other.timeline && *end != other.switch_lsn)
        })
    }
}

/// What the DCS knows of the data that a restore replaces, and of their predecessors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHistory {
    /// The present system identifier.
    pub system_id: String,
    /// The identifiers that the cluster has had on the other side of a major upgrade.
    pub other_ids: Vec<String>,
    pub present: Lineage,
    pub abandoned: Vec<AbandonedTimeline>,
    /// The archive should have the WAL of the present data up to here.
    pub archived: Option<Lsn>,
}

impl ClusterHistory {
    /// Reads the history for a restore that is not decided yet.
    pub fn of(restore: &Restore, view: &ClusterView) -> Self {
        let mut other_ids: Vec<String> =
            restore.abandoned.iter().map(|old| old.system_id.clone()).collect();
        if let Some(upgrade) = Upgrade::last(view) {
            let (current, outdated) = upgrade.system_ids();
            other_ids.extend([current.to_owned(), outdated.to_owned()]);
        }
        other_ids.retain(|id| *id != restore.system_id);
        // A cluster has no `/history` before its first promotion.
        let timeline = view.history.cluster_timeline().max(restore.old_timeline);
        let ends =
            view.history.promotions().iter().map(|row| (row.timeline, row.switch_lsn)).collect();
        Self {
            system_id: restore.system_id.clone(),
            other_ids,
            present: Lineage { timeline: timeline.unwrap_or(Timeline(1)), ends },
            abandoned: restore.abandoned.clone(),
            archived: restore.positions.archived,
        }
    }

    /// Returns the last timeline of the history that data with this identifier had at `time`, or have now. A recovery
    /// follows its ancestors by itself. `None`: it is not known, as for data from before an upgrade.
    pub fn lineage_at(&self, system_id: &str, time: Option<DateTime<Utc>>) -> Option<Lineage> {
        let ended_later = self
            .abandoned
            .iter()
            .find(|old| time.is_some_and(|time| time < old.until) && old.system_id == system_id);
        match ended_later {
            Some(old) => Some(Lineage { timeline: old.timeline, ends: Vec::new() }),
            None => (system_id == self.system_id).then(|| self.present.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeline_is_the_one_of_that_time() {
        let at = |hour: u32| format!("2026-08-01T{hour}:00:00Z").parse::<DateTime<Utc>>().unwrap();
        let ended = |timeline, hour, id: &str| AbandonedTimeline {
            timeline: Timeline(timeline),
            until: at(hour),
            system_id: id.to_owned(),
        };
        let history = ClusterHistory {
            system_id: "new".into(),
            other_ids: vec!["old".into()],
            present: Lineage { timeline: Timeline(6), ends: Vec::new() },
            abandoned: vec![ended(9, 11, "old"), ended(2, 13, "new"), ended(5, 15, "new")],
            archived: None,
        };
        for (id, hour, expected) in [
            ("new", Some(10), Some(2)),
            ("new", Some(14), Some(5)),
            ("new", Some(16), Some(6)),
            ("new", None, Some(6)),
            ("old", Some(10), Some(9)),
            ("old", Some(12), None),
        ] {
            let found = history.lineage_at(id, hour.map(at)).map(|it| it.timeline.0);
            assert_eq!(found, expected, "{id} {hour:?}");
        }
    }

    #[test]
    fn positions_beside_the_history_are_excluded() {
        let ends = vec![(Timeline(2), Lsn(100)), (Timeline(4), Lsn(300)), (Timeline(5), Lsn(200))];
        let lineage = Lineage { timeline: Timeline(7), ends };
        for (timeline, at, expected) in [
            (1, 50, false),
            (2, 99, false),
            (2, 100, true),
            (3, 150, true),
            (4, 150, false),
            (4, 250, true),
            (6, 250, true),
            (7, 900, false),
            (8, 900, true),
        ] {
            assert_eq!(lineage.excludes(Timeline(timeline), Lsn(at)), expected, "{timeline} {at}");
        }
    }
}
