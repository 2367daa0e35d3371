//! Keeps root from acting on what a lesser user can write.
//!
//! The owner of a path is the one user other than root who can change what the path leads to ([`owner_of`]). A process
//! of root either becomes that user permanently ([`become_user`]), or lends it one thread for one step ([`act_as`]).
//! A check and a later use cannot disagree: no other user can change a path that has no owner, and any other path is
//! used with the rights of its owner alone.

mod path_walk;

pub use path_walk::owner_of;

use nix::unistd::{self, Gid, Uid};
use rustix::fs::{Access, Mode, OFlags, access};
use rustix::process::DumpableBehavior;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

/// The number of the user `nobody`, and of its group.
const NOBODY: u32 = 65534;

/// A user of the operating system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The number, if the user has no name.
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// The primary and the supplementary groups.
    groups: Vec<u32>,
    pub home: PathBuf,
}

impl User {
    /// Looks a user up. A user without an entry has the group of `nobody`, because root's group would give it rights.
    pub fn by_id(uid: u32) -> Self {
        match unistd::User::from_uid(Uid::from_raw(uid)) {
            Ok(Some(entry)) => Self::of_entry(entry),
            Ok(None) | Err(_) => Self {
                name: uid.to_string(),
                uid,
                gid: NOBODY,
                groups: Vec::new(),
                home: "/".into(),
            },
        }
    }

    /// Looks a user up; `None` if there is no such user.
    pub fn by_name(name: &str) -> Option<Self> {
        unistd::User::from_name(name).ok().flatten().map(Self::of_entry)
    }

    /// Returns the user that most likely runs PostgreSQL: `postgres`, or else `nobody`.
    pub fn postgres_or_nobody() -> Self {
        Self::by_name("postgres").unwrap_or_else(|| Self::by_id(NOBODY))
    }

    fn of_entry(entry: unistd::User) -> Self {
        let name = CString::new(entry.name.as_str()).unwrap_or_default();
        let groups = unistd::getgrouplist(&name, entry.gid).unwrap_or_default();
        Self {
            name: entry.name,
            uid: entry.uid.as_raw(),
            gid: entry.gid.as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
            home: entry.dir,
        }
    }
}

/// What remains of root after [`become_user`].
struct Switch {
    user: User,
    /// The working directory, if the process had to leave it.
    directory: Option<PathBuf>,
    terminal: Option<File>,
}

static SWITCH: OnceLock<Switch> = OnceLock::new();
/// The results of [`read_ahead`], by absolute path.
static READ_AHEAD: Mutex<Vec<(PathBuf, io::Result<Vec<u8>>)>> = Mutex::new(Vec::new());

/// True if this thread has the rights of root.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Turns this process of root into one of `user`, with no way back. Other processes of that user cannot inspect it, and
/// the programs that it starts get neither root's open files nor root's controlling terminal.
///
/// # Errors
/// The process may not change its user. It must end then.
///
/// # Safety
/// The process has only one thread, because this changes the environment.
pub unsafe fn become_user(user: User) -> io::Result<()> {
    let terminal = File::options().read(true).write(true).open("/dev/tty").ok();
    let directory = std::env::current_dir().unwrap_or_default();
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = descriptors.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for number in numbers.filter(|number| *number > 2) {
        // SAFETY: the call changes one flag, and fails for a number that is not open.
        unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    leave_terminal();
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    unistd::setgroups(&user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    unistd::setresgid(gid, gid, gid)?;
    unistd::setresuid(uid, uid, uid)?;
    // Security bits of the parent can make capabilities survive a change of the user.
    if unistd::setuid(Uid::from_raw(0)).is_ok() {
        return Err(io::Error::other("the rights of root remain"));
    }
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    let of_root = std::env::vars_os().map(|(name, _)| name);
    let of_root: Vec<_> =
        of_root.filter(|name| name.as_encoded_bytes().starts_with(b"XDG_")).collect();
    // SAFETY: the caller has only one thread.
    unsafe {
        of_root.iter().for_each(|name| std::env::remove_var(name));
        std::env::set_var("HOME", &user.home);
        std::env::set_var("USER", &user.name);
        std::env::set_var("LOGNAME", &user.name);
    }
    // PostgreSQL's programs fail in a working directory that they cannot enter.
    let directory = Some(directory).filter(|path| access(path, Access::EXEC_OK).is_err());
    if directory.is_some() {
        std::env::set_current_dir("/")?;
    }
    // Only a second call fails, and that needs root.
    let _ = SWITCH.set(Switch { user, directory, terminal });
    Ok(())
}

/// Gives up the controlling terminal, through which a program could type into root's shell. The standard streams and
/// Ctrl-C keep working. Allocates nothing, so a child may call it before `exec`.
pub fn leave_terminal() {
    // The leader of a session would hang the terminal up, and no shell reads that terminal after it.
    // SAFETY: neither call has an effect. The first gives 0 if the leader is outside of this container.
    if unsafe { libc::getsid(0) == libc::getpid() } {
        return;
    }
    if let Ok(terminal) =
        rustix::fs::open(c"/dev/tty", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
    {
        // SAFETY: the descriptor is open, and the request has no argument.
        unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY) };
    }
}

/// Opens the terminal at which this process was started, also after [`become_user`].
pub fn terminal() -> Option<File> {
    match SWITCH.get() {
        Some(switch) => switch.terminal.as_ref()?.try_clone().ok(),
        None => File::options().read(true).write(true).open("/dev/tty").ok(),
    }
}

/// Returns the user that this process has become; `None` if it has the user that started it.
pub fn assumed_user() -> Option<&'static User> {
    SWITCH.get().map(|switch| &switch.user)
}

/// Returns a path of the command line as the operator meant it, also if the process has left its working directory.
pub fn resolve(path: &Path) -> PathBuf {
    let directory = SWITCH.get().and_then(|switch| switch.directory.as_deref());
    directory.map_or_else(|| path.to_owned(), |directory| directory.join(path))
}

/// Runs `work` with the rights of `user` alone, on a thread of its own. With `None` it only runs `work`.
///
/// # Errors
/// That of `work`, or the thread may not change its user.
pub fn act_as<T: Send>(
    user: Option<&User>,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
    let Some(user) = user else { return work() };
    let as_user = || -> io::Result<T> {
        let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
        set_thread_groups(&user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        work()
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, as_user)?
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("a thread has failed")))
    })
}

/// Runs `work`, which uses `path`. A process of root does so with the rights of the path's owner.
///
/// # Errors
/// That of `work`, or of [`owner_of`]. If the operator is root, a refusal names the user that was refused.
pub fn act_as_owner_of<T: Send>(
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let owner = if is_root() { owner_of(&[path])? } else { None };
    act_as(owner.as_ref(), work).map_err(|why| match owner.as_ref().or(assumed_user()) {
        Some(user) if why.kind() == ErrorKind::PermissionDenied => io::Error::new(
            why.kind(),
            format!(
                "permission denied to the user {}, as whom root acts here; choose a place that this user may use",
                user.name
            ),
        ),
        Some(_) | None => why,
    })
}

/// Reads a file now, so that [`read`] has its content after [`become_user`].
pub fn read_ahead(path: &Path) {
    let content = read(path);
    if let (Ok(path), Ok(mut files)) = (std::path::absolute(path), READ_AHEAD.lock()) {
        files.push((path, content));
    }
}

/// Reads ahead a file as Ansible presents it for a check: it has its future owner already, and lies in a private directory
/// of the operator, who is root or has called `sudo`. Returns that owner. `None`: it is no such file.
pub fn read_ahead_draft(path: &Path) -> Option<User> {
    let path = std::path::absolute(path).ok()?;
    let of_sudo = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let operator = owner_of(&[path.parent()?]).ok()?.map(|user| user.uid);
    let is_private = path.parent()?.metadata().ok()?.mode() & 0o077 == 0;
    if !is_private || operator.is_some() && operator != of_sudo {
        return None;
    }
    // The owner is that of the open file, so no user gets the content of another.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(&path, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok().filter(|it| it.is_file() && it.mode() & 0o022 == 0)?;
    let uid = Some(metadata.uid()).filter(|uid| *uid != 0 && Some(*uid) != operator)?;
    let mut bytes = Vec::new();
    let content = io::Read::read_to_end(&mut file, &mut bytes).map(|_| bytes);
    READ_AHEAD.lock().ok()?.push((path, content));
    Some(User::by_id(uid))
}

/// Reads a file that the command line names, or returns what [`read_ahead`] has read.
///
/// # Errors
/// As for [`act_as_owner_of`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let path = std::path::absolute(resolve(path))?;
    if let Ok(files) = READ_AHEAD.lock()
        && let Some((_, content)) = files.iter().find(|(known, _)| *known == path)
    {
        return content
            .as_ref()
            .cloned()
            .map_err(|why| io::Error::new(why.kind(), why.to_string()));
    }
    act_as_owner_of(&path, || std::fs::read(&path))
}

/// Returns the name of the user of this process; `None` if it has no entry.
pub fn effective_user_name() -> Option<String> {
    Some(unistd::User::from_uid(Uid::effective()).ok()??.name)
}

/// Returns `user@machine` of the person who has started this process, also through `sudo`.
pub fn invoker() -> String {
    let user = std::env::var("SUDO_USER").ok().or_else(|| SWITCH.get().map(|_| "root".to_owned()));
    let user = user.or_else(effective_user_name).unwrap_or_else(|| Uid::effective().to_string());
    format!("{user:.32}@{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Like [`read`], for text.
///
/// # Errors
/// As for [`read`] and [`text`].
pub fn read_to_string(path: &Path) -> io::Result<String> {
    text(&read(path)?)
}

/// Like [`read`], but `-` is the standard input.
///
/// # Errors
/// As for [`read`].
pub fn read_argument(path: &Path) -> io::Result<Vec<u8>> {
    if path != Path::new("-") {
        return read(path);
    }
    let mut bytes = Vec::new();
    io::Read::read_to_end(&mut io::stdin(), &mut bytes).map(|_| bytes)
}

/// Returns the text of a file that a person has saved, without a byte order mark.
///
/// # Errors
/// The first line that is not UTF-8.
pub fn text(bytes: &[u8]) -> io::Result<String> {
    // UTF-16 has zero bytes.
    let is_wrong = |line: &[u8]| line.contains(&0) || str::from_utf8(line).is_err();
    if let Some(index) = bytes.split(|byte| *byte == b'\n').position(is_wrong) {
        let why = format!("line {} is not UTF-8 text; save the file as UTF-8", index + 1);
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').to_owned())
}
