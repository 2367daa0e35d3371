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
    read_start(data_dir).map(|(start, _)| start)
}

/// Does the same for a backup that lacks even its first segment of WAL, and so has nothing to replay by itself.
pub fn redo_start_without_wal(data_dir: &Path) -> Option<WalPosition> {
    let (start, segment) = read_start(data_dir)?;
    let is_there = data_dir.join("pg_wal").join(segment).try_exists().ok()?;
    (!is_there).then_some(start)
}

/// Returns where the replay begins, and the name of that segment.
fn read_start(data_dir: &Path) -> Option<(WalPosition, String)> {
    let text = file_bytes::read_lossy(data_dir.join("backup_label")).ok()?;
    // pg_rewind writes no line for the timeline, so it is taken from the name of the segment.
    let (lsn, rest) = text.strip_prefix("START WAL LOCATION: ")?.split_once(" (file ")?;
    let timeline = Timeline(u32::from_str_radix(rest.get(..8)?, 16).ok()?);
    let segment = rest.split(')').next()?.to_owned();
    Some((WalPosition { timeline, lsn: Lsn::parse(lsn)? }, segment))
}

/// True if pg_rewind wrote the label, and no server has used it yet. Blocks on the disk.
pub fn is_of_rewind(data_dir: &Path) -> bool {
    file_bytes::read_lossy(data_dir.join("backup_label"))
        .is_ok_and(|text| text.contains("BACKUP METHOD: pg_rewind"))
}
