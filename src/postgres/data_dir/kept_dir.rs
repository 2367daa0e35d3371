//! The directory for the files that must outlast a rewind or a new copy, on the volume of the data. All of it blocks on the disk.

use crate::agent_files::KEPT_DIR;
use crate::old_data::with_suffix;
use hathi_disk::{parent, sync_parent, with_path};
use hathi_process::directory_lock::is_mount_point;
use rustix::fs::{Access, access};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Returns `DATA.kept`, or a directory within the data directory if its parent is another volume, or is not the agent's.
pub fn path(data_dir: &Path) -> PathBuf {
    let beside = with_suffix(data_dir, ".kept");
    let is_own = match beside.symlink_metadata() {
        Ok(found) => found.uid() == rustix::process::geteuid().as_raw(),
        Err(_) => access(parent(&beside), Access::WRITE_OK).is_ok(),
    };
    if is_own && !is_mount_point(data_dir) { beside } else { data_dir.join(KEPT_DIR) }
}

/// Creates that directory, or one in it, durably and for this user alone.
pub fn create(directory: &Path) -> io::Result<()> {
    match std::fs::DirBuilder::new().mode(0o700).create(directory) {
        Err(why) if why.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.map_err(with_path(directory)).and_then(|()| sync_parent(directory)),
    }
}
