//! The record of a pause, for the next router: if this one and [`super::pause_limit`] are both killed, clients wait until a
//! router lets them go on.

use hathi_dcs::{Deadline, Millis};
use std::io;
use std::path::{Path, PathBuf};

/// A pause that lasts, or that an earlier router left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PauseRecord {
    pub until: Deadline,
    pub databases: Vec<String>,
}

/// The file beside that of the databases.
fn path(databases_file: &Path) -> PathBuf {
    databases_file.with_added_extension("pause")
}

impl PauseRecord {
    /// Called before the first client waits. It need not reach the disk: a power cut ends PgBouncer as well.
    ///
    /// # Errors
    /// The operator has to let the router create files in that directory.
    pub fn write(&self, databases_file: &Path) -> io::Result<()> {
        let lines = [self.until.0.0.to_string()].into_iter().chain(self.databases.iter().cloned());
        std::fs::write(path(databases_file), lines.collect::<Vec<_>>().join("\n"))
    }

    /// Returns the record of a pause whose end is not known.
    pub fn read(databases_file: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(path(databases_file)).ok()?;
        let mut lines = text.lines();
        let until = lines.next()?.parse().ok()?;
        Some(Self { until: Deadline(Millis(until)), databases: lines.map(str::to_owned).collect() })
    }

    /// Called when the clients go on.
    pub fn remove(databases_file: &Path) {
        // A record that stays costs the next router one command.
        let _ = std::fs::remove_file(path(databases_file));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("databases.ini");
        assert_eq!(PauseRecord::read(&file), None);
        let record = PauseRecord {
            until: Deadline(Millis(17)),
            databases: vec!["app".to_owned(), "other db".to_owned()],
        };
        record.write(&file).unwrap();
        assert_eq!(PauseRecord::read(&file), Some(record));
        PauseRecord::remove(&file);
        assert_eq!(PauseRecord::read(&file), None);
    }
}
