//! Tracks the postmaster from its start to its end, and opens connections to it.

pub mod consistency;
mod replay;
pub mod replay_conflicts;
pub mod spawn;

use crate::directory::DataDirectory;
use crate::sql::session::MonitoringSession;
use crate::state::ServerState;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::{spare_wal, stale_locks};
use hathi_postgres_settings::PostgresSettings;
use hathi_process::{Postmaster, ProcessId};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;

/// Time for which a server that is down needs no second search for processes that outlived it.
const ORPHANS_KNOWN: Duration = Duration::from_secs(1);

/// Callbacks for events of the postmaster. They are called from tasks of this module and must not block.
pub struct PostmasterHooks {
    /// A postmaster of this server began (it was spawned, or found running), or ended (`None`). The guard
    /// must know it before anything else happens.
    pub on_postmaster: Box<dyn Fn(Option<ProcessId>) + Send + Sync>,
    /// The postmaster has ended, intentionally or not: run the next cycle at once.
    pub on_exit: Box<dyn Fn() + Send + Sync>,
    /// The command line of the process that becomes the postmaster's parent, without that of the postmaster;
    /// empty: none.
    pub parent: Box<dyn Fn() -> Vec<std::ffi::OsString> + Send + Sync>,
    /// A stop begins: clients are ended from this moment on.
    pub on_stop: Box<dyn Fn() + Send + Sync>,
    pub on_refusals: OnRefusals,
    /// New sessions have begun or ceased to fail: run the next cycle at once.
    pub on_session_verdict: Box<dyn Fn() + Send + Sync>,
}

/// Gets the configured values that this PostgreSQL refuses, one sentence each, whenever they were checked.
pub type OnRefusals = Box<dyn Fn(&[String]) + Send + Sync>;

impl Default for PostmasterHooks {
    fn default() -> Self {
        Self {
            on_postmaster: Box::new(|_| {}),
            on_exit: Box::new(|| {}),
            parent: Box::new(Vec::new),
            on_stop: Box::new(|| {}),
            on_refusals: Box::new(|_| {}),
            on_session_verdict: Box::new(|| {}),
        }
    }
}

/// Knows the running postmaster, and reports its start and its end.
pub struct Supervisor {
    server: Arc<ServerState>,
    data_dir: Arc<DataDirectory>,
    hooks: Arc<PostmasterHooks>,
    postmaster: Mutex<Option<Postmaster>>,
    /// The last time at which no process had outlived its postmaster.
    no_orphans_at: Mutex<Option<Instant>>,
    /// Number of stops that began. A server that one of them ended did not fail to start.
    stops: AtomicUsize,
    /// It is closed when the postmaster ends.
    pub session: MonitoringSession,
}

impl Supervisor {
    pub fn new(
        server: Arc<ServerState>,
        data_dir: Arc<DataDirectory>,
        hooks: Arc<PostmasterHooks>,
    ) -> Self {
        Self {
            server,
            data_dir,
            hooks,
            postmaster: Mutex::default(),
            no_orphans_at: Mutex::default(),
            stops: AtomicUsize::default(),
            session: MonitoringSession::default(),
        }
    }

    /// Returns the known postmaster, if it is alive.
    pub fn postmaster(&self) -> Option<Postmaster> {
        self.postmaster.lock().clone().filter(Postmaster::is_alive)
    }

    /// Returns the living postmaster: the known one, or the one that `postmaster.pid` names now.
    pub async fn find_postmaster(self: &Arc<Self>) -> Option<Postmaster> {
        if let Some(postmaster) = self.postmaster() {
            return Some(postmaster);
        }
        let data_dir = self.server.settings().data_dir.clone();
        let id = run_blocking(move || hathi_process::find(&data_dir)).await.flatten()?;
        self.track_postmaster(id)
    }

    /// Holds a postmaster: reports it to the guard, and waits for its end in a task.
    pub fn track_postmaster(self: &Arc<Self>, id: ProcessId) -> Option<Postmaster> {
        let postmaster = {
            let mut tracked = self.postmaster.lock();
            if let Some(known) = tracked.as_ref().filter(|known| known.id == id && known.is_alive())
            {
                return Some(known.clone());
            }
            let postmaster = Postmaster::open(id)?;
            *tracked = Some(postmaster.clone());
            *self.no_orphans_at.lock() = None;
            postmaster
        };
        (self.hooks.on_postmaster)(Some(id));
        // An earlier agent or postmaster may have ended before all moved files were deleted.
        spare_wal::delete_later(&self.server.settings().data_dir, postmaster.clone());
        let supervisor = self.clone();
        let watched = postmaster.clone();
        hathi_tasks::spawn(async move {
            wait_for_exit(&watched).await;
            supervisor.handle_exit(watched.id).await;
        });
        Some(postmaster)
    }

    /// Reports the end of a postmaster, once, after its remaining child processes have ended as well.
    async fn handle_exit(&self, id: ProcessId) {
        self.end_orphans(&self.server.settings(), Deadline::in_ms(2000)).await;
        {
            let mut tracked = self.postmaster.lock();
            if tracked.as_ref().is_some_and(|known| known.id == id) {
                *tracked = None;
            } else {
                return;
            }
        }
        self.session.close();
        tracing::debug!(pid = id.pid, "the postmaster has ended");
        (self.hooks.on_postmaster)(None);
        (self.hooks.on_exit)();
    }

    pub async fn refuse_while_running(self: &Arc<Self>, what: &'static str) -> Result<(), PgError> {
        match self.find_postmaster().await {
            Some(postmaster) => {
                let why = format!("PostgreSQL runs (process {})", postmaster.id.pid);
                Err(PgError::failed(what, why))
            }
            None => Ok(()),
        }
    }

    /// Kills server processes that have outlived their postmaster. They may still answer clients, which
    /// then believe in commits that no other node will have, and they prevent the next start. The server
    /// does not count as down while one of them lives. Also removes lock files without content.
    pub async fn end_orphans(&self, settings: &PostgresSettings, by: Deadline) {
        let limit = by.earlier(Deadline::in_ms(2000));
        loop {
            let (data_dir, socket_locks) = (settings.data_dir.clone(), settings.socket_locks());
            let left = run_blocking(move || {
                stale_locks::remove(&data_dir, socket_locks);
                let orphans = hathi_process::orphans(&data_dir);
                for orphan in &orphans {
                    hathi_process::kill(*orphan, Signal::KILL);
                }
                orphans.len()
            });
            let left = left.await;
            if left == Some(0) {
                *self.no_orphans_at.lock() = Some(Instant::now());
            }
            if left.unwrap_or_default() == 0 || limit.left().is_zero() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the settings for a connection to the running server: the configured ones, with the addresses
    /// at which it listens.
    pub fn reachable_settings(&self) -> Arc<PostgresSettings> {
        let configured = self.server.settings();
        // During a bootstrap the server listens on a socket that only the bootstrap uses.
        if self.server.is_bootstrapping() {
            return configured;
        }
        let running = self.postmaster().map(|postmaster| postmaster.id);
        let listens = self.data_dir.last_state().and_then(|disk| disk.listens);
        match listens.filter(|listens| Some(listens.of) == running) {
            Some(listens) => Arc::new(listens.applied_to(&configured)),
            None => configured,
        }
    }

    pub async fn signal_reload(self: &Arc<Self>) -> Result<(), PgError> {
        let failed = |why: String| PgError::failed("reload", why);
        let Some(postmaster) = self.find_postmaster().await else {
            return Err(failed("PostgreSQL does not run".into()));
        };
        if !postmaster.signal(Signal::HUP).map_err(failed)? {
            return Err(failed("PostgreSQL does not run".into()));
        }
        Ok(())
    }

    /// Waits until the postmaster has passed a reload on to all its children, after one of them has shown the effect.
    /// It signals one after the other, and does not sleep in between.
    pub(crate) async fn await_reload_passed_on(&self, by: Deadline) -> Result<(), PgError> {
        match self.postmaster() {
            Some(postmaster) if await_sleep(postmaster.id, by).await => Ok(()),
            Some(_) => Err(PgError::failed("reload", "it may not have reached all processes")),
            None => Err(PgError::failed("reload", "PostgreSQL does not run")),
        }
    }

    pub async fn wal_receiver(&self) -> Option<ProcessId> {
        let postmaster = self.postmaster()?.id.pid;
        run_blocking(move || hathi_process::wal_receiver(postmaster)).await?
    }

    pub async fn run_checkpoint(&self, by: Deadline) -> Result<(), String> {
        self.run_checkpoint_command("CHECKPOINT", by).await
    }

    pub async fn run_checkpoint_command(&self, command: &str, by: Deadline) -> Result<(), String> {
        let session = self.connect(0, by).await.map_err(|why| why.to_string())?;
        session.run(command, by).await.map_err(|why| why.to_string())
    }

    /// Starts a postmaster and tracks it. `None`: it has ended already.
    pub async fn spawn_postmaster(
        self: &Arc<Self>,
        settings: Arc<PostgresSettings>,
        parameters: BTreeMap<String, String>,
        options: Vec<String>,
    ) -> Result<Option<Postmaster>, PgError> {
        let parent = (self.hooks.parent)();
        match run_blocking(move || spawn::postmaster(&settings, &parameters, &options, &parent))
            .await
        {
            Some(Ok(id)) => Ok(self.track_postmaster(id)),
            Some(Err(why)) if hathi_process::spawn::has_ended_at_once(&why) => Ok(None),
            Some(Err(why)) => {
                let program = self.server.settings().binary("postgres");
                Err(PgError::failed("start", format!("{}: {why}", program.display())))
            }
            None => Err(PgError::Cancelled),
        }
    }

    /// Ends orphans, unless the end of a postmaster has just been handled: the next leader waits for the observation
    /// that follows it.
    pub async fn end_orphans_unless_searched(&self, settings: &PostgresSettings, by: Deadline) {
        let is_known = self.no_orphans_at.lock().is_some_and(|at| at.elapsed() < ORPHANS_KNOWN);
        if !is_known {
            self.end_orphans(settings, by).await;
        }
    }

    /// Opens a session as superuser at the running server. A `statement_timeout_ms` of 0 is no limit.
    pub async fn connect(
        &self,
        statement_timeout_ms: u64,
        by: Deadline,
    ) -> Result<Session, SqlError> {
        Session::open(&self.reachable_settings().local_target(statement_timeout_ms), by).await
    }

    pub fn record_stop(&self) {
        self.stops.fetch_add(1, Ordering::AcqRel);
    }

    pub fn stop_count(&self) -> usize {
        self.stops.load(Ordering::Acquire)
    }
}

/// Waits until the process sleeps. A signal ends a sleep before its sender returns, so the process has then handled the
/// signals that were sent before. False: it has ended, or has not slept by `by`.
pub(crate) async fn await_sleep(process: ProcessId, by: Deadline) -> bool {
    loop {
        match process.alive().map(|stat| stat.state) {
            Some('S') => return true,
            Some(_) if !by.left().is_zero() => tokio::time::sleep(Duration::from_millis(1)).await,
            Some(_) | None => return false,
        }
    }
}

/// Ends when the postmaster does. Works for processes that are not our children.
pub async fn wait_for_exit(postmaster: &Postmaster) {
    if let Some(pidfd) = postmaster.pidfd() {
        // A copy of its own: the runtime takes each descriptor once, and several may wait.
        let watched = pidfd.try_clone().and_then(|own| {
            // SAFETY: the registration owns the descriptor for as long as it lives.
            unsafe { AsyncFd::register(own) }.map_err(Into::into)
        });
        match watched {
            Ok(pidfd) => {
                // An error would mean that the descriptor is unusable; then the loop below polls.
                let _ = pidfd.readable().await;
            }
            Err(why) => tracing::warn!("cannot watch a pidfd: {why}"),
        }
    }
    while postmaster.is_alive() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}
