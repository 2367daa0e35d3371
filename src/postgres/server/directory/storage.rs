//! What the files of the data directory show about the WAL and the tablespaces.

use crate::directory::{DataDirState, DataDirectory};
use hathi_dcs::{Deadline, Timeline};
use hathi_model::observation::{DivergedData, ServerStatus, StorageStatus, WalEnd};
use hathi_postgres_data_dir::accepts_agent_files;
use hathi_postgres_data_dir::agent_files::DIVERGED_DATA_FILE;
use hathi_postgres_data_dir::atomic_files::{list_if_present, replace_if_changed};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::backup_label::{self, WalPosition};
use hathi_postgres_formats::control_file::ControlFile;
use hathi_postgres_formats::wal_end;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::RESTORE_COMMAND;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Mutex;

/// Time limit in milliseconds for looking at the tablespaces. One that hangs must not use up the time of an observation.
const TABLESPACE_LIMIT_MS: u64 = 500;

/// True also if the links cannot be listed. Blocks on the disk of the data directory, and on no other.
pub(super) fn has_tablespaces(data_dir: &Path) -> bool {
    !list_if_present(&data_dir.join("pg_tblspc")).is_ok_and(|links| links.is_empty())
}

/// Returns the first tablespace whose link leads to no directory of this major version, as after a volume was not mounted.
/// Blocks on their disks.
fn missing_tablespace(data_dir: &Path, major: u32) -> std::io::Result<Option<PathBuf>> {
    let prefix = format!("PG_{major}_");
    let is_missing = |link: &PathBuf| match std::fs::read_dir(link) {
        Ok(entries) => {
            !entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        }
        Err(_) => true,
    };
    let links = list_if_present(&data_dir.join("pg_tblspc"))?.into_iter().map(|entry| entry.path());
    // A link that is gone by now belonged to a tablespace that was dropped.
    Ok(links.filter(is_missing).find_map(|link| std::fs::read_link(link).ok()))
}

impl DataDirectory {
    /// Completes an observation of the server by what its files show.
    pub async fn storage_status(
        &self,
        settings: &PostgresSettings,
        disk: &DataDirState,
        server: &ServerStatus,
        target_timeline: Option<Timeline>,
        by: Deadline,
    ) -> StorageStatus {
        // The files of a copy that is being made or repaired say nothing yet.
        let is_whole = disk.unfinished_rewind.is_none() && !self.server.is_busy() && disk.major > 0;
        let missing = if disk.has_tablespaces && is_whole {
            let (data_dir, major) = (settings.data_dir.clone(), disk.major);
            let by = by.earlier(Deadline::in_ms(TABLESPACE_LIMIT_MS));
            let read = read_in_turn(&self.tablespace_reader, by, move || {
                missing_tablespace(&data_dir, major)
            });
            read.await.transpose().unwrap_or_else(|why| {
                self.server.warn_once(format!("the tablespaces cannot be checked: {why}"));
                None
            })
        } else {
            Some(None)
        };
        let mut status = StorageStatus {
            has_timed_out: missing.is_none(),
            missing_tablespace: missing.flatten().map(|path| path.display().to_string()),
            operations: disk
                .operations
                .as_ref()
                .and_then(|note| note.of_member(&settings.scope, settings.name.as_str())),
            target_timeline,
            has_archive: settings.recovery_conf.contains_key(RESTORE_COMMAND),
            has_apply_delay: settings.has_apply_delay(),
            ..disk.notes.clone()
        };
        match (server, &disk.control) {
            (ServerStatus::Standby(standby), _) if !standby.streaming => {
                let own = standby.timeline;
                let read = self.read_wal(by, move |wal| wal_end::later_timeline(wal, own));
                status.later_timeline = read.await.flatten();
            }
            (ServerStatus::Down | ServerStatus::Starting, Some(control)) => {
                let (from, applied) = replay_start(control);
                let own = applied.timeline;
                let has_own_wal = !disk.has_backup_label && disk.unfinished_rewind.is_none();
                let read = self.read_wal(by, move |wal| {
                    let end = has_own_wal.then(|| wal_end::find(wal, from, applied)).flatten();
                    (end, wal_end::later_timeline(wal, end.map_or(own, |end| end.timeline)))
                });
                let read = read.await;
                status.has_timed_out |= read.is_none();
                (status.wal_end, status.later_timeline) = read.unwrap_or_default();
            }
            (_, _) => {}
        }
        status
    }

    /// True if the stopped server is known not to have become consistent since a rewind or a copy. `None`: the disk did
    /// not answer by `by`.
    pub async fn is_inconsistent(&self, control: &ControlFile, by: Deadline) -> Option<bool> {
        let (data_dir, control) = (self.server.settings().data_dir.clone(), control.clone());
        let (from, applied) = replay_start(&control);
        let read = move |wal: &Path| {
            // The control file is not enough. If a base backup began at the checkpoint to which the server was rewound,
            // PostgreSQL takes the end of that backup for the end of this recovery.
            let is_short = |end: WalEnd| {
                Some(end.timeline) <= control.min_recovery_timeline
                    && end.lsn < control.min_recovery_end
            };
            control.is_in_backup_recovery
                || backup_label::is_of_rewind(&data_dir)
                || wal_end::find(wal, from, applied).is_some_and(is_short)
        };
        self.read_wal(by, read).await
    }

    /// Writes or removes the note about kept data in the background. The next cycle repeats a failure.
    pub fn write_diverged_data_note(self: &Arc<Self>, data: Option<&DivergedData>) {
        let data_dir = self.server.settings().data_dir.clone();
        let file = data_dir.join(DIVERGED_DATA_FILE);
        let text = data.and_then(|data| serde_json::to_vec(data).ok());
        let directory = self.clone();
        hathi_tasks::spawn(async move {
            let write = move || match text {
                Some(_) if !accepts_agent_files(&data_dir) => false,
                Some(text) => replace_if_changed(&file, &text, 0o600).is_ok(),
                None => std::fs::remove_file(&file).is_ok(),
            };
            read_in_turn(&directory.wal_reader, Deadline::in_ms(10_000), write).await
        });
    }

    /// Writes a note about the records of the DCS in the background.
    pub fn write_records_note(
        self: &Arc<Self>,
        write: impl FnOnce(&Path) -> std::io::Result<()> + Send + 'static,
    ) {
        let data_dir = self.server.settings().data_dir.clone();
        self.write_cluster_note(move || {
            if !accepts_agent_files(&data_dir) {
                return Ok(());
            }
            write(&data_dir).map_err(|why| format!("{}: {why}", data_dir.display()))
        });
    }

    /// Notes in the background that the cluster has data.
    pub fn mark_cluster_seen(self: &Arc<Self>) {
        let files = self.server.settings().creation_files();
        self.write_cluster_note(move || files.mark_seen());
    }

    /// The next cycle repeats a failure, so only the first one is logged.
    fn write_cluster_note(
        self: &Arc<Self>,
        write: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) {
        let directory = self.clone();
        hathi_tasks::spawn(async move {
            let by = Deadline::in_ms(10_000);
            if let Some(Err(why)) = read_in_turn(&directory.note_writer, by, write).await
                && !directory.has_note_failed.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(
                    "{why}; after a restart this agent may not notice that the store has lost its records"
                );
            }
        });
    }

    /// True if a small write has reached the disk by `by`.
    pub async fn can_write(&self, by: Deadline) -> bool {
        let data_dir = self.server.settings().data_dir.clone();
        let write = move || hathi_postgres_data_dir::disk_health::write(&data_dir).is_ok();
        read_in_turn(&self.note_writer, by, write).await == Some(true)
    }

    /// Reads from `pg_wal`. `None`: not by `by`.
    pub(crate) async fn read_wal<T: Send + 'static>(
        &self,
        by: Deadline,
        read: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Option<T> {
        let wal = self.server.settings().data_dir.join("pg_wal");
        read_in_turn(&self.wal_reader, by, move || read(&wal)).await
    }
}

/// Returns the last checkpoint of a server that does not run, and how far its data are known to follow the WAL.
pub fn replay_start(control: &ControlFile) -> (WalPosition, WalPosition) {
    let from = WalPosition { timeline: control.checkpoint_timeline, lsn: control.checkpoint };
    let timeline = from.timeline.max_known(control.min_recovery_timeline);
    (from, WalPosition { timeline, lsn: from.lsn.max(control.min_recovery_end) })
}

/// Runs one read at a time under this lock, so that a disk that hangs holds one thread. `None`: not by `by`.
async fn read_in_turn<T: Send + 'static>(
    reader: &Arc<Mutex<()>>,
    by: Deadline,
    read: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let work = async {
        let turn = reader.clone().lock_owned().await;
        run_blocking(move || (read(), turn).0).await
    };
    tokio::time::timeout(by.left(), work).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tablespace_needs_the_directory_of_its_version() {
        let root = tempfile::tempdir().unwrap();
        let (data, volume) = (root.path().join("data"), root.path().join("volume"));
        std::fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        assert_eq!(missing_tablespace(&data, 17).unwrap(), None);
        std::os::unix::fs::symlink(&volume, data.join("pg_tblspc/16384")).unwrap();
        assert_eq!(
            missing_tablespace(&data, 17).unwrap().as_ref(),
            Some(&volume),
            "no mount point"
        );
        std::fs::create_dir_all(volume.join("PG_16_202307071")).unwrap();
        assert_eq!(
            missing_tablespace(&data, 17).unwrap().as_ref(),
            Some(&volume),
            "another version"
        );
        assert_eq!(missing_tablespace(&data, 16).unwrap(), None);
    }
}
