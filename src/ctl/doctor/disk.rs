//! The space that is left for the data directory and its WAL on this node. (CTL-387)

use super::finding::{Check, Finding};
use hathi_config::size_text;
use hathi_model::problem::ProblemKind;
use hathi_postgres::data_dir::disk_space;
use std::path::Path;

/// Percent of free space below which there is a finding.
const WARNING_PERCENT: u64 = 10;
const ERROR_PERCENT: u64 = 3;

/// Checks the file systems of the data directory and of `pg_wal`, which may be another one. Blocks on the disk.
pub fn check(data_dir: &Path) -> Vec<Finding> {
    let findings = disk_space::read(data_dir).into_iter().map(|(path, space)| match space {
        Ok(space) => check_free_space(&path, space.free, space.total),
        Err(why) => {
            let what = format!("the free space is unknown: {why}");
            Finding::skipped(Check::Disk, path.display(), what)
        }
    });
    findings.collect()
}

fn check_free_space(path: &Path, free: u64, total: u64) -> Finding {
    let percent = free.saturating_mul(100).checked_div(total).unwrap_or(0);
    let what = format!("{percent} % free ({})", size_text(free));
    let advice = ProblemKind::DiskSpace.advice();
    match percent {
        0..ERROR_PERCENT => Finding::error(Check::Disk, path.display(), what, advice),
        ERROR_PERCENT..WARNING_PERCENT => {
            Finding::warning(Check::Disk, path.display(), what, advice)
        }
        _ => Finding::good(Check::Disk, path.display(), what),
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    /// Proves CTL-387 (disk).
    #[test]
    fn little_space_is_told() {
        for (free, total, severity) in [
            (100, 1000, Severity::Good),
            (99, 1000, Severity::Warning),
            (29, 1000, Severity::Error),
            (0, 0, Severity::Error),
        ] {
            let finding = check_free_space(Path::new("/data"), free, total);
            assert_eq!(finding.severity, severity, "{finding}");
        }
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pg_wal")).unwrap();
        let actual = check(dir.path());
        assert!(actual.len() == 1 && actual[0].severity != Severity::Skipped, "{actual:?}");
        assert_eq!(check(&dir.path().join("none"))[0].severity, Severity::Skipped);
    }
}
