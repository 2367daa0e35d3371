//! One server process. Its output goes to a file, and it is signalled and ended by pid.

use crate::network::Machine;
use crate::wait::{self, PATIENCE};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// A child of the test. Dropped, it is killed and reaped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` as the servers' user, its output appended to `log`.
    pub fn start(command: Command, log: &Path) -> Self {
        Self::start_on(None, command, log)
    }

    /// Starts `command` in the same way, on `machine`.
    pub fn start_on(machine: Option<&Machine>, command: Command, log: &Path) -> Self {
        Self::start_by(command, log, |command| match machine {
            Some(machine) => machine.spawn(command),
            None => command.spawn(),
        })
    }

    /// Starts `command` in the same way, but the caller spawns it.
    pub fn start_by(
        mut command: Command,
        log: &Path,
        spawn: impl FnOnce(&mut Command) -> std::io::Result<Child>,
    ) -> Self {
        let out = File::options().create(true).append(true).open(log).expect("the log file opens");
        let err = out.try_clone().expect("a file handle can be cloned");
        crate::osuser::as_server(&mut command).stdin(Stdio::null()).stdout(out).stderr(err);
        let child = spawn(&mut command);
        let child = child.unwrap_or_else(|e| panic!("start {command:?}: {e}"));
        Self { child, log: log.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    pub fn running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub fn signal(&self, signal: Signal) {
        signal_pid(self.child.id(), signal);
    }

    /// Sends SIGSTOP, and waits until every thread has stopped.
    pub fn pause(&self) {
        pause_pid(self.pid());
    }

    /// Waits for the end, by polling, so that it can be called from async code's blocking pool or
    /// from a destructor alike. `None`: still running after [`PATIENCE`].
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            if started.elapsed() > PATIENCE {
                return None;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills the process, as `kill -9` does, and reaps it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal; a process that is gone already is no error.
pub fn signal_pid(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Sends SIGSTOP, and waits until every thread of the process has stopped.
pub fn pause_pid(pid: u32) {
    signal_pid(pid, Signal::STOP);
    let tasks = format!("/proc/{pid}/task");
    let runs = |task: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        // A thread that has ended meanwhile counts as stopped.
        stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with(['R', 'S', 'D']))
    };
    let started = Instant::now();
    while std::fs::read_dir(&tasks).is_ok_and(|all| all.flatten().any(runs)) {
        assert!(started.elapsed() < PATIENCE, "{tasks} does not stop");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Waits until a paused process has received this signal.
pub async fn until_pending(pid: u32, signal: Signal) {
    let is_pending = || async {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process");
        let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:\t"));
        let pending = u64::from_str_radix(pending.expect("a line"), 16).expect("a mask");
        if pending >> (signal.as_raw() - 1) & 1 == 1 { Ok(()) } else { Err(status) }
    };
    crate::wait::until("a signal", is_pending).await.expect("the signal");
}

/// True if a process exists and is no zombie.
pub fn alive(pid: u32) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { return false };
    // "pid (comm) S ...": the state is the first letter after the last parenthesis.
    stat.rsplit(") ").next().is_some_and(|rest| !rest.starts_with('Z'))
}

/// True if the kernel signals this process when the other end of one of its pipes is closed (`O_ASYNC`). A
/// postmaster has such a pipe with its parent, which switches it on during a lease.
pub fn ends_with_its_parent(pid: u32) -> bool {
    const ASYNC: u32 = 0o20000;
    let open = std::fs::read_dir(format!("/proc/{pid}/fdinfo"));
    let flags = |entry: std::fs::DirEntry| {
        let text = std::fs::read_to_string(entry.path()).ok()?;
        let octal = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
        u32::from_str_radix(octal.trim(), 8).ok()
    };
    open.is_ok_and(|open| open.flatten().filter_map(flags).any(|flags| flags & ASYNC != 0))
}

/// All processes that belong to `dir`, by their command line, working directory or environment. This finds
/// what an agent started and left behind: postmasters and guards.
pub fn belonging_to(dir: &Path) -> Vec<u32> {
    let needle = dir.to_string_lossy().into_owned();
    let me = std::process::id();
    let Ok(all) = std::fs::read_dir("/proc") else { return Vec::new() };
    all.flatten()
        .filter_map(|e| e.file_name().to_string_lossy().parse::<u32>().ok())
        .filter(|pid| *pid != me)
        .filter(|pid| {
            let has = |file: &str| {
                std::fs::read(format!("/proc/{pid}/{file}"))
                    .is_ok_and(|raw| String::from_utf8_lossy(&raw).contains(&needle))
            };
            let cwd = std::fs::read_link(format!("/proc/{pid}/cwd"));
            cwd.is_ok_and(|c| c.starts_with(dir)) || has("cmdline") || has("environ")
        })
        .collect()
}

/// Waits until no process belongs to `dir` any more. A killed process needs a moment to end.
///
/// # Errors
/// The processes that go on.
pub async fn none_belongs_to(dir: &Path) -> Result<(), String> {
    wait::until("the end of all processes", || async {
        let left = belonging_to(dir);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?} still run")) }
    })
    .await
}

/// Memory that these processes occupy together, in kilobytes. A page of physical memory counts once, even if
/// several of them share it, as an agent and its guard share their program. `None` where the kernel hides the
/// pages' numbers (root is needed).
pub fn resident_kb(pids: &[u32]) -> Option<u64> {
    const PAGE_PRESENT: u64 = 1 << 63;
    const FRAME_NUMBER: u64 = (1 << 55) - 1;
    let page = rustix::param::page_size() as u64;
    let mut pages = std::collections::HashSet::new();
    for pid in pids {
        let map = File::open(format!("/proc/{pid}/pagemap")).ok()?;
        for line in std::fs::read_to_string(format!("/proc/{pid}/maps")).ok()?.lines() {
            let range = line.split_whitespace().next()?.split_once('-')?;
            let from = u64::from_str_radix(range.0, 16).ok()? / page;
            let to = u64::from_str_radix(range.1, 16).ok()? / page;
            let mut entries = vec![0; usize::try_from((to - from) * 8).ok()?];
            // [vsyscall] cannot be read, and is not memory of these processes.
            let Ok(read) = map.read_at(&mut entries, from * 8) else { continue };
            for entry in entries[..read].as_chunks().0 {
                let entry = u64::from_ne_bytes(*entry);
                if entry & PAGE_PRESENT != 0 && entry & FRAME_NUMBER != 0 {
                    pages.insert(entry & FRAME_NUMBER);
                }
            }
        }
    }
    (!pages.is_empty()).then_some(pages.len() as u64 * page / 1024)
}

/// CPU time a process has used so far, user and system, ended threads included, in seconds. To the
/// nanosecond: an idle agent uses less than one tick of /proc/PID/stat in ten seconds.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let pid = nix::unistd::Pid::from_raw(pid.cast_signed());
    let used = nix::time::clock_getcpuclockid(pid).ok()?.now().ok()?;
    Some(std::time::Duration::from(used).as_secs_f64())
}

/// The last lines of a file, for the report of a failure.
pub fn tail(path: &Path, lines: usize) -> String {
    let text = std::fs::read(path).map(|b| String::from_utf8_lossy(&b).into_owned());
    let text = text.unwrap_or_else(|e| format!("({e})"));
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
