//! Processes on Linux: finds the postmaster of a data directory and its child processes, signals them, and starts
//! programs that outlive their parent.
//!
//! This crate never reads the configuration and has no runtime, so the guard process can use all of it.
//!
//! A process is identified by its pid and its start time, so that a process with a reused pid is never
//! mistaken for it. Signals go through a pidfd if there is one. A zombie counts as dead.

pub mod directory_lock;
pub mod interfaces;
pub mod memory_trim;
pub mod owner;
pub mod priority;
pub mod private_file;
pub mod spawn;
pub mod systemd;
pub mod tcp_sockets;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A process by pid and start time (clock ticks since boot, field 22 of `/proc/<pid>/stat`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProcessId {
    pub pid: i32,
    pub start_time: u64,
}

/// The used fields of `/proc/<pid>/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// `R`, `S`, `D`, `T` (stopped), `Z` …
    pub state: char,
    pub parent: i32,
    pub start_time: u64,
}

impl ProcessStat {
    /// True for a zombie or a process that is being removed: it will never run again.
    pub fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x')
    }
}

/// Reads the stat line of one process; `None` if there is no such process.
pub fn stat(pid: i32) -> Option<ProcessStat> {
    // This runs several times in each cycle. So the buffer is large enough for one read; reading a file of
    // unknown size to its end takes seven.
    let mut buffer = [0; 1024];
    let mut file = std::fs::File::open(format!("/proc/{pid}/stat")).ok()?;
    let length = file.read(&mut buffer).ok()?;
    parse_stat(&String::from_utf8_lossy(buffer.get(..length)?))
}

/// Returns how often the process has gone to sleep by itself; `None` if there is no such process.
pub fn sleep_count(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse().ok())
}

fn parse_stat(text: &str) -> Option<ProcessStat> {
    // The process name is in parentheses, and may itself contain parentheses.
    let rest = text.get(text.rfind(')')? + 1..)?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    let start_time = fields.nth(17)?.parse().ok()?;
    Some(ProcessStat { state, parent, start_time })
}

impl ProcessId {
    /// Returns its start in milliseconds since the boot.
    pub fn start_ms(self) -> u64 {
        self.start_time * 1000 / rustix::param::clock_ticks_per_second().max(1)
    }

    /// Identifies the living process that has this pid now.
    pub fn of(pid: i32) -> Option<Self> {
        let stat = stat(pid).filter(|stat| !stat.is_dead())?;
        Some(Self { pid, start_time: stat.start_time })
    }

    /// Returns the stat line, if this process still lives.
    pub fn alive(self) -> Option<ProcessStat> {
        stat(self.pid).filter(|stat| stat.start_time == self.start_time && !stat.is_dead())
    }
}

/// A postmaster or a guard process that was alive when this value was created.
#[derive(Clone, Debug)]
pub struct Postmaster {
    pub id: ProcessId,
    /// `None` if the kernel has no pidfds: then the pid is polled.
    pidfd: Option<Arc<OwnedFd>>,
}

impl Postmaster {
    /// Opens a pidfd of this process; `None` if the process has ended.
    pub fn open(id: ProcessId) -> Option<Self> {
        // The pidfd is only polled, so it does not need PIDFD_NONBLOCK, which kernels before 5.10 refuse.
        let pidfd = match pidfd_open(Pid::from_raw(id.pid)?, PidfdFlags::empty()) {
            Ok(pidfd) => Some(Arc::new(pidfd)),
            Err(Errno::SRCH) => return None,
            Err(why) => {
                tracing::warn!("no pidfd of process {}: {why}", id.pid);
                None
            }
        };
        // Only this check proves that the pidfd is that of the intended process.
        id.alive()?;
        Some(Self { id, pidfd })
    }

    pub fn pidfd(&self) -> Option<Arc<OwnedFd>> {
        self.pidfd.clone()
    }

    /// With a pidfd this opens and allocates nothing, so no shortage makes a living process look dead.
    pub fn is_alive(&self) -> bool {
        let has_ended = |pidfd: &Arc<OwnedFd>| {
            poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&Timespec::default())).ok()
        };
        self.pidfd
            .as_ref()
            .and_then(has_ended)
            .map_or_else(|| self.id.alive().is_some(), |n| n == 0)
    }

    /// True if a signal has stopped the process: it does not respond, whatever its children do.
    pub fn is_frozen(&self) -> bool {
        self.id.alive().is_some_and(|stat| stat.state == 'T')
    }

    /// Sends a signal. `Ok(false)`: the process has ended already.
    pub fn signal(&self, signal: Signal) -> Result<bool, String> {
        let sent = match (&self.pidfd, Pid::from_raw(self.id.pid)) {
            (Some(pidfd), _) => pidfd_send_signal(pidfd, signal),
            (None, Some(pid)) if self.is_alive() => rustix::process::kill_process(pid, signal),
            (None, Some(_) | None) => return Ok(false),
        };
        match sent {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(why) => Err(format!("cannot signal process {}: {why}", self.id.pid)),
        }
    }
}

/// The lines of `postmaster.pid` that identify its writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PidFile {
    /// Negative: a single-user backend.
    pub pid: i32,
    /// Seconds since 1970 when it was written.
    pub started: u64,
    pub port: u16,
    /// The first directory with a socket of the server; empty if there is none, or not yet.
    pub socket_directory: String,
    /// The first address on which the server listens, or `*`; empty if there is none, or not yet.
    pub listen_address: String,
    /// `starting`, `ready`, `standby`, `stopping`; empty at first.
    pub status: String,
}

impl PidFile {
    pub fn read(data_dir: &Path) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?)
    }

    pub fn parse(text: &str) -> Option<Self> {
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        let pid: i32 = lines.first()?.parse().ok()?;
        let started = lines.get(2).and_then(|line| line.parse().ok()).unwrap_or_default();
        let port = lines.get(3).and_then(|line| line.parse().ok()).unwrap_or_default();
        let text = |at: usize| lines.get(at).copied().unwrap_or_default().to_owned();
        let (socket_directory, listen_address, status) = (text(4), text(5), text(7));
        (pid != 0).then_some(Self { pid, started, port, socket_directory, listen_address, status })
    }
}

/// Returns the postmaster that `postmaster.pid` names, if it lives and belongs to this directory.
pub fn find(data_dir: &Path) -> Option<ProcessId> {
    let file = PidFile::read(data_dir).filter(|file| file.pid > 0)?;
    let id = ProcessId::of(file.pid)?;
    let own = std::process::id().cast_signed();
    let is_ours = id.pid != own
        && works_in(id.pid, data_dir).unwrap_or_else(|| {
            // Another user's process: only the start time can decide. Both times are rounded, and the postmaster
            // notes its own a moment after the kernel does.
            start_epoch_seconds(id).is_some_and(|started| started.abs_diff(file.started) <= 3)
        });
    is_ours.then_some(id)
}

/// Returns the pid that `postmaster.pid` names although no postmaster has it: a reused pid, or a zombie
/// that init has not collected yet. PostgreSQL mistakes both for a running server.
///
/// The lock files of the server's sockets have the same format. They may outlive `postmaster.pid` if
/// another program changed the directory in between.
pub fn stale_pid(data_dir: &Path, socket_locks: &[PathBuf]) -> Option<i32> {
    if find(data_dir).is_some() {
        return None;
    }
    let own = PidFile::read(data_dir).map(|file| file.pid);
    let of_lock = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).ok()?;
        let is_ours = text.lines().nth(1).is_some_and(|line| Path::new(line.trim()) == data_dir);
        PidFile::parse(&text).filter(|_| is_ours).map(|file| file.pid)
    };
    let named = own.into_iter().chain(socket_locks.iter().filter_map(of_lock));
    let mut stale = named
        .filter(|pid| *pid > 0 && stat(*pid).is_some() && works_in(*pid, data_dir) != Some(true));
    stale.next()
}

/// Returns the data directory of another running server that holds this lock file of a socket. Two servers with one
/// port cannot share a directory for sockets, even if they listen on different addresses.
pub fn other_socket_owner(data_dir: &Path, socket_lock: &Path) -> Option<PathBuf> {
    let text = std::fs::read_to_string(socket_lock).ok()?;
    let (pid, owner) = (PidFile::parse(&text)?.pid, Path::new(text.lines().nth(1)?.trim()));
    let runs_in = |dir| works_in(pid, dir) == Some(true);
    (runs_in(owner) && !runs_in(data_dir)).then(|| owner.to_owned())
}

/// True if any `postgres` process works in this data directory, whatever `postmaster.pid` says.
pub fn is_data_dir_in_use(data_dir: &Path) -> bool {
    living_processes().iter().any(|(id, _)| works_in(id.pid, data_dir) == Some(true))
}

/// True if this is a `postgres` whose working directory is `data_dir`. `None`: no permission to find out.
fn works_in(pid: i32, data_dir: &Path) -> Option<bool> {
    let cwd = std::fs::metadata(format!("/proc/{pid}/cwd")).ok()?;
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let name = program.file_name()?.to_string_lossy().into_owned();
    // Packages add to the name (`edb-postgres`), and so does the kernel (` (deleted)`).
    if !name.contains("postgres") && !name.contains("postmaster") {
        return Some(false);
    }
    match std::fs::metadata(data_dir) {
        Ok(dir) => Some((dir.dev(), dir.ino()) == (cwd.dev(), cwd.ino())),
        Err(_) => Some(false),
    }
}

/// Returns when a process began, in seconds since 1970, from the boot time and its clock ticks.
fn start_epoch_seconds(id: ProcessId) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let boot: u64 =
        text.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(boot + id.start_time / rustix::param::clock_ticks_per_second().max(1))
}

/// Returns each process that has not ended, with the pid of its parent.
pub fn living_processes() -> Vec<(ProcessId, i32)> {
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = stat(pid).filter(|stat| !stat.is_dead())?;
        Some((ProcessId { pid, start_time: stat.start_time }, stat.parent))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

/// The living children of a process.
pub fn children(pid: i32) -> Vec<ProcessId> {
    living_processes().into_iter().filter(|(_, parent)| *parent == pid).map(|(id, _)| id).collect()
}

/// The process that replays WAL for this postmaster, if there is one.
pub fn startup_process(postmaster: ProcessId) -> Option<ProcessId> {
    children(postmaster.pid).into_iter().find(|child| is_one_of(&title(child.pid), &["startup"]))
}

/// The checkpointer of this postmaster. The session of a user with that name has the same title, and is younger.
pub fn checkpointer(postmaster: ProcessId) -> Option<ProcessId> {
    let is_checkpointer = |child: &ProcessId| is_one_of(&title(child.pid), &["checkpointer"]);
    children(postmaster.pid).into_iter().filter(is_checkpointer).min_by_key(|it| it.start_time)
}

/// True if the kernel shows that the process sleeps until an event, as a process of PostgreSQL does at its latch.
pub fn is_polling(id: ProcessId) -> bool {
    std::fs::read_to_string(format!("/proc/{}/wchan", id.pid)).is_ok_and(|it| it.contains("poll"))
}

/// The process that receives WAL for the postmaster with this pid, if there is one.
pub fn wal_receiver(postmaster: i32) -> Option<ProcessId> {
    children(postmaster).into_iter().find(|child| is_one_of(&title(child.pid), &["walreceiver"]))
}

/// All living descendants of a process.
pub fn descendants(pid: i32) -> Vec<ProcessId> {
    let table = living_processes();
    let mut processes: Vec<ProcessId> = Vec::new();
    let mut parents = vec![pid];
    while let Some(parent) = parents.pop() {
        for (child, _) in table.iter().filter(|(_, its_parent)| *its_parent == parent) {
            if !processes.contains(child) {
                processes.push(*child);
                parents.push(child.pid);
            }
        }
    }
    processes
}

/// Server processes of this data directory whose postmaster is gone. They hold its shared memory
/// and may still answer clients.
pub fn orphans(data_dir: &Path) -> Vec<ProcessId> {
    let is_here = |pid: i32| works_in(pid, data_dir) == Some(true);
    // If its parent is still a server process of the same directory, it is not an orphan.
    let is_orphan = |(id, parent): &(ProcessId, i32)| {
        title(id.pid).starts_with("postgres: ") && is_here(id.pid) && !is_here(*parent)
    };
    living_processes().into_iter().filter(is_orphan).map(|(id, _)| id).collect()
}

/// The command line as `ps` shows it; empty for a process that is gone.
pub fn title(pid: i32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.trim_end_matches('\0').replace('\0', " ")
}

/// Other processes with all of these words in `list`, which is `cmdline` or `environ`.
pub fn find_by_words(list: &str, words: &[OsString]) -> Vec<ProcessId> {
    let own = std::process::id().cast_signed();
    // The same path in a container is another directory.
    let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let has_arguments = |pid: i32| {
        let line = std::fs::read(format!("/proc/{pid}/{list}")).unwrap_or_default();
        let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        words.iter().all(|word| arguments.contains(&word.as_bytes()))
    };
    let others = living_processes().into_iter().map(|(id, _)| id).filter(|id| id.pid != own);
    others.filter(|id| has_arguments(id.pid) && namespace(id.pid) == namespace(own)).collect()
}

/// Returns the bytes that a process and its ended children have read and written; 0 if that is unknown.
pub fn transferred_bytes(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    text.lines().filter_map(|line| line.split_once("char: ")?.1.parse::<u64>().ok()).sum()
}

/// Sends a signal, if the process is still the same one.
pub fn kill(id: ProcessId, signal: Signal) {
    if id.alive().is_some()
        && let Some(pid) = Pid::from_raw(id.pid)
    {
        // An error means that the process has ended meanwhile.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// True if this title belongs to a process that serves no client.
pub fn is_auxiliary(title: &str) -> bool {
    is_one_of(title, &AUXILIARY_TITLES)
}

/// True if this title belongs to a process of one of these kinds.
pub fn is_one_of(title: &str, names: &[&str]) -> bool {
    let Some(rest) = title.strip_prefix("postgres: ") else {
        // The process has no title yet: a child that is being forked may become anything.
        return false;
    };
    // An optional "<cluster_name>: " stands before the kind.
    let parts = std::iter::once(rest)
        .chain(rest.match_indices(": ").map(|(at, _)| rest.get(at + 2..).unwrap_or_default()));
    let mut kinds = parts.map(str::trim_start);
    kinds.any(|kind| names.iter().any(|name| starts_with_words(kind, name)))
}

fn starts_with_words(text: &str, words: &str) -> bool {
    text.strip_prefix(words).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', ':']))
}

const AUXILIARY_TITLES: [&str; 26] = [
    "archiver",
    "startup",
    "autovacuum launcher",
    "autovacuum worker",
    "checkpointer",
    "logger",
    "syslogger",
    "stats collector",
    "wal receiver",
    "wal writer",
    "writer",
    "walreceiver",
    "walsender",
    "wal sender process",
    "walwriter",
    "background writer",
    "logical replication launcher",
    "logical replication worker",
    "logical replication tablesync worker",
    "logical replication sequencesync worker",
    "logical replication parallel apply worker",
    "logical replication apply worker",
    "slotsync worker",
    "walsummarizer",
    "io worker",
    "bgworker",
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    #[test]
    fn stat_lines_with_odd_names_are_read() {
        let line = "42 (a) b) (c) T 7 42 42 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 98765 1 1";
        let stat = parse_stat(line).unwrap();
        assert_eq!(stat, ProcessStat { state: 'T', parent: 7, start_time: 98765 });
        assert!(parse_stat("").is_none() && parse_stat("1 (x").is_none());
        let me = ProcessId::of(std::process::id().cast_signed()).unwrap();
        assert!(me.alive().is_some());
        assert!(ProcessId { start_time: me.start_time + 1, ..me }.alive().is_none());
    }

    #[test]
    fn pid_files_are_read() {
        let full = "41\n/d\n1700000000\n5432\n/tmp\nlocalhost\n  5 6\nready   \n";
        let file = PidFile::parse(full).unwrap();
        assert_eq!((file.pid, file.started, file.status.as_str()), (41, 1_700_000_000, "ready"));
        assert_eq!((file.port, file.socket_directory.as_str()), (5432, "/tmp"));
        assert_eq!(PidFile::parse("-41\n/d\n1\n").unwrap().pid, -41);
        for bad in ["", "x\n", "0\n"] {
            assert!(PidFile::parse(bad).is_none(), "{bad:?}");
        }
    }

    #[test]
    fn a_postmaster_is_a_postgres_in_its_data_directory() {
        let folder = tempfile::tempdir().unwrap();
        let (data, other) = (folder.path().join("data"), folder.path().join("other"));
        for directory in [&data, &other] {
            std::fs::create_dir(directory).unwrap();
        }
        let postgres = folder.path().join("postgres");
        // Another process copies the program: a descriptor of this one could keep it from running.
        let copied = Command::new("cp").arg("/bin/sleep").arg(&postgres).status().unwrap();
        assert!(copied.success());
        let sleep = |program: &Path, directory: &Path| {
            let mut command = Command::new(program);
            command.arg0("sleep").arg("600").current_dir(directory).spawn().unwrap()
        };
        let names = |pid: i32| {
            let text = format!("{pid}\n{}\n1\n", data.display());
            std::fs::write(data.join("postmaster.pid"), text).unwrap();
            (find(&data).map(|id| id.pid), stale_pid(&data, &[]))
        };
        for (program, directory, is_ours) in [
            (postgres.as_path(), &data, true),
            (postgres.as_path(), &other, false),
            (Path::new("/bin/sleep"), &data, false),
        ] {
            let mut process = sleep(program, directory);
            let pid = process.id().cast_signed();
            let found = names(pid);
            process.kill().unwrap();
            process.wait().unwrap();
            let expected = if is_ours { (Some(pid), None) } else { (None, Some(pid)) };
            assert_eq!(found, expected, "{} in {}", program.display(), directory.display());
        }
        let own = std::process::id().cast_signed();
        assert_eq!(names(own), (None, Some(own)));
    }

    #[test]
    fn a_zombie_is_dead() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let pid = child.id().cast_signed();
        let id = ProcessId::of(pid).unwrap();
        let held = Postmaster::open(id).unwrap();
        assert!(held.is_alive());
        child.kill().unwrap();
        let by = hathi_dcs::Deadline::in_ms(60_000);
        while stat(pid).is_some_and(|stat| stat.state != 'Z') {
            assert!(!by.left().is_zero(), "it does not end");
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert!(stat(pid).is_some(), "it was not waited for");
        assert!(!held.is_alive() && ProcessId::of(pid).is_none() && Postmaster::open(id).is_none());
        child.wait().unwrap();
    }

    #[test]
    fn client_backends_are_distinguished_from_auxiliary_processes() {
        for title in [
            "postgres: golden: checkpointer ",
            "postgres: checkpointer",
            "postgres: golden: startup recovering 000000010000000000000004",
            "postgres: a: b: walreceiver streaming 0/4000060",
            "postgres: golden: walsender replicator 127.0.0.1(51388) streaming 0/4079158",
            "postgres: golden: logical replication launcher ",
            "postgres: golden: autovacuum worker postgres",
            "postgres: golden: archiver archiving 000000010000000000000004",
            "postgres: golden: bgworker: pg_cron",
            "postgres: golden: logical replication parallel apply worker for subscription 16394",
            "postgres: golden: slotsync worker ",
            "postgres: golden: walsummarizer ",
            "postgres: golden: syslogger ",
            "postgres: golden: io worker 0",
            "postgres: golden: logical replication sequencesync worker for subscription 16394",
        ] {
            assert!(is_auxiliary(title), "{title}");
        }
        for title in [
            "postgres: golden: postgres postgres 127.0.0.1(54760) idle",
            "postgres: golden: loggerx postgres [local] SELECT",
            "/usr/lib/postgresql/15/bin/postgres -D /srv",
            "",
        ] {
            assert!(!is_auxiliary(title), "{title}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_file_of_the_kernel_or_the_server_panics(text in ".*") {
            let _ = parse_stat(&text);
            let _ = PidFile::parse(&text);
            let _ = is_auxiliary(&text);
        }
    }
}
