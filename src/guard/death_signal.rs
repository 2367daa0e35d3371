//! Makes the kernel stop PostgreSQL when its parent process dies, as long as there is a lease.
//!
//! ```text
//!  parent ── holds the only writing end of a pipe ──┐
//!                                                   ├── the parent dies: SIGQUIT to the postmaster
//!  postmaster ── holds the reading end ─────────────┘
//! ```
//! `PR_SET_PDEATHSIG` does the same, but only the process that gets the signal can switch it off. In a pause
//! PostgreSQL has to outlive its parent. The two processes share the flags of the reading end, so here the
//! parent switches the signal off and on.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// Sets the signal that reports an event of a descriptor. The libc crate has no constant for it.
const F_SETSIG: libc::c_int = 10;

/// The pipe, as the parent process holds it.
pub struct DeathSignal {
    reading: OwnedFd,
    /// Nothing is written to it. The kernel closes it when this process dies.
    _writing: OwnedFd,
}

impl DeathSignal {
    /// Creates the pipe. Neither end is inherited by a child, unless the child calls
    /// [`DeathSignal::in_child`].
    pub fn new() -> io::Result<Self> {
        let (reading, writing) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
        Ok(Self { reading, _writing: writing })
    }

    /// Returns what the postmaster has to run between fork and exec. From then on the signal is on. If the
    /// parent is dead already, the signal arrives at exec, which closes the child's copy of the writing end.
    pub fn in_child(&self) -> impl Fn() -> io::Result<()> + Send + Sync + use<> {
        let reading = self.reading.as_raw_fd();
        move || {
            // SAFETY: getpid is async-signal-safe and has no arguments.
            let own = unsafe { libc::getpid() };
            fcntl(reading, libc::F_SETOWN, own)?;
            fcntl(reading, F_SETSIG, libc::SIGQUIT)?;
            fcntl(reading, libc::F_SETFL, libc::O_ASYNC)?;
            // exec leaves the reading end open.
            fcntl(reading, libc::F_SETFD, 0)
        }
    }

    /// Switches the signal on or off.
    pub fn arm(&self, yes: bool) {
        let flags = if yes { libc::O_ASYNC } else { 0 };
        // It fails only for a closed descriptor.
        let _ = fcntl(self.reading.as_raw_fd(), libc::F_SETFL, flags);
    }
}

fn fcntl(descriptor: RawFd, command: libc::c_int, value: libc::c_int) -> io::Result<()> {
    // SAFETY: fcntl is async-signal-safe, and these commands take a number.
    match unsafe { libc::fcntl(descriptor, command, value) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
