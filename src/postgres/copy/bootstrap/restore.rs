//! Custom bootstrap: makes a restored backup the first member of a cluster.
//!
//! ```text
//!  command ──► recovery, where only the agent can log in ──► the superuser's password ──► ordinary start
//! ```
//! The backup may have other passwords, another superuser, and a pg_hba.conf that does not fit this
//! machine. So PostgreSQL recovers with a pg_hba.conf of the agent, and listens only in a directory that
//! only its operating system user may enter. Both are in [`RESTORE_DIR`]. The user's own files are not
//! changed for the recovery, and a server that outlives its agent accepts no other users.
//!
//! [`RESTORE_DIR`] also records the progress of the bootstrap. A restore may have taken hours: if a later step
//! fails, or the agent ends, the next start continues from there.

use crate::bootstrap::{Bootstrapper, isolation, recovery_log, restore_check};
use crate::copy_target::PreservedBootstrap;
use hathi_dcs::{Deadline, State};
use hathi_disk::remove;
use hathi_model::effects::PgError;
use hathi_model::observation::ControlState;
use hathi_model::operation::Operations;
use hathi_pgclient::Login;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, operating_system_user};
use hathi_postgres_data_dir::agent_files::{DYNAMIC_CONFIG_FILE, RESTORE_DIR};
use hathi_postgres_data_dir::atomic_files::replace;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::cluster_notes::OperationsNote;
use hathi_postgres_data_dir::restore_progress::RestoreStep;
use hathi_postgres_data_dir::{major_version, restore_progress, unfinished_copy};
use hathi_postgres_programs::subprocess::{SubprocessOptions, command_line};
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_server::sql::monitoring::resume_below;
use hathi_postgres_server::sql::users::{self, AgentUsers};
use hathi_postgres_server::supervisor::wait_for_exit;
use hathi_postgres_settings::file_operations::{
    ensure_access_file, remove_generated, remove_triggers, restore_copies,
};
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_postgres_settings::{CustomBootstrap, PostgresSettings};
use hathi_process::{PidFile, Postmaster};
use rustix::process::Signal;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "bootstrap";

impl Bootstrapper {
    /// Restores a backup with the configured command and recovers it. PostgreSQL is stopped again at the
    /// end. Steps that an earlier attempt finished are not repeated.
    pub(super) async fn restore(
        &self,
        settings: &Arc<PostgresSettings>,
        custom: &CustomBootstrap,
        logins: AgentUsers,
    ) -> Result<(), PgError> {
        // An earlier agent may have left the recovering server behind.
        if let Some(left) = self.supervisor.find_postmaster().await {
            self.stop_recovered_server(&left).await?;
        }
        let data_dir = settings.data_dir.clone();
        let step = run_blocking(move || restore_progress::unfinished(&data_dir)).await;
        let step = match step.flatten() {
            Some(step) => {
                tracing::info!(
                    "{} is {}: the bootstrap goes on from there; remove the directory to start over",
                    settings.data_dir.display(),
                    step.word()
                );
                step
            }
            None => {
                self.run_custom(settings, custom).await?;
                self.record_step(RestoreStep::Restored).await?;
                self.data_dir.change(OPERATION, unfinished_copy::finish).await?;
                RestoreStep::Restored
            }
        };
        if step < RestoreStep::Recovered {
            self.server.set_state(State::BootstrapStarting);
            // A restore of the cluster, which sets all users, stays with its archive.
            if logins != AgentUsers::All {
                let settings = settings.clone();
                try_blocking(OPERATION, move || isolation::leave_archive(&settings)).await?;
            }
            self.recover_restored(settings, custom, step, logins).await?;
            self.record_step(RestoreStep::Recovered).await?;
        }
        let reached = if step == RestoreStep::Finished { step } else { RestoreStep::Recovered };
        self.copy_target.set_preserved_bootstrap(Some(PreservedBootstrap::Restored(reached)));
        Ok(())
    }

    async fn record_step(&self, step: RestoreStep) -> Result<(), PgError> {
        self.data_dir.change(OPERATION, move |dir| restore_progress::record(dir, step)).await
    }

    /// Runs the configured command, and prepares the restored data for a start. They stay marked as unfinished.
    pub(super) async fn run_custom(
        &self,
        settings: &Arc<PostgresSettings>,
        custom: &CustomBootstrap,
    ) -> Result<(), PgError> {
        let mut command = command_line(OPERATION, &custom.command)?;
        if !custom.no_params {
            command.arg(format!("--scope={}", settings.scope));
            command.arg(format!("--datadir={}", settings.data_dir.display()));
        }
        for (name, value) in &custom.arguments {
            command.arg(format!("--{name}={value}"));
        }
        command.env(unfinished_copy::DIRECTORY_VARIABLE, &settings.data_dir);
        let method = SubprocessOptions::new(OPERATION).cancel(&self.server.cancel);
        self.copy_target.run_marked(method.run_script(command)).await?;
        if major_version(&settings.data_dir) == 0 {
            let why = format!("no PG_VERSION in {}", settings.data_dir.display());
            return Err(PgError::failed(OPERATION, why));
        }
        let (task_settings, known) = (settings.clone(), self.server.active_settings.operations());
        try_blocking(OPERATION, move || prepare_restored(&task_settings, known)).await
    }

    /// Recovers to the configured target, and sets the password of the superuser.
    async fn recover_restored(
        &self,
        settings: &Arc<PostgresSettings>,
        custom: &CustomBootstrap,
        step: RestoreStep,
        logins: AgentUsers,
    ) -> Result<(), PgError> {
        let by = Deadline::in_ms(u64::from(settings.pg_ctl_timeout) * 1000);
        let signalled = ["recovery.signal", "standby.signal"];
        let signalled = signalled.iter().any(|name| settings.data_dir.join(name).exists());
        let mut recovery = match &custom.recovery_conf {
            // The server had reached its target when the agent ended. A second recovery would not find the
            // target.
            _ if step == RestoreStep::Recovering && !signalled => RecoverySettings::Primary,
            _ if custom.keep_existing_recovery_conf => RecoverySettings::Existing,
            Some(recovery_conf) => RecoverySettings::Explicit(recovery_conf.clone()),
            None => RecoverySettings::Primary,
        };
        let mut unlocked = false;
        loop {
            self.config_files.write_configuration(&recovery, None).await?;
            let hot_standby = self.pauses_at_target(settings, &recovery).await?;
            let data_dir = settings.data_dir.clone();
            try_blocking(OPERATION, move || prepare_recovery_access(&data_dir)).await?;
            let before = self.data_dir.required_limits(by).await;
            let mut words = isolation::server_options(&settings.data_dir, hot_standby);
            words.extend(recovery_log::server_options(settings));
            let server = self
                .starter
                .launch_postmaster(settings.clone(), recovery.clone(), by, &words)
                .await?;
            self.record_step(RestoreStep::Recovering).await?;
            let recovered = match &server {
                Some(server) => {
                    self.wait_for_recovery(settings, server).await.map(|session| (server, session))
                }
                None => Err(self.starter.record_exit_during_start()),
            };
            match recovered {
                Ok((server, Some(session))) => {
                    restore_check::confirm(&settings.data_dir, &session).await?;
                    let by = Deadline::in_ms(60_000);
                    let set = users::set_users(&session, settings, logins, by).await;
                    set.map_err(|why| PgError::failed("setting the superuser's password", why))?;
                    for change in isolation::isolate(settings, &session).await? {
                        tracing::warn!("{change}");
                    }
                    drop(session);
                    return self.stop_recovered_server(server).await;
                }
                Ok((server, None)) => {
                    self.stop_recovered_server(server).await?;
                    if std::mem::replace(&mut unlocked, true) {
                        let why = "no superuser of the restored backup may log in";
                        return Err(PgError::failed(OPERATION, why));
                    }
                    self.single_user.unlock_superuser(settings).await?;
                    // The recovery is over.
                    recovery = RecoverySettings::Primary;
                }
                Err(why) => {
                    // The WAL requires larger settings than the backup knew. Now the control file contains
                    // them.
                    let grew =
                        self.data_dir.required_limits(Deadline::in_ms(10_000)).await != before;
                    let runs = server.is_some_and(|server| server.is_alive());
                    if !hot_standby || runs || !grew || self.server.cancel.is_set() {
                        return Err(why);
                    }
                    tracing::info!(
                        "the recovered WAL requires larger settings: PostgreSQL restarts with them"
                    );
                }
            }
        }
    }

    /// Resumes a replay that waits for larger settings. Returns true if there was one.
    async fn resume_paused_replay(&self, session: &Session) -> bool {
        let by = Deadline::in_ms(10_000);
        let Some(limits) = self.data_dir.required_limits(by).await else { return false };
        let rows = session.rows(&resume_below(&limits), by).await;
        rows.is_ok_and(|rows| !rows.is_empty())
    }

    /// True if PostgreSQL has to wait at its recovery target until an operator has checked the data. Only
    /// then it needs `hot_standby`, and with that every limit that was ever raised in the WAL.
    async fn pauses_at_target(
        &self,
        settings: &PostgresSettings,
        recovery: &RecoverySettings,
    ) -> Result<bool, PgError> {
        let mut targets = Vec::new();
        for name in ["_action", "", "_lsn", "_name", "_time", "_xid"] {
            let name = format!("recovery_target{name}");
            targets.push(match recovery {
                RecoverySettings::Primary | RecoverySettings::Standby(_) => return Ok(false),
                RecoverySettings::Explicit(recovery_conf) => {
                    recovery_conf.get(&name).cloned().unwrap_or_default()
                }
                RecoverySettings::Existing => {
                    match read_parameter(&self.server.cancel, settings, &name).await {
                        // The start reports a configuration that is wrong.
                        Err(why @ PgError::Failed { .. }) => {
                            tracing::warn!("the recovery target is not known: {why}");
                            return Ok(false);
                        }
                        read => read?,
                    }
                }
            });
        }
        let action = targets.remove(0);
        let pauses = action.is_empty() || action.eq_ignore_ascii_case("pause");
        Ok(pauses && targets.iter().any(|target| !target.is_empty()))
    }

    /// Waits until the server is a primary, however long that takes, and logs in. `None`: the backup has no
    /// superuser who may.
    async fn wait_for_recovery(
        &self,
        settings: &PostgresSettings,
        server: &Postmaster,
    ) -> Result<Option<Session>, PgError> {
        let mut is_logged = false;
        let mut last = None;
        let mut pause = Duration::from_millis(20);
        loop {
            self.server.cancel.check()?;
            if !server.is_alive() {
                let why =
                    self.starter.with_server_output("PostgreSQL ended before it had recovered");
                return Err(PgError::failed(OPERATION, why));
            }
            let file = PidFile::read(&settings.data_dir);
            // A login before that would write a line into the server's log each time.
            if file.is_some_and(|file| file.pid == server.id.pid && file.status == "ready") {
                match recovery_state(settings, "template1").await {
                    Ok((session, RecoveryState::Finished)) => return Ok(Some(session)),
                    // The recovery is not at its target yet. After the resume the server ends, and it starts again with
                    // larger settings.
                    Ok((session, RecoveryState::Paused))
                        if self.resume_paused_replay(&session).await => {}
                    Ok((_, RecoveryState::Paused)) if !is_logged => {
                        is_logged = true;
                        tracing::warn!(
                            "PostgreSQL waits at its recovery target; check the data, then resume: psql -h {} -p {} \
                             -U {} -c 'SELECT pg_wal_replay_resume()' postgres",
                            settings.data_dir.join(RESTORE_DIR).display(),
                            settings.port,
                            settings.superuser.username.as_deref().unwrap_or("postgres"),
                        );
                    }
                    Ok((_, RecoveryState::Paused | RecoveryState::Replaying)) => {}
                    Err(why) if is_locked_out(&why) && self.is_in_production().await => {
                        return Ok(None);
                    }
                    Err(why) => {
                        let why = why.to_string();
                        if last.as_ref() != Some(&why) {
                            tracing::warn!("the restored server: {why}");
                            last = Some(why);
                        }
                    }
                }
                // Only logins become rarer. A look at the file costs nothing.
                pause = (pause * 2).min(Duration::from_millis(500));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// True if the control file shows that the recovery is over.
    async fn is_in_production(&self) -> bool {
        let control = self.data_dir.control_file(Deadline::in_ms(10_000)).await;
        control.is_some_and(|control| control.state == ControlState::InProduction)
    }

    /// Stops the server, which has no other users. An archiver that hangs costs a crash recovery, but no
    /// data.
    pub(super) async fn stop_recovered_server(&self, server: &Postmaster) -> Result<(), PgError> {
        let failed = |why: String| PgError::failed("stopping the recovered server", why);
        self.supervisor.session.close();
        for signal in [Signal::INT, Signal::QUIT, Signal::KILL] {
            server.signal(signal).map_err(failed)?;
            tokio::select! {
                () = wait_for_exit(server) => return Ok(()),
                () = tokio::time::sleep(Duration::from_secs(60)) => {}
                () = self.server.cancel.wait() => return Err(PgError::Cancelled),
            }
        }
        Err(failed(format!("process {} does not end", server.id.pid)))
    }
}

/// Removes what a backup has of the agent of the original. `known`: the operations of this cluster. Blocks on the disk.
pub(crate) fn prepare_restored(
    settings: &PostgresSettings,
    known: Arc<Operations>,
) -> io::Result<()> {
    remove(&settings.data_dir.join(DYNAMIC_CONFIG_FILE))?;
    OperationsNote::new(&settings.scope, settings.name.as_str(), known)
        .write(&settings.data_dir)?;
    restore_copies(settings)?;
    remove_generated(settings)?;
    ensure_access_file(settings)?;
    remove_triggers(settings)
}

/// Writes the pg_hba.conf for the recovery, and removes the sockets of a killed server.
pub(crate) fn prepare_recovery_access(data_dir: &Path) -> io::Result<()> {
    let directory = data_dir.join(RESTORE_DIR);
    for entry in std::fs::read_dir(&directory)?.flatten() {
        if entry.file_name().to_string_lossy().starts_with(".s.PGSQL.") {
            remove(&entry.path())?;
        }
    }
    replace(&directory.join("pg_hba.conf"), b"local all all trust\n", 0o600)
}

pub(crate) enum RecoveryState {
    Finished,
    Replaying,
    Paused,
}

/// True if the server answers, and does not accept this user (class 28).
fn is_locked_out(why: &SqlError) -> bool {
    why.code().is_some_and(|code| code.starts_with("28"))
}

/// Logs in as one of the superusers that the backup may have. An error that [`is_locked_out`] means that the
/// server accepts none of them.
pub(crate) async fn recovery_state(
    settings: &PostgresSettings,
    database: &str,
) -> Result<(Session, RecoveryState), SqlError> {
    let by = Deadline::in_ms(10_000);
    let directory = std::fs::File::open(settings.data_dir.join(RESTORE_DIR))
        .map_err(|why| SqlError::Other(why.to_string()))?;
    let mut names = vec!["postgres".to_owned(), operating_system_user()];
    names.extend(settings.superuser.username.clone());
    let mut last: Option<SqlError> = None;
    while let Some(name) = names.pop() {
        let mut target = ConnectTarget {
            // This path leads to the same directory, and is short whatever the directory's name is.
            host: format!("/proc/self/fd/{}", directory.as_raw_fd()),
            dbname: database.into(),
            login: Login { username: Some(name), ..Login::default() },
            ..settings.local_target(0)
        };
        // The owner of a database can give its sessions another role.
        target.options += " -c role=none";
        let session = match Session::open(&target, by).await {
            Ok(session) => session,
            Err(why) => {
                last = last.filter(|last| !is_locked_out(last)).or(Some(why));
                continue;
            }
        };
        let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END, \
                   (SELECT rolsuper FROM pg_roles WHERE rolname = current_user)";
        let row = session.row(sql, by).await?;
        if row.get(1) != Some("t") {
            let message = format!("{:?} is no superuser", target.login.username);
            let why = SqlError::Server { code: "28000".into(), message };
            last = last.filter(|last| !is_locked_out(last)).or(Some(why));
            continue;
        }
        let recovered = match row.get(0) {
            None => RecoveryState::Finished,
            Some("t") => RecoveryState::Paused,
            Some(_) => RecoveryState::Replaying,
        };
        return Ok((session, recovered));
    }
    Err(last.unwrap_or_else(|| SqlError::Other("no user to log in as".into())))
}
