//! Starts the server.

pub mod start_attempts;

use crate::archiver::Archiver;
use crate::start::start_attempts::FailedStart;
use hathi_dcs::{Deadline, PendingChange, Role, State, boottime};
use hathi_model::effects::{PgError, StartMode, StartOutcome};
use hathi_model::problem::ProblemKind;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::SqlError;
use hathi_postgres_data_dir::atomic_files::ensure_writable;
use hathi_postgres_data_dir::blocking::{run_blocking_until, try_blocking};
use hathi_postgres_data_dir::delta_stage::discard_stage;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::control_file::ControlFile;
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::accepted_settings::ParameterChecker;
use hathi_postgres_server::accepted_settings::parameter_check::{
    READABLE_ERROR_OPTIONS, error_reason, is_machine_failure,
};
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::monitor::reasons::{LIMIT_MS, last_error, tail};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::{Supervisor, spawn};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::file_operations::write_signal_files;
use hathi_postgres_settings::last_start::StartMemory;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_postgres_settings::start_requirements::is_private_file;
use hathi_postgres_slots::{SlotManager, conflict_slot};
use hathi_process::{PidFile, Postmaster};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "start";
/// Time in milliseconds within which a start ends if PostgreSQL refuses its configuration.
const REFUSAL_LIMIT_MS: u64 = 10_000;

/// Starts the server, and repeats a start that fails.
pub struct Starter {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub parameter_checker: Arc<ParameterChecker>,
    pub config_files: Arc<ConfigFiles>,
    pub archiver: Arc<Archiver>,
    pub slots: Arc<SlotManager>,
}

impl Starter {
    pub async fn start_server(
        self: &Arc<Self>,
        how: StartMode,
        by: Deadline,
    ) -> Result<StartOutcome, PgError> {
        let _busy = self.server.mark_busy();
        self.server.cancel.check()?;
        let recovery = match &how {
            StartMode::AsPrimary => RecoverySettings::Primary,
            StartMode::AsStandby(upstream) => RecoverySettings::Standby(upstream.clone()),
        };
        if let StartMode::AsStandby(_) = how {
            self.config_files.forget_sync_names();
        }
        match how {
            StartMode::AsPrimary => self.server.set_role(Role::Primary),
            StartMode::AsStandby(_) if self.server.role() == Role::StandbyLeader => {}
            StartMode::AsStandby(_) => self.server.set_role(Role::Replica),
        }
        if self.server.state() == State::Restarting {
            self.callbacks.expect_restart();
            self.server.active_settings.change_start_memory(StartMemory::use_configured_parameters);
        } else {
            self.callbacks.expect_start();
        }
        let mut was_launched = false;
        let mut started =
            self.attempt_start(recovery, State::Starting, by, &mut was_launched).await;
        // A postmaster that was launched fails only by ending. The error has its output, if there is any.
        if let Err(PgError::Failed { why, .. }) = &mut started
            && was_launched
            && self.server_output().is_none()
            && let Some(reason) = self.reason_of_failed_start().await
        {
            *why = format!("{why}: {reason}");
        }
        if let Err(why @ PgError::Failed { .. }) = &started {
            self.server
                .record_failure(ProblemKind::Start, format!("PostgreSQL does not run: {why}"));
        }
        started
    }

    /// Starts the server with this recovery configuration; its state meanwhile is `state`.
    pub async fn start_with_recovery(
        self: &Arc<Self>,
        recovery: RecoverySettings,
        state: State,
        by: Deadline,
    ) -> Result<StartOutcome, PgError> {
        self.attempt_start(recovery, state, by, &mut false).await
    }

    /// Like [`Self::start_with_recovery`]. Sets `was_launched` if a postmaster ran in the attempt whose error is returned.
    async fn attempt_start(
        self: &Arc<Self>,
        recovery: RecoverySettings,
        state: State,
        by: Deadline,
        was_launched: &mut bool,
    ) -> Result<StartOutcome, PgError> {
        self.supervisor.session.close();
        if let Some(postmaster) = self.supervisor.find_postmaster().await {
            tracing::error!(pid = postmaster.id.pid, "PostgreSQL is already running");
            self.server.set_state(state);
            *was_launched = true;
            return self.wait_until_ready(&postmaster, by).await;
        }
        if let Err(why) = self.data_dir.refuse_half_written(OPERATION).await {
            self.server.set_state(State::StartFailed);
            return Err(why);
        }
        discard_stage(&self.server.settings().data_dir).await;
        if matches!(recovery, RecoverySettings::Standby(_)) {
            conflict_slot::discard(&self.server.settings().data_dir).await;
            crate::skipped_timelines::remove_unused(self.server.settings().data_dir.clone()).await;
        }
        self.server.set_state(state);
        let mut failed: Option<FailedStart> = None;
        loop {
            let before = self.data_dir.required_limits(by).await;
            let (began, stops) = (boottime(), self.supervisor.stop_count());
            self.server.take_settings_due();
            let start_settings = self.server.settings();
            let (started, has_run, ended) = match self
                .launch_postmaster(start_settings.clone(), recovery.clone(), by, &[])
                .await
            {
                Ok(Some(server)) => {
                    let started = self.wait_until_ready(&server, by).await;
                    (started, true, !server.is_alive())
                }
                Ok(None) => (Err(self.record_exit_during_start()), true, true),
                Err(why) => {
                    self.server.set_state(State::StartFailed);
                    (Err(why), false, true)
                }
            };
            let why = match started {
                Ok(outcome) => {
                    let Some(failed) = failed else { return Ok(outcome) };
                    return Ok(self.conclude_attempts(failed, outcome).await);
                }
                Err(why) => why,
            };
            if failed.is_none() {
                *was_launched = has_run;
            }
            // The WAL that a standby replays may require larger settings than its control file knew. Now the
            // control file contains them. Each attempt raises one of the settings, so the attempts end.
            let again = failed.is_none()
                && has_run
                && recovery != RecoverySettings::Primary
                && ended
                && self.data_dir.required_limits(Deadline::in_ms(10_000)).await != before;
            if !again {
                // A refused configuration ends a start at once. A later end has another cause.
                let by_itself = ended
                    && boottime().since(began) <= REFUSAL_LIMIT_MS
                    && self.supervisor.stop_count() == stops
                    && !self.server.cancel.is_set()
                    && !self.server.is_bootstrapping();
                let mut attempts = match failed {
                    Some(failed) if !by_itself => return Err(self.end_attempts(failed).await),
                    Some(failed) => failed,
                    None if !by_itself => return Err(why),
                    None => self.plan_attempts(why, start_settings, has_run, by).await?,
                };
                if !self.next_attempt(&mut attempts).await {
                    return Err(attempts.why);
                }
                failed = Some(attempts);
            }
            self.server.set_state(state);
        }
    }

    /// Returns the reason for which PostgreSQL refuses the files of a failed start. `None`: nothing shows that
    /// the configuration was the cause.
    ///
    /// The agent does not have the output of that start, so PostgreSQL starts once more without an address to
    /// listen on: then it ends before it changes the data.
    pub(super) async fn find_refusal(
        &self,
        start_settings: Arc<PostgresSettings>,
        by: Deadline,
    ) -> Option<String> {
        let start_settings =
            self.parameter_checker.without_refused_parameters(start_settings).await;
        let mut command = std::process::Command::new(start_settings.binary("postgres"));
        command.args(spawn::arguments(&start_settings, &start_settings.effective_parameters()));
        command.args(["--listen_addresses=", "--unix_socket_directories="]);
        for option in READABLE_ERROR_OPTIONS {
            command.args(["-c", option]);
        }
        hathi_process::spawn::scrub_environment(&mut command);
        command.env("LC_ALL", "C");
        let by = by.earlier(Deadline::in_ms(REFUSAL_LIMIT_MS));
        let ended = SubprocessOptions::new(OPERATION).by(by).quiet().run(command.into()).await;
        let last_lines = ended.ok()?.last_lines;
        if is_machine_failure(&last_lines) {
            return None;
        }
        let fatal = |line: &&str| line.starts_with("FATAL:") && !line.contains("no socket created");
        let fatal: Vec<&str> = last_lines.lines().filter(fatal).collect();
        if !fatal.is_empty() {
            return Some(error_reason(&fatal.join("\n")));
        }
        // PostgreSQL reads these files last.
        let parameters = start_settings.effective_parameters();
        let is_missing = |path: &&String| !std::path::Path::new(path).exists();
        let mut access =
            ["hba_file", "ident_file"].into_iter().filter_map(|name| parameters.get(name));
        access.find(is_missing).map(|path| format!("{path} does not exist"))
    }

    /// Writes the files and starts the postmaster; `more` are additional options for this start only.
    /// `None`: the postmaster ran, and has ended already. On a busy machine a refused start is as quick as that.
    pub async fn launch_postmaster(
        &self,
        settings: Arc<PostgresSettings>,
        recovery: RecoverySettings,
        by: Deadline,
        more: &[String],
    ) -> Result<Option<Postmaster>, PgError> {
        let major = major_version(&settings.data_dir);
        if major == 0 {
            let why = format!("{} has no readable PG_VERSION", settings.data_dir.display());
            return Err(PgError::failed(OPERATION, why));
        }
        self.parameter_checker.forget_remarks();
        self.parameter_checker.forget_missing_libraries();
        let unadapted = settings.clone();
        let settings = self.parameter_checker.without_refused_parameters(settings).await;
        let mut parameters = settings.effective_parameters();
        let control = match recovery {
            RecoverySettings::Primary => None,
            _ => self.data_dir.control_file(by).await,
        };
        let raised_settings = match &recovery {
            // A restored backup demands them as well.
            RecoverySettings::Standby(_)
            | RecoverySettings::Explicit(_)
            | RecoverySettings::Existing => match &control {
                Some(control) => raise_to_control(control, &mut parameters),
                None => {
                    tracing::warn!(
                        "pg_control cannot be read: limits below the primary's would end the start"
                    );
                    BTreeMap::new()
                }
            },
            RecoverySettings::Primary => BTreeMap::new(),
        };
        self.monitor.reset_for_start(raised_settings, control.as_ref());
        let task_settings = settings.clone();
        let signals = recovery.clone();
        let prepared = try_blocking(OPERATION, move || {
            for directory in needed_directories(&task_settings) {
                ensure_writable(&directory)?;
            }
            write_signal_files(&task_settings, &signals).map_err(|why| why.to_string())
        });
        let prepared = prepared.await;
        self.data_dir.invalidate_cache();
        prepared?;
        if let RecoverySettings::Standby(Some(upstream)) = &recovery
            && let Some(address) = ServerAddress::from_url(&upstream.conn_url)
        {
            self.config_files
                .write_passfile(&settings.pgpass, &address, &settings.replication)
                .await?;
        }
        self.server.active_settings.load_last_start(unadapted.clone()).await;
        self.config_files.write_configuration(&recovery, Some(parameters.clone())).await?;
        self.config_files.set_recovery(Some(recovery));
        if more.is_empty() {
            self.server.active_settings.record_start_attempt(unadapted).await;
        }
        self.supervisor.end_orphans(&settings, by).await;
        self.server.cancel.check()?;
        self.supervisor.spawn_postmaster(settings, parameters, more.to_vec()).await
    }

    /// Records that the postmaster ended before it was ready, and returns the error with its last output.
    pub fn record_exit_during_start(&self) -> PgError {
        self.server.set_state(State::StartFailed);
        PgError::failed(OPERATION, self.with_server_output("PostgreSQL ended during its start"))
    }

    /// Waits until the server accepts connections, ends, or time is up.
    pub async fn wait_until_ready(
        self: &Arc<Self>,
        postmaster: &Postmaster,
        by: Deadline,
    ) -> Result<StartOutcome, PgError> {
        let settings = self.server.settings();
        let began = boottime();
        let mut last_try = began;
        loop {
            if !postmaster.is_alive() {
                return Err(self.record_exit_during_start());
            }
            self.server.cancel.check()?;
            let status = PidFile::read(&settings.data_dir)
                .filter(|file| file.pid == postmaster.id.pid)
                .map(|file| file.status);
            // The status in postmaster.pid shows when a login can succeed. It is tried now and then all the
            // same, but seldom while it must fail, because PostgreSQL logs each such attempt as FATAL.
            let should_query = match status.as_deref() {
                Some("ready") => true,
                Some("starting") => boottime().since(last_try) > 5000,
                _ => boottime().since(last_try) > 250,
            };
            if should_query {
                last_try = boottime();
                match self.monitor.query_row(by.earlier(Deadline::in_ms(3000))).await {
                    Ok(row) => {
                        self.monitor.record_first_row(row);
                        // From now on the agent uses the addresses of this server, even if others are configured.
                        self.data_dir
                            .read_state(&settings, by.earlier(Deadline::in_ms(1000)))
                            .await;
                        self.complete_start();
                        return Ok(StartOutcome::Ready);
                    }
                    // The login may wait for a lock that the standby has replayed.
                    Err(SqlError::TimedOut { .. })
                        if status.as_deref() == Some("ready")
                            && self
                                .monitor
                                .query_status(by.earlier(Deadline::in_ms(3000)))
                                .await
                                .is_ok() =>
                    {
                        self.complete_start();
                        return Ok(StartOutcome::Ready);
                    }
                    Err(
                        SqlError::Rejecting(_)
                        | SqlError::NoResponse(_)
                        | SqlError::TimedOut { .. },
                    ) => {}
                    Err(why @ (SqlError::Server { .. } | SqlError::Other(_))) => {
                        // The server accepts connections, but rejects the agent. Only the operator can
                        // correct that.
                        tracing::warn!("cannot log in as superuser: {why}");
                        if status.as_deref() == Some("ready") {
                            self.complete_start();
                            return Ok(StartOutcome::Ready);
                        }
                    }
                }
            }
            if by.left().is_zero() {
                return Ok(StartOutcome::StillStarting);
            }
            let pause = if boottime().since(began) < 2000 { 5 } else { 25 };
            tokio::time::sleep(by.left().min(Duration::from_millis(pause))).await;
        }
    }

    /// Enters the state `running`, copies the configuration files, and runs the pending callback.
    pub fn complete_start(self: &Arc<Self>) {
        self.server.forget_failure(ProblemKind::Start);
        self.server.set_state(State::Running);
        self.server.active_settings.record_start();
        self.server.active_settings.save_passwords();
        self.slots.forget_failed_slots();
        if !self.server.is_bootstrapping() {
            let starter = self.clone();
            hathi_tasks::spawn(async move {
                starter.config_files.save_copies(starter.server.settings()).await
            });
        }
        self.callbacks.run_pending();
        self.archiver.archive_as_former_primary();
    }

    /// Appends the end of the server's output to `why`, if the output is kept in a file.
    pub fn with_server_output(&self, why: &str) -> String {
        self.server_output().map_or_else(|| why.to_owned(), |text| format!("{why}: {text}"))
    }

    fn server_output(&self) -> Option<String> {
        self.server.settings().server_output.as_ref().and_then(|path| tail(path, 6))
    }

    /// Returns the reason for which the postmaster has just ended during its start.
    async fn reason_of_failed_start(&self) -> Option<String> {
        let (settings, by) = (self.server.settings(), Deadline::in_ms(LIMIT_MS));
        let logged = settings.clone();
        match run_blocking_until(by, move || last_error(&logged)).await? {
            Some(reason) => Some(reason),
            None => self.find_refusal(settings, by).await,
        }
    }
}

/// Raises the parameters that are smaller than those of the primary whose WAL this standby replays. Returns
/// the old and new values.
fn raise_to_control(
    control: &ControlFile,
    parameters: &mut BTreeMap<String, String>,
) -> BTreeMap<String, PendingChange> {
    let mut raised_settings = BTreeMap::new();
    for (name, needed) in control.limits {
        let configured: Option<i64> = parameters.get(name).and_then(|value| value.parse().ok());
        if let Some(configured) = configured
            && needed > configured
        {
            let change =
                PendingChange { old_value: needed.to_string(), new_value: configured.to_string() };
            raised_settings.insert(name.to_owned(), change);
            parameters.insert(name.to_owned(), needed.to_string());
        }
    }
    raised_settings
}

/// Returns the directories that a start needs.
fn needed_directories(settings: &PostgresSettings) -> Vec<std::path::PathBuf> {
    let mut needed = settings.socket_directories().unwrap_or_default();
    if let Some(path) = settings.parameters.get("stats_temp_directory") {
        needed.push(settings.data_dir.join(path));
    }
    if settings.krbsrvname.is_none()
        && !is_private_file(&settings.pgpass)
        && let Some(parent) = settings.pgpass.parent().filter(|path| !path.as_os_str().is_empty())
    {
        needed.push(parent.to_owned());
    }
    needed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directories_that_a_start_needs() {
        let mut settings = PostgresSettings::new("a", "demo", "/d", 5432);
        settings.pgpass = "/home/p/pass".into();
        for (name, value) in
            [("unix_socket_directories", "/run/x, rel"), ("stats_temp_directory", "pg_stat_tmp")]
        {
            settings.parameters.insert(name.into(), value.into());
        }
        let needed = |settings: &PostgresSettings| {
            let all = needed_directories(settings);
            all.iter().map(|path| path.display().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(needed(&settings), ["/run/x", "/d/rel", "/d/pg_stat_tmp", "/home/p"]);
        settings.krbsrvname = Some("pg".into());
        assert_eq!(needed(&settings), ["/run/x", "/d/rel", "/d/pg_stat_tmp"]);
    }
}
