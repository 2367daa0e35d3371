//! Observation of the local server.

mod hang;
pub mod pending_restart;
mod session_check;
pub mod start_progress;

use crate::observer::session_check::{Occasion, SessionCheck, is_server_fault};
use crate::observer::start_progress::StartProgress;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::observation::{
    DataDirContent, Observation, ReplicationStatus, ServerStatus, StorageStatus,
};
use hathi_pgclient::session::SqlError;
use hathi_postgres_copy::copy_progress::CopyStatus;
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_data_dir::unused_copy;
use hathi_postgres_lifecycle::start::Starter;
use hathi_postgres_lifecycle::stop::Stopper;
use hathi_postgres_server::accepted_settings::ParameterChecker;
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::{DataDirState, DataDirectory};
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::monitor::standby_status::ServerAnswer;
use hathi_postgres_server::sql::monitoring::{MonitoringRow, resume_below};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::{PostmasterHooks, Supervisor};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::known_passwords::KnownPasswords;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_postgres_slots::SlotManager;
use hathi_process::{Postmaster, directory_lock};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An observation that several callers wait for.
pub(crate) type SharedObservation = Shared<BoxFuture<'static, Option<Observation>>>;

/// What the observer keeps from one observation to the next.
#[derive(Default)]
pub(crate) struct ObserverMemory {
    /// True until the first answer of a server that was found running.
    is_joining_server: AtomicBool,
    /// The state is `starting` because a server that ran rejects connections. It may be shutting down.
    has_run: AtomicBool,
    shared_observation: Mutex<Option<SharedObservation>>,
    /// What the running start showed last.
    start_progress: Mutex<Option<StartProgress>>,
    /// The login that waits for a server which has not answered.
    login_probe: Mutex<Option<hang::LoginProbe>>,
    /// What new sessions have shown of the running server.
    session_check: Mutex<Option<SessionCheck>>,
}

/// Combines what the other parts know into one observation, and updates the state by it.
pub struct Observer {
    pub(crate) server: Arc<ServerState>,
    pub(crate) callbacks: Arc<CallbackRunner>,
    pub(crate) data_dir: Arc<DataDirectory>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) parameter_checker: Arc<ParameterChecker>,
    pub(crate) config_files: Arc<ConfigFiles>,
    pub(crate) slots: Arc<SlotManager>,
    pub(crate) starter: Arc<Starter>,
    pub(crate) stopper: Arc<Stopper>,
    pub(crate) copy_status: Arc<CopyStatus>,
    pub(crate) hooks: Arc<PostmasterHooks>,
    pub(crate) memory: ObserverMemory,
}

impl Observer {
    pub(crate) async fn observe_server(self: &Arc<Self>, by: Deadline) -> Observation {
        let settings = self.server.settings();
        let mut disk = self.data_dir.read_state(&settings, by).await;
        let tracked = match (self.supervisor.postmaster(), disk.postmaster) {
            (Some(tracked), _) => Some(tracked),
            (None, Some(left))
                if disk.data_dir == DataDirContent::Empty && !self.server.is_busy() =>
            {
                stop_abandoned_server(left);
                None
            }
            (None, pid_file_process) => pid_file_process.and_then(|id| self.adopt_postmaster(id)),
        };
        if let Some(postmaster) = &tracked
            && self.is_displaced(postmaster, &disk, by).await
        {
            let why = format!(
                "{} is not the directory in which PostgreSQL runs; was a volume mounted there?",
                settings.data_dir.display()
            );
            disk = DataDirState::of(DataDirContent::Inaccessible(why));
        }
        // A proof counts only if it is older than the position that the query returns.
        let was_unproven = self.config_files.commit_wait.is_unproven();
        let mut occasion = None;
        let server = match &tracked {
            None => ServerStatus::Down,
            Some(postmaster) if postmaster.is_frozen() => {
                ServerStatus::Unresponsive("the postmaster is stopped by a signal".into())
            }
            Some(_) => match self.monitor.query_status(by).await {
                Ok(ServerAnswer::Standby(standby)) => {
                    self.record_answer();
                    ServerStatus::Standby(standby)
                }
                Ok(ServerAnswer::Row(row)) => {
                    self.update_from_row(&row);
                    let is_primary = matches!(row.server, ServerStatus::Primary { .. });
                    occasion = Some(Occasion::Row { loaded: row.loaded.clone(), is_primary });
                    self.update_pending_restart(&settings, &row, by).await;
                    self.resume_if_stuck(&disk, &row, by).await;
                    let mut server = row.server;
                    if let ServerStatus::Standby(standby) = &mut server {
                        // No copy must begin for WAL that the archive will bring in a moment.
                        standby.from_archive |= !standby.streaming
                            && self.config_files.is_archive_withheld.load(Ordering::Acquire);
                    }
                    server
                }
                Err(SqlError::Rejecting(_) | SqlError::NoResponse(_))
                    if self.supervisor.postmaster().is_none() =>
                {
                    ServerStatus::Down
                }
                Err(SqlError::Rejecting(_)) => {
                    if !self.server.is_busy() && self.server.state() == State::Running {
                        self.server.set_state(State::Starting);
                        self.memory.has_run.store(true, Ordering::Release);
                    }
                    ServerStatus::Starting
                }
                Err(SqlError::NoResponse(why)) => match self.server.state() {
                    State::Starting | State::BootstrapStarting | State::Restarting => {
                        ServerStatus::Starting
                    }
                    State::Initdb
                    | State::InitdbFailed
                    | State::CustomBootstrap
                    | State::CustomBootstrapFailed
                    | State::CreatingReplica
                    | State::Running
                    | State::StartFailed
                    | State::RestartFailed
                    | State::Stopping
                    | State::Stopped
                    | State::StopFailed
                    | State::Crashed => ServerStatus::Unresponsive(why),
                },
                Err(
                    why
                    @ (SqlError::TimedOut { .. } | SqlError::Server { .. } | SqlError::Other(_)),
                ) => {
                    if matches!(why, SqlError::Server { .. }) {
                        *self.memory.login_probe.lock() = None; // An error is an answer.
                    }
                    occasion = is_server_fault(&why).then_some(Occasion::Fault);
                    // pg_hba.conf has refused the login.
                    if why.code() == Some("28000") {
                        self.config_files.remove_stale_lockout();
                    }
                    // The old passwords do not serve this member, so the leader need not keep them for it.
                    if why.is_wrong_password() {
                        self.server
                            .active_settings
                            .change_known_passwords(KnownPasswords::record_refusal);
                    }
                    if self.supervisor.postmaster().is_none() {
                        ServerStatus::Down
                    } else {
                        ServerStatus::Unresponsive(why.to_string())
                    }
                }
            },
        };
        let alive = server != ServerStatus::Down;
        self.memory.has_run.fetch_and(self.server.state() == State::Starting, Ordering::AcqRel);
        if !alive && !self.server.is_busy() {
            self.supervisor.end_orphans_unless_searched(&settings, by).await;
            self.record_unexpected_exit();
        }
        if disk.unfinished_rewind.is_some() && matches!(server, ServerStatus::Primary { .. }) {
            self.data_dir.accept_half_written().await;
        }
        let streams = matches!(&server, ServerStatus::Standby(standby) if standby.streaming);
        let is_at_work = streams || matches!(server, ServerStatus::Primary { .. });
        if is_at_work {
            self.server.active_settings.note_upstream_login(false);
        }
        if disk.is_unused_copy && is_at_work {
            let data_dir = settings.data_dir.clone();
            // The next observation repeats a removal that failed.
            run_blocking_until(by, move || unused_copy::unmark(&data_dir)).await;
        }
        let start_stalls_ms = match &tracked {
            Some(postmaster) if server == ServerStatus::Starting => {
                self.start_stalls_ms(postmaster.id).await
            }
            Some(_) | None => 0,
        };
        let hang = self.detect_hang(tracked.as_ref(), &server, by).await;
        let refuses_sessions = self.check_sessions(tracked.as_ref(), &server, occasion);
        let target = self.monitor.last_known().target_timeline;
        let mut storage = self.data_dir.storage_status(&settings, &disk, &server, target, by).await;
        storage.archive = self.monitor.archive_progress(&server, by).await;
        let archive_wait_ms = self.config_files.archive_wait_ms(&server).await;
        let mut observation = self.build_observation(&settings, &disk, server, alive);
        observation.replication.is_unproven =
            alive && (was_unproven || self.config_files.commit_wait.is_unproven());
        Observation {
            start_stalls_ms,
            hang,
            archive_wait_ms,
            refuses_sessions,
            storage,
            ..observation
        }
    }

    /// True if `data_dir` names other data than those of this postmaster, after a mount or a rename.
    async fn is_displaced(
        &self,
        postmaster: &Postmaster,
        disk: &DataDirState,
        by: Deadline,
    ) -> bool {
        let pid = postmaster.id.pid;
        if disk.postmaster == Some(postmaster.id)
            || disk.data_dir != DataDirContent::Present
            || self.server.is_busy()
        {
            return false;
        }
        let data_dir = self.server.settings().data_dir.clone();
        let read = move || directory_lock::works_elsewhere(pid, &data_dir);
        run_blocking_until(by, read).await == Some(true)
    }

    /// Enters the state `running` after any answer of the server, unless the server has ended since.
    fn record_answer(&self) {
        let is_known_to_run =
            matches!(self.server.state(), State::Running | State::Stopping | State::Restarting);
        if !is_known_to_run && !self.server.is_busy() && self.supervisor.postmaster().is_some() {
            self.starter.complete_start();
        }
    }

    /// Updates the state after the server has ended although the agent did not stop it.
    fn record_unexpected_exit(&self) {
        // A start may have begun, or even ended, since the server was found to be down.
        if self.server.is_busy() || self.supervisor.postmaster().is_some() {
            return;
        }
        match self.server.state() {
            State::Running => self.server.set_state(State::Crashed),
            State::Starting if self.memory.has_run.swap(false, Ordering::AcqRel) => {
                self.server.set_state(State::Crashed)
            }
            State::Starting | State::BootstrapStarting => self.server.set_state(State::StartFailed),
            State::Initdb
            | State::InitdbFailed
            | State::CustomBootstrap
            | State::CustomBootstrapFailed
            | State::CreatingReplica
            | State::StartFailed
            | State::Restarting
            | State::RestartFailed
            | State::Stopping
            | State::Stopped
            | State::StopFailed
            | State::Crashed => {}
        }
    }

    fn build_observation(
        &self,
        settings: &PostgresSettings,
        disk: &DataDirState,
        server: ServerStatus,
        alive: bool,
    ) -> Observation {
        let published = self.server.published_state();
        let last_known = self.monitor.last_known();
        let is_primary = match &server {
            ServerStatus::Primary { .. } => true,
            ServerStatus::Standby(_) | ServerStatus::Down => false,
            ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                matches!(published.role, Role::Primary | Role::Promoted)
            }
        };
        let answered = matches!(server, ServerStatus::Primary { .. } | ServerStatus::Standby(_));
        let row = last_known.row.filter(|_| answered);
        let (details, mut slots, mut replication) = match row {
            Some(row) => (Some(row.details), row.slots, row.replication),
            None => (None, Vec::new(), ReplicationStatus::default()),
        };
        replication.has_opt_outs = last_known.has_opt_outs;
        replication.do_clients_opt_out = last_known.do_clients_opt_out;
        self.slots.mark_safe_slots(&mut slots);
        let failover = &mut replication.failover;
        failover.is_set_by_operator =
            self.config_files.is_operators_list(settings, &failover.waits_for);
        let bootstrapping = self.server.is_bootstrapping();
        let control = disk.control.as_ref();
        let creating = bootstrapping || published.state == State::CreatingReplica;
        Observation {
            data_dir: disk.data_dir.clone(),
            alive,
            state: published.state,
            state_since: published.since,
            role: published.role,
            server,
            system_id: control.and_then(|c| c.system_id.clone()).filter(|_| !creating),
            slots,
            pending_restart: if alive { last_known.pending } else { BTreeMap::new() },
            details,
            can_rewind: settings.use_pg_rewind
                && settings.has_binary("pg_rewind")
                && control.is_some_and(|c| c.wal_log_hints || c.data_checksums),
            is_primary,
            replication,
            fast_stop_ms: self.stopper.longest_fast_stop(),
            disk_stalls_ms: self.data_dir.health.stalls_ms(),
            copy_progress: self.copy_status.progress(published.state),
            unfinished_rewind: disk.unfinished_rewind.clone().filter(|_| !is_primary),
            start_stalls_ms: 0,
            hang: Default::default(),
            archive_wait_ms: 0,
            refuses_sessions: false,
            storage: StorageStatus::default(),
            copy_failure: self.copy_status.failure(),
            pending_step: disk.pending_step,
            is_unused_copy: disk.is_unused_copy,
            copy_choice: self.copy_status.choice(),
            tries_delta_copy: control.is_some()
                && disk.data_dir == DataDirContent::Present
                && settings.tries_delta_copy(disk.major),
        }
    }

    /// Resumes the replay of a standby whose settings are smaller than its primary's WAL requires.
    /// PostgreSQL pauses it for ever; after the resume the server ends, and it starts again with larger
    /// settings. A pause that an operator requested stays.
    async fn resume_if_stuck(&self, disk: &DataDirState, row: &MonitoringRow, by: Deadline) {
        let ServerStatus::Standby(standby) = &row.server else { return };
        let Some(control) = disk.control.as_ref().filter(|_| standby.replay_paused) else { return };
        let sql = resume_below(&control.limits);
        let Ok(session_guard) = self.supervisor.session.lock(by).await else { return };
        let Some(session) = session_guard.as_ref() else { return };
        match session.rows(&sql, by).await {
            Ok(rows) if !rows.is_empty() => tracing::warn!(
                "replay waits for larger settings; resumed, so that the server restarts with them"
            ),
            Ok(_) => {}
            Err(why) => tracing::debug!("resuming the replay: {why}"),
        }
    }

    /// Updates state and role after an answer of the server.
    pub(crate) fn update_from_row(self: &Arc<Self>, row: &MonitoringRow) {
        let is_primary = matches!(row.server, ServerStatus::Primary { .. });
        self.monitor.record_row(row);
        self.config_files.note_sync_names(row);
        if self.server.is_busy() {
            return;
        }
        if is_primary && matches!(self.config_files.recovery(), Some(RecoverySettings::Standby(_)))
        {
            // An operator promoted it, or the agent did not wait for the end of the promotion.
            self.config_files.set_recovery(Some(RecoverySettings::Primary));
        }
        let is_joining_server = self.memory.is_joining_server.swap(false, Ordering::AcqRel);
        if is_joining_server {
            let role = match (is_primary, self.server.role()) {
                (true, Role::Promoted) => Role::Promoted,
                (true, _) => Role::Primary,
                (false, Role::StandbyLeader) => Role::StandbyLeader,
                (false, _) => Role::Replica,
            };
            self.server.set_role(role);
        }
        if is_joining_server && self.server.state() == State::Running {
            // The start was completed by an answer without a row, which does not set the role.
            self.callbacks.report_role_change();
        }
        self.record_answer();
        if !is_joining_server {
            self.config_files.apply_due_settings();
            return;
        }
        let observer = self.clone();
        hathi_tasks::spawn(async move {
            // The server runs with the files of an earlier agent.
            let settings = observer.server.settings();
            observer.server.active_settings.load_last_start(settings.clone()).await;
            if !is_primary && !settings.by_role.is_empty() {
                // Only the HA loop knows whether this is the standby leader.
                observer.server.mark_settings_due();
            } else if let Err(why) = observer.config_files.apply_configuration().await {
                tracing::error!("joining the running server: {why}");
            }
        });
    }

    /// Takes over a postmaster that the agent did not start.
    fn adopt_postmaster(&self, id: hathi_process::ProcessId) -> Option<hathi_process::Postmaster> {
        let postmaster = self.supervisor.track_postmaster(id)?;
        if !self.server.is_busy() {
            tracing::info!(pid = id.pid, "joining a running PostgreSQL");
            self.memory.is_joining_server.store(true, Ordering::Release);
            self.callbacks.expect_start();
            if self.server.state() != State::Restarting {
                self.server.set_state(State::Starting);
            }
        }
        Some(postmaster)
    }

    /// Returns a current observation for GET /patroni. Simultaneous callers share one. `None`: there is no
    /// new observation by `by`.
    pub async fn observe_shared(self: &Arc<Self>, by: Deadline) -> Option<Observation> {
        let shared = {
            let mut running = self.memory.shared_observation.lock();
            match running.as_ref().filter(|shared| shared.peek().is_none()) {
                Some(shared) => shared.clone(),
                None => {
                    let observer = self.clone();
                    // The observation may outlive its first caller, so it has a time limit of its own.
                    let limit = by.earlier(Deadline::in_ms(2000));
                    let observe_server = async move { Some(observer.observe_server(limit).await) };
                    let shared = observe_server.boxed().shared();
                    *running = Some(shared.clone());
                    shared
                }
            }
        };
        tokio::time::timeout(by.left(), shared).await.ok().flatten()
    }
}

/// Stops a server that an agent left behind during a bootstrap. The bootstrap continues without it.
pub(crate) fn stop_abandoned_server(server: hathi_process::ProcessId) {
    if let Some(server) = Postmaster::open(server)
        && let Err(why) = server.signal(Signal::INT)
    {
        tracing::warn!("a server that an earlier agent started: {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assembly::LocalPostgres;
    use hathi_dcs::{Lsn, Timeline};
    use hathi_model::observation::ControlState;
    use hathi_postgres_formats::control_file::ControlFile;
    use hathi_postgres_server::supervisor::PostmasterHooks;
    use std::sync::Arc;

    /// No program runs for the answer, so one that cannot run is enough.
    #[tokio::test]
    async fn when_pg_rewind_is_possible() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("pg_rewind");
        std::fs::write(&program, "").unwrap();
        let mut settings = PostgresSettings::new("a", "demo", dir.path(), 1);
        settings.bin_dir = Some(dir.path().to_owned());
        let can = |settings: &PostgresSettings, control: Option<(bool, bool)>| {
            let control = control.map(|(wal_log_hints, data_checksums)| ControlFile {
                system_id: None,
                state: ControlState::ShutDown,
                checkpoint: Lsn(1),
                checkpoint_redo: Lsn(1),
                checkpoint_time: None,
                checkpoint_timeline: Timeline(1),
                min_recovery_end: Lsn(0),
                is_in_backup_recovery: false,
                min_recovery_timeline: None,
                wal_log_hints,
                data_checksums,
                limits: [("max_connections", 100); 5],
            });
            let disk =
                DataDirState { control, major: 15, ..DataDirState::of(DataDirContent::Present) };
            let postgres =
                LocalPostgres::new(Arc::new(settings.clone()), PostmasterHooks::default());
            postgres
                .observer
                .build_observation(settings, &disk, ServerStatus::Down, false)
                .can_rewind
        };
        assert!(!can(&settings, Some((true, true))), "not configured");
        settings.use_pg_rewind = true;
        for (control, expected) in [
            (Some((true, false)), true),
            (Some((false, true)), true),
            (Some((false, false)), false),
            (None, false),
        ] {
            assert_eq!(can(&settings, control), expected, "{control:?}");
        }
        std::fs::remove_file(program).unwrap();
        assert!(!can(&settings, Some((true, true))), "no program");
    }

    /// An observation has found the server down, and a start has begun or ended since.
    #[tokio::test]
    async fn a_start_since_the_observation_is_no_crash() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(PostgresSettings::new("a", "demo", dir.path(), 1));
        let observer = LocalPostgres::new(settings, PostmasterHooks::default()).observer.clone();
        let after_report = |state| {
            observer.server.set_state(state);
            observer.record_unexpected_exit();
            observer.server.state()
        };
        let after_reports = || [State::Starting, State::Running].map(after_report);
        assert_eq!(after_reports(), [State::StartFailed, State::Crashed]);
        let start = observer.server.mark_busy();
        assert_eq!(after_reports(), [State::Starting, State::Running]);
        drop(start);
        // The test uses its own process as the new postmaster.
        let id = hathi_process::ProcessId::of(std::process::id().cast_signed()).unwrap();
        observer.supervisor.track_postmaster(id).unwrap();
        assert_eq!(after_reports(), [State::Starting, State::Running]);
    }
}
