//! The space that is left for the data directory and its WAL.

use rustix::fs::{StatVfsMountFlags, stat, statvfs};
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

/// Names the directory of this postmaster that is on a read-only file system. The path leads through the working
/// directory of the process, because the agent may see other mounts than the server. Blocks on the disk. (PG-964)
pub fn find_read_only(postmaster_pid: i32) -> Option<&'static str> {
    let is_read_only = |entry: &str| {
        let status = statvfs(format!("/proc/{postmaster_pid}/cwd/{entry}"));
        status.is_ok_and(|status| status.f_flag.contains(StatVfsMountFlags::RDONLY))
    };
    let directories = [(".", "the data directory"), ("pg_wal", "pg_wal")];
    directories.into_iter().find(|(entry, _)| is_read_only(entry)).map(|(_, name)| name)
}

/// Measures the file system of this path. Blocks on the disk.
pub fn measure(path: &Path) -> io::Result<DiskSpace> {
    let space = statvfs(path)?;
    let used = space.f_blocks.saturating_sub(space.f_bfree);
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    Ok(DiskSpace { free: bytes(space.f_bavail), total: bytes(used.saturating_add(space.f_bavail)) })
}
