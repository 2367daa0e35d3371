//! WAL that waits for the archive. The marks on disk show a command that hangs as well as one that fails.

use std::fmt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The files that PostgreSQL has marked for its archiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveBacklog {
    pub files: usize,
    /// How long the oldest file has waited, by the wall clock.
    pub longest: Duration,
}

impl ArchiveBacklog {
    /// True after two minutes. PostgreSQL tries a failed command again after one.
    pub fn is_late(&self) -> bool {
        self.longest > Duration::from_secs(120)
    }
}

impl fmt::Display for ArchiveBacklog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} files of WAL wait, the oldest for {} min",
            self.files,
            self.longest.as_secs() / 60
        )
    }
}

/// Reads the marks. Blocks on the disk.
///
/// # Errors
/// The directory of the marks cannot be read: the backlog is unknown.
pub fn read(data_dir: &Path, now: SystemTime) -> std::io::Result<ArchiveBacklog> {
    let marks = data_dir.join("pg_wal/archive_status");
    let mut backlog = ArchiveBacklog::default();
    let mut oldest = None;
    for entry in std::fs::read_dir(&marks)? {
        let name = entry?.file_name();
        if Path::new(&name).extension().is_some_and(|extension| extension == "ready") {
            backlog.files += 1;
            // The names of WAL files are in the order in which they were written.
            if oldest.as_ref().is_none_or(|oldest| name < *oldest) {
                oldest = Some(name);
            }
        }
    }
    // The archiver may have just finished it.
    let since = oldest.and_then(|name| marks.join(name).metadata().ok()?.modified().ok());
    backlog.longest = since.and_then(|since| now.duration_since(since).ok()).unwrap_or_default();
    Ok(backlog)
}
