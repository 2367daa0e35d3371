//! The agent's side of the guard: keeps the guard process alive, and writes the time until which PostgreSQL
//! may accept writes.

use crate::process_title;
use crate::shared_state::{SharedState, SharedStateError};
use crate::wakeup;
use hathi_dcs::{Millis, boottime};
use hathi_model::ports::Fence;
use hathi_process::{Postmaster, ProcessId, spawn};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::Signal;
use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Time that a new guard process has to report that it watches PostgreSQL.
const READY_LIMIT_MS: u64 = 3_000;
/// Pause between two attempts to start a guard process.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Reason why there is no guard, as one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error(transparent)]
    SharedState(#[from] SharedStateError),
    #[error("the guard process does not start: {0}")]
    Start(String),
}

/// Fences nothing. Used with `guard.mode: off`.
#[derive(Debug)]
pub struct NoGuard;

impl Fence for NoGuard {
    fn protect_until(&self, _: Millis) {}

    fn disarm(&self) {}

    fn failure_reason(&self) -> Option<String> {
        None
    }
}

/// The guard of one data directory. After a drop the guard process keeps to the last deadline.
#[derive(Debug)]
pub struct GuardClient {
    state: SharedState,
    /// Command lines that run the guard program. The first one that worked comes first.
    programs: Mutex<Vec<Vec<OsString>>>,
    /// The lock of the only agent of this data directory, held as long as the agent lives.
    _agent_lock: File,
    /// The guard died and no new one watches yet.
    is_missing: AtomicBool,
    /// The guard process that is signalled after a write.
    active_guard: Mutex<Option<Postmaster>>,
}

impl GuardClient {
    /// Finds the guard process of this data directory or starts one, and waits until it watches.
    ///
    /// # Errors
    /// Another agent manages this data directory, the shared memory cannot be used, or no process can be
    /// started.
    pub fn start(data_dir: &Path) -> Result<Arc<Self>, GuardError> {
        // `/proc/PID/exe` is this program, even after its file was replaced. `/proc/self/exe` would be the
        // loader, if the loader runs the program. The kernel denies the loader the first path if this
        // program has capabilities of its own. Then the program is started without the loader.
        let path_by_pid = format!("/proc/{}/exe", std::process::id());
        let programs = vec![
            process_title::command_prefix(Path::new(&path_by_pid)),
            vec!["/proc/self/exe".into()],
        ];
        Self::start_any(programs, data_dir)
    }

    /// Like [`Self::start`], with another program as the guard. For callers that are not `hathi` itself.
    ///
    /// # Errors
    /// The same as for [`Self::start`].
    pub fn start_program(program: &Path, data_dir: &Path) -> Result<Arc<Self>, GuardError> {
        Self::start_any(
            vec![process_title::command_prefix(program), vec![program.into()]],
            data_dir,
        )
    }

    fn start_any(programs: Vec<Vec<OsString>>, data_dir: &Path) -> Result<Arc<Self>, GuardError> {
        let (state, agent_lock) = SharedState::open_as_agent(data_dir)?;
        if !state.path().starts_with(crate::shared_state::SHM) {
            tracing::info!(
                "the guard uses {}, because /dev/shm could not be written",
                state.path().display()
            );
        }
        state.set_agent(ProcessId::of(std::process::id().cast_signed()));
        let client = Arc::new(Self {
            state,
            programs: Mutex::new(programs),
            _agent_lock: agent_lock,
            is_missing: AtomicBool::new(true),
            active_guard: Mutex::new(None),
        });
        let first = client.attach_or_spawn().map_err(GuardError::Start)?;
        let weak = Arc::downgrade(&client);
        std::thread::Builder::new()
            .name("hathi-guard".into())
            .stack_size(128 * 1024)
            .spawn(move || keep_alive(&weak, first))
            .map_err(|why| GuardError::Start(why.to_string()))?;
        Ok(client)
    }

    /// Sets the postmaster to stop. Called right after it was started or found, and with `None` when it has
    /// ended.
    pub fn postmaster(&self, process: Option<ProcessId>) {
        self.state.set_postmaster(process);
        self.wake_guards();
    }

    /// Returns the command line of a process that starts the postmaster, is its parent, and guards it as
    /// well. The postmaster's own command line has to be appended.
    pub fn parent(&self) -> Vec<OsString> {
        let programs = self.programs.lock();
        let program = programs.first().cloned().unwrap_or_default();
        program.into_iter().chain(["guard".into(), self.state.path().into()]).collect()
    }

    /// Signals the guard processes, because they read the shared state only when they wake up.
    fn wake_guards(&self) {
        let active_guard = self.active_guard.lock();
        let parent = self.state.parent().and_then(Postmaster::open);
        for guard in active_guard.iter().chain(&parent) {
            wakeup::wake(guard);
        }
    }

    /// Signals this guard process from now on, and once immediately because of earlier writes.
    fn attach(&self, guard: Option<Postmaster>) {
        *self.active_guard.lock() = guard;
        self.is_missing.store(false, Ordering::SeqCst);
        self.wake_guards();
    }

    fn attach_or_spawn(&self) -> Result<Postmaster, String> {
        let existing = self.state.guard().and_then(Postmaster::open);
        if let Some(frozen) = existing.as_ref().filter(|guard| guard.is_frozen()) {
            tracing::error!("the guard (pid {}) is frozen; starting another one", frozen.id.pid);
            let _ = frozen.signal(Signal::KILL);
            wait_for_end(frozen);
        } else if let Some(guard) = existing {
            self.attach(Some(guard.clone()));
            return Ok(guard);
        }
        let mut programs = self.programs.lock();
        let mut why = String::new();
        for at in 0..programs.len() {
            match self.spawn(programs.get(at).map(Vec::as_slice).unwrap_or_default()) {
                Ok(guard) => {
                    programs.drain(..at);
                    drop(programs);
                    self.attach(Some(guard.clone()));
                    return Ok(guard);
                }
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    /// Starts a guard process that is no child of the agent, so that it survives when the agent is killed
    /// together with its children.
    fn spawn(&self, program: &[OsString]) -> Result<Postmaster, String> {
        let (program, arguments) = program.split_first().ok_or("no program")?;
        let mut command = Command::new(program);
        command.args(arguments).arg("guard").arg(self.state.path());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let id = spawn::detached(command).map_err(|why| why.to_string())?;
        let spawned_at = boottime();
        while self.state.guard() != Some(id) {
            if id.alive().is_none() {
                // An agent that was killed a moment ago may have started a guard, which holds the lock and is not ready yet.
                if !matches!(self.state.lock_guard(), Ok(None)) {
                    return Err("it ended at once".to_owned());
                }
                if let Some(other) = self.state.guard().and_then(Postmaster::open) {
                    return Ok(other);
                }
            }
            if boottime().since(spawned_at) > READY_LIMIT_MS {
                hathi_process::kill(id, Signal::KILL);
                return Err(format!("it did not answer within {READY_LIMIT_MS} ms"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Postmaster::open(id).ok_or_else(|| "it ended at once".to_owned())
    }
}

/// Waits for the end of the guard process and starts another one, as long as the agent lives.
fn keep_alive(client: &Weak<GuardClient>, mut watched: Postmaster) {
    loop {
        wait_for_end(&watched);
        let Some(client) = client.upgrade() else { return };
        client.is_missing.store(true, Ordering::SeqCst);
        tracing::error!("the guard has ended; starting another one");
        watched = loop {
            match client.attach_or_spawn() {
                Ok(watched) => break watched,
                Err(why) => tracing::error!("no guard: {why}"),
            }
            std::thread::sleep(RETRY_PAUSE);
        };
    }
}

fn wait_for_end(guard: &Postmaster) {
    if let Some(pidfd) = guard.pidfd() {
        let _ = poll(&mut [PollFd::new(pidfd.as_ref(), PollFlags::IN)], None);
    }
    while guard.is_alive() {
        std::thread::sleep(Duration::from_millis(100));
    }
}

impl Fence for GuardClient {
    fn protect_until(&self, until: Millis) {
        let before = self.state.deadline();
        self.state.set_deadline(Some(until));
        // The guard reads a later deadline when the earlier one is reached. Only an earlier one needs a
        // signal.
        if before.is_none_or(|before| until < before) {
            self.wake_guards();
        }
    }

    fn disarm(&self) {
        let was_armed = self.state.deadline().is_some();
        self.state.set_deadline(None);
        // The postmaster's parent switches off the signal that would end PostgreSQL with it.
        if was_armed {
            self.wake_guards();
        }
    }

    fn failure_reason(&self) -> Option<String> {
        self.is_missing
            .load(Ordering::SeqCst)
            .then(|| "no guard process watches PostgreSQL".to_owned())
    }
}
