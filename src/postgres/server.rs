//! The state that [`LocalPostgres`] keeps between calls, and its settings.

use crate::PageLsnClient;
use crate::callbacks::CallbackRunner;
use crate::config::known_passwords::{AgentUser, KnownPasswords};
use crate::config::last_start::StartMemory;
use crate::config::postgresql_conf::RecoverySettings;
use crate::config::{PostgresSettings, role_of_settings};
use crate::data_dir::control_file::ControlFile;
use crate::data_dir::preserved_files::PreservedFiles;
use crate::process::listen_addresses::ListenAddresses;
use crate::process::start_progress::StartProgress;
use crate::process::subprocess::CancelSwitch;
use crate::replication::restore::RestoreStep;
use crate::scripts::RunningScripts;
use crate::sql::monitoring::MonitoringRow;
use hathi_dcs::{CopyProgress, Deadline, Millis, PendingChange, Role, State, Timeline, boottime};
use hathi_model::delta_copy::PendingStep;
use hathi_model::effects::PgError;
use hathi_model::observation::{DataDirContent, DivergedData, UnfinishedRewind};
use hathi_model::problem::ProblemKind;
use hathi_pgclient::session::Session;
use hathi_process::{Postmaster, ProcessId};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

/// Callbacks for events of the postmaster. They are called from tasks of this module and must not block.
pub struct PostmasterHooks {
    /// A postmaster of this server began (it was spawned, or found running), or ended (`None`). The guard
    /// must know it before anything else happens.
    pub on_postmaster: Box<dyn Fn(Option<ProcessId>) + Send + Sync>,
    /// The postmaster has ended, intentionally or not: run the next cycle at once. (PG-450)
    pub on_exit: Box<dyn Fn() + Send + Sync>,
    /// The command line of the process that becomes the postmaster's parent, without that of the postmaster;
    /// empty: none. (PG-495)
    pub parent: Box<dyn Fn() -> Vec<std::ffi::OsString> + Send + Sync>,
    /// A stop begins: clients are ended from this moment on. (REST-455)
    pub on_stop: Box<dyn Fn() + Send + Sync>,
    pub on_refusals: OnRefusals,
}

/// Gets the configured values that this PostgreSQL refuses, one sentence each, whenever they were checked. (PG-454)
pub type OnRefusals = Box<dyn Fn(&[String]) + Send + Sync>;

impl Default for PostmasterHooks {
    fn default() -> Self {
        Self {
            on_postmaster: Box::new(|_| {}),
            on_exit: Box::new(|| {}),
            parent: Box::new(Vec::new),
            on_stop: Box::new(|| {}),
            on_refusals: Box::new(|_| {}),
        }
    }
}

/// State and role as they are published. (PG-001, PG-002)
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishedState {
    pub state: State,
    pub since: Millis,
    pub role: Role,
}

/// The last observation of the data directory.
#[derive(Clone, Debug)]
pub(super) struct DataDirState {
    pub data_dir: DataDirContent,
    pub control: Option<ControlFile>,
    /// 13 … 19; 0 without a readable PG_VERSION. (PG-005)
    pub major: u32,
    /// Either signal file.
    pub has_standby_signal: bool,
    /// standby.signal itself. (PG-218)
    pub stands_by: bool,
    pub pending_step: Option<PendingStep>,
    /// A delta copy that has not yet followed a leader. (PG-641)
    pub is_unused_copy: bool,
    pub has_backup_label: bool,
    /// The process that postmaster.pid identifies.
    pub postmaster: Option<ProcessId>,
    /// The addresses on which that postmaster listens; `None`: it does not listen yet.
    pub listens: Option<ListenAddresses>,
    /// The content of the replication passfile. (PG-219)
    pub passfile: Option<String>,
    /// pg_rewind may have left this directory half written. (PG-610)
    pub unfinished_rewind: Option<UnfinishedRewind>,
    pub has_tablespaces: bool,
    pub kept_data: Option<DivergedData>,
    /// The time of this observation; `None` if the agent has changed files since.
    pub read_at: Option<Instant>,
}

/// Facts that are kept from one observation to the next.
#[derive(Clone, Debug, Default)]
pub(super) struct LastKnown {
    /// The last answer of the monitoring query.
    pub row: Option<MonitoringRow>,
    /// The time of that answer; `None` if the agent has changed the reported state since.
    pub row_at: Option<Instant>,
    pub is_primary: Option<bool>,
    /// The newest timeline that a standby reported, and the start time of that server. (PG-312)
    pub timeline: Option<(String, Timeline)>,
    /// `recovery_target_timeline` of the last start, and below that of the next one; `None`: `latest`. (HA-380)
    pub target_timeline: Option<Timeline>,
    pub next_target_timeline: Option<Timeline>,
    /// Settings kept above the configured ones because the control file demands it. (PG-190)
    pub raised: BTreeMap<String, PendingChange>,
    pub pending: BTreeMap<String, PendingChange>,
    /// The parameters from which `pending` was computed.
    pub pending_of: BTreeMap<String, String>,
}

/// Data that a failed bootstrap must not remove, because it may have taken hours. (PG-541)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PreservedBootstrap {
    /// A restored backup, and the progress of its bootstrap.
    Restored(RestoreStep),
    /// A whole copy of another server.
    Copied,
}

pub struct LocalPostgresState {
    /// The settings in use: the configured ones, except for those that are held back. (PG-544)
    settings: RwLock<Arc<PostgresSettings>>,
    pub(super) last_start: Mutex<StartMemory>,
    pub(super) hooks: PostmasterHooks,
    tracked: Mutex<PublishedState>,
    postmaster: Mutex<Option<Postmaster>>,
    pub(super) session: tokio::sync::Mutex<Option<Session>>,
    facts: Mutex<LastKnown>,
    pub(super) disk: Mutex<Option<DataDirState>>,
    /// A task is reading the disk; a second one would only wait as well.
    pub(super) disk_busy: AtomicBool,
    pub(super) cancel: CancelSwitch,
    pub(super) callbacks: CallbackRunner,
    recovery: Mutex<Option<RecoverySettings>>,
    /// The server runs with the settings of another role, or its files lack a change. (PG-392, PG-622)
    pub(super) settings_due: AtomicBool,
    /// Earlier results of `postgres -C`. (PG-454)
    pub(super) dry_runs: Mutex<super::config::parameter_check::TrialCache>,
    /// The warnings about refused parameters that were logged last.
    pub(super) logged_remarks: Mutex<Vec<String>>,
    /// The last output of `pg_controldata`, with the bytes of the control file that it describes. (PG-467)
    pub(super) pg_controldata_output: Mutex<Option<(Vec<u8>, ControlFile)>>,
    /// The passwords that the settings in use contain. (PG-591)
    pub(super) passwords: Mutex<KnownPasswords>,
    /// The users whose configured password is not in force yet. (PG-590)
    pub(super) awaited: watch::Sender<BTreeSet<AgentUser>>,
    /// One writer of configuration files at a time.
    pub(super) files: tokio::sync::Mutex<()>,
    /// Number of long operations that own the state now. Meanwhile an observation must not change it.
    busy: AtomicUsize,
    /// From the beginning of a bootstrap to its end: no system id, no callbacks. (PG-006, PG-086)
    pub(super) bootstrapping: AtomicBool,
    /// The content of the data directory since the last bootstrap or copy.
    pub(super) kept: Mutex<Option<PreservedBootstrap>>,
    /// The user's own files that a copy of another server replaces, until they are written back.
    pub(super) own_files: Mutex<Option<PreservedFiles>>,
    /// True until the first answer of a server that was found running. (PG-014)
    pub(super) joining: AtomicBool,
    pub(super) fresh: Mutex<Option<super::sql::observe::SharedObservation>>,
    pub(super) managed: Mutex<super::config::synchronous_standby_names::ManagedBy>,
    pub(super) synchronized: Mutex<super::config::synchronized_standby_slots::SynchronizedSlots>,
    pub(super) logical: Mutex<super::replication::logical_slots::LogicalSlotState>,
    /// Number of stops that began. A server that one of them ended did not fail to start.
    pub(super) stops: AtomicUsize,
    /// Durations of the last fast stops. (HA-321)
    pub(super) fast_stops: Mutex<std::collections::VecDeque<u64>>,
    pub(super) disk_watch: Arc<super::data_dir::disk_health::DiskHealth>,
    /// The last time at which no process had outlived its postmaster.
    pub(super) no_orphans_at: Mutex<Option<Instant>>,
    /// The process that a stop waits for. (PG-520)
    pub(super) waits_for: Mutex<Option<String>>,
    /// The last measurement of the copy that is being made, or was made last. (PG-580)
    pub(super) copy_progress: Mutex<Option<CopyProgress>>,
    /// What the running start showed last. (PG-611)
    pub(super) start_progress: Mutex<Option<StartProgress>>,
    /// A task archives what this server had not archived as the primary. (PG-603)
    pub(super) archives_left_over: AtomicBool,
    /// Held while the agent itself runs `archive_command`.
    pub(super) archiver: tokio::sync::Mutex<()>,
    /// The last method that made no usable copy, and why. Cleared by a copy that succeeds. (PG-461)
    pub(super) copy_failure: Mutex<Option<String>>,
    /// Why the last copy over existing data was a delta copy, or a full one. (PG-636)
    pub(super) copy_choice: Mutex<Option<String>>,
    /// A delta copy is being fetched while the server runs; below, the result. (HA-386)
    pub(super) is_fetching: AtomicBool,
    pub(super) fetched_delta: Mutex<Option<super::replication::delta::FetchedDelta>>,
    /// By major version. (PG-637)
    pub(super) reliable_summarizers: Mutex<BTreeMap<u32, bool>>,
    pub(super) page_lsn_client: OnceLock<Arc<dyn PageLsnClient>>,
    /// The requests of other members' audits that may wait, and the one that reads. (REST-530)
    pub(super) page_lsn_queue: tokio::sync::Semaphore,
    pub(super) page_lsn_reader: Arc<tokio::sync::Mutex<()>>,
    /// Held while `pg_wal` is read, and below while the tablespaces are looked at. (PG-650, PG-651)
    pub(super) wal_reader: Arc<tokio::sync::Mutex<()>>,
    pub(super) tablespace_reader: Arc<tokio::sync::Mutex<()>>,
    /// The operations whose last attempt failed, and why. (PG-620)
    pub(super) failures: Mutex<BTreeMap<ProblemKind, String>>,
    pub(super) scripts: RunningScripts,
}

/// The local PostgreSQL. Clones refer to the same server.
#[derive(Clone)]
pub struct LocalPostgres(Arc<LocalPostgresState>);

impl Deref for LocalPostgres {
    type Target = LocalPostgresState;

    fn deref(&self) -> &LocalPostgresState {
        &self.0
    }
}

/// Marks a long operation, which owns the state as long as this value lives.
pub(super) struct BusyGuard<'a>(&'a AtomicUsize);

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl LocalPostgres {
    /// Creates the state without touching the server. The first observation takes over a running one.
    /// (PG-014)
    pub fn new(settings: Arc<PostgresSettings>, hooks: PostmasterHooks) -> Self {
        let role = role_on_disk(&settings);
        let passwords = KnownPasswords::load(&settings);
        let last_start = StartMemory::load(settings, role_of_settings(role));
        let postgres = Self(Arc::new(LocalPostgresState {
            settings: RwLock::new(passwords.applied_to(last_start.settings())),
            awaited: watch::Sender::new(passwords.awaited()),
            passwords: Mutex::new(passwords),
            last_start: Mutex::new(last_start),
            stops: AtomicUsize::new(0),
            hooks,
            tracked: Mutex::new(PublishedState { state: State::Stopped, since: boottime(), role }),
            postmaster: Mutex::new(None),
            session: tokio::sync::Mutex::new(None),
            facts: Mutex::new(LastKnown::default()),
            disk: Mutex::new(None),
            disk_busy: AtomicBool::new(false),
            cancel: CancelSwitch::default(),
            callbacks: CallbackRunner::of(role),
            recovery: Mutex::new(None),
            settings_due: AtomicBool::new(false),
            dry_runs: Mutex::default(),
            logged_remarks: Mutex::default(),
            pg_controldata_output: Mutex::default(),
            files: tokio::sync::Mutex::new(()),
            busy: AtomicUsize::new(0),
            bootstrapping: AtomicBool::new(false),
            kept: Mutex::default(),
            own_files: Mutex::default(),
            joining: AtomicBool::new(false),
            fresh: Mutex::new(None),
            managed: Mutex::default(),
            synchronized: Mutex::default(),
            logical: Mutex::default(),
            fast_stops: Mutex::default(),
            disk_watch: Arc::default(),
            no_orphans_at: Mutex::default(),
            waits_for: Mutex::default(),
            copy_progress: Mutex::default(),
            start_progress: Mutex::default(),
            archives_left_over: AtomicBool::new(false),
            archiver: tokio::sync::Mutex::default(),
            copy_failure: Mutex::default(),
            copy_choice: Mutex::default(),
            is_fetching: AtomicBool::new(false),
            fetched_delta: Mutex::default(),
            reliable_summarizers: Mutex::default(),
            page_lsn_client: OnceLock::new(),
            page_lsn_queue: tokio::sync::Semaphore::new(8),
            page_lsn_reader: Arc::default(),
            wal_reader: Arc::default(),
            tablespace_reader: Arc::default(),
            failures: Mutex::default(),
            scripts: RunningScripts::default(),
        }));
        let settings = postgres.settings();
        postgres.disk_watch.monitor(settings.watch_disk.then(|| settings.data_dir.clone()));
        postgres
    }

    pub fn settings(&self) -> Arc<PostgresSettings> {
        self.settings.read().clone()
    }

    /// Sets other settings; [`LocalPostgres::apply_configuration`] puts them in force.
    pub fn set_settings(&self, settings: Arc<PostgresSettings>) {
        self.disk_watch.monitor(settings.watch_disk.then(|| settings.data_dir.clone()));
        self.change_start_memory_and_passwords(|memory, passwords| {
            passwords.configure(&settings);
            memory.configure(settings);
        });
    }

    /// Changes the record of the last start, and updates the settings in use.
    pub(super) fn change_start_memory<T>(&self, change: impl FnOnce(&mut StartMemory) -> T) -> T {
        let mut memory = self.last_start.lock();
        let result = change(&mut memory);
        let settings = self.passwords.lock().applied_to(memory.settings());
        *self.settings.write() = settings;
        result
    }

    pub(super) fn tracked(&self) -> PublishedState {
        *self.tracked.lock()
    }

    pub(super) fn state(&self) -> State {
        self.tracked().state
    }

    pub(super) fn role(&self) -> Role {
        self.tracked().role
    }

    /// Reports that a stop begins. (REST-455)
    pub(super) fn stops_serving(&self) {
        (self.hooks.on_stop)();
    }

    /// True if the server was a primary when it answered last.
    pub fn is_primary(&self) -> bool {
        self.facts().is_primary == Some(true)
    }

    pub(super) fn enter(&self, state: State) {
        let mut tracked = self.tracked.lock();
        if tracked.state != state {
            tracing::debug!(target: "hathi::postgres", from = %tracked.state, to = %state, "state");
            tracked.state = state;
            tracked.since = boottime();
        }
    }

    /// Sets the role, and with it the settings in use. [`LocalPostgres::apply_due_settings`] puts them in force.
    pub(super) fn become_role(&self, role: Role) {
        self.tracked.lock().role = role;
        if self.change_start_memory(|memory| memory.take_role(role_of_settings(role))) {
            self.settings_due.store(true, Ordering::Release);
        }
    }

    pub(super) fn facts(&self) -> LastKnown {
        self.facts.lock().clone()
    }

    pub(super) fn with_facts<T>(&self, change: impl FnOnce(&mut LastKnown) -> T) -> T {
        change(&mut self.facts.lock())
    }

    pub(super) fn last_disk(&self) -> Option<DataDirState> {
        self.disk.lock().clone()
    }

    pub(super) fn remember_disk(&self, disk: &DataDirState) {
        *self.disk.lock() = Some(disk.clone());
    }

    /// Marks the last observation of the disk as outdated, because the agent has changed files.
    pub(super) fn disk_written(&self) {
        if let Some(disk) = &mut *self.disk.lock() {
            disk.read_at = None;
        }
    }

    pub(super) fn recovery(&self) -> Option<RecoverySettings> {
        self.recovery.lock().clone()
    }

    pub(super) fn set_recovery(&self, recovery: Option<RecoverySettings>) {
        *self.recovery.lock() = recovery;
    }

    pub(super) fn busy(&self) -> BusyGuard<'_> {
        self.busy.fetch_add(1, Ordering::AcqRel);
        BusyGuard(&self.busy)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Acquire) > 0
    }

    /// Returns the known postmaster, if it is alive.
    pub(super) fn postmaster(&self) -> Option<Postmaster> {
        self.postmaster.lock().clone().filter(Postmaster::is_alive)
    }

    /// Returns the living postmaster: the known one, or the one that `postmaster.pid` names now.
    pub(super) async fn find_postmaster(&self) -> Option<Postmaster> {
        if let Some(postmaster) = self.postmaster() {
            return Some(postmaster);
        }
        let data_dir = self.settings().data_dir.clone();
        let found = on_disk(move || hathi_process::find(&data_dir)).await.flatten()?;
        self.hold(found)
    }

    /// Holds a postmaster: reports it to the guard, and waits for its end in a task.
    pub(super) fn hold(&self, id: ProcessId) -> Option<Postmaster> {
        let postmaster = {
            let mut held = self.postmaster.lock();
            if let Some(known) = held.as_ref().filter(|known| known.id == id && known.is_alive()) {
                return Some(known.clone());
            }
            let postmaster = Postmaster::hold(id)?;
            *held = Some(postmaster.clone());
            *self.no_orphans_at.lock() = None;
            postmaster
        };
        (self.hooks.on_postmaster)(Some(id));
        let postgres = self.clone();
        let watched = postmaster.clone();
        tokio::spawn(async move {
            wait_for_exit(&watched).await;
            postgres.ended(watched.id).await;
        });
        Some(postmaster)
    }

    /// Reports the end of a postmaster, once, after its remaining child processes have ended as well.
    async fn ended(&self, id: ProcessId) {
        self.end_orphans(&self.settings(), Deadline::in_ms(2000)).await;
        {
            let mut held = self.postmaster.lock();
            if held.as_ref().is_some_and(|known| known.id == id) {
                *held = None;
            } else {
                return;
            }
        }
        self.close_session();
        tracing::debug!(target: "hathi::postgres", pid = id.pid, "the postmaster has ended");
        (self.hooks.on_postmaster)(None);
        (self.hooks.on_exit)();
    }

    /// Drops the long-lived connection, unless a query runs on it. That query notices the end by itself,
    /// and this call must not wait for it.
    pub(super) fn close_session(&self) {
        if let Ok(mut session) = self.session.try_lock() {
            *session = None;
        }
    }

    pub(super) fn failed(what: &'static str, why: impl ToString) -> PgError {
        PgError::Failed { what, why: why.to_string() }
    }
}

/// Ends when the postmaster does. Works for processes that are not our children.
pub(super) async fn wait_for_exit(postmaster: &Postmaster) {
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
            Err(why) => tracing::warn!(target: "hathi::postgres", "cannot watch a pidfd: {why}"),
        }
    }
    while postmaster.is_alive() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

/// Runs work that may block on the disk beside the event loop. `None` only if the runtime is ending.
pub(super) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

/// Returns the role according to the files on disk; a stopped primary is `demoted`. (PG-003)
fn role_on_disk(settings: &PostgresSettings) -> Role {
    let has = |name: &str| settings.data_dir.join(name).exists();
    if !has("global/pg_control") {
        Role::Uninitialized
    } else if has("standby.signal") || has("recovery.signal") {
        Role::Replica
    } else {
        Role::Demoted
    }
}
