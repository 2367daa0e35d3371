//! The space that is left for the data directory and its WAL on this node.

use super::finding::{Check, Finding};
use hathi_config::size_text;
use hathi_model::problem::ProblemKind;
use hathi_postgres::data_dir::disk_space::{self, DiskSpace};
use std::path::Path;

/// Percent of free space below which `doctor` warns, well before the agent reports a problem.
const WARNING_PERCENT: u64 = 10;

/// Checks the file systems of the data directory and of `pg_wal`, which may be another one. Blocks on the disk.
pub fn check(data_dir: &Path) -> Vec<Finding> {
    let findings = disk_space::read(data_dir).into_iter().map(|(path, space)| match space {
        Ok(space) => check_free_space(&path, space),
        Err(why) => {
            let what = format!("the free space is unknown: {why}");
            Finding::skipped(Check::Disk, path.display(), what)
        }
    });
    findings.collect()
}

fn check_free_space(path: &Path, space: DiskSpace) -> Finding {
    let (subject, advice) = (path.display(), ProblemKind::DiskSpace.advice().to_string());
    let Some(percent) = space.free.saturating_mul(100).checked_div(space.total) else {
        return Finding::skipped(Check::Disk, subject, "the file system reports no size");
    };
    let what = format!("{percent} % free ({})", size_text(space.free));
    match space.describe_shortage() {
        Some(left) => Finding::error(Check::Disk, subject, left, advice),
        None if percent < WARNING_PERCENT => Finding::warning(Check::Disk, subject, what, advice),
        None => Finding::good(Check::Disk, subject, what),
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    #[test]
    fn little_space_is_told() {
        for (free_mb, total_mb, free_inodes, severity) in [
            (100, 1000, 500, Severity::Good),
            (99, 1000, 500, Severity::Warning),
            (29, 1000, 500, Severity::Error),
            (900, 1000, 0, Severity::Error),
            (0, 0, 500, Severity::Skipped),
        ] {
            let space = DiskSpace {
                free: free_mb << 20,
                total: total_mb << 20,
                free_inodes,
                total_inodes: 1000,
            };
            let finding = check_free_space(Path::new("/data"), space);
            assert_eq!(finding.severity, severity, "{finding}");
        }
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pg_wal")).unwrap();
        let actual = check(dir.path());
        assert!(actual.len() == 1 && actual[0].severity != Severity::Skipped, "{actual:?}");
        assert_eq!(check(&dir.path().join("none"))[0].severity, Severity::Skipped);
    }
}
