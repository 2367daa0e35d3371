//! Writes the configuration files, and puts changed settings in force.

pub mod access_check;
pub mod commit_wait;
mod lockout;
pub mod passfile;
pub mod start_record;
pub mod synchronized_standby_slots;
pub mod synchronous_standby_names;
pub mod withheld_archive;

use crate::accepted_settings::ParameterChecker;
use crate::callbacks::{CallbackAction, CallbackRunner};
use crate::config_files::access_check::{AccessVerdict, lines_on_disk};
use crate::config_files::commit_wait::CommitWait;
use crate::config_files::synchronized_standby_slots::SynchronizedSlots;
use crate::config_files::synchronous_standby_names::ManagedBy;
use crate::directory::DataDirectory;
use crate::monitor::Monitor;
use crate::state::ServerState;
use crate::supervisor::Supervisor;
use hathi_dcs::{Deadline, Millis, State};
use hathi_model::effects::PgError;
use hathi_model::problem::ProblemKind;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::file_operations::{copy_files, given_recovery, write_all};
use hathi_postgres_settings::postgresql_conf::{RecoverySettings, empty_recovery_targets};
use hathi_postgres_settings::{PostgresSettings, citus, client_lockout};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const OPERATION: &str = "writing the configuration";
/// Time limit in milliseconds for the queries of a reload.
const QUERY_LIMIT_MS: u64 = 2_000;

/// Writes PostgreSQL's configuration files, and makes the server reload them.
pub struct ConfigFiles {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub parameter_checker: Arc<ParameterChecker>,
    pub commit_wait: Arc<CommitWait>,
    /// `restore_command` is left out of the configuration for a moment.
    pub is_archive_withheld: AtomicBool,
    /// pg_hba.conf admits only standbys for a moment.
    pub has_client_lockout: AtomicBool,
    pub memory: FilesMemory,
}

/// What the agent has decided about the files, and keeps from one write to the next.
#[derive(Default)]
pub struct FilesMemory {
    /// The recovery settings that were written last; `None`: an earlier agent wrote them.
    recovery: Mutex<Option<RecoverySettings>>,
    sync_names_managed_by: Mutex<ManagedBy>,
    /// The names that the server kept in spite of the last change that failed, and the time of that.
    kept_sync_names: Mutex<Option<(String, Millis)>>,
    synchronized_slots: Mutex<SynchronizedSlots>,
    /// An operator has asked for a reload, and the server has not got it yet.
    is_reload_requested: AtomicBool,
    /// Number of times that the archive was withheld.
    withholdings: Mutex<u64>,
    /// The archive hangs, so not even a promotion gets it back before this time.
    archive_skipped_until: Mutex<Millis>,
}

impl ConfigFiles {
    pub fn recovery(&self) -> Option<RecoverySettings> {
        self.memory.recovery.lock().clone()
    }

    pub fn set_recovery(&self, recovery: Option<RecoverySettings>) {
        *self.memory.recovery.lock() = recovery;
    }

    /// Puts the settings in force as far as a reload can: writes the files that changed, and reloads if one
    /// did. The next observation reports what needs a restart.
    ///
    /// # Errors
    /// A file cannot be written, or PostgreSQL could not read a value. The next observation tries again.
    pub async fn apply_configuration(&self) -> Result<(), PgError> {
        let state = self.server.state();
        let settings = self.server.settings();
        let may = matches!(state, State::Running | State::Starting | State::Restarting);
        if !may || self.server.is_busy() || major_version(&settings.data_dir) == 0 {
            // The start writes the files; a missing data directory has none.
            // A start that is under way may have written them already.
            if may {
                self.server.mark_settings_due();
            } else {
                self.memory.is_reload_requested.store(false, Ordering::Release);
            }
            return Ok(());
        }
        // The next observation repeats what failed.
        self.write_and_reload().await.inspect_err(|_| self.server.mark_settings_due())
    }

    /// Makes the next [`Self::apply_configuration`] reload even if it changes no file. The server reads more than the
    /// agent writes: certificates, included files, and a pg_hba.conf that the operator edits.
    pub fn request_reload(&self) {
        self.memory.is_reload_requested.store(true, Ordering::Release);
    }

    /// Writes the files, asks the running server about those that control logins, and reloads.
    async fn write_and_reload(&self) -> Result<(), PgError> {
        let settings = self.server.settings();
        // A library that was installed since needs no restart.
        self.parameter_checker.forget_missing_libraries();
        let before = lines_on_disk(settings).await;
        let is_requested = self.memory.is_reload_requested.swap(false, Ordering::AcqRel);
        let written = self.rewrite_configuration().await;
        if is_requested && written.is_err() {
            // A full disk must not keep a role in that the operator has shut out.
            self.reload().await?;
        }
        let changed = written? || is_requested;
        let was_checked = self
            .server
            .active_settings
            .change_start_memory(|memory| std::mem::replace(&mut memory.access_checked, true));
        if !changed && was_checked {
            return Ok(());
        }
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        let verdict = self.revert_refused_lines(&before, by).await;
        if verdict == AccessVerdict::Unanswered {
            // The next observation of a running server repeats the check.
            self.server.active_settings.change_start_memory(|memory| memory.access_checked = false);
            self.server.mark_settings_due();
        }
        let again = verdict == AccessVerdict::Reverted && self.rewrite_configuration().await?;
        if changed || again {
            self.reload().await?;
        }
        // Values that wait for their check are not in force, and no start may return to them.
        if self.parameter_checker.failure().is_none() {
            self.record_reload(&self.server.settings(), verdict == AccessVerdict::Accepted, by)
                .await;
        }
        Ok(())
    }

    /// Puts settings that are due in force, as far as a reload can, if the server runs; otherwise its start
    /// does. Works beside the caller, because the check of the settings must delay neither a cycle nor a promotion.
    pub fn apply_due_settings(self: &Arc<Self>) {
        let may = self.server.state() == State::Running && !self.server.is_busy();
        if !may || !self.server.take_settings_due() {
            return;
        }
        let config_files = self.clone();
        hathi_tasks::spawn(async move {
            if let Err(why) = config_files.write_and_reload().await {
                // The next observation repeats it.
                config_files.server.mark_settings_due();
                config_files.server.warn_once(format!("the settings are not in force: {why}"));
            }
        });
    }

    /// Admits clients if an upgrade has left its lockout behind, because its agent was killed or its write failed. The
    /// lockout keeps the agent out too, and the other writes of the files wait for a login.
    pub fn remove_stale_lockout(self: &Arc<Self>) {
        let files = self.clone();
        hathi_tasks::spawn(async move {
            let _writing = files.server.active_settings.lock_files().await;
            if files.server.is_busy() || files.has_client_lockout.load(Ordering::Acquire) {
                return;
            }
            let settings = files.server.settings();
            // The next login that is refused repeats a write that failed.
            let was_there = run_blocking(move || client_lockout::set(&settings, false)).await;
            if matches!(was_there, Some(Ok(true))) {
                let _ = files.supervisor.signal_reload().await;
            }
        });
    }

    /// Returns the recovery settings of a server that ran before this agent started; they stay as they are.
    fn recovery_on_disk(&self, settings: &PostgresSettings) -> RecoverySettings {
        if self.monitor.last_known().is_primary != Some(false) {
            return RecoverySettings::Primary;
        }
        RecoverySettings::Explicit(self.given_recovery(settings))
    }

    /// Returns the recovery settings with which a standby restarts as a standby, also if an earlier agent started it.
    pub fn standby_recovery(&self, settings: &PostgresSettings) -> RecoverySettings {
        if let Some(recovery @ RecoverySettings::Standby(_)) = self.recovery() {
            return recovery;
        }
        let mut given = self.given_recovery(settings);
        // Without this the recovery would end with the local WAL, and the server would be a second primary.
        given.insert("standby_mode".to_owned(), "on".to_owned());
        RecoverySettings::Explicit(given)
    }

    fn given_recovery(&self, settings: &PostgresSettings) -> BTreeMap<String, String> {
        let text = |path: &Path| file_bytes::read_lossy(path).unwrap_or_default();
        let auto_conf = text(&settings.data_dir.join("postgresql.auto.conf"));
        let mut given = given_recovery(&text(&settings.config_file()), &auto_conf);
        self.align_restore_command(settings, &mut given);
        given
    }

    /// Sends SIGHUP and runs the callback.
    pub async fn reload(&self) -> Result<(), PgError> {
        self.supervisor.signal_reload().await?;
        self.callbacks.run_callback(CallbackAction::Reload);
        Ok(())
    }

    /// Writes all files. Returns whether a file that a reload reads has changed. `parameters` are those of
    /// this start if they differ from the configured ones.
    pub async fn write_configuration(
        &self,
        recovery: &RecoverySettings,
        parameters: Option<BTreeMap<String, String>>,
    ) -> Result<bool, PgError> {
        let _writing = self.server.active_settings.lock_files().await;
        self.write_locked(recovery, parameters).await
    }

    /// Writes all files with other recovery settings, which every later write keeps.
    pub async fn change_recovery(&self, recovery: RecoverySettings) -> Result<(), PgError> {
        let _writing = self.server.active_settings.lock_files().await;
        self.write_locked(&recovery, None).await?;
        self.set_recovery(Some(recovery));
        Ok(())
    }

    /// Returns the settings from which the files are written.
    pub fn written_settings(&self) -> Arc<PostgresSettings> {
        self.without_withheld_archive(self.server.settings())
    }

    fn without_withheld_archive(
        &self,
        mut settings: Arc<PostgresSettings>,
    ) -> Arc<PostgresSettings> {
        if self.is_archive_withheld.load(Ordering::Acquire) {
            Arc::make_mut(&mut settings).recovery_conf.remove("restore_command");
        }
        settings
    }

    /// Writes all files with the recovery settings that the server has. They are read under the lock, because the
    /// writer before may have changed the upstream.
    pub async fn rewrite_configuration(&self) -> Result<bool, PgError> {
        let _writing = self.server.active_settings.lock_files().await;
        let recovery =
            self.recovery().unwrap_or_else(|| self.recovery_on_disk(&self.server.settings()));
        self.write_locked(&recovery, None).await
    }

    async fn write_locked(
        &self,
        recovery: &RecoverySettings,
        parameters: Option<BTreeMap<String, String>>,
    ) -> Result<bool, PgError> {
        // In this order: the result for the configured settings is known, so a failover waits for no dry run.
        let settings =
            self.parameter_checker.without_refused_parameters(self.server.settings()).await;
        let settings = self.without_withheld_archive(settings);
        let recovery = recovery.clone();
        let mut parameters = parameters.unwrap_or_else(|| settings.effective_parameters());
        let file = settings.config_file();
        let before = run_blocking(move || file_bytes::read_lossy(file)).await;
        let before = before.and_then(Result::ok).unwrap_or_default();
        self.insert_sync_names(&recovery, &settings, &before, &mut parameters);
        self.memory.synchronized_slots.lock().insert_list(&recovery, &before, &mut parameters);
        for (name, change) in self.monitor.last_known().raised_above(&parameters) {
            parameters.insert(name, change.old_value);
        }
        let targets = match recovery {
            // `latest` may be a timeline that these data cannot reach, or that the leader is not on.
            RecoverySettings::Standby(_) => (self.monitor.last_known().target_timeline)
                .map(|target| [("recovery_target_timeline".into(), target.to_string())].into()),
            RecoverySettings::Primary => {
                self.supervisor.postmaster().map(|_| empty_recovery_targets(&before))
            }
            RecoverySettings::Explicit(_) | RecoverySettings::Existing => None,
        };
        let is_locked_out = self.has_client_lockout.load(Ordering::Acquire);
        let server = self.server.clone();
        let work = run_blocking(move || {
            if let Some(warning) = citus::complete_node_conninfo(&settings, &mut parameters) {
                server.warn_once(warning);
            }
            let was_locked_out = client_lockout::set(&settings, false)
                .map_err(|why| format!("pg_hba.conf: {why}"))?;
            let changed = write_all(&settings, &recovery, targets, &parameters)?;
            if is_locked_out && let Err(why) = client_lockout::set(&settings, true) {
                tracing::warn!("clients may connect before the standbys: pg_hba.conf: {why}");
            }
            Ok::<_, String>(changed || was_locked_out != is_locked_out)
        });
        let result = work.await.unwrap_or_else(|| Err("the agent is ending".into()));
        match result {
            // An attempt that failed may have changed some files, which no reload has read.
            Ok(changed) => Ok(self.server.forget_failure(ProblemKind::Configuration) || changed),
            Err(why) => {
                self.server.record_failure(
                    ProblemKind::Configuration,
                    format!("PostgreSQL's configuration cannot be written: {why}"),
                );
                Err(PgError::failed(OPERATION, why))
            }
        }
    }

    /// Saves copies of the configuration files, in case an original is missing after a clone.
    pub async fn save_copies(&self, settings: Arc<PostgresSettings>) {
        let saved = run_blocking(move || copy_files(&settings)).await;
        if let Some(Err(why)) = saved {
            tracing::warn!("copies of the configuration files: {why}");
        }
    }
}
