//! Disk space that is set aside for the store.
//!
//! The store usually shares its disk with PostgreSQL, and the disks of all members tend to fill together. Without the
//! reserve a full disk would end the store, and with it the leader's lease.

use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

const FILE: &str = "reserve";
/// Size of the reserve in bytes: several times the log between two snapshots.
const SIZE: u64 = 8 << 20;
/// Bytes that are released at a time. PostgreSQL may take what the store does not use at once.
const STEP: u64 = 64 << 10;

/// Sets the space aside in this directory, if the file system can and has it. The store works without it.
pub(crate) fn refill(dir: &Path) {
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(FILE));
    if let Err(why) = file.and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, SIZE)?)) {
        tracing::debug!("{}: the reserve of disk space is not complete: {why}", dir.display());
    }
}

/// Repeats `write` with space from the reserve for as long as the disk is full. A failed `write` must leave nothing
/// that its repetition builds on.
///
/// # Errors
/// The error of `write`, if it is another one or the reserve is used up.
pub(crate) fn with_space<T>(dir: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let is_full =
        |why: &io::Error| matches!(why.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    loop {
        match write() {
            Err(why) if is_full(&why) && release(dir).unwrap_or(false) => {}
            result => return result,
        }
    }
}

/// Appends to a file of this directory, with space from the reserve if the disk is full.
///
/// # Errors
/// As for [`with_space`]. A part of `bytes` may have been appended.
pub(crate) fn append(dir: &Path, mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut is_repeated = false;
        let count = with_space(dir, || {
            if std::mem::replace(&mut is_repeated, true) {
                // Claims the whole step before another program does. The write tells whether there is space.
                let _ = fallocate(file, FallocateFlags::KEEP_SIZE, file.metadata()?.len(), STEP);
            }
            file.write(bytes)
        })?;
        bytes = bytes.get(count..).filter(|_| count > 0).ok_or(ErrorKind::WriteZero)?;
    }
    Ok(())
}

/// Releases one step. `false`: nothing was left.
fn release(dir: &Path) -> io::Result<bool> {
    let file = File::options().write(true).open(dir.join(FILE))?;
    let left = file.metadata()?.len();
    if left == SIZE {
        tracing::warn!("store: the disk of {} is full; the store uses its reserve", dir.display());
    }
    file.set_len(left.saturating_sub(STEP))?;
    // A journaling file system hands the blocks out only after it has recorded their release.
    file.sync_all()?;
    Ok(left > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_is_tried_again_and_not_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = |kind: ErrorKind| {
            let mut count = 0;
            let written = with_space(dir.path(), || {
                count += 1;
                Err::<(), _>(kind.into())
            });
            assert_eq!(written.unwrap_err().kind(), kind);
            count
        };
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
            assert_eq!(attempts(kind), 1);
            refill(dir.path());
            assert_eq!(attempts(ErrorKind::PermissionDenied), 1);
            assert_eq!(attempts(kind), SIZE / STEP + 1);
        }
    }
}
