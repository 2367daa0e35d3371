//! Starts a program so that it survives this process.

use crate::ProcessId;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// True for the agent's own variables, and for those that would confuse the server.
fn is_private_variable(name: &str) -> bool {
    name == "NOTIFY_SOCKET"
        || ["PATRONI_", "KUBERNETES_", "HATHI_"].iter().any(|prefix| name.starts_with(prefix))
}

/// Removes the variables that the server must not see.
pub fn scrub_environment(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if is_private_variable(&name.to_string_lossy()) {
            command.env_remove(&name);
        }
    }
}

/// The cause of an [`io::Error`] if the program ran, and had ended before the agent looked for it.
#[derive(Debug, thiserror::Error)]
#[error("it ended at once; its output says why")]
struct EndedAtOnce;

/// Returns the error for which [`has_ended_at_once`] is true.
pub fn ended_at_once() -> io::Error {
    io::Error::other(EndedAtOnce)
}

/// True if the program of this error did run.
pub fn has_ended_at_once(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<EndedAtOnce>())
}

/// Runs a program as a grandchild in a session of its own; its parent ends at once.
///
/// # Errors
/// The program cannot be run, or ended at once.
pub fn detached(mut command: Command) -> io::Result<ProcessId> {
    let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    let pipe = write.as_raw_fd();
    let step = move || {
        rustix::process::setsid()?;
        // SAFETY: fork, write and _exit are async-signal-safe, and nothing else runs in between;
        // the child goes on to exec as the child of any `Command` does.
        unsafe {
            match libc::fork() {
                -1 => Err(io::Error::last_os_error()),
                0 => Ok(()),
                pid => {
                    let bytes = pid.to_ne_bytes();
                    libc::write(pipe, bytes.as_ptr().cast(), bytes.len());
                    libc::_exit(0)
                }
            }
        }
    };
    // SAFETY: `step` calls only async-signal-safe functions and does not allocate.
    unsafe { command.pre_exec(step) };
    // Returns when the program runs, or with the error of exec.
    let mut child = command.spawn()?;
    child.wait()?;
    drop(write);
    let mut bytes = [0_u8; 4];
    std::fs::File::from(read).read_exact(&mut bytes)?;
    let pid = i32::from_ne_bytes(bytes);
    ProcessId::of(pid).ok_or_else(ended_at_once)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session of its own, and not our child.
    #[test]
    fn a_detached_program_is_not_our_child() {
        let mut command = Command::new("sleep");
        command.arg("600");
        let id = detached(command).unwrap();
        let stat = id.alive().unwrap();
        crate::kill(id, rustix::process::Signal::KILL);
        assert_ne!(stat.parent, std::process::id().cast_signed());
        assert!(detached(Command::new("/no/such/program")).is_err());
    }

    #[test]
    fn our_environment_stays_ours() {
        for name in ["NOTIFY_SOCKET", "PATRONI_X", "KUBERNETES_SERVICE_HOST", "HATHI_Y"] {
            assert!(is_private_variable(name), "{name}");
        }
        assert!(!is_private_variable("PATH") && !is_private_variable("LANG"));
    }
}
