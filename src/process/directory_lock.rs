//! Locks of the kernel that keep a data directory to one agent and one server.
//!
//! `/proc`, `/dev/shm` and `postmaster.pid` say nothing about another container that has the same volume. A lock does.
//!
//! ```text
//!  .DATA.hathi-lock  stays while the directory is removed or exchanged; a mount point needs none
//!  DATA              is shared also where its parent is not
//! ```
//! A directory can only have read locks. So each user marks one byte, and then looks for the marks of others. The byte
//! names the kernel and the pid namespace of the user, and whether it is an agent or a server. A server of this
//! namespace is no obstacle, because `/proc` shows it. So a program that a server has left behind prevents no start.

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

/// The other user of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InUse {
    #[error("another hathi manages it")]
    ByAgent,
    #[error("an agent or a server in another container, or on another machine, uses it")]
    Elsewhere,
}

/// The marks of this agent. They end with this value, with the process, and when it runs another program.
#[derive(Debug)]
pub struct DirectoryLock {
    /// The byte of this agent. That of its server is the next one.
    byte: i64,
    /// The marked files, in the order of [`lockable_paths`].
    marked: Vec<(File, Metadata)>,
}

impl DirectoryLock {
    /// Marks the data directory, which need not exist yet. Blocks on the disk.
    ///
    /// # Errors
    /// It has another user. Two agents that come at the same moment may both be refused, so try again.
    pub fn acquire(data_dir: &Path) -> Result<Self, InUse> {
        // The first copy would create the parent as well, and reports if that is not possible.
        let _ = data_dir.parent().map(std::fs::create_dir_all);
        let lock = Self::acquire_byte(data_dir, own_byte())?;
        // A directory that does not exist yet is marked by a later refresh.
        if lock.marked.is_empty() && data_dir.exists() {
            tracing::warn!(
                "the data directory is not locked, so another agent would not be noticed: it cannot be opened, or belongs to another user"
            );
        }
        Ok(lock)
    }

    fn acquire_byte(data_dir: &Path, byte: i64) -> Result<Self, InUse> {
        let mut lock = Self { byte, marked: Vec::new() };
        lock.refresh(data_dir).map(|()| lock)
    }

    /// Moves the marks to what the path names now, after a new copy or a mount. Blocks on the disk.
    ///
    /// # Errors
    /// That directory has another user.
    pub fn refresh(&mut self, data_dir: &Path) -> Result<(), InUse> {
        let mut before = std::mem::take(&mut self.marked);
        for (path, is_directory) in lockable_paths(data_dir) {
            let now = path.symlink_metadata().ok();
            let is_current = |(_, marked): &(File, Metadata)| {
                now.as_ref().is_some_and(|now| is_same_file(now, marked))
            };
            if let Some(at) = before.iter().position(is_current) {
                self.marked.push(before.swap_remove(at));
            } else if let Some((file, metadata)) = open(&path, is_directory, true) {
                // An agent that waits sets no mark, which the owner would take for that of a user.
                check_others(&file, self.byte)?;
                mark(&file, self.byte);
                check_others(&file, self.byte)?;
                self.marked.push((file, metadata));
            }
        }
        Ok(())
    }

    /// Returns two names for the locked place: one that outlasts a reboot and that a copy of the files does not have,
    /// and one that no other living agent has, not even on a snapshot of the disk. `None`: nothing could be opened.
    pub fn identity(&self) -> Option<(String, String)> {
        let (_, file) = self.marked.first()?;
        let born = file.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let volume = hash(&format!("{} {}", file.ino(), born.unwrap_or_default().as_nanos()));
        let mount = hash(&format!("{} {}", boot_id(), file.dev()));
        Some((format!("{volume:016x}"), format!("{mount:016x}")))
    }
}

/// Lets the server that this command starts hold marks until its last process ends. Blocks on the disk.
pub fn mark_for_server(command: &mut Command, data_dir: &Path) {
    inherit_marks(command, data_dir, own_byte() + 1);
}

fn inherit_marks(command: &mut Command, data_dir: &Path, byte: i64) {
    let opened = lockable_paths(data_dir).filter_map(|(path, is_dir)| open(&path, is_dir, false));
    let files: Vec<File> = opened.map(|(file, _)| file).inspect(|file| mark(file, byte)).collect();
    let keep_open = move || {
        let flags = rustix::io::FdFlags::empty();
        Ok(files.iter().try_for_each(|file| rustix::io::fcntl_setfd(file, flags))?)
    };
    // SAFETY: `keep_open` makes only system calls and does not allocate.
    unsafe { command.pre_exec(keep_open) };
}

/// True if this process works in a data directory, also a removed one, and that is not the one that the path names now.
/// A postmaster that has just been started is still in the directory of its parent.
pub fn works_elsewhere(pid: i32, data_dir: &Path) -> bool {
    let cwd = PathBuf::from(format!("/proc/{pid}/cwd"));
    let (Ok(own), Ok(named)) = (cwd.metadata(), data_dir.metadata()) else { return false };
    !is_same_file(&own, &named) && (own.nlink() == 0 || cwd.join("PG_VERSION").exists())
}

fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Returns the file beside the data directory, and then the directory with `true`.
fn lockable_paths(data_dir: &Path) -> impl Iterator<Item = (PathBuf, bool)> {
    let directory = data_dir.canonicalize().unwrap_or_else(|_| data_dir.components().collect());
    let name = format!(".{}.hathi-lock", directory.file_name().unwrap_or_default().display());
    // Containers may share the parent of a mount point, and mount different volumes there.
    let beside = (!is_mount_point(&directory)).then(|| (directory.with_file_name(name), false));
    beside.into_iter().chain([(directory, true)])
}

/// True if the directory is the root of a mount, or lies on another device than its parent. Blocks on the disk.
pub fn is_mount_point(directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    // Before Linux 5.8 only the device number shows a mount point.
    rustix::fs::statx(CWD, directory, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        || device(directory).is_some_and(|own| directory.parent().and_then(device) != Some(own))
}

/// Opens a file of this user, because the owner of another one could keep the agent waiting. Its mode does not matter:
/// Kubernetes changes it at each mount.
fn open(path: &Path, is_directory: bool, may_create: bool) -> Option<(File, Metadata)> {
    let mut options = File::options();
    options.read(true).write(!is_directory).create(may_create && !is_directory).mode(0o600);
    let file = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
    let metadata = file.metadata().ok()?;
    (metadata.uid() == rustix::process::geteuid().as_raw()).then_some((file, metadata))
}

fn mark(file: &File, byte: i64) {
    if let Err(why) = lock_command(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte, 1) {
        tracing::warn!(
            "the data directory cannot be locked, so an agent in another container would not be noticed: {why}"
        );
    }
}

/// Looks for marks that were not set through this descriptor. A file system without locks shows none.
fn check_others(file: &File, own: i64) -> Result<(), InUse> {
    let is_marked = |start, length| {
        lock_command(file, libc::F_OFD_GETLK, libc::F_WRLCK, start, length)
            .is_ok_and(|found| found != libc::F_UNLCK)
    };
    // The length 0 has no end.
    if is_marked(0, own) || is_marked(own + 2, 0) {
        Err(InUse::Elsewhere)
    } else if is_marked(own, 1) {
        Err(InUse::ByAgent)
    } else {
        Ok(())
    }
}

/// Runs a command for the locks of an open file description, which child processes share. Returns the type of the lock.
fn lock_command(file: &File, command: i32, kind: i32, start: i64, length: i64) -> io::Result<i32> {
    // SAFETY: the struct consists of numbers, and these commands require zero in the fields that are not set below.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind.try_into().map_err(io::Error::other)?;
    (lock.l_start, lock.l_len) = (start, length);
    // SAFETY: the descriptor is open, and the pointer is valid during the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(lock.l_type.into()),
    }
}

/// Returns an even number above zero that belongs to this kernel and this pid namespace.
fn own_byte() -> i64 {
    let namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let space = hash(&format!("{} {}", boot_id(), namespace.display()));
    ((space >> 3).cast_signed() + 1) * 2
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// FNV-1a, which is the same in every build.
fn hash(text: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes of two containers.
    const HERE: i64 = 100;
    const THERE: i64 = 4_000_000_000_000;

    /// Waits for the lock: a child process of another test has copies of all descriptors until its program runs.
    fn acquired(data_dir: &Path, byte: i64) -> DirectoryLock {
        let by = hathi_dcs::Deadline::in_ms(60_000);
        loop {
            match DirectoryLock::acquire_byte(data_dir, byte) {
                Ok(lock) => return lock,
                Err(why) => assert!(!by.left().is_zero(), "{why}"),
            }
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_server_works_elsewhere_only_in_another_data_directory() {
        let [named, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut server = Command::new("sleep").arg("600").current_dir(&other).spawn().unwrap();
        let pid = server.id().cast_signed();
        let before_it_enters = works_elsewhere(pid, named.path());
        std::fs::write(other.path().join("PG_VERSION"), "17").unwrap();
        let [in_other, in_own] = [&named, &other].map(|it| works_elsewhere(pid, it.path()));
        other.close().unwrap();
        let in_removed = works_elsewhere(pid, named.path());
        server.kill().unwrap();
        server.wait().unwrap();
        assert_eq!([before_it_enters, in_other, in_own, in_removed], [false, true, false, true]);
    }

    /// The lock holds before the directory exists, and while it is exchanged.
    #[test]
    fn a_directory_has_one_agent() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let refusals = || [HERE, THERE, 2].map(|at| DirectoryLock::acquire_byte(&data, at).err());
        let refused = [InUse::ByAgent, InUse::Elsewhere, InUse::Elsewhere].map(Some);
        let mut first = acquired(&data, HERE);
        let identity = first.identity();
        assert_eq!(refusals(), refused);
        std::fs::create_dir(&data).unwrap();
        first.refresh(&data).unwrap();
        std::fs::rename(&data, root.path().join("old")).unwrap();
        std::fs::create_dir(&data).unwrap();
        assert_eq!(refusals(), refused);
        first.refresh(&data).unwrap();
        drop(first);

        let second = acquired(&data, HERE);
        assert_eq!(second.identity(), identity, "the next agent is the same member");
        assert_ne!(acquired(&root.path().join("old"), HERE).identity(), identity);
        std::fs::remove_file(root.path().join(".data.hathi-lock")).unwrap();
        assert_eq!(refusals(), refused, "a container that shares only the directory");
    }

    #[test]
    fn a_server_keeps_out_the_agents_that_cannot_see_it() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        std::fs::create_dir(&data).unwrap();
        let mut command = Command::new("sleep");
        inherit_marks(command.arg("600"), &data, HERE + 1);
        let mut server = command.spawn().unwrap();
        drop(command);
        let (there, here) = (
            DirectoryLock::acquire_byte(&data, THERE).err(),
            acquired(&data, HERE).identity().is_some(),
        );
        server.kill().unwrap();
        server.wait().unwrap();
        assert_eq!((there, here), (Some(InUse::Elsewhere), true));
        acquired(&data, THERE);
    }
}
