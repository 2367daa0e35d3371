//! A file system on a loop device, which can hang or be slow while the rest of the machine is well. Needs root.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A limit here names one device, and holds for the kernel's own writes too. Version 2 of cgroups has none at its root.
const WRITE_LIMITS: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device";

/// A mounted file system. Dropping it unmounts it.
#[derive(Debug)]
pub struct Disk(PathBuf);

impl Disk {
    /// Covers `dir` with a new file system that has the same content. Its blocks are in a nameless file in `backing`.
    pub fn mount(dir: &Path, backing: &Path) -> Self {
        let image = tempfile::NamedTempFile::new_in(backing).expect("a file");
        image.as_file().set_len(8 << 30).expect("its size");
        run(Command::new("mkfs.ext4").arg("-qd").arg(dir).arg(image.path()));
        run(Command::new("mount").args(["-o", "loop,noinit_itable"]).arg(image.path()).arg(dir));
        crate::osuser::give(dir);
        Self(dir.to_owned())
    }

    /// Lets every write wait, or go on.
    pub fn set_frozen(&self, is_frozen: bool) {
        run(Command::new("fsfreeze").arg(if is_frozen { "-f" } else { "-u" }).arg(&self.0));
    }

    /// Limits the bytes that are written in a second; 0 ends the limit.
    pub fn throttle(&self, bytes: u64) {
        limit_writes(&self.0, bytes).unwrap_or_else(|e| panic!("{WRITE_LIMITS}: {e}"));
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        release(&self.0);
    }
}

fn limit_writes(dir: &Path, bytes: u64) -> std::io::Result<()> {
    let device = std::fs::metadata(dir)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    std::fs::write(WRITE_LIMITS, format!("{major}:{minor} {bytes}"))
}

/// Ends the faults of the disk on `dir`. Not even SIGKILL ends a process that waits for a frozen one.
pub(crate) fn repair(dir: &Path) {
    // These fail if there is no such fault.
    let _ = limit_writes(dir, 0);
    let _ = Command::new("fsfreeze").arg("-u").arg(dir).output();
}

pub(crate) fn release(dir: &Path) {
    repair(dir);
    let _ = Command::new("umount").arg("--lazy").arg(dir).status();
}

/// The directories below `dir` on which a disk is mounted.
pub(crate) fn mounted_below(dir: &Path) -> Vec<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let places =
        mounts.lines().filter_map(|line| line.strip_prefix("/dev/loop")?.split(' ').nth(1));
    places.map(PathBuf::from).filter(|place| place.parent() == Some(dir)).collect()
}

fn run(command: &mut Command) {
    let ended = command.output();
    assert!(ended.as_ref().is_ok_and(|it| it.status.success()), "{command:?}: {ended:?}");
}
