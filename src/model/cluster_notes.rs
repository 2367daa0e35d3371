//! What a member keeps on its own disk about its cluster, because the DCS may lose it.

use crate::slots::SlotOrigins;
use hathi_dcs::{HistoryEntry, Lsn, MemberName, SyncState, Timeline, Version};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeSet;

/// The newest records of the DCS that this member has seen. It lies in the data directory, and backups leave it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordsNote {
    /// The cluster, the member and the data for which the note was made. A restore and a major upgrade change it.
    pub owner: String,
    /// The timeline that `/history` had reached.
    #[serde(serialize_with = "write_timeline", deserialize_with = "read_timeline")]
    pub history: Option<Timeline>,
    /// The leader's timeline. It is higher than `history` if a promotion of Patroni's has skipped a number.
    #[serde(serialize_with = "write_timeline", deserialize_with = "read_timeline")]
    pub timeline: Option<Timeline>,
    /// The last timeline on which these data have led, or followed a leader. It describes the data and not the member,
    /// so a copy under another name keeps it.
    #[serde(serialize_with = "write_timeline", deserialize_with = "read_timeline")]
    pub led_timeline: Option<Timeline>,
    /// The last promotion in `/history`.
    pub beginning: Option<HistoryEntry>,
    /// The position in `/status` when `history` or `sync` last changed. Writes change the note only while a member
    /// misses them.
    pub optime: Lsn,
    pub sync: Option<(SyncState, Version)>,
    pub members: BTreeSet<MemberName>,
    /// This member was the last leader that it has seen.
    pub was_leader: bool,
    /// The DCS has gone back in time while the data here were on `timeline`, and they have not followed a leader since.
    pub has_seen_rollback: bool,
    /// Tells the next agent which slots of these data it may drop.
    pub slot_origins: SlotOrigins,
}

fn write_timeline<S: Serializer>(timeline: &Option<Timeline>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u32(Timeline::to_wire(*timeline))
}

fn read_timeline<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Timeline>, D::Error> {
    u32::deserialize(from).map(Timeline::from_wire)
}

/// The files beside the data directory that say whether this member may create a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreationMarks {
    /// An agent of this member has seen that the cluster has data.
    pub has_seen_data: bool,
    /// The configuration allows a new cluster only with the permit.
    pub needs_permit: bool,
    pub has_permit: bool,
    /// The path of the file with which an operator asks for a new cluster.
    pub permit_file: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_timeline_is_zero_on_disk() {
        for (timeline, number) in [(None, 0), (Some(Timeline(3)), 3)] {
            let note = RecordsNote { history: timeline, timeline, ..RecordsNote::default() };
            let stored = serde_json::to_value(&note).unwrap();
            assert_eq!([&stored["history"], &stored["timeline"]], [&serde_json::json!(number); 2]);
            assert_eq!(serde_json::from_value::<RecordsNote>(stored).unwrap(), note);
        }
    }
}
