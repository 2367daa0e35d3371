//! Replaces the agent by the program that is installed now, while PostgreSQL goes on.
//!
//! ```text
//!  SIGUSR2 ──► a quiet moment ──► the new program checks the file ──► a fresh lease ──► exec
//! ```
//! For the cluster this is an agent that was killed and is back in time. The guard stays armed throughout, so a new
//! program that fails costs a failover and never makes two primaries. The pid stays, so no supervisor has to help.

use hathi_api::{Snapshot, inherited};
use hathi_dcs::{Deadline, Freshness, Millis, boottime};
use hathi_ha::{Events, Lease};
use hathi_model::ports::Ports;
use hathi_postgres::LocalPostgres;
use hathi_process::systemd::notify;
use nix::sys::signal::{self, SaFlags, SigAction, SigHandler, SigSet, sigaction};
use sd_notify::NotifyState;
use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::Signal;
use tokio::sync::watch;

/// Tells the new program that it replaces an agent. The value is the pid, because children inherit the variable.
const REPLACED_VARIABLE: &str = "HATHI_REPLACED";
/// Time limit for the new program's check of the configuration.
const CHECK_LIMIT: Duration = Duration::from_secs(60);
/// Time between two looks for a quiet moment.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Longest time for which requests wait for the first cycle of the new program.
const FIRST_CYCLE_LIMIT: Duration = Duration::from_secs(10);

/// True if an agent ran in this process before this program.
pub fn is_replacement() -> bool {
    std::env::var(REPLACED_VARIABLE).is_ok_and(|pid| pid == std::process::id().to_string())
}

/// Waits for the first cycle, before which the API would deny that this member leads. `first_due`:
/// `next_cycle` in the status of the first snapshot.
pub async fn first_cycle(mut snapshot: watch::Receiver<Arc<Snapshot>>, first_due: Millis) {
    let done = snapshot.wait_for(|snapshot| snapshot.status.next_cycle != first_due);
    let _ = tokio::time::timeout(FIRST_CYCLE_LIMIT, done).await;
}

/// The parts of the agent that decide when it can be replaced.
pub struct Replacement {
    /// The configuration; `None` if it is in the environment.
    pub file: Option<PathBuf>,
    /// The variables with which the agent was started; the process no longer has the secret ones.
    pub environment: hathi_config::Environment,
    pub ports: Ports,
    pub postgres: LocalPostgres,
    pub lease: Arc<Lease>,
    pub events: Events,
    pub snapshot: watch::Receiver<Arc<Snapshot>>,
}

impl Replacement {
    /// Handles SIGUSR2. Has to run on the thread of the HA loop, so that no task starts between the last look and exec.
    pub async fn serve(self, mut requests: Signal) {
        while requests.recv().await.is_some() {
            let why = self.replace().await;
            tracing::error!("the agent is not replaced, and goes on: {why}");
            // The package's postinst reads the beginning of this status.
            notify(&[NotifyState::Status(&format!("not replaced: {why}")), NotifyState::Ready]);
        }
    }

    /// Returns only if it failed, with the reason.
    async fn replace(&self) -> String {
        let mut reported = String::new();
        let mut report = |status: String| {
            if status != reported {
                tracing::info!("{status}");
                notify(&[NotifyState::Status(&status)]);
                reported = status;
            }
        };
        report("the agent is to be replaced".to_owned());
        let mut is_checked = false;
        loop {
            match self.prepare().await {
                Ok(()) if is_checked => return exec(&self.environment).to_string(),
                Ok(()) => match self.check_new_program().await {
                    Ok(()) => is_checked = true,
                    Err(why) => return why,
                },
                Err(why) => {
                    report(format!("the replacement of the agent waits: {why}"));
                    is_checked = false;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Finds a quiet moment that leaves the new program most of a lease for its start. The error says what to wait for.
    async fn prepare(&self) -> Result<(), String> {
        self.check_idle()?;
        // No lease protects a paused primary, and during a move the old store may have lost its majority.
        if self.ports.configuration.settings().pause {
            return Ok(());
        }
        let by = Deadline::in_ms(self.ports.configuration.settings().timing.retry_timeout_ms());
        let no_answer = |_| "the store does not answer".to_owned();
        let view = self.ports.dcs.load(Freshness::Latest, by).await.map_err(no_answer)?;
        if view.leader_name() == Some(&self.ports.configuration.settings().me) {
            self.await_renewal().await?;
        }
        self.check_idle()
    }

    /// Waits until the keeper's last renewal is recent. A renewal from here could follow a release, and bring the lock
    /// back.
    async fn await_renewal(&self) -> Result<(), String> {
        let timing = self.ports.configuration.settings().timing;
        let fresh_ms = hathi_ha::lease_duration_ms(timing) * 4 / 5;
        loop {
            let now = boottime();
            let until = self.lease.confirmed_until(now).ok_or("the lease is not renewed")?;
            if until.since(now) >= fresh_ms {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Fails while there is work that only this program knows of.
    fn check_idle(&self) -> Result<(), String> {
        let snapshot = self.snapshot.borrow();
        let work = [
            snapshot.status.task,
            self.postgres.callbacks.has_callbacks().then_some("a callback runs"),
            self.events.is_shutdown().then_some("the agent stops"),
            self.events.has_commands().then_some("a command waits"),
            snapshot.status.scheduled_restart.is_some().then_some("a restart is scheduled"),
            (!snapshot.awaited_passwords.is_empty()).then_some("a password is being changed"),
        ];
        work.into_iter().flatten().next().map_or(Ok(()), |work| Err(work.to_owned()))
    }

    /// Checks that the new program runs on this machine, and accepts the configuration.
    async fn check_new_program(&self) -> Result<(), String> {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let mut command = tokio::process::Command::new(&program);
        command.args(["validate-config", "--ignore-listen-port", "--no-connect"]).args(&self.file);
        command.envs(&self.environment).stdin(std::process::Stdio::null()).kill_on_drop(true);
        let why = match tokio::time::timeout(CHECK_LIMIT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => return Ok(()),
            Ok(Ok(output)) => {
                let message = String::from_utf8_lossy(&output.stderr);
                let problem = message.lines().find(|line| !line.starts_with("warning: "));
                problem.map_or_else(|| output.status.to_string(), str::to_owned)
            }
            Ok(Err(why)) => why.to_string(),
            Err(_) => format!("no answer within {CHECK_LIMIT:?}"),
        };
        Err(format!("{} validate-config: {why}", program.display()))
    }
}

/// Runs this process's command line again in this process. After an error everything is as before, which
/// `Command::exec` does not promise.
fn exec(environment: &hathi_config::Environment) -> std::io::Error {
    let text = |word: OsString| CString::new(word.into_vec()).unwrap_or_default();
    let pointers = |words: &[CString]| -> Vec<*const libc::c_char> {
        words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let arguments: Vec<CString> = std::env::args_os().map(text).collect();
    let removed = environment.iter().filter(|(name, _)| std::env::var_os(name).is_none());
    let variables: Vec<CString> = std::env::vars_os()
        .chain(removed.map(|(name, value)| (name.into(), value.into())))
        .filter(|(name, _)| name != REPLACED_VARIABLE)
        .chain([(REPLACED_VARIABLE.into(), std::process::id().to_string().into())])
        .map(|(name, value)| text([name, "=".into(), value].into_iter().collect()))
        .collect();
    let program = arguments.first().cloned().unwrap_or_default();

    let now = NotifyState::monotonic_usec_now().ok();
    let begins = [NotifyState::Reloading, NotifyState::Status("")];
    notify(&begins.into_iter().chain(now).collect::<Vec<_>>());
    let _listeners = inherited::keep_open();
    // These signals would end the new program before it has its handlers.
    let ignore = SigAction::new(SigHandler::SigIgn, SaFlags::empty(), SigSet::empty());
    let handlers = [signal::SIGHUP, signal::SIGUSR2].map(|signal| {
        // SAFETY: ignoring a signal installs no handler that could run.
        (signal, unsafe { sigaction(signal, &ignore) })
    });
    // SAFETY: both lists end with a null pointer, and they and their texts outlive the call.
    unsafe {
        libc::execvpe(
            program.as_ptr(),
            pointers(&arguments).as_ptr(),
            pointers(&variables).as_ptr(),
        )
    };
    let error = std::io::Error::last_os_error();
    for (signal, handler) in handlers {
        // SAFETY: the handler is the one that was installed before.
        let _ = handler.and_then(|handler| unsafe { sigaction(signal, &handler) });
    }
    error
}
