//! WAL that waits for the archive on this node. (CTL-387)
//!
//! Only a leader is judged: a former one may keep files that wait, which it archives when it leads again.

use super::finding::{Check, Finding};
use hathi_model::problem::ProblemKind;
use hathi_postgres::data_dir::archive_backlog;
use std::path::Path;
use std::time::SystemTime;

/// Checks the marks. Blocks on the disk.
pub fn check(data_dir: &Path, now: SystemTime) -> Option<Finding> {
    match archive_backlog::read(data_dir, now) {
        Ok(backlog) => backlog.is_late().then(|| {
            Finding::error(
                Check::Archive,
                "archive",
                backlog.to_string(),
                ProblemKind::Archive.advice(),
            )
        }),
        Err(why) => {
            let what = format!("what waits for the archive is unknown: {why}");
            Some(Finding::skipped(Check::Archive, data_dir.display(), what))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;
    use std::time::Duration;

    /// Proves CTL-387 (archive).
    #[test]
    fn files_that_wait_too_long_are_told() {
        let dir = tempfile::tempdir().unwrap();
        let marks = dir.path().join("pg_wal/archive_status");
        let unknown = check(dir.path(), SystemTime::now()).unwrap();
        assert_eq!(unknown.severity, Severity::Skipped);
        std::fs::create_dir_all(&marks).unwrap();
        assert_eq!(check(dir.path(), SystemTime::now()), None);
        for name in ["000000010000000000000002.ready", "000000010000000000000003.ready", "0.done"] {
            std::fs::write(marks.join(name), "").unwrap();
        }
        let later = |seconds| SystemTime::now() + Duration::from_secs(seconds);
        assert_eq!(check(dir.path(), later(60)), None);
        let actual = check(dir.path(), later(125)).unwrap();
        assert_eq!(actual.severity, Severity::Error);
        assert!(
            actual.to_string().contains("2 files of WAL wait, the oldest for 2 min"),
            "{actual}"
        );
    }
}
