//! Makes the data directory a copy of another server.

use crate::basebackup::{
    basebackup_command, basebackup_target, basebackup_words, idle_limit, option_word,
    program_version,
};
use crate::copy_check::check_copy;
use crate::copy_progress::CopyStatus;
use crate::copy_slot::{HeldWal, prepare_copy_slot};
use crate::copy_target::{CopyTarget, OPERATION};
use crate::delta::copier::DeltaCopier;
use crate::repository::{self, BackupError, Wanted};
use crate::rewind::end_earlier_rewind;
use crate::wal_summaries::copy_summaries;
use hathi_config::{DeltaCopyMode, NEEDS_ARCHIVE_FILE, REPOSITORY_METHOD};
use hathi_dcs::{Deadline, Role, State, boottime};
use hathi_model::effects::{CloneMethod, PgError};
use hathi_model::restore::Restore;
use hathi_model::upgrade::Upgrade;
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_pgclient::session::ConnectTarget;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::delta_stage::discard_stage;
use hathi_postgres_data_dir::unfinished_copy::DIRECTORY_VARIABLE;
use hathi_postgres_data_dir::{
    old_data, orphaned_processes, replaced_data, stray_files, unfinished_copy, upgraded_data,
    wal_dir, wal_link,
};
use hathi_postgres_programs::subprocess::{LastProgress, SubprocessOptions, command_line};
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use hathi_postgres_server::state::{ServerState, role_on_disk};
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::{PostgresSettings, ReplicaMethod};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Longest text in characters that `GET /patroni` shows of a failure. The log has all of it.
const FAILURE_LIMIT: usize = 500;

/// The method that needs no configuration.
pub(crate) const BASEBACKUP: &str = "basebackup";

/// Returns the methods to try in their order, each with the user's definition if it has one.
pub(crate) fn list_methods<'a>(
    settings: &'a PostgresSettings,
    source: &Upstream,
    by: CloneMethod,
) -> Vec<(&'a str, Option<&'a ReplicaMethod>)> {
    let (names, own_methods) = if source.remote {
        (&settings.remote_replica_methods.0, &settings.remote_replica_methods.1)
    } else {
        (&settings.create_replica_methods, &settings.replica_methods)
    };
    let methods = names.iter().map(|name| (name.as_str(), own_methods.get(name)));
    match by {
        CloneMethod::WithoutLeader => {
            methods.filter(|(_, custom)| custom.is_some_and(|it| it.no_leader)).collect()
        }
        CloneMethod::ConfiguredMethods | CloneMethod::FromScratch if !names.is_empty() => {
            methods.collect()
        }
        CloneMethod::ConfiguredMethods | CloneMethod::FromScratch | CloneMethod::BaseBackup => {
            vec![(BASEBACKUP, None)]
        }
    }
}

/// True if the user has asked for a method that writes into the old data.
pub(crate) fn works_in_place(custom: Option<&ReplicaMethod>, by: CloneMethod) -> bool {
    by != CloneMethod::FromScratch && custom.is_some_and(|it| it.keep_data)
}

/// Returns the connection of pg_basebackup.
pub(crate) fn source_conninfo(
    settings: &PostgresSettings,
    source: &Upstream,
    address: &ServerAddress,
) -> Conninfo {
    let mut info = Conninfo::new(address, &settings.replication);
    if source.remote && address.host.contains(',') {
        info.set("target_session_attrs", "read-write"); // Only one of the hosts is the primary.
    }
    info
}

/// Logs the end of a copy in the words for which scripts search.
pub(crate) fn log_created(method: &str) {
    tracing::info!("replica has been created using {method}");
}

/// Makes a full copy of another server. The old data stay until it is consistent, unless they were removed before.
pub struct Cloner {
    pub server: Arc<ServerState>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
    pub copy_status: Arc<CopyStatus>,
    pub copy_target: Arc<CopyTarget>,
    pub delta_copier: Arc<DeltaCopier>,
}

impl Cloner {
    pub async fn copy_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.server.cancel.check()?;
        self.supervisor.refuse_while_running(OPERATION).await?;
        self.end_earlier_tools(OPERATION).await?;
        self.copy_target.end_earlier_method(&self.server.settings().data_dir).await?;
        self.data_dir.change(OPERATION, replaced_data::settle).await?;
        self.server.set_state(State::CreatingReplica);
        self.server.set_role(Role::Replica);
        let operations = self.server.active_settings.operations();
        if let Some(major) = operations.major() {
            // What an interrupted copy has left may be of another version.
            self.server.active_settings.select_programs(Some(major)).await;
        }
        let settings = self.server.settings();
        let address = ServerAddress::from_url(&source.conn_url);
        if by != CloneMethod::BaseBackup
            && self.delta_copier.resume_delta(&settings, address.as_ref()).await?
        {
            return Ok(());
        }
        self.copy_status.forget_delta_choice();
        self.copy_target.preserve_own_files(&settings).await;
        let data_dir = settings.data_dir.clone();
        run_blocking(move || {
            wal_link::remember(&data_dir);
            upgraded_data::make_room(&data_dir, &operations);
        })
        .await;
        let began = boottime();
        let result = self.try_methods(&settings, source, by).await;
        match result {
            Ok(()) => {
                tracing::info!("full copy done in {} ms", boottime().since(began));
                Ok(())
            }
            Err(why) => {
                self.server.set_state(State::Stopped);
                self.server.set_role(Role::Uninitialized);
                self.put_old_data_back().await?;
                Err(why)
            }
        }
    }

    async fn put_old_data_back(&self) -> Result<(), PgError> {
        const WHAT: &str = "putting the old data back";
        self.end_earlier_tools(WHAT).await?;
        self.copy_target.end_earlier_method(&self.server.settings().data_dir).await?;
        let put_back = |data_dir: &Path| {
            replaced_data::put_back(data_dir)?;
            Ok(replaced_data::has_own_data(data_dir).then(|| role_on_disk(data_dir)))
        };
        if let Some(role) = self.data_dir.change(WHAT, put_back).await? {
            self.server.active_settings.select_programs(None).await;
            self.server.set_role(role);
            // The old data have the user's own files, so the saved ones would only grow stale.
            self.copy_target.forget_own_files().await?;
        }
        Ok(())
    }

    /// Gives the member its old data again if an earlier agent has ended during a copy. After a failure, or after `by`, the
    /// directory counts as empty, and the next copy keeps them in the same way.
    pub async fn undo_unfinished_copy(&self, by: Deadline) {
        let undo = async {
            let find = |data_dir: &Path| Ok(replaced_data::is_unfinished(data_dir));
            if self.data_dir.change(OPERATION, find).await? {
                self.put_old_data_back().await?;
            }
            Ok::<(), PgError>(())
        };
        if let Ok(Err(why)) = tokio::time::timeout(by.left(), undo).await {
            tracing::error!("{why}");
        }
    }

    async fn try_methods(
        &self,
        settings: &Arc<PostgresSettings>,
        source: &Upstream,
        by: CloneMethod,
    ) -> Result<(), PgError> {
        // The remote cluster of a standby cluster may be known by its archive alone.
        let address =
            ServerAddress::from_url(&source.conn_url).filter(|_| by != CloneMethod::WithoutLeader);
        if let Some(address) = &address {
            self.config_files
                .write_passfile(&settings.pgpass, address, &settings.replication)
                .await?;
        }
        let no_address = || {
            let why = format!("{} has no usable address: {:?}", source.name, source.conn_url);
            PgError::failed(OPERATION, why)
        };
        let mut methods = list_methods(settings, source, by);
        let mut last = PgError::failed(OPERATION, "no method is configured");
        // Until there is a new backup, only the leader has the restored or upgraded data.
        let operations = self.server.active_settings.operations();
        let may_be_outdated =
            operations.last::<Restore>().is_some() || operations.last::<Upgrade>().is_some();
        if may_be_outdated && address.is_some() && methods.iter().all(|(it, _)| *it != BASEBACKUP) {
            methods.push((BASEBACKUP, None));
        }
        // After a failure the old data go on streaming, unless they are replaced because they cannot.
        let has_old_data = |dir: &Path| Ok(replaced_data::has_own_data(dir));
        let has_old_data = self.data_dir.change(OPERATION, has_old_data).await?;
        let held_wal = if has_old_data && by != CloneMethod::FromScratch {
            HeldWal::Keep
        } else {
            HeldWal::Release
        };
        for (method, custom) in methods {
            self.server.cancel.check()?;
            self.copy_target.end_earlier_method(&settings.data_dir).await?;
            let mut fingerprint = None;
            if works_in_place(custom, by) {
                let read = |dir: &Path| {
                    Ok(replaced_data::has_own_data(dir).then(|| stray_files::fingerprint(dir)))
                };
                fingerprint = self.data_dir.change(OPERATION, read).await?;
            } else if !self.data_dir.change(OPERATION, replaced_data::set_aside).await? {
                let Some(address) =
                    address.as_ref().filter(|_| method == BASEBACKUP && custom.is_none())
                else {
                    let why = format!(
                        "{method} needs an empty directory, and the old data cannot be renamed"
                    );
                    tracing::info!("{why}");
                    last = PgError::failed(OPERATION, why);
                    continue;
                };
                let copied = self.delta_copier.copy_whole(settings, address, held_wal).await;
                return copied
                    .inspect(|()| log_created(method))
                    .inspect_err(|why| self.note_failure(method, why));
            }
            let (result, keeps_data) = match custom {
                _ if method == REPOSITORY_METHOD && settings.repository.is_some() => {
                    let Some(method) = self.find_backup(settings).await else { continue };
                    let result = self.run_method(settings, &method, address.as_ref()).await;
                    let flag = settings.data_dir.join(NEEDS_ARCHIVE_FILE);
                    (
                        result.and(try_blocking(OPERATION, move || std::fs::write(flag, "")).await),
                        false,
                    )
                }
                Some(custom) => {
                    let result = self.run_method(settings, custom, address.as_ref()).await;
                    (result, custom.keep_data)
                }
                None if method == BASEBACKUP => match &address {
                    Some(address) => {
                        (self.run_basebackup(settings, source, address, held_wal).await, false)
                    }
                    None => (Err(no_address()), true),
                },
                None => {
                    let own =
                        ReplicaMethod { command: method.to_owned(), ..ReplicaMethod::default() };
                    (self.run_method(settings, &own, address.as_ref()).await, false)
                }
            };
            let result = match result {
                Ok(()) if may_be_outdated => {
                    let (settings, is_remote) = (settings.clone(), source.remote);
                    let operations = operations.clone();
                    try_blocking(OPERATION, move || {
                        old_data::accept_copy(&settings.data_dir, &operations, is_remote)
                    })
                    .await
                }
                result => result,
            };
            match result {
                Ok(()) => {
                    self.copy_status.set_failure(None);
                    self.copy_target.complete_copy(settings).await?;
                    // A remote primary may permit streaming only.
                    if let Some(address) = address
                        .as_ref()
                        .filter(|_| !source.remote && settings.delta_copy != DeltaCopyMode::Off)
                    {
                        copy_summaries(&self.server, address, &settings.data_dir).await;
                    }
                    log_created(method);
                    return Ok(());
                }
                Err(why) => {
                    self.note_failure(method, &why);
                    if keeps_data {
                        self.copy_target.end_earlier_method(&settings.data_dir).await?;
                        // A method that has changed nothing leaves the member's own data.
                        let unmark = move |dir: &Path| match fingerprint {
                            Some(before) if before == stray_files::fingerprint(dir) => {
                                unfinished_copy::unmark(dir)
                            }
                            Some(_) | None => Ok(()),
                        };
                        self.data_dir.change(OPERATION, unmark).await?;
                        self.copy_target.keep_unfinished().await;
                    } else {
                        self.copy_target.clear_data_dir(settings).await?;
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

    fn note_failure(&self, method: &str, why: &PgError) {
        tracing::warn!("{method} made no usable copy: {why}");
        if *why != PgError::Cancelled {
            let text = format!("{method}: {why}").chars().take(FAILURE_LIMIT).collect();
            self.copy_status.set_failure(Some(text));
        }
    }

    /// Returns the method that restores the repository's latest backup, if a standby could be made of that.
    pub(crate) async fn find_backup(&self, settings: &PostgresSettings) -> Option<ReplicaMethod> {
        let repository = settings.repository.as_ref()?;
        let replaced_at =
            self.server.active_settings.operations().abandoned().pop().map(|it| it.until);
        let find = async {
            let wanted =
                Wanted { major: repository::major_of(settings).await?, ..Wanted::default() };
            let range = repository::find_range(repository, &wanted).await?;
            if range.has_later_wal || Some(range.backup.ended) < replaced_at {
                return Err(BackupError::from(
                    "the latest backup does not lead to the present data",
                ));
            }
            Ok(repository::restore_command_line(repository, &range, &settings.data_dir))
        };
        let found = tokio::select! {
            found = find => found,
            () = self.server.cancel.wait() => return None,
        };
        let log = |why: BackupError| {
            tracing::info!("no backup is used for the copy: {}", why.into_line())
        };
        Some(ReplicaMethod {
            command: found.map_err(log).ok()?,
            no_params: true,
            ..ReplicaMethod::default()
        })
    }

    /// Runs pg_basebackup, at most twice.
    async fn run_basebackup(
        &self,
        settings: &PostgresSettings,
        source: &Upstream,
        address: &ServerAddress,
        held_wal: HeldWal,
    ) -> Result<(), PgError> {
        let info = source_conninfo(settings, source, address);
        let (words, refused) =
            basebackup_words(&settings.basebackup, program_version(settings).await);
        for name in refused {
            tracing::error!("pg_basebackup option {name:?} is not allowed");
        }
        let mut attempt = 0;
        loop {
            attempt += 1;
            self.copy_target.clear_data_dir(settings).await?;
            self.clear_wal_directory(settings, address).await?;
            let slot = prepare_copy_slot(&self.server, settings, address, held_wal).await;
            // A reader moves the slot, and old data that could still stream would lose their WAL.
            let slot = slot.filter(|_| held_wal == HeldWal::Release);
            let mut command = basebackup_command(settings, &info);
            command.args(basebackup_target(settings)).args(&words).args(slot);
            // The copy is written to disk as a whole, before it loses its mark.
            command.args(
                hathi_postgres_data_dir::atomic_files::is_syncfs_reliable().then_some("--no-sync"),
            );
            command.env(DIRECTORY_VARIABLE, &settings.data_dir);
            // Without its link the WAL would fill the disk of the data.
            if wal_dir::wal_directory(&settings.basebackup).is_none() {
                let data_dir = settings.data_dir.clone();
                let place = run_blocking(move || wal_link::free_place(&data_dir)).await.flatten();
                command.args(place.map(|it| format!("--waldir={}", it.display())));
            }
            let progress = LastProgress::now();
            let copy = SubprocessOptions::new("pg_basebackup")
                .cancel(&self.server.cancel)
                .idle_limit(&progress, idle_limit(settings))
                .run_checked(command);
            let copy = self.copy_target.run_marked(copy);
            let options = Some(settings.basebackup.as_slice());
            match self.copy_status.run_and_measure(Some(address), options, &progress, copy).await {
                Ok(_) => return Ok(()),
                // A second attempt does not help if the target is not empty.
                Err(PgError::Failed { what, why }) if why.contains("exists but is not empty") => {
                    let why = format!(
                        "{why}; nothing proves that it is left over from an earlier copy: empty it by hand, or name \
                         another one in postgresql.basebackup"
                    );
                    return Err(PgError::Failed { what, why });
                }
                Err(why) if attempt >= 2 || why == PgError::Cancelled => return Err(why),
                Err(why) => tracing::warn!("{why}; trying again in 5 s"),
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(5)) => {}
                () = self.server.cancel.wait() => return Err(PgError::Cancelled),
            }
        }
    }

    /// Ends a pg_rewind or a pg_basebackup of an earlier agent.
    async fn end_earlier_tools(&self, what: &'static str) -> Result<(), PgError> {
        end_earlier_rewind(&self.server.settings(), what).await?;
        discard_stage(&self.server.settings().data_dir).await;
        let words = basebackup_target(&self.server.settings());
        orphaned_processes::end("pg_basebackup", words)
            .await
            .map_err(|why| PgError::failed(what, why))
    }

    /// Removes what an earlier copy left in the configured WAL directory.
    async fn clear_wal_directory(
        &self,
        settings: &PostgresSettings,
        source: &ServerAddress,
    ) -> Result<(), PgError> {
        let Some(directory) = wal_dir::wal_directory(&settings.basebackup) else { return Ok(()) };
        let wal_directory = directory.clone();
        if run_blocking(move || wal_dir::is_used(&wal_directory)).await != Some(true) {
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
        try_blocking(OPERATION, move || {
            wal_dir::clear_wal(&directory, &data_dir, &cluster).map_err(|why| {
                format!(
                    "waldir in postgresql.basebackup: {why}; empty it or name another directory"
                )
            })
        })
        .await
    }

    /// Runs a method other than `basebackup`.
    async fn run_method(
        &self,
        settings: &Arc<PostgresSettings>,
        method: &ReplicaMethod,
        address: Option<&ServerAddress>,
    ) -> Result<(), PgError> {
        if !method.keep_data {
            self.copy_target.clear_data_dir(settings).await?;
        }
        let mut command = command_line(OPERATION, &method.command)?;
        for (name, value) in &method.arguments {
            command.arg(option_word(name, Some(value)));
        }
        if !method.no_params {
            let info =
                address.map(|at| Conninfo::new(at, &settings.replication)).unwrap_or_default();
            command.arg(format!("--scope={}", settings.scope));
            command.arg("--role=replica");
            command.arg(format!("--datadir={}", settings.data_dir.display()));
            command.arg(format!("--connstring={}", info.to_argument(18))).envs(info.environment());
        }
        command.env("PGPASSFILE", &settings.pgpass).envs(settings.kerberos_service());
        command.env(DIRECTORY_VARIABLE, &settings.data_dir);
        let progress = LastProgress::now();
        let copy = SubprocessOptions::new(OPERATION)
            .cancel(&self.server.cancel)
            .idle_limit(&progress, idle_limit(settings))
            .run_script(command);
        let copy = self.copy_target.run_marked(copy);
        self.copy_status.run_and_measure(address, None, &progress, copy).await?;
        check_copy(&self.data_dir, &self.server.cancel, settings, address).await
    }

    pub async fn delete_data_dir(&self) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.supervisor.refuse_while_running("removing the data directory").await?;
        self.end_earlier_tools("removing the data directory").await?;
        self.data_dir.change(OPERATION, replaced_data::settle).await?;
        self.supervisor.session.close();
        self.server.set_role(Role::Uninitialized);
        let settings = self.server.settings();
        self.copy_target.preserve_own_files(&settings).await;
        tracing::info!("removing {}", settings.data_dir.display());
        self.copy_target.clear_data_dir(&settings).await
    }
}
