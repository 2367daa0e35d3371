//! Reads `backup_label`, which a base backup and pg_rewind leave in a data directory.

use crate::file_bytes;
use hathi_dcs::{Lsn, Timeline};
use std::path::Path;

/// A position in the WAL of one timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    pub timeline: Timeline,
    pub lsn: Lsn,
}

impl std::fmt::Display for WalPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of timeline {}", self.lsn, self.timeline)
    }
}

/// Returns where the replay begins. `None`: there is no label, or it is not understood. Blocks on the disk.
pub fn redo_start(data_dir: &Path) -> Option<WalPosition> {
    let text = file_bytes::read_lossy(data_dir.join("backup_label")).ok()?;
    // pg_rewind writes no line for the timeline, so it is taken from the name of the segment.
    let (lsn, segment) = text.strip_prefix("START WAL LOCATION: ")?.split_once(" (file ")?;
    let timeline = Timeline(u32::from_str_radix(segment.get(..8)?, 16).ok()?);
    Some(WalPosition { timeline, lsn: Lsn::parse(lsn)? })
}

/// True if pg_rewind wrote the label, and no server has used it yet. Blocks on the disk.
pub fn is_of_rewind(data_dir: &Path) -> bool {
    file_bytes::read_lossy(data_dir.join("backup_label"))
        .is_ok_and(|text| text.contains("BACKUP METHOD: pg_rewind"))
}
