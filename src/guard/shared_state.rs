//! The page of memory that the agent and its guard processes share, and the two lock files beside it.

use crate::volume;
use hathi_dcs::Millis;
use hathi_process::{ProcessId, private_file};
use rustix::fs::{Access, FlockOperation, access, flock, statvfs};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::fs::{DirBuilder, File, Metadata};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The word "hathi" and the version of the layout.
const MAGIC: u64 = 0x6861_7468_6900_0001;
const PAGE_BYTES: usize = 4096;
/// The two owners of locks, which are also the suffixes of the lock files.
const AGENT_SUFFIX: &str = "agent";
const GUARD_SUFFIX: &str = "guard";

/// Reason why the shared state cannot be used, as one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum SharedStateError {
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: io::Error },
    #[error("another hathi manages {} already", data_dir.display())]
    InUse { data_dir: PathBuf },
}

/// Fields that one side writes and the other one reads. A process has two fields. Its pid is written last
/// and cleared first, so that a reader never pairs a pid with the start time of another process.
#[repr(C)]
struct SharedFields {
    magic: AtomicU64,
    /// Boottime in milliseconds after which PostgreSQL must be dead; 0: nothing to protect.
    deadline: AtomicU64,
    postmaster_pid: AtomicU64,
    postmaster_start: AtomicU64,
    agent_pid: AtomicU64,
    agent_start: AtomicU64,
    guard_pid: AtomicU64,
    guard_start: AtomicU64,
    parent_pid: AtomicU64,
    parent_start: AtomicU64,
}

/// The mapped page. It is no `Clone`: each process maps it once.
#[derive(Debug)]
pub struct SharedState {
    page: NonNull<SharedFields>,
    path: PathBuf,
    inode: u64,
}

// SAFETY: the page is accessed only through atomics, and stays mapped as long as this value lives.
unsafe impl Send for SharedState {}
// SAFETY: as above.
unsafe impl Sync for SharedState {}

impl Drop for SharedState {
    fn drop(&mut self) {
        // SAFETY: mapped in `at` with this size, and unmapped only here.
        let _ = unsafe { munmap(self.page.as_ptr().cast(), PAGE_BYTES) };
    }
}

/// The usual directory. It is in memory, so that a hung disk delays neither side.
pub(crate) const SHM: &str = "/dev/shm";

/// Returns the path of a data directory's shared state.
pub fn path_for(data_dir: &Path) -> PathBuf {
    let data_dir = resolve_links(data_dir);
    let mut directories = [SHM, "/run/postgresql", "/tmp"].map(PathBuf::from).to_vec();
    directories.extend(data_dir.parent().map(Path::to_path_buf));
    // This one comes last, because the agent and `hathi fence` may have different variables.
    directories.push(std::env::temp_dir());
    path_among(&directories, &data_dir)
}

/// Returns the page that exists in one of these directories, or else a new name in the first one that has room. So a
/// page is found again when an earlier directory has become usable.
///
/// The name has the path and the volume, because containers may share `/dev/shm` and have different directories at one
/// path.
fn path_among(directories: &[PathBuf], data_dir: &Path) -> PathBuf {
    let uid = rustix::process::geteuid().as_raw();
    let prefix = format!("hathi-{uid}-{:016x}", hash(data_dir.as_os_str().as_encoded_bytes()));
    let place = volume::place_of(data_dir).unwrap_or_default();
    let path_in = |directory: &Path| {
        // A page on a disk outlasts a reboot, after which its deadline and its pids mean nothing.
        let boot = if directory == Path::new(SHM) {
            String::new()
        } else {
            std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
        };
        let name = format!("{prefix}-{:016x}", hash(format!("{place}{boot}").as_bytes()));
        choose_path(directory, &name)
    };
    let is_writable = |path: &&Path| access(*path, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let writable = || directories.iter().map(PathBuf::as_path).filter(is_writable);
    // A file system without a size has no limit.
    let has_room =
        |path: &&Path| statvfs(*path).is_ok_and(|it| it.f_bavail > 0 || it.f_blocks == 0);
    let existing = writable().find_map(|directory| {
        let own = Some(path_in(directory)).filter(|own| own.exists());
        own.or_else(|| page_of_server(directory, &prefix, data_dir))
    });
    existing.unwrap_or_else(|| path_in(writable().find(has_room).unwrap_or(Path::new(SHM))))
}

/// FNV-1a, which is the same in every build.
fn hash(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Finds the page under which the server of this data directory runs. It has another name if the volume was
/// mounted later. Its guard would stop the server, if the next agent wrote to another page.
fn page_of_server(directory: &Path, prefix: &str, data_dir: &Path) -> Option<PathBuf> {
    let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let own = identity(data_dir)?;
    let is_page = |name: &str| name.starts_with(prefix) && !name.contains('.');
    let entries = std::fs::read_dir(directory).ok()?.flatten();
    let pages = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_page));
    pages.map(|entry| entry.path()).find(|path| {
        let server = SharedState::at(path.clone()).ok().and_then(|state| state.postmaster());
        server.filter(|server| server.alive().is_some()).is_some_and(|server| {
            identity(Path::new(&format!("/proc/{}/cwd", server.pid))) == Some(own)
        })
    })
}

/// Returns `name` in the directory. If another user has taken that name
/// or that of a lock, the files move to a private directory beside it, whose name cannot be guessed. It stays, so that
/// each later agent finds it.
fn choose_path(directory: &Path, name: &str) -> PathBuf {
    let (usual, prefix) = (directory.join(name), format!("{name}.private-"));
    let is_own = |file: &Metadata| file.uid() == rustix::process::geteuid().as_raw();
    let find_private = || {
        let entries = std::fs::read_dir(directory).ok()?.flatten();
        let named = entries
            .filter(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()));
        let own = named.filter(|entry| entry.metadata().is_ok_and(|it| it.is_dir() && is_own(&it)));
        own.map(|entry| entry.path().join(name)).min()
    };
    let is_taken =
        [name.to_owned(), format!("{name}.{AGENT_SUFFIX}"), format!("{name}.{GUARD_SUFFIX}")]
            .iter()
            .any(|name| {
                directory
                    .join(name)
                    .symlink_metadata()
                    .is_ok_and(|it| !(it.is_file() && is_own(&it)))
            });
    let private = find_private().or_else(|| {
        let random = is_taken.then(|| RandomState::new().hash_one(name))?;
        DirBuilder::new()
            .mode(0o700)
            .create(directory.join(format!("{prefix}{random:016x}")))
            .ok()?;
        find_private()
    });
    private.unwrap_or(usual)
}

/// Resolves links in the part of the path that exists. The data directory may not exist yet.
fn resolve_links(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    for ancestor in absolute.ancestors() {
        if let (Ok(real), Ok(rest)) = (ancestor.canonicalize(), absolute.strip_prefix(ancestor)) {
            return if rest.as_os_str().is_empty() { real } else { real.join(rest) };
        }
    }
    absolute
}

impl SharedState {
    /// Opens or creates the shared state of a data directory.
    pub fn open(data_dir: &Path) -> Result<Self, SharedStateError> {
        Self::at(path_for(data_dir))
    }

    /// Opens or creates the shared state at `path`.
    pub fn at(path: PathBuf) -> Result<Self, SharedStateError> {
        let failed = |why| SharedStateError::File { path: path.clone(), why };
        let file = open_private(&path).map_err(failed)?;
        file.set_len(PAGE_BYTES as u64).map_err(failed)?;
        // SAFETY: a fresh shared mapping of a file of at least this size; all access is atomic.
        let page = unsafe {
            mmap(
                std::ptr::null_mut(),
                PAGE_BYTES,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &file,
                0,
            )
        }
        .map_err(|why| failed(why.into()))?;
        let page = NonNull::new(page.cast()).ok_or_else(|| failed(io::ErrorKind::Other.into()))?;
        let inode = file.metadata().map_err(failed)?.ino();
        let state = Self { page, path: path.clone(), inode };
        let fields = state.fields();
        if fields.magic.load(Ordering::SeqCst) != MAGIC {
            // New, or written by a version whose guard process has ended: clear it.
            for field in
                [&fields.deadline, &fields.postmaster_pid, &fields.agent_pid, &fields.guard_pid]
                    .into_iter()
                    .chain([&fields.parent_pid])
            {
                field.store(0, Ordering::SeqCst);
            }
            fields.magic.store(MAGIC, Ordering::SeqCst);
        }
        Ok(state)
    }

    fn fields(&self) -> &SharedFields {
        // SAFETY: mapped, aligned to a page, and only atomics; lives as long as `self`.
        unsafe { self.page.as_ref() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Boottime after which PostgreSQL must be dead; `None`: nothing to protect.
    pub fn deadline(&self) -> Option<Millis> {
        let at = self.fields().deadline.load(Ordering::SeqCst);
        (at != 0).then_some(Millis(at))
    }

    pub fn set_deadline(&self, at: Option<Millis>) {
        self.fields().deadline.store(at.map_or(0, |at| at.0), Ordering::SeqCst);
    }

    pub fn postmaster(&self) -> Option<ProcessId> {
        read_process(&self.fields().postmaster_pid, &self.fields().postmaster_start)
    }

    pub fn set_postmaster(&self, process: Option<ProcessId>) {
        write_process(&self.fields().postmaster_pid, &self.fields().postmaster_start, process);
    }

    pub fn agent(&self) -> Option<ProcessId> {
        read_process(&self.fields().agent_pid, &self.fields().agent_start)
    }

    pub fn set_agent(&self, process: Option<ProcessId>) {
        write_process(&self.fields().agent_pid, &self.fields().agent_start, process);
    }

    pub fn guard(&self) -> Option<ProcessId> {
        read_process(&self.fields().guard_pid, &self.fields().guard_start)
    }

    pub fn set_guard(&self, process: Option<ProcessId>) {
        write_process(&self.fields().guard_pid, &self.fields().guard_start, process);
    }

    /// The postmaster's parent process, if it is a guard process.
    pub fn parent(&self) -> Option<ProcessId> {
        read_process(&self.fields().parent_pid, &self.fields().parent_start)
    }

    pub fn set_parent(&self, process: Option<ProcessId>) {
        write_process(&self.fields().parent_pid, &self.fields().parent_start, process);
    }

    /// Opens the shared state of a data directory and takes the agent's lock, because a data directory has
    /// one agent. The lock is held as long as the returned file is open.
    ///
    /// # Errors
    /// Another agent holds the lock, or the shared memory cannot be used.
    pub fn open_as_agent(data_dir: &Path) -> Result<(Self, File), SharedStateError> {
        // A guard process that ends holds this lock while it removes the files. So try again for a moment.
        let mut tries = 10;
        loop {
            let state = Self::open(data_dir)?;
            match state.lock(AGENT_SUFFIX)? {
                Some(agent_lock) if state.is_current() => {
                    // Another user who took this name later would send the next agent to another page.
                    let path = state.lock_path(GUARD_SUFFIX);
                    open_private(&path).map_err(|why| SharedStateError::File { path, why })?;
                    return Ok((state, agent_lock));
                }
                Some(_) | None if tries > 0 => {
                    tries -= 1;
                    std::thread::sleep(Duration::from_millis(20));
                }
                Some(_) | None => {
                    return Err(SharedStateError::InUse { data_dir: data_dir.to_path_buf() });
                }
            }
        }
    }

    /// True if the path still leads to this page. Otherwise other processes do not find it.
    fn is_current(&self) -> bool {
        std::fs::metadata(&self.path).is_ok_and(|metadata| metadata.ino() == self.inode)
    }

    /// Removes the files when a guard process ends and no agent runs.
    pub fn remove_if_unused(&self) {
        // The first thread of a killed agent may be dead while another thread still holds its lock.
        let mut lock = self.lock(AGENT_SUFFIX);
        for _ in 0..100 {
            if !matches!(lock, Ok(None))
                || self.agent().is_some_and(|agent| agent.alive().is_some())
            {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
            lock = self.lock(AGENT_SUFFIX);
        }
        // Held until the files are gone, so that no agent starts in between.
        let Ok(Some(_agent_lock)) = lock else { return };
        for name in [self.path.clone(), self.lock_path(AGENT_SUFFIX), self.lock_path(GUARD_SUFFIX)]
        {
            let _ = std::fs::remove_file(name);
        }
    }

    /// Takes the guard's lock, because a data directory has one guard. `None`: another guard process holds
    /// it.
    pub fn lock_guard(&self) -> Result<Option<File>, SharedStateError> {
        self.lock(GUARD_SUFFIX)
    }

    fn lock_path(&self, owner: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(format!(".{owner}"));
        PathBuf::from(path)
    }

    fn lock(&self, owner: &str) -> Result<Option<File>, SharedStateError> {
        let path = self.lock_path(owner);
        let failed = |why| SharedStateError::File { path: path.clone(), why };
        loop {
            let file = open_private(&path).map_err(failed)?;
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => {}
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
                Err(why) => return Err(failed(why.into())),
            }
            // The file may have been removed before it was locked. Then no other process would find this
            // lock.
            let own = file.metadata().map_err(failed)?.ino();
            if std::fs::metadata(&path).is_ok_and(|metadata| metadata.ino() == own) {
                return Ok(Some(file));
            }
        }
    }
}

/// Another user who could write to the page could stop the primary, or keep the guard from stopping it.
fn open_private(path: &Path) -> io::Result<File> {
    // Kubernetes gives a group access to the files of a volume, if the pod has an `fsGroup`.
    let own_user = rustix::process::geteuid().as_raw();
    if path
        .symlink_metadata()
        .is_ok_and(|file| file.is_file() && file.uid() == own_user && file.mode() & 0o070 != 0)
    {
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o600))?;
    }
    private_file::open(path, File::options().read(true).write(true).create(true).truncate(false))
}

fn read_process(pid: &AtomicU64, start: &AtomicU64) -> Option<ProcessId> {
    loop {
        let first = pid.load(Ordering::SeqCst);
        let start_time = start.load(Ordering::SeqCst);
        if first == pid.load(Ordering::SeqCst) {
            let pid = i32::try_from(first).ok().filter(|pid| *pid > 0)?;
            return Some(ProcessId { pid, start_time });
        }
    }
}

fn write_process(pid: &AtomicU64, start: &AtomicU64, process: Option<ProcessId>) {
    pid.store(0, Ordering::SeqCst);
    if let Some(process) = process {
        start.store(process.start_time, Ordering::SeqCst);
        pid.store(u64::from(process.pid.unsigned_abs()), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_not_taken_for_the_page() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::fs::write(&file, "rows").unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o660)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(SharedState::at(link).unwrap_err().to_string().contains("a link"));
        assert_eq!(std::fs::read(&file).unwrap(), b"rows");
        SharedState::at(file.clone()).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    }

    /// A name that is taken prevents no start, and the new place is found again.
    #[test]
    fn a_taken_name_is_avoided() {
        for taken in ["page", "page.agent", "page.guard"] {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(choose_path(dir.path(), "page"), dir.path().join("page"));
            std::os::unix::fs::symlink("/nowhere", dir.path().join(taken)).unwrap();
            std::os::unix::fs::symlink(dir.path(), dir.path().join("page.private-0")).unwrap();
            let state = SharedState::at(choose_path(dir.path(), "page")).unwrap();
            assert!(
                state.lock(AGENT_SUFFIX).unwrap().is_some()
                    && state.lock_guard().unwrap().is_some()
            );
            assert_eq!(state.path().parent().unwrap().metadata().unwrap().mode() & 0o777, 0o700);
            std::fs::remove_file(dir.path().join(taken)).unwrap();
            assert_eq!(choose_path(dir.path(), "page"), state.path());
        }
    }

    #[test]
    fn the_shared_state_is_found_by_the_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let first = SharedState::at(path.clone()).unwrap();
        let process = ProcessId { pid: 4711, start_time: 99 };
        first.set_deadline(Some(Millis(5)));
        first.set_postmaster(Some(process));
        let second = SharedState::at(path).unwrap();
        assert_eq!(second.deadline(), Some(Millis(5)));
        assert_eq!(second.postmaster(), Some(process));
        second.set_deadline(None);
        second.set_postmaster(None);
        assert_eq!((first.deadline(), first.postmaster()), (None, None));
    }

    #[test]
    fn one_agent_a_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let held = SharedState::open_as_agent(dir.path()).unwrap();
        assert!(matches!(
            SharedState::open_as_agent(dir.path()),
            Err(SharedStateError::InUse { .. })
        ));
        drop(held);
        let (state, again) = SharedState::open_as_agent(dir.path()).unwrap();
        state.set_agent(ProcessId::of(std::process::id().cast_signed()));
        state.remove_if_unused();
        assert!(state.is_current(), "an agent is here");
        drop(again);
        state.remove_if_unused();
        for name in [
            state.path().to_path_buf(),
            state.lock_path(AGENT_SUFFIX),
            state.lock_path(GUARD_SUFFIX),
        ] {
            assert!(!name.exists(), "{}", name.display());
        }
        let (new, _only) = SharedState::open_as_agent(dir.path()).unwrap();
        assert!(new.is_current() && !state.is_current());
        for name in
            [new.path().to_path_buf(), new.lock_path(AGENT_SUFFIX), new.lock_path(GUARD_SUFFIX)]
        {
            std::fs::remove_file(name).unwrap();
        }
    }

    /// An agent finds the page of its running server under another name, and no other server's.
    #[test]
    fn a_running_server_keeps_its_page() {
        // This process stands for a server whose data directory is its working directory.
        let (here, other) = (std::env::current_dir().unwrap(), tempfile::tempdir().unwrap());
        let shm = tempfile::tempdir().unwrap();
        let find = |data_dir: &Path| page_of_server(shm.path(), "page", data_dir);
        let state = SharedState::at(shm.path().join("page")).unwrap();
        assert_eq!(find(&here), None, "no server");
        state.set_postmaster(ProcessId::of(std::process::id().cast_signed()));
        assert_eq!(find(&here).as_deref(), Some(state.path()));
        assert_eq!(find(other.path()), None, "the server of another directory");
    }

    /// The page goes to the first directory that can be used, and is found there later.
    #[test]
    fn a_page_in_another_directory_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let directories = ["first", "second", "third"].map(|name| dir.path().join(name));
        let find = || path_among(&directories, &dir.path().join("data"));
        directories[1..].iter().for_each(|path| std::fs::create_dir(path).unwrap());
        let state = SharedState::at(find()).unwrap();
        assert_eq!(state.path().parent(), Some(&*directories[1]));
        std::fs::create_dir(&directories[0]).unwrap();
        assert_eq!(find(), state.path());
        state.remove_if_unused();
        assert_eq!(find().parent(), Some(&*directories[0]));
    }

    #[test]
    fn the_path_does_not_depend_on_how_it_is_spelled() {
        let dir = tempfile::tempdir().unwrap();
        let there = dir.path().join("data");
        let before = path_for(&there);
        std::fs::create_dir(&there).unwrap();
        assert_eq!(before, path_for(&there));
        std::os::unix::fs::symlink(&there, dir.path().join("link")).unwrap();
        assert_eq!(before, path_for(&dir.path().join("link")));
        assert_ne!(before, path_for(dir.path()));
    }
}
