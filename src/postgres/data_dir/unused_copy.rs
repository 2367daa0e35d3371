//! Marks a delta copy that has not yet followed a leader. All functions block on the disk.
//!
//! If its source dies, the next leader may be older than the copy. The copy has no WAL for pg_rewind, and nothing of its
//! own. So with the mark a full copy may replace it.

use crate::agent_files::UNUSED_COPY_FILE;
use crate::atomic_files::replace;
use hathi_disk::remove;
use std::io;
use std::path::Path;

pub fn is_marked(data_dir: &Path) -> bool {
    data_dir.join(UNUSED_COPY_FILE).exists()
}

pub fn mark(data_dir: &Path) -> io::Result<()> {
    replace(&data_dir.join(UNUSED_COPY_FILE), b"", 0o600)
}

/// Removes the mark, because the server streams or leads.
pub fn unmark(data_dir: &Path) -> io::Result<()> {
    remove(&data_dir.join(UNUSED_COPY_FILE))
}
