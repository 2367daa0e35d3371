//! The space that is left for the data directory and its WAL.

use rustix::fs::{stat, statvfs};
use rustix::io::Errno;
use std::io;
use std::path::{Path, PathBuf};

/// The space of one file system in bytes, as `df` counts it: without what is reserved for root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
}

/// Measures the file system of the data directory, and that of `pg_wal` if it is another one. Blocks on the disk.
pub fn read(data_dir: &Path) -> Vec<(PathBuf, io::Result<DiskSpace>)> {
    let wal = data_dir.join("pg_wal");
    let device = |path: &Path| stat(path).ok().map(|status| status.st_dev);
    let is_apart = match stat(wal.as_path()) {
        Ok(status) => device(data_dir) != Some(status.st_dev),
        // Only PostgreSQL's user can look into the data directory. The measurement returns other errors. (PG-882)
        Err(why) => ![Errno::NOENT, Errno::NOTDIR, Errno::ACCESS].contains(&why),
    };
    let paths = std::iter::once(data_dir).chain(is_apart.then_some(wal.as_path()));
    paths.map(|path| (path.to_owned(), measure(path))).collect()
}

/// Measures the file system of this path. Blocks on the disk.
pub fn measure(path: &Path) -> io::Result<DiskSpace> {
    let space = statvfs(path)?;
    let used = space.f_blocks.saturating_sub(space.f_bfree);
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    Ok(DiskSpace { free: bytes(space.f_bavail), total: bytes(used.saturating_add(space.f_bavail)) })
}
