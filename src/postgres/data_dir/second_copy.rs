//! Checks that there is room for a second copy of the data, beside the ones that a restore or a new copy keeps.

use crate::atomic_files::linked_directories;
use crate::disk_space;
use hathi_dcs::Deadline;
use hathi_process::directory_lock::is_mount_point;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The room that must remain on each file system.
const RESERVE_BYTES: u64 = 16 << 20;
/// The most WAL that is counted: the default of `max_wal_size`. A new copy has no backlog for slots or for the archive.
const MAX_WAL_BYTES: u64 = 1 << 30;

/// Measures each file system that has the data directory, the WAL or a tablespace. It takes the size of the present data for that of the copy,
/// and `growth` more bytes in the data directory. Files that were not reached at `by` do not count. Blocks on the disk.
///
/// # Errors
/// The room that is missing or unknown, as a line for the operator.
pub fn check_room(data_dir: &Path, growth: u64, by: Deadline) -> Result<(), String> {
    let device = |path: &Path| fs::metadata(path).map(|it| it.dev()).ok();
    for (place, mut needed) in needs(data_dir, by)? {
        if device(&place) == device(data_dir) {
            needed += growth;
        }
        let Some((_, space)) = disk_space::read(&place).into_iter().next() else { continue };
        let free = space.map_err(|why| unknown(&place, &why))?.free;
        if free < needed {
            return Err(format!(
                "a second copy of the data needs {} MB of space in {}, and {} MB are free: make room there",
                needed.div_ceil(1 << 20),
                place.display(),
                free >> 20
            ));
        }
    }
    if by.left().is_zero() {
        tracing::warn!("the room for a second copy was checked only for a part of the files");
    }
    Ok(())
}

fn unknown(place: &Path, why: &std::io::Error) -> String {
    format!("the room in {} is not known: {why}", place.display())
}

/// Returns a directory of each file system, and the bytes that are needed there.
fn needs(data_dir: &Path, by: Deadline) -> Result<Vec<(PathBuf, u64)>, String> {
    // A member without data has nothing to measure.
    let Ok(data_dir) = fs::canonicalize(data_dir) else { return Ok(Vec::new()) };
    let wal = fs::canonicalize(data_dir.join("pg_wal")).ok();
    let linked = linked_directories(&data_dir).into_iter();
    let linked = linked.filter_map(|(_, target)| fs::canonicalize(target).ok());
    let mut parts: Vec<PathBuf> = linked.chain(wal.clone()).chain([data_dir]).collect();
    parts.sort();
    parts.dedup();
    let mut by_device = BTreeMap::new();
    for part in &parts {
        let device = fs::metadata(part).map_err(|why| unknown(part, &why))?.dev();
        let limit = if wal.as_ref() == Some(part) { MAX_WAL_BYTES } else { u64::MAX };
        let place = part.parent().filter(|_| !is_mount_point(part)).unwrap_or(part).to_owned();
        let (_, needed) = by_device.entry(device).or_insert((place, RESERVE_BYTES));
        *needed += size(part, &parts, by).min(limit);
    }
    Ok(by_device.into_values().collect())
}

/// Returns the bytes that the files below a directory occupy, without links and without the directories `apart`.
fn size(directory: &Path, apart: &[PathBuf], by: Deadline) -> u64 {
    let (mut bytes, mut left) = (0, vec![directory.to_owned()]);
    while let Some(directory) = left.pop() {
        // The server runs, so files vanish meanwhile.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if by.left().is_zero() {
                return bytes;
            }
            let Ok(file) = entry.metadata() else { continue };
            if !file.is_dir() {
                bytes += file.blocks() * 512;
            } else if !apart.contains(&entry.path()) {
                left.push(entry.path());
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each part counts once, and the parts of one file system are added up.
    #[test]
    fn the_parts_of_a_file_system_are_added_up() {
        let root = tempfile::tempdir().unwrap();
        let (root, data) = (root.path(), root.path().join("data"));
        let mut expected = RESERVE_BYTES;
        for directory in ["data/base", "data/pg_wal", "space"] {
            fs::create_dir_all(root.join(directory)).unwrap();
            let file = root.join(directory).join("file");
            fs::write(&file, vec![1_u8; 100_000]).unwrap();
            fs::File::open(&file).unwrap().sync_all().unwrap();
            expected += fs::metadata(&file).unwrap().blocks() * 512;
        }
        fs::create_dir(data.join("pg_tblspc")).unwrap();
        std::os::unix::fs::symlink("../../space", data.join("pg_tblspc/1")).unwrap();
        let by = Deadline::in_ms(60_000);
        let found: Vec<u64> = needs(&data, by).unwrap().into_iter().map(|it| it.1).collect();
        assert_eq!(found, [expected]);
        assert_eq!(check_room(&root.join("absent"), 0, by), Ok(()));
    }
}
