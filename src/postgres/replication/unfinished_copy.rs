//! Marks a data directory in which a copy did not end. (PG-601)
//!
//! A method with `keep_data` leaves what it copied, so that the next attempt continues with it. PostgreSQL must not
//! start with such a mixture, and without `pg_control` it could not. With the mark, the directory counts as empty, and
//! the member copies again.

use crate::data_dir::atomic_files::replace;
use hathi_disk::remove;
use std::io;
use std::path::Path;

const MARK: &str = "hathi.unfinished_copy";

/// True if the last copy into this data directory did not end. An operator may have started PostgreSQL with it since:
/// then the data are the operator's. Blocks on the disk.
pub(crate) fn is_marked(data_dir: &Path) -> bool {
    // PostgreSQL writes its command line at each start.
    data_dir.join(MARK).exists() && !data_dir.join("postmaster.opts").exists()
}

/// Marks the data directory, if there is one. The server must be down.
pub(crate) fn mark(data_dir: &Path) -> io::Result<()> {
    if !data_dir.is_dir() {
        return Ok(());
    }
    remove(&data_dir.join("postmaster.opts"))?;
    replace(&data_dir.join(MARK), b"", 0o600)
}

/// Removes the mark, because a copy has ended.
pub(crate) fn unmark(data_dir: &Path) -> io::Result<()> {
    remove(&data_dir.join(MARK))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-601 (whose data these are).
    #[test]
    fn the_mark_ends_when_postgresql_was_started() {
        let dir = tempfile::tempdir().unwrap();
        let opts = dir.path().join("postmaster.opts");
        mark(&dir.path().join("missing")).unwrap();
        assert!(!is_marked(dir.path()));
        std::fs::write(&opts, "/bin/postgres\n").unwrap();
        mark(dir.path()).unwrap();
        assert!(is_marked(dir.path()), "the last start was before the copy");
        std::fs::write(&opts, "/bin/postgres\n").unwrap();
        assert!(!is_marked(dir.path()));
        std::fs::remove_file(&opts).unwrap();
        unmark(dir.path()).unwrap();
        unmark(dir.path()).unwrap();
        assert!(!is_marked(dir.path()));
    }
}
