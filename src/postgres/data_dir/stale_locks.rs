//! Removes lock files that a power cut has left without content.
//!
//! PostgreSQL replaces a lock file whose pid is gone, but refuses to start if the file names no pid at all.

use hathi_process::is_data_dir_in_use;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A server that is starting at this moment writes its pid within this time.
const CREATION_TIME: Duration = Duration::from_secs(2);

/// Removes such files of the data directory and of its sockets, unless a server works in the data directory. Blocks on the
/// disk.
pub fn remove(data_dir: &Path, socket_locks: Vec<PathBuf>) {
    let files = std::iter::once(data_dir.join("postmaster.pid")).chain(socket_locks);
    for file in files.filter(|file| is_blank(file)) {
        if !is_data_dir_in_use(data_dir) && std::fs::remove_file(&file).is_ok() {
            tracing::warn!("removed {}, which a crash has left empty", file.display());
        }
    }
}

fn is_blank(file: &Path) -> bool {
    // After a boot the clock may be behind the file.
    let age = std::fs::metadata(file).and_then(|it| it.modified()).map(|at| at.elapsed());
    age.is_ok_and(|age| !age.is_ok_and(|age| age < CREATION_TIME))
        && std::fs::read(file).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0))
}
