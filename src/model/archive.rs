//! The WAL archive across changes of the leader.
//!
//! ```text
//!  the primary ── /status: archived ──► standbys keep the later WAL ──► the next primary archives it
//!                                                                          └─ or /operation: archive_gap
//! ```
//! The position advances only when each file is archived or recorded as a gap, so the work needs no other memory.

use crate::backup::Backups;
use crate::observation::{Observation, ServerStatus};
use crate::operation::{Operations, UpdateError};
use crate::problem::{Problem, ProblemKind};
use chrono::{DateTime, Utc};
use hathi_dcs::{ClusterView, Dcs, Deadline, Lsn, Status};
use serde::{Deserialize, Serialize};

/// The most WAL, in bytes, that a standby keeps for the archive. It is PostgreSQL's default `max_wal_size`, so an
/// archive that fails does not fill the disks of the standbys too.
const MAX_RETAINED_BYTES: u64 = 1 << 30;

/// How far the archive of the local server is known to be whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveProgress {
    /// The server does not archive.
    #[default]
    Off,
    /// The server is no primary, or has not seen to the WAL of its predecessor yet.
    Unknown,
    /// Each segment that ends before this position is archived, or is reported as a gap. While no segment waits, it is
    /// the end of the WAL.
    Before(Lsn),
}

/// Returns `archived` for the `/status` that the leader writes. A new primary repeats the value of its predecessor, so
/// that the work outlives its agent and the next failover.
pub fn position_to_publish(status: &Status, pg: &Observation) -> Option<Lsn> {
    match (matches!(pg.server, ServerStatus::Primary { .. }), pg.storage.archive) {
        (false, _) | (true, ArchiveProgress::Off) => None,
        (true, ArchiveProgress::Unknown) => status.archived,
        // While no segment waits this equals `optime`, so an idle cluster does not write `/status` for it.
        (true, ArchiveProgress::Before(lsn)) => Some(lsn),
    }
}

/// Returns how far a standby advances a slot that could be at `position`. It stays behind only while segments wait for
/// the leader's archiver. In an outage of the DCS, `position` goes on while `status` does not.
pub fn limit_slot_position(status: &Status, position: Lsn) -> Lsn {
    let oldest = Lsn(position.0.saturating_sub(MAX_RETAINED_BYTES));
    let waiting = status.archived.filter(|archived| *archived < status.optime);
    waiting.map_or(position, |archived| position.min(archived.max(oldest)))
}

/// What a primary shows of its archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveStatus {
    /// The age of the oldest commit that is not archived, and `archive_timeout`, both in seconds.
    pub unarchived: Option<(u64, u64)>,
    /// The first and the last time of the newest range that the repository can restore.
    pub restorable: Option<(DateTime<Utc>, DateTime<Utc>)>,
}

/// Files of WAL that a new primary could not bring into the archive, or that the repository has lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveGap {
    /// By the wall clock of that primary.
    pub found_at: DateTime<Utc>,
    /// The names of the first and the last file. The archive may have some of the files between them.
    pub first: String,
    pub last: String,
}

impl ArchiveGap {
    /// The field of the key `operation`.
    pub const KEY: &str = "archive_gap";

    /// Returns the gap, unless an operator has accepted it or the leader has since taken a good backup.
    pub fn open(view: &ClusterView) -> Option<Self> {
        let gap = Self::deserialize(view.operation_value(Self::KEY)?).ok()?;
        (Backups::of(view).ended_gap != Some(gap.found_at)).then_some(gap)
    }

    /// Returns the files as a phrase for the operator.
    pub fn files(&self) -> String {
        if self.first == self.last {
            self.first.clone()
        } else {
            format!("{} to {}", self.first, self.last)
        }
    }

    /// Returns the problem that the leader reports.
    pub fn problem(&self) -> Problem {
        let what = format!(
            "there is a gap in the archive, across which no earlier backup can be recovered: {} \
             (found at {})",
            self.files(),
            self.found_at.format("%Y-%m-%d %H:%M:%S UTC")
        );
        let advice = "take a new backup; unless hathi has run it, then run `hathi ctl accept-loss --archive`";
        Problem::with_advice(ProblemKind::Archive, &what, advice)
    }

    /// Stores the gap, joined with one that is still open. Returns true if there was such a one.
    ///
    /// # Errors
    /// Those of the DCS. The call can be repeated.
    pub async fn record(&self, dcs: &dyn Dcs, by: Deadline) -> Result<bool, UpdateError> {
        Operations::update(dcs, by, |all, view| {
            let earlier = Self::open(view).filter(|earlier| earlier.first != self.first);
            let first = earlier.as_ref().map_or(&self.first, |earlier| &earlier.first).clone();
            all.archive_gap = Some(Self { first, ..self.clone() });
            Ok(earlier.is_some())
        })
        .await
    }
}

/// Returns when the open gap in the archive was found; `None` if there is none. A gap makes a new backup due.
pub fn archive_gap_since(view: &ClusterView) -> Option<DateTime<Utc>> {
    ArchiveGap::open(view).map(|gap| gap.found_at)
}

/// Removes this gap, because an operator has accepted it or the archive has its files now. Returns false if the record
/// is of another gap, which stays.
///
/// # Errors
/// Those of the DCS. The call can be repeated.
pub async fn end_gap(dcs: &dyn Dcs, gap: &ArchiveGap, by: Deadline) -> Result<bool, UpdateError> {
    Operations::update(dcs, by, |all, _| {
        all.archive_gap.take_if(|stored| *stored == *gap);
        Ok(all.archive_gap.is_none())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observation::StandbyStatus;
    use hathi_dcs::{Timeline, Version, ViewBuilder};
    use serde_json::{Map, Value};

    #[test]
    fn a_new_primary_repeats_the_position_of_its_predecessor() {
        let status = Status::parse(r#"{"optime":9,"archived":5}"#);
        let primary = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(9) };
        let standby_leader = ServerStatus::Standby(StandbyStatus::default());
        for (server, progress, expected) in [
            (&primary, ArchiveProgress::Unknown, Some(Lsn(5))),
            (&primary, ArchiveProgress::Before(Lsn(8)), Some(Lsn(8))),
            (&primary, ArchiveProgress::Off, None),
            (&standby_leader, ArchiveProgress::Unknown, None),
        ] {
            let mut pg = Observation { server: server.clone(), ..Observation::default() };
            pg.storage.archive = progress;
            assert_eq!(position_to_publish(&status, &pg), expected, "{server:?} {progress:?}");
        }
    }

    #[test]
    fn a_gap_is_a_field_of_the_key_operation() {
        let at = |seconds| DateTime::from_timestamp(seconds, 0).unwrap();
        let gap = ArchiveGap { found_at: at(100), first: "A".into(), last: "C".into() };
        let mut operations = Operations::default();
        operations.archive_gap = Some(gap.clone());
        let value: Map<String, Value> = operations.clone().into();
        assert_eq!(Operations::from(value.clone()), operations);
        let mut builder = ViewBuilder::default();
        builder.put("operation", &Value::Object(value).to_string(), Version(1));
        assert_eq!(archive_gap_since(&builder.build()), Some(at(100)));
        assert_eq!(archive_gap_since(&ClusterView::default()), None);
        assert!(gap.problem().what.contains("A to C"));
    }
}
