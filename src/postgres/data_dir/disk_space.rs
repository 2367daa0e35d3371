//! The space that is left for the data directory and its WAL.

use rustix::fs::{Mode, OFlags, StatVfsMountFlags, open, stat, statvfs};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The space of one file system in bytes, as `df` counts it: without what is reserved for root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
    /// The number of files that can still be created, and that of all. Both are 0 where inodes are not limited.
    pub free_inodes: u64,
    pub total_inodes: u64,
}

impl DiskSpace {
    /// Returns what is left, such as `7 MB left`, if the file system is almost full.
    ///
    /// The limit is 3 %. For bytes it lies between two WAL segments and PostgreSQL's default `max_wal_size`, and for inodes
    /// between the files of a few tables and those of thirty new databases.
    pub fn describe_shortage(&self) -> Option<String> {
        // Some file systems report no size.
        let is_short = |free: u64, total: u64, least: u64, most: u64| {
            total > 0 && free < (total / 100 * 3).clamp(least, most)
        };
        if is_short(self.free, self.total, 32 << 20, 1 << 30) {
            return Some(format!("{} MB left", self.free >> 20));
        }
        is_short(self.free_inodes, self.total_inodes, 100, 10_000)
            .then(|| format!("{} inodes left", self.free_inodes))
    }
}

/// Lists the data directory, `pg_wal` and the tablespaces. Blocks on the disk.
fn directories(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let tablespaces = std::fs::read_dir(data_dir.join("pg_tblspc")).into_iter().flatten().flatten();
    let targets = tablespaces.filter_map(|link| link.path().canonicalize().ok());
    [data_dir.to_owned(), data_dir.join("pg_wal")].into_iter().chain(targets)
}

/// Measures the file system of the data directory, and then the other ones of the server. Blocks on the disk.
pub fn read(data_dir: &Path) -> Vec<(PathBuf, io::Result<DiskSpace>)> {
    let mut devices = std::collections::BTreeSet::new();
    let is_apart = |path: &PathBuf| match stat(path) {
        Ok(status) => devices.insert(status.st_dev),
        // Only PostgreSQL's user can look into the data directory. The measurement returns other errors.
        Err(why) => {
            path == data_dir || ![Errno::NOENT, Errno::NOTDIR, Errno::ACCESS].contains(&why)
        }
    };
    directories(data_dir).filter(is_apart).map(|path| (path.clone(), measure(&path))).collect()
}

/// Returns the first directory in which no file can be written, for another reason than space. The file has no name, so
/// no backup meets it. Blocks on the disk.
pub fn find_unwritable(data_dir: &Path) -> Option<(PathBuf, Errno)> {
    directories(data_dir).find_map(|path| {
        let file = open(&path, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::WUSR);
        let why = file.and_then(|file| rustix::io::write(file, &[0; 512])).err()?;
        [Errno::ACCESS, Errno::PERM, Errno::DQUOT, Errno::ROFS, Errno::IO]
            .contains(&why)
            .then_some((path, why))
    })
}

/// Names the directory of this postmaster that is on a read-only file system. The path leads through the working
/// directory of the process, because the agent may see other mounts than the server. Blocks on the disk.
pub fn find_read_only(postmaster_pid: i32) -> Option<&'static str> {
    let is_read_only = |entry: &str| {
        let status = statvfs(format!("/proc/{postmaster_pid}/cwd/{entry}"));
        status.is_ok_and(|status| status.f_flag.contains(StatVfsMountFlags::RDONLY))
    };
    // A postmaster that has only just started is still in another directory, which lacks both entries.
    let directories = [("PG_VERSION", "the data directory"), ("pg_wal", "pg_wal")];
    directories.into_iter().find(|(entry, _)| is_read_only(entry)).map(|(_, name)| name)
}

/// Measures the file system of this path. Blocks on the disk.
pub fn measure(path: &Path) -> io::Result<DiskSpace> {
    let space = statvfs(path)?;
    let used = space.f_blocks.saturating_sub(space.f_bfree);
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    Ok(DiskSpace {
        free: bytes(space.f_bavail),
        total: bytes(used.saturating_add(space.f_bavail)),
        free_inodes: space.f_favail,
        total_inodes: space.f_files,
    })
}

/// Returns the size of the files of all databases in a data directory and in these tablespaces. Blocks on the disk.
pub fn copied_bytes(data_dir: &Path, tablespaces: &[PathBuf]) -> u64 {
    let links = std::fs::read_dir(data_dir.join("pg_tblspc")).into_iter().flatten().flatten();
    let linked = links.map(|entry| entry.path());
    // A tablespace inside of the data directory has a relative location.
    let configured = tablespaces.iter().map(|location| data_dir.join(location));
    let roots = linked.chain(configured).filter_map(|root| root.canonicalize().ok());
    // The same directory may be linked and named.
    let mut roots: BTreeSet<PathBuf> = roots.collect();
    roots.insert(data_dir.join("base"));
    roots.iter().map(|root| size_of_tree(root)).fold(0, u64::saturating_add)
}

/// Returns the size of all files below a directory. What vanishes meanwhile, or cannot be read, counts as nothing.
fn size_of_tree(root: &Path) -> u64 {
    let mut directories = vec![root.to_owned()];
    let mut size = 0_u64;
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                Ok(metadata) => size = size.saturating_add(metadata.len()),
                Err(_) => {}
            }
        }
    }
    size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_size_of_the_disk() {
        for (free_mb, total_mb, free_inodes, total_inodes, expected) in [
            (31, 200, 0, 0, Some("31 MB left")),
            (33, 200, 0, 0, None),
            (299, 10_000, 0, 0, Some("299 MB left")),
            (301, 10_000, 0, 0, None),
            (1_023, 4_000_000, 0, 0, Some("1023 MB left")),
            (1_025, 4_000_000, 0, 0, None),
            (0, 0, 0, 0, None),
            (99, 200, 99, 2_000, Some("99 inodes left")),
            (99, 200, 2_999, 100_000, Some("2999 inodes left")),
            (99, 200, 3_000, 100_000, None),
            (99, 200, 10_000, 90_000_000, None),
        ] {
            let space =
                DiskSpace { free: free_mb << 20, total: total_mb << 20, free_inodes, total_inodes };
            assert_eq!(space.describe_shortage().as_deref(), expected, "{space:?}");
        }
    }

    /// The databases, each tablespace once, and no WAL.
    #[test]
    fn the_files_of_databases_count() {
        let dir = tempfile::tempdir().unwrap();
        let (data, linked, named) =
            (dir.path().join("data"), dir.path().join("linked"), dir.path().join("named"));
        assert_eq!(copied_bytes(&data, &[]), 0, "there is no directory yet");
        for (place, bytes) in [
            (data.join("base/1"), 1),
            (data.join("pg_wal"), 10),
            (data.join("pg_tblspc"), 0),
            (linked.join("PG_17_1/5"), 100),
            (named.join("PG_17_1/5"), 1000),
        ] {
            std::fs::create_dir_all(&place).unwrap();
            if bytes > 0 {
                std::fs::write(place.join("file"), "x".repeat(bytes)).unwrap();
            }
        }
        std::os::unix::fs::symlink(&linked, data.join("pg_tblspc/5")).unwrap();
        assert_eq!(copied_bytes(&data, &[]), 101);
        assert_eq!(copied_bytes(&data, &[named, linked]), 1101);
    }
}
