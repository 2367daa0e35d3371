//! Ends a child that is given up, with the processes that it has started.

use crate::subprocess::GRACE_PERIOD;
use hathi_process::{ProcessId, descendants, kill};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::Child;
use tokio::task::JoinHandle;

/// No event tells that a group has become empty.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static SPARES_CALLBACKS: AtomicBool = AtomicBool::new(false);

/// Lets the callbacks that run finish without the agent, which is about to end.
pub fn spare_callbacks() {
    SPARES_CALLBACKS.store(true, Ordering::Release);
}

/// Owns a child that leads a process group. If it is dropped before [`Self::wait`] has returned, it ends the child.
pub struct Reaper {
    child: Option<Child>,
    is_callback: bool,
}

impl Reaper {
    /// The whole group gets SIGTERM, and what is left of it after the grace period is killed.
    pub(crate) fn new(child: Child) -> Self {
        Self { child: Some(child), is_callback: false }
    }

    /// The child and its descendants are killed at once, because the next callback is about to begin. The rest of the
    /// group stays, as under Patroni: it may be a service that the callback has started.
    pub fn of_callback(child: Child) -> Self {
        Self { child: Some(child), is_callback: true }
    }

    /// Waits for the end of the child itself.
    pub async fn wait(&mut self) -> std::io::Result<ExitStatus> {
        match &mut self.child {
            Some(child) => child.wait().await,
            None => Err(std::io::Error::other("the child was given up")),
        }
    }

    /// Sends the first signal, and returns the task that does the rest, if any is left.
    pub(crate) fn end(&mut self) -> Option<JoinHandle<()>> {
        let mut child = self.child.take()?;
        let pid = child.id()?.cast_signed(); // `None` after the child was waited for.
        if self.is_callback {
            if !SPARES_CALLBACKS.load(Ordering::Acquire) {
                kill_tree(pid);
            }
            return None;
        }
        let group = Pid::from_raw(pid)?;
        let runtime = tokio::runtime::Handle::try_current().ok();
        // An error means that the group has ended meanwhile.
        let _ =
            kill_process_group(group, if runtime.is_some() { Signal::TERM } else { Signal::KILL });
        Some(runtime?.spawn(async move {
            // The first process is often a shell, which ends at once while its child goes on writing.
            let emptied = async {
                let _ = child.wait().await;
                while test_kill_process_group(group).is_ok() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            if tokio::time::timeout(GRACE_PERIOD, emptied).await.is_err() {
                let _ = kill_process_group(group, Signal::KILL);
                let _ = child.wait().await;
            }
        }))
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        self.end();
    }
}

/// Kills a process and its descendants. It is stopped first, so that it starts no further one.
fn kill_tree(pid: i32) {
    let Some(first) = ProcessId::of(pid) else { return };
    kill(first, Signal::STOP);
    for member in [first].into_iter().chain(descendants(pid)) {
        kill(member, Signal::KILL);
    }
}
