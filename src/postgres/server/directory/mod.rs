//! Reads the data directory as a whole, under a deadline, on a thread that may block.

pub mod rewind_mark;
pub mod storage;

use crate::state::ServerState;
use hathi_dcs::{AgentId, Deadline, State};
use hathi_model::delta_copy::PendingStep;
use hathi_model::effects::PgError;
use hathi_model::observation::{
    ControlData, ControlState, DataDirContent, StorageStatus, UnfinishedRewind,
};
use hathi_postgres_data_dir::agent_files::{DIVERGED_DATA_FILE, OPERATIONS_FILE, RECORDS_FILE};
use hathi_postgres_data_dir::blocking::{run_blocking_until, try_blocking};
use hathi_postgres_data_dir::cluster_notes::{self};
use hathi_postgres_data_dir::delta_stage::Stage;
use hathi_postgres_data_dir::disk_health::DiskHealth;
use hathi_postgres_data_dir::{
    is_content, major_version, old_data, restore_progress, unfinished_copy, unfinished_rewind,
    unused_copy,
};
use hathi_postgres_formats::control_file::{ControlFile, ControlFileError};
use hathi_postgres_formats::{backup_label, control_file};
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::listen_addresses::ListenAddresses;
use hathi_process::ProcessId;
use hathi_process::directory_lock::{DirectoryLock, InUse};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Maximum age of data that counts as read in this cycle.
pub const MAX_AGE_IN_CYCLE: Duration = Duration::from_secs(1);

const CONTROL_FILE: &str = "global/pg_control";

/// The last observation of the data directory.
#[derive(Clone, Debug, Default)]
pub struct DataDirState {
    pub data_dir: DataDirContent,
    pub control: Option<ControlFile>,
    /// 13 … 19; 0 without a readable PG_VERSION.
    pub major: u32,
    /// Either signal file.
    pub has_standby_signal: bool,
    /// standby.signal itself.
    pub is_standby_mode: bool,
    pub pending_step: Option<PendingStep>,
    /// A delta copy that has not yet followed a leader.
    pub is_unused_copy: bool,
    pub has_backup_label: bool,
    /// The process that postmaster.pid identifies.
    pub postmaster: Option<ProcessId>,
    /// The addresses on which that postmaster listens; `None`: it does not listen yet.
    pub listens: Option<ListenAddresses>,
    /// The content of the replication passfile.
    pub passfile: Option<String>,
    /// pg_rewind may have left this directory half written.
    pub unfinished_rewind: Option<UnfinishedRewind>,
    pub has_tablespaces: bool,
    /// The copy of the key `operation`, which may be that of another member.
    pub operations: Option<cluster_notes::OperationsNote>,
    /// The other notes and marks of the agent. The remaining fields have their defaults.
    pub notes: StorageStatus,
    /// The time of this observation; `None` if the agent has changed files since.
    pub read_at: Option<Instant>,
}

impl DataDirState {
    /// Returns the state of a directory of which nothing else is known.
    pub fn of(data_dir: DataDirContent) -> Self {
        Self { data_dir, ..Self::default() }
    }
}

/// Reads the data directory and its control file, and caches the last result.
pub struct DataDirectory {
    server: Arc<ServerState>,
    last_read: Mutex<Option<DataDirState>>,
    /// A task is reading the disk; a second one would only wait as well.
    is_reading: AtomicBool,
    /// The last output of `pg_controldata`, with the bytes of the control file that it describes.
    pg_controldata_output: Mutex<Option<(Vec<u8>, ControlFile)>>,
    /// Held while `pg_wal` is read, and below while the tablespaces are looked at.
    wal_reader: Arc<tokio::sync::Mutex<()>>,
    tablespace_reader: Arc<tokio::sync::Mutex<()>>,
    /// Held while a note about the cluster is written.
    note_writer: Arc<tokio::sync::Mutex<()>>,
    /// The log has said that such a note cannot be written.
    has_note_failed: AtomicBool,
    pub health: Arc<DiskHealth>,
    /// The lock of the agent.
    lock: OnceLock<Mutex<DirectoryLock>>,
    /// The identities that the lock has given, the current one last. They can be read while the disk hangs.
    agent_ids: Mutex<Vec<AgentId>>,
}

impl DataDirectory {
    pub fn new(server: Arc<ServerState>) -> Self {
        Self {
            server,
            last_read: Mutex::default(),
            is_reading: AtomicBool::default(),
            pg_controldata_output: Mutex::default(),
            wal_reader: Arc::default(),
            tablespace_reader: Arc::default(),
            note_writer: Arc::default(),
            has_note_failed: AtomicBool::default(),
            health: Arc::default(),
            lock: OnceLock::new(),
            agent_ids: Mutex::default(),
        }
    }

    /// Holds this lock from now on, and moves it to each directory that takes the place of this one.
    pub fn hold_lock(&self, lock: DirectoryLock) {
        self.note_identity(&lock);
        self.lock.get_or_init(|| Mutex::new(lock));
    }

    /// Moves the lock, and the identity with it, because the next agent derives its own from the new files. Blocks on
    /// the disk.
    fn refresh_lock(&self, data_dir: &Path) -> Result<(), InUse> {
        let Some(lock) = self.lock.get() else { return Ok(()) };
        let mut lock = lock.lock();
        lock.refresh(data_dir)?;
        self.note_identity(&lock);
        Ok(())
    }

    fn note_identity(&self, lock: &DirectoryLock) {
        let Some((volume, mount)) = lock.identity() else { return };
        let current = AgentId { volume, mount };
        let mut ids = self.agent_ids.lock();
        ids.retain(|id| *id != current);
        ids.push(current);
    }

    /// Returns each identity that this agent has had, the current one last.
    pub fn agent_ids(&self) -> Vec<AgentId> {
        self.agent_ids.lock().clone()
    }

    /// Returns what tells the agent of this data directory from others.
    pub fn agent_id(&self) -> Option<AgentId> {
        self.agent_ids.lock().last().cloned()
    }

    /// Reads the state of the data directory. If the disk does not answer by `by`, returns the last known
    /// state.
    pub async fn read_state(
        self: &Arc<Self>,
        settings: &PostgresSettings,
        by: Deadline,
    ) -> DataDirState {
        let unknown = || {
            let silent = "the data directory did not answer in time".to_owned();
            self.last_state().unwrap_or(DataDirState::of(DataDirContent::Inaccessible(silent)))
        };
        while self.is_reading.swap(true, Ordering::AcqRel) {
            // Another task is reading the disk; its result is new enough.
            tokio::time::sleep(Duration::from_millis(3)).await;
            if !self.is_reading.load(Ordering::Acquire)
                && let Some(disk) = self.last_state()
            {
                return disk;
            }
            if by.left().is_zero() {
                return unknown();
            }
        }
        let (data_dir, passfile) = (settings.data_dir.clone(), settings.pgpass.clone());
        let (directory, creation_files) = (self.clone(), settings.creation_files());
        let work = run_blocking_until(by, move || {
            let mut disk = match directory.refresh_lock(&data_dir) {
                Err(why) => {
                    let why = format!("{}: {why}", data_dir.display());
                    (DataDirState::of(DataDirContent::Inaccessible(why)), None)
                }
                Ok(()) => read_disk(&data_dir, &passfile),
            };
            if disk.0.data_dir == DataDirContent::Empty
                && !directory.server.is_busy()
                && unfinished_copy::is_marked(&data_dir)
                && unfinished_copy::has_data(&data_dir)
            {
                directory.server.warn_once(unfinished_copy::describe(&data_dir));
            }
            disk.0.notes.creation = creation_files.read();
            directory.cache_state(&disk.0);
            directory.is_reading.store(false, Ordering::Release);
            disk
        });
        let Some((mut disk, error)) = work.await else { return unknown() };
        if let Some(why) = error
            && disk.data_dir == DataDirContent::Present
            && self.server.state() != State::CreatingReplica
            && disk.major > 0
        {
            disk.control = self.run_pg_controldata(settings, by, &why).await;
            self.cache_state(&disk);
        }
        disk
    }

    /// Returns what this cycle has read from the disk, or else reads it now. `None`: the disk does not
    /// answer.
    pub async fn state_of_this_cycle(
        self: &Arc<Self>,
        settings: &PostgresSettings,
        by: Deadline,
    ) -> Option<DataDirState> {
        let recent =
            |disk: &DataDirState| disk.read_at.is_some_and(|at| at.elapsed() < MAX_AGE_IN_CYCLE);
        if let Some(disk) = self.last_state().filter(recent) {
            return Some(disk);
        }
        Some(self.read_state(settings, by).await).filter(recent)
    }

    pub fn last_state(&self) -> Option<DataDirState> {
        self.last_read.lock().clone()
    }

    fn cache_state(&self, disk: &DataDirState) {
        *self.last_read.lock() = Some(disk.clone());
    }

    /// Runs `work` on the data directory in a thread that may block, and makes the next reader look again.
    pub async fn change<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, PgError> {
        let data_dir = self.server.settings().data_dir.clone();
        let result = try_blocking(what, move || work(&data_dir)).await;
        self.invalidate_cache();
        result
    }

    /// Marks the last observation of the disk as outdated, because the agent has changed files.
    pub fn invalidate_cache(&self) {
        if let Some(disk) = &mut *self.last_read.lock() {
            disk.read_at = None;
        }
    }

    /// Returns the current control file, whatever release wrote it. All callers use this function.
    /// `None`: there is no control file, or even `pg_controldata` cannot read it by `by`.
    pub async fn control_file(&self, by: Deadline) -> Option<ControlFile> {
        let settings = self.server.settings();
        let data_dir = settings.data_dir.clone();
        match run_blocking_until(by, move || read_control(&data_dir)).await? {
            Ok(control) => Some(control),
            Err(why) => self.run_pg_controldata(&settings, by, &why).await,
        }
    }

    /// Runs `pg_controldata` once for each state of the file, because some callers poll every few
    /// milliseconds.
    async fn run_pg_controldata(
        &self,
        settings: &PostgresSettings,
        by: Deadline,
        why: &ControlFileError,
    ) -> Option<ControlFile> {
        let file = settings.data_dir.join(CONTROL_FILE);
        let bytes = run_blocking_until(by, move || std::fs::read(file)).await?.ok()?;
        if let Some((of, control)) = &*self.pg_controldata_output.lock()
            && *of == bytes
        {
            return Some(control.clone());
        }
        tracing::debug!("{why}; asking pg_controldata");
        let mut command = tokio::process::Command::new(settings.binary("pg_controldata"));
        command.arg(&settings.data_dir).env("LANG", "C").env("LC_ALL", "C");
        let ended = SubprocessOptions::new("pg_controldata")
            .by(by)
            .quiet()
            .run_checked(command)
            .await
            .ok()?;
        let control = control_file::parse_tool_output(&ended.stdout).ok()?;
        *self.pg_controldata_output.lock() = Some((bytes, control.clone()));
        Some(control)
    }

    pub async fn control_data(&self, by: Deadline) -> Option<ControlData> {
        let settings = self.server.settings();
        let (data_dir, passfile) = (settings.data_dir.clone(), settings.pgpass.clone());
        let (disk, error) = run_blocking_until(by, move || read_disk(&data_dir, &passfile)).await?;
        let control = match (disk.control, error) {
            (Some(control), _) => control,
            (None, Some(why)) => self.run_pg_controldata(&settings, by, &why).await?,
            (None, None) => return None,
        };
        Some(ControlData {
            state: control.state,
            system_id: control.system_id,
            checkpoint: control.checkpoint,
            checkpoint_timeline: control.checkpoint_timeline,
            min_recovery_end: control.min_recovery_end,
            min_recovery_timeline: control.min_recovery_timeline,
            has_standby_signal: disk.has_standby_signal,
            has_backup_label: disk.has_backup_label,
        })
    }

    pub async fn control_state(&self, by: Deadline) -> Option<ControlState> {
        Some(self.control_file(by).await?.state)
    }

    /// Returns the limits that the replayed WAL has required so far, from the control file.
    pub async fn required_limits(&self, by: Deadline) -> Option<[(&'static str, i64); 5]> {
        self.control_file(by).await.map(|control| control.limits)
    }

    pub fn known_system_id(&self) -> Option<String> {
        Some(self.last_state()?.control?.system_id?.to_string())
    }

    /// Returns the addresses and the port on which the server listens. `None`: it is down, or does not listen yet.
    pub fn listen_in_force(&self) -> Option<(String, u16)> {
        let disk = self.last_read.lock();
        disk.as_ref()?.listens.as_ref().map(|it| (it.listen_addresses.clone(), it.port))
    }
}

fn read_control(data_dir: &Path) -> Result<ControlFile, ControlFileError> {
    let mut last = ControlFileError::Checksum;
    for attempt in 0..5 {
        if attempt > 0 {
            std::thread::sleep(Duration::from_millis(2));
        }
        let bytes = std::fs::read(data_dir.join(CONTROL_FILE));
        let bytes = bytes.map_err(|why| ControlFileError::Io(why.to_string()))?;
        match control_file::parse(&bytes) {
            Ok(control) => return Ok(control),
            // Torn: the server is writing the file.
            Err(why @ (ControlFileError::Checksum | ControlFileError::Short(_))) => last = why,
            Err(
                why @ (ControlFileError::Version(_)
                | ControlFileError::Io(_)
                | ControlFileError::Tool(_)),
            ) => {
                return Err(why);
            }
        }
    }
    Err(last)
}

/// Reads the directory, and returns also why the control file could not be parsed natively. All in one
/// call, because each access to the disk costs two thread switches.
fn read_disk(data_dir: &Path, passfile: &Path) -> (DataDirState, Option<ControlFileError>) {
    let read_at = Some(Instant::now());
    let state = data_dir_state(data_dir);
    let present = state == DataDirContent::Present;
    let (control, error) = match read_control(data_dir) {
        Ok(control) => (Some(control), None),
        Err(why) => (None, present.then_some(why)),
    };
    let has = |name: &str| data_dir.join(name).exists();
    let is_standby_mode = has("standby.signal");
    let postmaster = hathi_process::find(data_dir);
    let has_backup_label = has("backup_label");
    let pending_step = if !present && Stage::of(data_dir).is_half_applied() {
        Some(PendingStep::ApplyDelta)
    } else {
        (has_backup_label && backup_label::is_of_rewind(data_dir)).then_some(PendingStep::CheckWal)
    };
    let disk = DataDirState {
        data_dir: state,
        control,
        major: major_version(data_dir),
        has_tablespaces: storage::has_tablespaces(data_dir),
        operations: cluster_notes::read_note(data_dir, OPERATIONS_FILE),
        notes: StorageStatus {
            kept_data: cluster_notes::read_note(data_dir, DIVERGED_DATA_FILE),
            records: cluster_notes::read_note(data_dir, RECORDS_FILE),
            restore: old_data::read_marks(data_dir),
            begun_upgrade: old_data::begun_upgrade(data_dir).map(|(id, _)| id),
            ..StorageStatus::default()
        },
        has_standby_signal: is_standby_mode || has("recovery.signal"),
        is_standby_mode,
        has_backup_label,
        pending_step,
        is_unused_copy: unused_copy::is_marked(data_dir),
        postmaster,
        listens: postmaster.and_then(|id| ListenAddresses::read(data_dir, id)),
        passfile: std::fs::read_to_string(passfile).ok(),
        unfinished_rewind: unfinished_rewind::find(data_dir),
        read_at,
    };
    (disk, error)
}

/// Determines whether the data directory has content, is empty, or cannot be read.
fn data_dir_state(data_dir: &Path) -> DataDirContent {
    // The next copy continues with it, or replaces it.
    if unfinished_copy::check_mark(data_dir) {
        return DataDirContent::Empty;
    }
    // The data belongs to an unfinished bootstrap, which continues with it.
    if restore_progress::unfinished(data_dir).is_some() {
        return DataDirContent::Empty;
    }
    match data_dir.join(CONTROL_FILE).try_exists() {
        Ok(true) => return DataDirContent::Present,
        // The next copy continues with it.
        Ok(false) if Stage::of(data_dir).is_half_applied() => return DataDirContent::Empty,
        Ok(false) => {}
        Err(why) => return DataDirContent::Inaccessible(format!("{}: {why}", data_dir.display())),
    }
    match std::fs::read_dir(data_dir) {
        Ok(entries) => {
            let mut names = entries.flatten().map(|entry| entry.file_name());
            if names.any(|name| is_content(&name)) {
                DataDirContent::Present
            } else {
                DataDirContent::Empty
            }
        }
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => DataDirContent::Empty,
        Err(why) => DataDirContent::Inaccessible(format!("{}: {why}", data_dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_counts_as_an_empty_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        assert_eq!(data_dir_state(&data), DataDirContent::Empty);
        std::fs::create_dir(&data).unwrap();
        std::fs::create_dir(data.join("lost+found")).unwrap();
        std::fs::write(data.join(".hidden"), "").unwrap();
        assert_eq!(data_dir_state(&data), DataDirContent::Empty);
        std::fs::write(data.join("something"), "").unwrap();
        assert_eq!(data_dir_state(&data), DataDirContent::Present);
        unfinished_copy::mark(&data).unwrap();
        assert_eq!(data_dir_state(&data), DataDirContent::Empty, "an unfinished copy");
        unfinished_copy::unmark(&data).unwrap();
        assert_eq!(data_dir_state(&data), DataDirContent::Present);
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(matches!(data_dir_state(&file), DataDirContent::Inaccessible(_)));
    }
}
