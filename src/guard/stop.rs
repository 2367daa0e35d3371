//! Stops PostgreSQL at the end of the lease.
//!
//! Everything that the signals need is opened beforehand. Between the deadline and the last signal nothing is opened or
//! allocated, no other process is looked at, and nothing is logged: a log may be a pipe that is closed or full.

use hathi_dcs::{Millis, boottime};
use hathi_process::{Postmaster, ProcessId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

/// Time between SIGQUIT and SIGKILL. The agent's deadline leaves twice this at the shortest ttl.
const SIGKILL_DELAY_MS: u64 = 300;

/// A postmaster that is ready to be stopped.
pub struct Target {
    pub postmaster: Postmaster,
    /// The kernel's list of its children; `None`: this kernel keeps none.
    children: Option<File>,
}

impl Target {
    /// `None`: the process has ended.
    pub fn open(id: ProcessId) -> Option<Self> {
        let children = File::open(format!("/proc/{0}/task/{0}/children", id.pid)).ok();
        // This also proves that the list is that of the intended process.
        let target = Self { postmaster: Postmaster::open(id)?, children };
        // The kernel allocates its buffer at the first read.
        target.for_each_child(|_| {});
        Some(target)
    }

    /// Sends SIGQUIT, and then SIGKILL to what remains. On return the postmaster and all its children are gone, unless the
    /// kernel cannot kill them. `logs` is asked afterwards.
    pub fn stop(&self, logs: impl FnOnce() -> bool) {
        let (postmaster, started_at) = (&self.postmaster, boottime());
        let _ = postmaster.signal(Signal::QUIT);
        // A postmaster ends after its children.
        if !self.await_end(started_at.plus(SIGKILL_DELAY_MS)) {
            // Stopped first: it then starts no child, and collects none whose pid could be reused.
            let _ = postmaster.signal(Signal::STOP);
            self.for_each_child(|child| {
                let _ = kill_process(child, Signal::KILL);
            });
            let _ = postmaster.signal(Signal::KILL);
        }
        let has_ended = self.await_end(started_at.plus(10 * SIGKILL_DELAY_MS));
        if logs() {
            let (pid, took_ms) = (postmaster.id.pid, boottime().since(started_at));
            log(&format!(
                "the lease ends and the agent did not renew it; stopping PostgreSQL (pid {pid})"
            ));
            if has_ended {
                log(&format!("PostgreSQL is down after {took_ms} ms"));
            }
        }
    }

    /// Returns whether the postmaster has ended by then.
    pub fn await_end(&self, until: Millis) -> bool {
        const STEP: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
        while self.postmaster.is_alive() {
            if boottime() >= until {
                return false;
            }
            let _ = match self.postmaster.pidfd() {
                Some(pidfd) => poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&STEP)),
                None => poll(&mut [], Some(&STEP)),
            };
        }
        true
    }

    /// A backend is always a direct child of its postmaster.
    fn for_each_child(&self, mut visit: impl FnMut(Pid)) {
        let mut visit = |pid: i32| Pid::from_raw(pid).into_iter().for_each(&mut visit);
        let Some(list) = &self.children else {
            let children = hathi_process::children(self.postmaster.id.pid);
            return children.into_iter().for_each(|child| visit(child.pid));
        };
        let (mut buffer, mut offset, mut pid) = ([0_u8; 4096], 0, 0_i32);
        while let Ok(length @ 1..) = list.read_at(&mut buffer, offset) {
            offset += length as u64;
            // A space follows each number.
            for byte in buffer.iter().take(length) {
                if byte.is_ascii_digit() {
                    pid = pid.saturating_mul(10).saturating_add(i32::from(byte - b'0'))
                } else {
                    visit(std::mem::take(&mut pid))
                }
            }
        }
    }
}

/// Writes a line to the standard error, unless that is closed or full.
pub fn log(text: &str) {
    let mut stderr = std::io::stderr();
    let mut polled = [PollFd::new(&stderr, PollFlags::OUT)];
    if poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled.iter().all(|it| it.revents() == PollFlags::OUT)
    {
        let prefix = hathi_process::systemd::error_prefix();
        let _ = stderr.write_all(format!("{prefix}hathi guard: {text}\n").as_bytes());
    }
}
