//! Makes the data directory a copy of another server. (PG-120 … PG-128, PG-350)

use crate::config::config_files::{remove_triggers, restore_copies};
use crate::config::{PostgresSettings, ReplicaMethod, ToolOption};
use crate::data_dir::atomic_files::{remove_tree, rename_tree};
use crate::data_dir::preflight::release;
use crate::data_dir::preserved_files::PreservedFiles;
use crate::data_dir::wal_dir;
use crate::process::left_behind;
use crate::process::subprocess::{LastProgress, SubprocessOptions, command_line};
use crate::replication::bootstrap::option_word;
use crate::replication::copy_slot::HeldWal;
use crate::replication::delta::stage::Stage;
use crate::replication::{restore, unfinished_copy};
use crate::server::{LocalPostgres, PreservedBootstrap, on_disk};
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_config::DeltaCopyMode;
use hathi_dcs::{Deadline, Role, State, boottime};
use hathi_model::effects::{CloneMethod, PgError};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_pgclient::session::ConnectTarget;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

const OPERATION: &str = "creating a replica";

/// Longest text in characters that `GET /patroni` shows of a failure. The log has all of it.
const FAILURE_LIMIT: usize = 500;

/// Options of pg_basebackup that only the agent sets. (PG-127)
const RESERVED_BASEBACKUP_OPTIONS: [&str; 11] = [
    "pgdata",
    "format",
    "wal-method",
    "xlog-method",
    "gzip",
    "version",
    "dbname",
    "host",
    "port",
    "username",
    "password",
];

impl LocalPostgres {
    pub(crate) async fn copy_from(
        &self,
        source: &Upstream,
        by: CloneMethod,
    ) -> Result<(), PgError> {
        let _busy = self.busy();
        self.cancel.check()?;
        self.refuse_while_running(OPERATION).await?;
        self.end_earlier_tools(OPERATION).await?;
        self.enter(State::CreatingReplica);
        self.become_role(Role::Replica);
        let settings = self.settings();
        let address = ServerAddress::from_url(&source.conn_url);
        if by != CloneMethod::BaseBackup && self.resume_delta(&settings, address.as_ref()).await? {
            return Ok(());
        }
        self.copy_choice.lock().take_if(|choice| choice.starts_with("delta"));
        self.keep_own_files(&settings).await;
        let began = boottime();
        let result = self.try_methods(&settings, source, by).await;
        match result {
            Ok(()) => {
                tracing::info!(target: "hathi::postgres", "full copy done in {} ms", boottime().since(began));
                Ok(())
            }
            Err(why) => {
                self.enter(State::Stopped);
                self.become_role(Role::Uninitialized);
                Err(why)
            }
        }
    }

    async fn try_methods(
        &self,
        settings: &Arc<PostgresSettings>,
        source: &Upstream,
        by: CloneMethod,
    ) -> Result<(), PgError> {
        // The remote cluster of a standby cluster may be known by its archive alone. (PG-121)
        let address =
            ServerAddress::from_url(&source.conn_url).filter(|_| by != CloneMethod::WithoutLeader);
        if let Some(address) = &address {
            self.write_passfile(&settings.pgpass, address, &settings.replication).await?;
        }
        let no_address = || {
            let why = format!("{} has no usable address: {:?}", source.name, source.conn_url);
            Self::failed(OPERATION, why)
        };
        let several = source.remote && address.as_ref().is_some_and(|at| at.host.contains(','));
        let basebackup = "basebackup".to_owned();
        let methods = match (by, settings.create_replica_methods.as_slice()) {
            (CloneMethod::BaseBackup, _) | (CloneMethod::ConfiguredMethods, []) => {
                std::slice::from_ref(&basebackup)
            }
            (CloneMethod::ConfiguredMethods | CloneMethod::WithoutLeader, methods) => methods,
        };
        let mut last = Self::failed(OPERATION, "no method is configured");
        for method in methods {
            self.cancel.check()?;
            let custom = match by {
                CloneMethod::ConfiguredMethods => settings.replica_methods.get(method),
                CloneMethod::BaseBackup => None,
                // PG-122
                CloneMethod::WithoutLeader => {
                    match settings.replica_methods.get(method).filter(|method| method.no_leader) {
                        Some(method) => Some(method),
                        None => continue,
                    }
                }
            };
            let (result, keep) = match custom {
                Some(custom) => {
                    let result = self.run_method(settings, custom, address.as_ref()).await;
                    (result, custom.keep_data)
                }
                None if method == "basebackup" => match &address {
                    Some(address) => (self.run_basebackup(settings, address, several).await, false),
                    None => (Err(no_address()), true),
                },
                None => {
                    let own = ReplicaMethod { command: method.clone(), ..ReplicaMethod::default() };
                    (self.run_method(settings, &own, address.as_ref()).await, false)
                }
            };
            match result {
                Ok(()) => {
                    *self.copy_failure.lock() = None;
                    self.after_copy(settings).await?;
                    // A remote primary may permit streaming only.
                    if let Some(address) = address
                        .as_ref()
                        .filter(|_| !source.remote && settings.delta_copy != DeltaCopyMode::Off)
                    {
                        self.copy_summaries(address, &settings.data_dir).await;
                    }
                    return Ok(());
                }
                Err(why) => {
                    tracing::warn!(target: "hathi::postgres", "{method} made no usable copy: {why}");
                    if why != PgError::Cancelled {
                        let text = format!("{method}: {why}").chars().take(FAILURE_LIMIT).collect();
                        *self.copy_failure.lock() = Some(text);
                    }
                    if keep {
                        self.mark_unfinished(settings).await;
                    } else {
                        self.clear_data_dir(settings).await?;
                    }
                    let stop = why == PgError::Cancelled;
                    last = why;
                    if stop {
                        break;
                    }
                }
            }
        }
        Err(last)
    }

    /// Runs pg_basebackup, at most twice. (PG-126)
    async fn run_basebackup(
        &self,
        settings: &PostgresSettings,
        address: &ServerAddress,
        several: bool,
    ) -> Result<(), PgError> {
        let mut info = Conninfo::new(address, &settings.replication);
        if several {
            info.set("target_session_attrs", "read-write"); // PG-216
        }
        let (words, refused) =
            basebackup_words(&settings.basebackup, program_version(settings).await);
        for name in refused {
            tracing::error!(target: "hathi::postgres", "pg_basebackup option {name:?} is not allowed");
        }
        let mut attempt = 0;
        loop {
            attempt += 1;
            self.clear_data_dir(settings).await?;
            self.clear_wal_directory(settings, address).await?;
            let slot = self.prepare_copy_slot(settings, address, HeldWal::Release).await;
            let mut command = basebackup_command(settings, &info);
            command.args(basebackup_target(settings)).args(&words).args(slot);
            let progress = LastProgress::now();
            let copy = SubprocessOptions::new("pg_basebackup")
                .cancel(&self.cancel)
                .idle_limit(&progress, idle_limit(settings))
                .success(command);
            let copy = self.mark_during(settings, copy);
            let options = Some(settings.basebackup.as_slice());
            match self.measured(Some(address), options, &progress, copy).await {
                Ok(_) => return Ok(()),
                // A second attempt does not help if the target is not empty. (PG-353)
                Err(PgError::Failed { what, why }) if why.contains("exists but is not empty") => {
                    let why = format!(
                        "{why}; nothing proves that it is left over from an earlier copy: empty it by hand, or name \
                         another one in postgresql.basebackup"
                    );
                    return Err(PgError::Failed { what, why });
                }
                Err(why) if attempt >= 2 || why == PgError::Cancelled => return Err(why),
                Err(why) => tracing::warn!(target: "hathi::postgres", "{why}; once more in 5 s"),
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(5)) => {}
                () = self.cancel.wait() => return Err(PgError::Cancelled),
            }
        }
    }

    /// Runs pg_basebackup, and marks its directory as unfinished, for an agent that is killed meanwhile. (PG-623)
    ///
    /// pg_basebackup demands an empty directory. It makes `pg_wal/archive_status` after that check.
    async fn mark_during<T>(
        &self,
        settings: &PostgresSettings,
        copy: impl Future<Output = T>,
    ) -> T {
        let has_begun = async {
            loop {
                let status = settings.data_dir.join("pg_wal/archive_status");
                if on_disk(move || status.exists()).await == Some(true) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let mut copy = std::pin::pin!(copy);
        tokio::select! {
            result = &mut copy => return result,
            () = has_begun => {}
        }
        // Both end before the caller removes the mark.
        tokio::join!(copy, self.mark_unfinished(settings)).0
    }

    /// Ends a pg_rewind or a pg_basebackup of an earlier agent. (PG-610, PG-623)
    async fn end_earlier_tools(&self, what: &'static str) -> Result<(), PgError> {
        self.end_earlier_rewind(what).await?;
        self.discard_stage().await;
        let words = basebackup_target(&self.settings());
        left_behind::end("pg_basebackup", words).await.map_err(|why| Self::failed(what, why))
    }

    /// Removes what an earlier copy left in the configured WAL directory. (PG-462)
    async fn clear_wal_directory(
        &self,
        settings: &PostgresSettings,
        source: &ServerAddress,
    ) -> Result<(), PgError> {
        let Some(directory) = wal_dir::wal_directory(&settings.basebackup) else { return Ok(()) };
        let wal_directory = directory.clone();
        if on_disk(move || wal_dir::is_used(&wal_directory)).await != Some(true) {
            return Ok(());
        }
        let mut cluster = None;
        for target in ConnectTarget::remote(source, &settings.replication, 0) {
            let by = Deadline::in_ms(5_000);
            if let Ok(mut link) = ReplicationConnection::open(&target, by).await {
                cluster = link.identify(by).await.ok().and_then(|identity| identity.system_id);
            }
            if cluster.is_some() {
                break;
            }
        }
        // A source that does not report its system identifier cannot be copied either; pg_basebackup
        // reports why.
        let Some(cluster) = cluster else { return Ok(()) };
        let data_dir = settings.data_dir.clone();
        let cleared = on_disk(move || wal_dir::clear_wal(&directory, &data_dir, &cluster)).await;
        cleared.unwrap_or(Ok(())).map_err(|why| Self::failed(OPERATION, why))
    }

    /// Keeps the user's own files in memory until they are written back. Further calls until then change
    /// nothing.
    async fn keep_own_files(&self, settings: &Arc<PostgresSettings>) {
        if self.own_files.lock().is_some() {
            return;
        }
        let reader = settings.clone();
        let found = on_disk(move || PreservedFiles::read(&reader)).await;
        self.own_files.lock().get_or_insert(found.unwrap_or_default());
    }

    /// Runs pg_rewind, and keeps the user's own files and the slots of this node. (PG-542, PG-573)
    pub(crate) async fn rewind_with_own_files(&self, source: &Upstream) -> Result<(), PgError> {
        let settings = self.settings();
        self.keep_own_files(&settings).await;
        self.discard_stage().await;
        let slots = self.read_own_slots(&settings).await;
        self.rewind_to(source).await?;
        self.put_slots_back(&settings, slots, source).await;
        self.put_own_files_back(&settings).await
    }

    async fn put_own_files_back(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        let Some(own) = self.own_files.lock().take() else { return Ok(()) };
        let settings = settings.clone();
        let done = on_disk(move || own.put_back(&settings)).await;
        done.unwrap_or(Ok(())).map_err(|why| Self::failed("putting the node's own files back", why))
    }

    /// Runs a method other than `basebackup`. (PG-123, PG-124, PG-125)
    async fn run_method(
        &self,
        settings: &Arc<PostgresSettings>,
        method: &ReplicaMethod,
        address: Option<&ServerAddress>,
    ) -> Result<(), PgError> {
        if !method.keep_data {
            self.clear_data_dir(settings).await?;
        }
        let mut command = command_line(OPERATION, &method.command)?;
        for (name, value) in &method.arguments {
            command.arg(option_word(name, Some(value)));
        }
        if !method.no_params {
            let info = address.map(|at| Conninfo::new(at, &settings.replication).to_text(18));
            command.arg(format!("--scope={}", settings.scope));
            command.arg("--role=replica");
            command.arg(format!("--datadir={}", settings.data_dir.display()));
            command.arg(format!("--connstring={}", info.unwrap_or_default()));
        }
        command.env("PGPASSFILE", &settings.pgpass).envs(settings.kerberos_service());
        let progress = LastProgress::now();
        let copy = SubprocessOptions::new(OPERATION)
            .cancel(&self.cancel)
            .idle_limit(&progress, idle_limit(settings))
            .success(command);
        self.measured(address, None, &progress, copy).await?;
        self.check_copy(settings, address).await
    }

    /// Marks what a failed method left, so that it counts as an empty data directory. (PG-601)
    async fn mark_unfinished(&self, settings: &PostgresSettings) {
        let data_dir = settings.data_dir.clone();
        let marked = on_disk(move || unfinished_copy::mark(&data_dir)).await;
        self.disk_written();
        if let Some(Err(why)) = marked {
            tracing::error!(
                target: "hathi::postgres",
                "{} has an unfinished copy and cannot be marked: {why}; remove it by hand",
                settings.data_dir.display()
            );
        }
    }

    /// Prepares a finished copy for its start. (PG-128)
    pub(super) async fn after_copy(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        let prepare = settings.clone();
        let done = on_disk(move || {
            // It belongs to the bootstrap of the source, not to this copy. (PG-541)
            restore::forget(&prepare.data_dir)?;
            unfinished_copy::unmark(&prepare.data_dir)?;
            restore_copies(&prepare)?;
            remove_triggers(&prepare)
        });
        done.await.unwrap_or(Ok(())).map_err(|why| Self::failed(OPERATION, why))?;
        // A method that keeps the data has repaired them. (PG-125, PG-610)
        self.forget_rewind().await?;
        self.put_own_files_back(settings).await?;
        *self.kept.lock() = Some(PreservedBootstrap::Copied);
        Ok(())
    }

    /// Removes the data directory. If that fails, the directory is renamed. (PG-350)
    async fn clear_data_dir(&self, settings: &PostgresSettings) -> Result<(), PgError> {
        let data_dir = settings.data_dir.clone();
        *self.kept.lock() = None;
        let cleared = on_disk(move || {
            // A delta copy must not be continued in what an interrupted removal leaves. (PG-635)
            let stage = Stage::of(&data_dir);
            if stage.is_half_applied() {
                // On a full disk the removal has to go on without the mark.
                let _ = unfinished_copy::mark(&data_dir);
                stage.remove()?;
            }
            remove_tree(&data_dir).or_else(|why| {
                tracing::error!(target: "hathi::postgres", "removing {}: {why}", data_dir.display());
                rename_tree(&data_dir).map(|_| ())
            })
        });
        cleared
            .await
            .unwrap_or(Ok(()))
            .map_err(|why| Self::failed("removing the data directory", why))
    }

    pub(crate) async fn delete_data_dir(&self) -> Result<(), PgError> {
        let _busy = self.busy();
        self.refuse_while_running("removing the data directory").await?;
        self.end_earlier_tools("removing the data directory").await?;
        self.close_session();
        self.become_role(Role::Uninitialized);
        let settings = self.settings();
        self.keep_own_files(&settings).await;
        tracing::info!(target: "hathi::postgres", "removing {}", settings.data_dir.display());
        self.clear_data_dir(&settings).await
    }
}

/// Returns pg_basebackup with its connection to the source.
pub(super) fn basebackup_command(settings: &PostgresSettings, source: &Conninfo) -> Command {
    // Without them, the system waits for two hours for a source that vanished without closing the connection.
    const KEEPALIVES: &str = "keepalives_idle=30 keepalives_interval=10 keepalives_count=6";
    let major = 18; // An older client rejects unknown keys; only configured ones are set.
    let mut command = Command::new(settings.binary("pg_basebackup"));
    command.arg(format!("--dbname={} {KEEPALIVES}", source.to_text(major)));
    command.envs(settings.kerberos_service());
    if settings.replication.password.is_some() {
        command.env("PGPASSFILE", &settings.pgpass);
    }
    command
}

/// Returns the words that name the target of pg_basebackup. They also identify a running one, whatever the program is called.
fn basebackup_target(settings: &PostgresSettings) -> Vec<OsString> {
    vec![format!("--pgdata={}", settings.data_dir.display()).into(), "-X".into(), "stream".into()]
}

/// Returns the time without progress after which a method is ended; zero: never. (PG-602)
pub(super) fn idle_limit(settings: &PostgresSettings) -> Duration {
    Duration::from_secs(settings.replica_method_timeout.into())
}

/// Returns the major version of pg_basebackup, if its options depend on it; otherwise 0.
async fn program_version(settings: &PostgresSettings) -> u32 {
    if !settings.basebackup.iter().any(|(name, _)| name.starts_with("compress")) {
        return 0;
    }
    let settings = settings.clone();
    on_disk(move || release(&settings)).await.and_then(Result::ok).unwrap_or_default()
}

/// Returns the words for pg_basebackup, and the options that are left out: those that the agent sets itself,
/// and a compression that pg_basebackup does not have for plain files. (PG-127, PG-484)
pub(super) fn basebackup_words(options: &[ToolOption], major: u32) -> (Vec<String>, Vec<&str>) {
    let (mut words, mut refused) = (Vec::new(), Vec::new());
    let mut has_checkpoint = false;
    for (name, value) in options {
        // For pg_basebackup `- compress: x` and `- compress=x` are the same option.
        let (word, inline) = match name.split_once('=') {
            Some((word, value)) => (word, Some(value)),
            None => (name.as_str(), None),
        };
        let is_by_server =
            value.as_deref().or(inline).is_some_and(|value| value.starts_with("server"));
        let is_possible = word != "compress" || major >= 15 && is_by_server;
        if RESERVED_BASEBACKUP_OPTIONS.contains(&word) || !is_possible {
            refused.push(name.as_str());
        } else {
            has_checkpoint |= word == "checkpoint";
            words.push(option_word(name, value.as_deref()));
        }
    }
    if !has_checkpoint {
        // A new member should not wait for the spread checkpoint of an idle source.
        words.push("--checkpoint=fast".to_owned());
    }
    (words, refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn option(name: &str, value: Option<&str>) -> ToolOption {
        (name.to_owned(), value.map(str::to_owned))
    }

    /// Proves PG-127 (options that the agent sets itself) and PG-484.
    #[test]
    fn options_of_pg_basebackup() {
        assert_eq!(basebackup_words(&[], 15).0, ["--checkpoint=fast"]);
        let given = [
            option("max-rate", Some("32k")),
            option("verbose", None),
            option("checkpoint", Some("spread")),
        ];
        let expected = ["--max-rate=32k", "--verbose", "--checkpoint=spread"];
        assert_eq!(basebackup_words(&given, 15).0, expected);
        for name in RESERVED_BASEBACKUP_OPTIONS {
            let given = [option(name, Some("x")), option(&format!("{name}=x"), None)];
            let (words, refused) = basebackup_words(&given, 15);
            assert_eq!((words.len(), refused.len()), (1, 2), "{name}: {words:?}");
        }
    }

    /// Proves PG-127 (`compress`): only the server can compress a copy in plain files.
    #[test]
    fn a_compression_that_is_not_possible_is_left_out() {
        for (value, major, expected) in [
            ("server-zstd", 15, true),
            ("server-zstd", 14, false),
            ("gzip", 17, false),
            ("5", 13, false),
        ] {
            for given in
                [option("compress", Some(value)), option(&format!("compress={value}"), None)]
            {
                let given = [given];
                let (words, refused) = basebackup_words(&given, major);
                let is_kept = words.contains(&format!("--compress={value}"));
                assert_eq!((is_kept, refused.is_empty()), (expected, expected), "{value} {major}");
            }
        }
    }
}
