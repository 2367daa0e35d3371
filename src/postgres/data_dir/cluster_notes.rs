//! The files in which a member remembers its cluster. Every function here blocks on the disk.
//!
//! ```text
//!  DATA/pgsql_tmp.hathi.records   the newest records of the DCS that this member has seen
//!  DATA/hathi.operation           the last restore and upgrade, and the removed members
//!  DATA/hathi.clients             how clients reach the cluster
//!  DATA_cluster.seen              the name of the cluster, once it is known to have data
//!  DATA_cluster.create            an operator's permit for a new cluster, unless bootstrap.permit_file names another file
//! ```
//! The last two lie beside the data directory, because they matter when that is empty.

use crate::agent_files::OPERATIONS_FILE;
use crate::atomic_files::replace_if_changed;
use hathi_disk::remove;
use hathi_model::cluster_notes::CreationMarks;
use hathi_model::operation::Operations;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The content of [`OPERATIONS_FILE`]. A copy may be of another cluster, so only the owner decides by it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationsNote {
    owner: (String, String),
    operations: Arc<Operations>,
}

impl OperationsNote {
    pub fn new(scope: &str, name: &str, operations: Arc<Operations>) -> Self {
        Self { owner: (scope.to_owned(), name.to_owned()), operations }
    }

    /// Returns the operations if this member has written the note.
    pub fn of_member(&self, scope: &str, name: &str) -> Option<Arc<Operations>> {
        (self.owner.0 == scope && self.owner.1 == name).then(|| self.operations.clone())
    }

    /// Writes the note. A cluster without operations has none, so that its cycles parse nothing.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        if *self.operations == Operations::default() {
            return remove(&data_dir.join(OPERATIONS_FILE));
        }
        write_note(data_dir, OPERATIONS_FILE, self)
    }
}

/// What clients depend on, and the dynamic configuration lacks. It has no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientsNote {
    pub port: Option<u16>,
    pub floating_address: Option<std::net::IpAddr>,
    /// The public name of the secret from which the authority is derived.
    pub secret_name: Option<String>,
    /// The further names in the member's certificate.
    pub hosts: Vec<String>,
    /// The certificates by which earlier authorities vouch for the present one, as PEM.
    pub chain: String,
}

/// Returns a note; `None` if it is missing or damaged.
pub fn read_note<T: DeserializeOwned>(data_dir: &Path, file: &str) -> Option<T> {
    serde_json::from_slice(&std::fs::read(data_dir.join(file)).ok()?).ok()
}

/// Returns the operations that these data have seen, on whichever member.
pub fn first_operations(data_dir: &Path) -> Arc<Operations> {
    read_note(data_dir, OPERATIONS_FILE)
        .map(|note: OperationsNote| note.operations)
        .unwrap_or_default()
}

/// Writes a note durably, but not into a directory that has been emptied since the cycle.
pub fn write_note(data_dir: &Path, file: &str, note: &impl Serialize) -> io::Result<()> {
    if data_dir.join("global/pg_control").exists() {
        replace_if_changed(&data_dir.join(file), &serde_json::to_vec(note)?, 0o600)?;
    }
    Ok(())
}

/// The places of the [`CreationMarks`].
pub struct CreationFiles {
    seen: PathBuf,
    permit: PathBuf,
    needs_permit: bool,
    /// The content of `seen`. The mark of another cluster does not count.
    scope_line: String,
}

impl CreationFiles {
    pub fn new(data_dir: &Path, permit_file: Option<PathBuf>, scope: &str) -> Self {
        let beside = |suffix| crate::old_data::with_suffix(data_dir, suffix);
        Self {
            seen: beside("_cluster.seen"),
            needs_permit: permit_file.is_some(),
            permit: permit_file.unwrap_or_else(|| beside("_cluster.create")),
            scope_line: format!("{scope}\n"),
        }
    }

    pub fn read(&self) -> CreationMarks {
        let has_seen_data = match std::fs::read(&self.seen) {
            Ok(content) => content == self.scope_line.as_bytes(),
            // A mark that cannot be read may be that of this cluster.
            Err(why) => {
                !matches!(why.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
            }
        };
        let permit = std::path::absolute(&self.permit).unwrap_or_else(|_| self.permit.clone());
        CreationMarks {
            has_seen_data,
            needs_permit: self.needs_permit,
            has_permit: self.permit.exists(),
            permit_file: permit.display().to_string(),
        }
    }

    /// Removes the permit and writes the mark.
    ///
    /// # Errors
    /// The first file that could not be changed, and why.
    pub fn mark_seen(&self) -> Result<(), String> {
        let failed = |path: &Path, why: io::Error| format!("{}: {why}", path.display());
        let removed = if self.permit.exists() {
            remove(&self.permit).map_err(|why| failed(&self.permit, why))
        } else {
            Ok(())
        };
        let written = replace_if_changed(&self.seen, self.scope_line.as_bytes(), 0o600);
        removed.and(written.map(drop).map_err(|why| failed(&self.seen, why)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_was_seen_uses_the_permit_up() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data/");
        let state = |files: &CreationFiles| {
            let marks = files.read();
            (marks.has_seen_data, marks.needs_permit, marks.has_permit)
        };
        for permit_file in [None, Some(root.path().join("permit"))] {
            let needs_permit = permit_file.is_some();
            let files = CreationFiles::new(&data, permit_file, &format!("is {needs_permit}"));
            assert_eq!(state(&files), (false, needs_permit, false), "the mark of another cluster");
            std::fs::write(files.read().permit_file, "").unwrap();
            assert_eq!(state(&files), (false, needs_permit, true));
            files.mark_seen().unwrap();
            assert_eq!(state(&files), (true, needs_permit, false));
        }
        assert!(root.path().join("data_cluster.seen").exists() && !data.exists());
    }

    #[test]
    fn the_operations_are_noted_with_the_data() {
        let data = tempfile::tempdir().unwrap();
        let mut new = Operations::default();
        new.removed.insert("b".to_owned(), true.into());
        let write = |operations: &Operations| {
            OperationsNote::new("s", "a", Arc::new(operations.clone())).write(data.path()).unwrap();
            first_operations(data.path())
        };
        assert_eq!(*write(&new), Operations::default(), "a directory without data gets no note");
        std::fs::create_dir_all(data.path().join("global/pg_control")).unwrap();
        assert_eq!(*write(&new), new);
        write(&Operations::default());
        assert!(!data.path().join(OPERATIONS_FILE).exists());
    }

    /// pg_rewind brings the note of a remote primary into a standby cluster.
    #[test]
    fn a_copied_note_of_the_operations_decides_nothing() {
        let note = OperationsNote::new("s", "a", Arc::default());
        for (name, scope, counts) in [("a", "s", true), ("b", "s", false), ("a", "t", false)] {
            assert_eq!(note.of_member(scope, name).is_some(), counts, "{name} {scope}");
        }
    }

    #[test]
    fn a_mark_that_cannot_be_read_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = CreationFiles::new(&root.path().join("data"), None, "scope");
        assert!(!files.read().has_seen_data);
        std::fs::create_dir(&files.seen).unwrap();
        assert!(files.read().has_seen_data);
    }
}
