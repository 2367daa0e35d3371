//! A small process that ends a pause of PgBouncer's clients if the router does not.
//!
//! ```text
//!  router ── PauseOrder ──► hathi end-pause ──► logs in to PgBouncer's console
//!         ◄──── ready ─────        │
//!    PAUSE …                       │  the router has ended the pause:     ends, and does nothing
//!         ──── one byte ─────►     │  the router is gone, or the time is over:  RESUME …
//! ```
//! It exists only during a pause. It covers a router that is killed or stopped. If both are killed, the next router finds
//! the record of the pause ([`super::pause_record`]).

use super::console::Console;
use crate::settings::AdminConsole;
use hathi_config::Secret;
use hathi_dcs::{Deadline, Millis};
use hathi_pgclient::session::SqlError;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

/// The name of the command that runs the process. It is for the router alone.
pub const COMMAND: &str = "end-pause";
/// Time limit for the start of the process and its login, in milliseconds.
const START_TIMEOUT_MS: u64 = 3_000;
/// Time limit for one attempt to let the clients go on, in milliseconds.
const ATTEMPT_TIMEOUT_MS: u64 = 2_000;
/// Pause between two attempts. They go on for as long as PgBouncer runs.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// How long the process may take to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest [`PauseOrder`], in bytes. Its size is written first.
const MAX_ORDER_BYTES: u32 = 1024 * 1024;

/// What the process has to know. It comes through a socket, because a command line would show the password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseOrder {
    host: String,
    port: u16,
    user: String,
    password: Option<String>,
    /// The databases whose clients wait.
    databases: Vec<String>,
    /// The latest end of the pause.
    until: Millis,
}

impl PauseOrder {
    pub fn new(admin: &AdminConsole, databases: &[String], until: Deadline) -> Self {
        Self {
            host: admin.host.clone(),
            port: admin.port,
            user: admin.user.clone(),
            password: admin.password.as_ref().map(|secret| secret.expose().to_owned()),
            databases: databases.to_owned(),
            until: until.0,
        }
    }

    fn admin(&self) -> AdminConsole {
        AdminConsole {
            host: self.host.clone(),
            port: self.port,
            user: self.user.clone(),
            password: self.password.clone().map(Secret::new),
        }
    }
}

/// Starts the process with its end of the connection. Tests have a task in its place.
pub type SpawnLimiter = fn(StdUnixStream) -> io::Result<Option<Child>>;

/// Starts this program as the process, also after its file was replaced.
pub fn spawn_limiter_process(link: StdUnixStream) -> io::Result<Option<Child>> {
    let mut command = Command::new("/proc/self/exe");
    // Ctrl-C in a terminal is for the router, which ends the pause itself.
    command.arg(COMMAND).stdin(Stdio::from(OwnedFd::from(link))).process_group(0);
    command.stdout(Stdio::null()).spawn().map(Some)
}

/// The router's side. Dropped, it lets the process end the pause.
pub struct PauseLimiter {
    link: UnixStream,
    process: Option<Child>,
}

impl PauseLimiter {
    /// Starts the process, and waits until it could end a pause.
    ///
    /// # Errors
    /// One line for the log. No client may be paused.
    pub async fn start(start: SpawnLimiter, order: &PauseOrder) -> Result<Self, String> {
        let handshake = async {
            let (router_end, limiter_end) = StdUnixStream::pair()?;
            router_end.set_nonblocking(true)?;
            let mut link = UnixStream::from_std(router_end)?;
            let process = start(limiter_end)?;
            let order = serde_json::to_vec(order)?;
            link.write_u32(u32::try_from(order.len()).map_err(io::Error::other)?).await?;
            link.write_all(&order).await?;
            // The end of the connection in place of this byte means that the process could not log in.
            link.read_u8().await?;
            Ok(Self { link, process })
        };
        let timed = tokio::time::timeout(Duration::from_millis(START_TIMEOUT_MS), handshake).await;
        let started: io::Result<Self> =
            timed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        started
            .map_err(|why| format!("the process that would limit the pause does not start: {why}"))
    }

    /// Ends the process without an effect. Called when the clients go on.
    pub async fn dismiss(mut self) {
        let end = async {
            let _ = self.link.write_u8(1).await;
            if let Some(process) = &mut self.process {
                let _ = process.wait().await;
            }
        };
        let is_late = tokio::time::timeout(EXIT_TIMEOUT, end).await.is_err();
        if let Some(process) = self.process.as_mut().filter(|_| is_late) {
            let _ = process.start_kill();
        }
    }
}

/// The process itself. The router is at the other end of the standard input.
pub fn run() -> ExitCode {
    let result = io::stdin().as_fd().try_clone_to_owned().and_then(|link| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(limit_pause(StdUnixStream::from(link)))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("hathi {COMMAND}: {why}; it is started by `hathi route`");
            ExitCode::FAILURE
        }
    }
}

/// Waits for the end of the pause, and ends it if the router does not.
///
/// # Errors
/// The console cannot be reached, or there is no router. The router pauses no clients then.
pub async fn limit_pause(link: StdUnixStream) -> io::Result<()> {
    link.set_nonblocking(true)?;
    let mut link = UnixStream::from_std(link)?;
    let length = link.read_u32().await?;
    if length > MAX_ORDER_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut order = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    link.read_exact(&mut order).await?;
    let order: PauseOrder = serde_json::from_slice(&order)?;
    let admin = order.admin();
    let opened = Console::open(&admin, Deadline::in_ms(START_TIMEOUT_MS)).await;
    let mut console = Some(opened.map_err(io::Error::other)?);
    link.write_u8(1).await?;
    tokio::select! {
        // No byte: the router is gone.
        dismissed = link.read_u8() => if dismissed.is_ok() { return Ok(()) },
        () = sleep_until(Deadline(order.until)) => {}
    }
    loop {
        let by = Deadline::in_ms(ATTEMPT_TIMEOUT_MS);
        let resumed = async {
            let mut session = match console.take() {
                Some(session) => session,
                None => Console::open(&admin, by).await?,
            };
            session.resume(&order.databases, by).await
        };
        match resumed.await {
            // Without PgBouncer there is no pause.
            Ok(()) | Err(SqlError::NoResponse(_)) => return Ok(()),
            Err(_) => tokio::time::sleep(ATTEMPT_PAUSE).await,
        }
    }
}

/// Waits for a moment on the clock that also runs while the machine is suspended.
pub async fn sleep_until(deadline: Deadline) {
    const STEP: Duration = Duration::from_secs(1);
    while !deadline.left().is_zero() {
        tokio::time::sleep(deadline.left().min(STEP)).await;
    }
}
