//! Creates a new cluster. The module `restore` makes one from a backup.

pub mod cluster_restore;
pub(crate) mod isolation;
pub mod recovery_log;
pub mod restore;
pub mod restore_check;
pub mod restored_version;

use crate::basebackup::option_word;
use crate::copy_target::{CopyTarget, PreservedBootstrap};
use hathi_config::new_cluster::{NO_CHECKSUMS, initdb_defaults};
use hathi_dcs::{Deadline, Role, State, boottime};
use hathi_disk::remove;
use hathi_model::effects::{PgError, StartOutcome};
use hathi_model::observation::ServerStatus;
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_pgclient::session::SqlError;
use hathi_postgres_data_dir::agent_files::OF_INIT_FILE;
use hathi_postgres_data_dir::atomic_files::{mode_for, rename_tree, replace};
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::restore_progress::RestoreStep;
use hathi_postgres_data_dir::{major_version, restore_progress, unfinished_copy, wal_link};
use hathi_postgres_formats::file_bytes;
use hathi_postgres_lifecycle::single_user::SingleUserMode;
use hathi_postgres_lifecycle::start::Starter;
use hathi_postgres_programs::subprocess::{SubprocessOptions, command_line};
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::citus::create_group;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::sql::users::{
    AgentUsers, create_database, create_other_users, create_superuser,
};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::file_operations::{ensure_base, write_access_files};
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_postgres_settings::start_requirements::passfile_for;
use hathi_postgres_settings::{BootstrapMethod, PostgresSettings, ToolOption, preflight};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

const OPERATION: &str = "bootstrap";

/// Milliseconds for which a new server may reject the agent's own login before the bootstrap fails.
const LOGIN_LIMIT_MS: u64 = 10_000;

/// Time limits in milliseconds for the creation of users, and for that of the Citus database with its extension.
const USERS_LIMIT_MS: u64 = 60_000;
const CITUS_LIMIT_MS: u64 = 300_000;

/// Options of initdb that only the agent sets.
const RESERVED_INITDB_OPTIONS: [&str; 5] = ["pgdata", "nosync", "pwfile", "sync-only", "version"];

/// Creates a new cluster, with initdb or from a backup.
pub struct Bootstrapper {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub config_files: Arc<ConfigFiles>,
    pub starter: Arc<Starter>,
    pub single_user: Arc<SingleUserMode>,
    pub copy_target: Arc<CopyTarget>,
}

impl Bootstrapper {
    pub async fn bootstrap_server(&self) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.server.cancel.check()?;
        self.server.set_bootstrapping(true);
        let result = self.bootstrap_and_start().await;
        if result.is_err() {
            self.server.set_bootstrapping(false);
        }
        result
    }

    async fn bootstrap_and_start(&self) -> Result<(), PgError> {
        let settings = self.server.settings();
        self.copy_target.set_preserved_bootstrap(None);
        self.copy_target.end_earlier_method(&settings.data_dir).await?;
        self.data_dir.change(OPERATION, set_unfinished_aside).await?;
        let mark = settings.data_dir.join(OF_INIT_FILE);
        let is_of_init = try_blocking(OPERATION, move || mark.try_exists()).await?;
        let of_init = is_of_init.then(|| BootstrapMethod::Custom(Default::default()));
        let state = match of_init.as_ref().unwrap_or(&settings.bootstrap.method) {
            BootstrapMethod::Initdb => {
                let data_dir = settings.data_dir.clone();
                let step = run_blocking(move || restore_progress::unfinished(&data_dir)).await;
                if step.flatten().is_some() {
                    let why = format!(
                        "{} holds a restored backup whose bootstrap did not end: set bootstrap.method as it was to go on \
                     with it, or remove the directory",
                        settings.data_dir.display()
                    );
                    return Err(PgError::failed(OPERATION, why));
                }
                self.server.set_state(State::Initdb);
                self.run_initdb(&settings)
                    .await
                    .inspect_err(|_| self.server.set_state(State::InitdbFailed))?;
                State::Starting
            }
            BootstrapMethod::Custom(custom) => {
                self.server.set_state(State::CustomBootstrap);
                let restored = self.restore(&settings, custom, AgentUsers::Superuser).await;
                restored.inspect_err(|_| self.server.set_state(State::CustomBootstrapFailed))?;
                State::BootstrapStarting
            }
            BootstrapMethod::Never => {
                return Err(PgError::failed(OPERATION, "bootstrap.method is none"));
            }
        };
        self.data_dir.change(OPERATION, wal_link::link_again).await?;
        self.server.set_role(Role::Primary);
        let by = Deadline::in_ms(u64::from(settings.pg_ctl_timeout) * 1000);
        match self.starter.start_with_recovery(RecoverySettings::Primary, state, by).await? {
            StartOutcome::Ready | StartOutcome::FellBack(_) => Ok(()),
            StartOutcome::StillStarting if state == State::BootstrapStarting => Ok(()),
            StartOutcome::StillStarting => Err(PgError::TimedOut {
                what: "the first start",
                waited_ms: u64::from(settings.pg_ctl_timeout) * 1000,
            }),
        }
    }

    async fn run_initdb(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        let mut command = Command::new(settings.binary("initdb"));
        for (name, value) in &initdb_options(settings).await? {
            if RESERVED_INITDB_OPTIONS.contains(&name.as_str()) {
                return Err(PgError::failed("initdb", format!("option {name:?} is not allowed")));
            }
            command.arg(option_word(name, value.as_deref()));
        }
        if let Some(user) = &settings.superuser.username {
            command.arg(format!("--username={user}"));
        }
        let failed = |why: std::io::Error| PgError::failed("initdb", why);
        // Removed when it goes out of scope, whatever happens.
        let mut password_file = None;
        if let Some(password) = &settings.superuser.password {
            let mut file = tempfile::NamedTempFile::new().map_err(failed)?;
            file.write_all(password.as_bytes()).and_then(|()| file.flush()).map_err(failed)?;
            command.arg(format!("--pwfile={}", file.path().display()));
            password_file = Some(file);
        }
        command.arg(&settings.data_dir);
        command.env(unfinished_copy::DIRECTORY_VARIABLE, &settings.data_dir);
        let initdb = SubprocessOptions::new("initdb").cancel(&self.server.cancel);
        self.copy_target.run_marked(initdb.run_checked(command)).await?;
        drop(password_file);
        let task_settings = settings.clone();
        try_blocking("initdb", move || append_hba(&task_settings)).await?;
        // initdb has synced its files.
        self.data_dir.change("initdb", unfinished_copy::unmark).await?;
        self.config_files.save_copies(settings.clone()).await;
        Ok(())
    }

    /// Waits until the server is a primary, then creates the users and runs the script.
    pub async fn finish_bootstrap(&self) -> Result<(), PgError> {
        let settings = self.server.settings();
        let preserved = self.copy_target.preserved_bootstrap();
        let result = async {
            self.wait_for_primary().await?;
            if preserved == Some(PreservedBootstrap::Restored(RestoreStep::Finished)) {
                return Ok(());
            }
            self.create_users_and_run_script(&settings).await
        };
        let result = result.await;
        self.server.set_bootstrapping(false);
        result?;
        self.server.set_role(Role::Primary);
        if let Some(PreservedBootstrap::Restored(_)) = preserved {
            self.copy_target
                .set_preserved_bootstrap(Some(PreservedBootstrap::Restored(RestoreStep::Finished)));
            self.data_dir.change(OPERATION, restore_progress::remove_record).await?;
        }
        self.server.set_state(State::Running);
        self.config_files.save_copies(settings).await;
        self.callbacks.expect_start();
        self.callbacks.run_pending(); // The only callback of a bootstrap.
        Ok(())
    }

    /// Waits without a time limit, because crash recovery may be long. Ends with the postmaster, or when
    /// cancelled.
    async fn wait_for_primary(&self) -> Result<(), PgError> {
        let mut locked_out_since = None;
        loop {
            self.server.cancel.check()?;
            if self.supervisor.find_postmaster().await.is_none() {
                return Err(PgError::failed(
                    OPERATION,
                    "PostgreSQL ended before it became a primary",
                ));
            }
            match self.monitor.query_row(Deadline::in_ms(3000)).await {
                Ok(row) if matches!(row.server, ServerStatus::Primary { .. }) => return Ok(()),
                // Class 28: the server accepts connections but rejects this login, and waiting does not
                // correct pg_hba.conf.
                Err(SqlError::Server { code, message }) if code.starts_with("28") => {
                    let since = *locked_out_since.get_or_insert_with(boottime);
                    if boottime().since(since) > LOGIN_LIMIT_MS {
                        let why = format!(
                            "the agent cannot log in: {message}; correct postgresql.pg_hba or \
                             postgresql.authentication.superuser"
                        );
                        return Err(PgError::failed(OPERATION, why));
                    }
                }
                Ok(_) | Err(_) => locked_out_since = None,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn create_users_and_run_script(
        &self,
        settings: &PostgresSettings,
    ) -> Result<(), PgError> {
        create_superuser(settings, Deadline::in_ms(USERS_LIMIT_MS)).await?;
        let is_empty = settings.bootstrap.method == BootstrapMethod::Initdb
            && !matches!(
                self.copy_target.preserved_bootstrap(),
                Some(PreservedBootstrap::Restored(_))
            );
        if is_empty {
            let created = create_database(settings, Deadline::in_ms(USERS_LIMIT_MS)).await;
            created.map_err(|why| PgError::failed("bootstrap.database", why))?;
        }
        if let Some(text) = &settings.bootstrap.post_bootstrap {
            self.run_post_bootstrap(settings, text).await?;
        }
        // The script may have taken any time.
        create_other_users(settings, Deadline::in_ms(USERS_LIMIT_MS)).await?;
        // A restored backup has the extension, and the metadata of its formation.
        if let Some(citus) = settings.citus.as_ref().filter(|_| is_empty) {
            let created = create_group(settings, citus, Deadline::in_ms(CITUS_LIMIT_MS)).await;
            created.map_err(|why| PgError::failed("creating the Citus database", why))?;
        }
        Ok(())
    }

    /// Runs the script `post_bootstrap`.
    async fn run_post_bootstrap(
        &self,
        settings: &PostgresSettings,
        text: &str,
    ) -> Result<(), PgError> {
        let what = "post_bootstrap";
        let mut command = command_line(what, text)?;
        let address = ServerAddress {
            host: settings.local_host(settings.use_unix_socket),
            port: settings.port.to_string(),
            dbname: settings.database.clone(),
        };
        let passfile = passfile_for(settings, "local");
        self.config_files.write_passfile(&passfile, &address, &settings.superuser).await?;
        let info = Conninfo::new(&address, &settings.superuser);
        command
            .arg(info.to_argument(major_version(&settings.data_dir)))
            .envs(info.environment())
            .env("PGPASSFILE", &passfile)
            .env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0")
            .envs(settings.kerberos_service());
        let result =
            SubprocessOptions::new(what).cancel(&self.server.cancel).run_script(command).await;
        run_blocking(move || remove(&passfile)).await;
        result
    }

    /// Renames the data directory of a failed bootstrap. What may have taken hours stays, a restored backup
    /// or a finished copy, and the next start continues with it.
    pub async fn rename_data_dir(&self) -> Result<(), PgError> {
        const OPERATION: &str = "setting the data directory aside";
        self.supervisor.refuse_while_running(OPERATION).await?;
        self.server.set_bootstrapping(false);
        self.copy_target.keep_unfinished().await;
        let preserved = self.copy_target.preserved_bootstrap();
        let work = self.data_dir.change(OPERATION, move |data_dir| {
            let step = match preserved {
                Some(PreservedBootstrap::Copied) => return Ok(None),
                Some(PreservedBootstrap::Restored(step)) => Some(step),
                None => restore_progress::unfinished(data_dir),
            };
            match step {
                // The restore can continue from where its recovery was interrupted.
                Some(RestoreStep::Recovering) => Ok(None),
                Some(step) => restore_progress::record(data_dir, step).map(|()| None),
                None => rename_tree(data_dir).map(Some),
            }
        });
        match work.await? {
            Some(aside) => tracing::info!("the failed data directory is now {}", aside.display()),
            None => tracing::warn!(
                "{} is kept: the next start goes on with it, once \
                 the cause of the failure is fixed; to start over, remove the directory",
                self.server.settings().data_dir.display()
            ),
        }
        self.server.set_role(Role::Uninitialized);
        Ok(())
    }
}

/// Renames what an interrupted method has left. It is not removed: the cluster has no other data, and an operator may
/// have put these there.
fn set_unfinished_aside(data_dir: &Path) -> std::io::Result<()> {
    if !unfinished_copy::is_marked(data_dir) || !unfinished_copy::has_data(data_dir) {
        return Ok(());
    }
    let what = unfinished_copy::describe(data_dir);
    let aside = rename_tree(data_dir).map_err(|why| {
        std::io::Error::other(format!(
            "{what}; otherwise empty it, because it cannot be renamed: {why}"
        ))
    })?;
    tracing::warn!("an unfinished copy is now {}", aside.display());
    Ok(())
}

/// Returns the options of `bootstrap.initdb`, with the defaults of a new cluster.
async fn initdb_options(settings: &Arc<PostgresSettings>) -> Result<Vec<ToolOption>, PgError> {
    let mut options = settings.bootstrap.initdb.clone();
    options.extend(default_options(settings).map_err(|why| PgError::failed("initdb", why))?);
    if options.iter().any(|(name, _)| name == NO_CHECKSUMS) {
        let settings = settings.clone();
        let major = run_blocking(move || preflight::release(&settings).ok()).await.flatten();
        options.retain(|(name, _)| name != NO_CHECKSUMS || major >= Some(18));
    }
    Ok(options)
}

/// Chooses methods with which the agent itself can log in. They also make PostgreSQL 13 store passwords for SCRAM.
fn default_options(settings: &PostgresSettings) -> Result<Vec<ToolOption>, &'static str> {
    let has_md5 = settings.parameters.get("password_encryption").is_some_and(|it| it == "md5");
    let by_password = if has_md5 { "md5" } else { "scram-sha-256" };
    // `peer` would stand before the lines for other users of the socket.
    let has_socket_users = settings.use_unix_socket
        || settings.use_unix_socket_repl
        || settings.bootstrap.pg_hba.iter().any(|line| line.trim_start().starts_with("local"));
    let by_socket = if has_socket_users { by_password } else { "peer" };
    let mut options = initdb_defaults(&settings.bootstrap.initdb, by_socket, by_password);
    let has_own_rules = !settings.pg_hba.is_empty() || settings.parameters.contains_key("hba_file");
    let needs_password = |(_, value): &ToolOption| value.as_deref() == Some(by_password);
    if has_own_rules && settings.superuser.password.is_none() {
        options.retain(|it| !needs_password(it));
    } else if !has_own_rules
        && options.iter().any(needs_password)
        && [&settings.superuser, &settings.replication].iter().any(|it| it.password.is_none())
    {
        return Err(
            "every user of this machine would be trusted: give superuser and replication a password in \
             postgresql.authentication, or write postgresql.pg_hba, or add `auth: trust` to bootstrap.initdb",
        );
    }
    Ok(options)
}

/// Writes the configured pg_hba.conf, or appends the lines of `bootstrap.pg_hba` to initdb's.
/// initdb's own files contain no work of a user, so they may be replaced at once.
fn append_hba(settings: &PostgresSettings) -> std::io::Result<()> {
    // The configuration directory may lie outside the data directory, where only Debian's packages create it.
    std::fs::create_dir_all(&settings.config_dir)?;
    write_access_files(settings, settings.config_dir != settings.data_dir)?;
    let ours = !settings.pg_hba.is_empty() || settings.parameters.contains_key("hba_file");
    if settings.bootstrap.pg_hba.is_empty() || ours {
        return Ok(());
    }
    let path = settings.config_dir.join("pg_hba.conf");
    if !path.exists() {
        ensure_base(settings)?; // Copies initdb's file.
    }
    let old = std::fs::read(&path)?;
    let added = settings.bootstrap.pg_hba.iter().map(String::as_bytes);
    let text = file_bytes::join(file_bytes::lines(&old).chain(added));
    replace(&path, &text, mode_for(&settings.data_dir, &path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initdb_trusts_no_user_unless_the_file_says_so() {
        let methods = |settings: &PostgresSettings| {
            let options = default_options(settings)?.into_iter();
            Ok::<_, &str>(options.filter_map(|(_, value)| value).collect::<Vec<_>>().join(" "))
        };
        let mut settings = PostgresSettings::new("a", "demo", Path::new("/data"), 5432);
        (settings.superuser.password, settings.replication.password) = (None, None);
        assert!(methods(&settings).is_err());
        let mut trusting = settings.clone();
        trusting.bootstrap.initdb = vec![("auth".into(), Some("trust".into()))];
        assert_eq!(methods(&trusting).unwrap(), "");
        let mut with_rules = settings.clone();
        with_rules.pg_hba = vec!["hostssl all all all cert".into()];
        assert_eq!(methods(&with_rules).unwrap(), "peer");
        settings.superuser.password = Some("one".into());
        settings.replication.password = Some("other".into());
        assert_eq!(methods(&settings).unwrap(), "peer scram-sha-256");
        settings.use_unix_socket = true;
        settings.parameters.insert("password_encryption".into(), "md5".into());
        assert_eq!(methods(&settings).unwrap(), "md5 md5");
    }

    #[test]
    fn lines_for_the_first_pg_hba() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pg_hba.conf");
        let after = |settings: &PostgresSettings| {
            std::fs::write(&path, "local all all peer\n").unwrap();
            append_hba(settings).unwrap();
            std::fs::read_to_string(&path).unwrap()
        };
        let mut settings = PostgresSettings::new("a", "demo", dir.path(), 5432);
        settings.bootstrap.pg_hba = vec!["host all all ::1/128 md5".into()];
        assert_eq!(after(&settings), "local all all peer\nhost all all ::1/128 md5\n");
        let mut elsewhere = settings.clone();
        elsewhere.parameters.insert("hba_file".into(), "/etc/hba".into());
        assert_eq!(after(&elsewhere), "local all all peer\n");
        settings.pg_hba = vec!["local all all trust".into()];
        let text = after(&settings);
        assert!(text.ends_with("\nlocal all all trust\n"), "{text}");
    }
}
