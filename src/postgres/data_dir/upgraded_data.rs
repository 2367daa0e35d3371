//! Removes the data directory of the old version, which an upgrade leaves beside the new one. All of it blocks on the
//! disk.
//!
//! After the decision those data can never run again, because they share their files with the new ones. But they occupy
//! the usual place of the WAL and a part of each tablespace, which a new copy or a restored backup needs.

use crate::atomic_files::{linked_directories, list_if_present, remove_directory};
use crate::major_version;
use crate::old_data::with_suffix;
use hathi_model::operation::Operations;
use hathi_model::restore::is_plain_word;
use std::io;
use std::path::{Path, PathBuf};

/// Returns the place of the old version's data in the upgrade with this id.
pub fn place(data_dir: &Path, id: &str) -> PathBuf {
    with_suffix(data_dir, &format!(".old-{id}"))
}

/// Removes the old data of a decided upgrade, with their WAL and their parts of the tablespaces.
pub fn remove(data_dir: &Path, id: &str) -> io::Result<()> {
    let old = place(data_dir, id);
    let major = major_version(&old);
    // A later copy may have taken over a directory that an operator has emptied.
    if major > 0 && major != major_version(data_dir) {
        let (in_use, prefix) =
            (data_dir.join("pg_wal").canonicalize().ok(), format!("PG_{major}_"));
        for (link, target) in linked_directories(&old) {
            let Ok(target) = target.canonicalize() else { continue };
            if !link.ends_with("pg_wal") {
                let mut parts = list_if_present(&target)?;
                parts.retain(|it| it.file_name().to_string_lossy().starts_with(&prefix));
                parts.iter().try_for_each(|it| remove_directory(&it.path()))?;
            } else if in_use.as_ref() != Some(&target) {
                remove_directory(&target)?;
            }
        }
    }
    remove_directory(&old)
}

/// Removes the old data of all decided upgrades, before the data directory is replaced. A failure is only logged, because
/// most methods do not need their places.
pub fn make_room(data_dir: &Path, operations: &Operations) {
    for id in operations.generations().into_iter().map(|it| it.upgrade) {
        let old = place(data_dir, &id);
        if !is_plain_word(&id) || !old.exists() {
            continue;
        }
        let old = old.display();
        match remove(data_dir, &id) {
            Ok(()) => tracing::info!(
                "{old} is removed: it shared its files with the data that are replaced"
            ),
            Err(why) => tracing::warn!("{old} is not removed: {why}"),
        }
    }
}
