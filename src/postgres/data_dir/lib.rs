//! The data directory as files: the agent's marks and notes, links, free space, and data that are set aside.

pub mod agent_files;
pub mod archive_backlog;
pub mod atomic_files;
pub mod blocking;
pub mod cluster_notes;
pub mod delta_stage;
pub mod disk_health;
pub mod disk_space;
pub mod inherited_wal;
pub mod kept_dir;
pub mod mounts;
pub mod old_data;
pub mod orphaned_processes;
pub mod replaced_data;
pub mod restore_progress;
pub mod second_copy;
pub mod spare_wal;
pub mod stale_locks;
pub mod stray_files;
pub mod unfinished_copy;
pub mod unfinished_rewind;
pub mod unused_copy;
pub mod upgraded_data;
pub mod wal_dir;
pub mod wal_link;

use std::path::Path;

/// Returns the major version of the data; 0 if unknown.
pub fn major_version(data_dir: &Path) -> u32 {
    let text = std::fs::read_to_string(data_dir.join("PG_VERSION")).unwrap_or_default();
    text.trim().parse().unwrap_or_default()
}

/// True if work in the background may write a file of the agent into the data directory. A method must find only its
/// own files there: it may verify them, or need an empty directory for its next attempt. Blocks on the disk.
pub fn accepts_agent_files(data_dir: &Path) -> bool {
    data_dir.join("PG_VERSION").exists() && !unfinished_copy::is_marked(data_dir)
}

/// False for the entries that an empty data directory may have: those of a new file system, and hidden files.
pub fn is_content(name: &std::ffi::OsStr) -> bool {
    !name.as_encoded_bytes().starts_with(b".") && name != "lost+found"
}

/// The entries of a data directory that belong to one cluster. All others are the operator's or the agent's.
pub const CLUSTER_ENTRIES: [&str; 18] = [
    "PG_VERSION",
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_wal",
    "pg_xact",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_the_data() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(major_version(dir.path()), 0);
        for (text, major) in [("15\n", 15), ("19", 19), ("", 0), ("x", 0)] {
            std::fs::write(dir.path().join("PG_VERSION"), text).unwrap();
            assert_eq!(major_version(dir.path()), major, "{text:?}");
        }
    }
}
