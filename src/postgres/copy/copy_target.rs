//! The data directory as the target of a copy or a restore: what is preserved before, and completed afterwards.

use crate::preserved_files::PreservedFiles;
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::atomic_files::{remove_tree, rename_tree};
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::delta_stage::Stage;
use hathi_postgres_data_dir::restore_progress::{self, RestoreStep};
use hathi_postgres_data_dir::{orphaned_processes, replaced_data, unfinished_copy, wal_link};
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::file_operations::{remove_triggers, restore_copies};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub const OPERATION: &str = "creating a standby";
const MARKING: &str = "preparing the data directory for a copy";
const OWN_FILES: &str = "putting the node's own files back";
/// Interval at which the mark is checked while a method runs.
const MARK_INTERVAL: Duration = Duration::from_millis(100);

/// Data that a failed bootstrap must not remove, because it may have taken hours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreservedBootstrap {
    /// A restored backup, and the progress of its bootstrap.
    Restored(RestoreStep),
    /// A whole copy of another server.
    Copied,
}

/// Clears the data directory for a copy, and completes the copy for its start.
pub struct CopyTarget {
    data_dir: Arc<DataDirectory>,
    /// The content of the data directory since the last bootstrap or copy.
    preserved_bootstrap: Mutex<Option<PreservedBootstrap>>,
    /// The user's own files that a copy of another server replaces, until they are written back.
    own_files: Mutex<Option<PreservedFiles>>,
}

impl CopyTarget {
    pub fn new(data_dir: Arc<DataDirectory>) -> Self {
        Self { data_dir, preserved_bootstrap: Mutex::default(), own_files: Mutex::default() }
    }

    /// Keeps the user's own files until [`Self::forget_own_files`].
    pub(crate) async fn preserve_own_files(&self, settings: &Arc<PostgresSettings>) {
        let (settings, earlier) = (settings.clone(), self.own_files.lock().clone());
        let files = run_blocking(move || PreservedFiles::collect(&settings, earlier)).await;
        *self.own_files.lock() = files;
    }

    /// Writes the user's own files back, all of them or a part.
    pub(crate) async fn restore_own_files(
        &self,
        settings: &Arc<PostgresSettings>,
        restore: fn(&PreservedFiles, &PostgresSettings) -> std::io::Result<()>,
    ) -> Result<(), PgError> {
        let Some(own) = self.own_files.lock().clone() else { return Ok(()) };
        let settings = settings.clone();
        try_blocking(OWN_FILES, move || restore(&own, &settings)).await
    }

    pub(crate) async fn forget_own_files(&self) -> Result<(), PgError> {
        *self.own_files.lock() = None;
        self.data_dir.change(OWN_FILES, PreservedFiles::forget).await
    }

    /// Ends the processes of an earlier method, which may have outlived their agent or their script.
    pub(crate) async fn end_earlier_method(&self, data_dir: &Path) -> Result<(), PgError> {
        let variable = unfinished_copy::method_variable(data_dir);
        let ended = orphaned_processes::end_by_variable("command of a method", variable).await;
        ended.map_err(|why| PgError::failed(MARKING, why))
    }

    /// Runs a method that fills the data directory. Whatever its result, the directory then counts as empty, until the
    /// caller has checked the data and called [`unfinished_copy::finish`].
    pub(crate) async fn run_marked<T>(
        &self,
        method: impl Future<Output = Result<T, PgError>>,
    ) -> Result<T, PgError> {
        let renew = |data_dir: &Path| {
            if unfinished_copy::is_marked(data_dir) {
                Ok(())
            } else {
                unfinished_copy::mark(data_dir)
            }
        };
        self.data_dir.change(MARKING, unfinished_copy::begin).await?;
        let mut method = std::pin::pin!(method);
        loop {
            let result = tokio::time::timeout(MARK_INTERVAL, &mut method).await;
            // The method may have removed the mark, or only now have made a place for it.
            let renewed = self.data_dir.change(MARKING, renew).await;
            if let Ok(result) = result {
                return result.and_then(|value| renewed.map(|()| value));
            }
        }
    }

    /// Leaves the mark with what a failed method has kept. After a failure it stays in its place, which is as safe.
    pub(crate) async fn keep_unfinished(&self) {
        let _ = self.data_dir.change(MARKING, unfinished_copy::attach_to_data).await;
    }

    /// Prepares a finished copy for its start.
    pub(crate) async fn complete_copy(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<(), PgError> {
        // Before the copy counts, because the next agent would take its files for the member's own.
        self.restore_own_files(settings, PreservedFiles::restore).await?;
        let task_settings = settings.clone();
        try_blocking(OPERATION, move || {
            // The record of a restore belongs to the bootstrap of the source, not to this copy.
            restore_progress::remove_record(&task_settings.data_dir)?;
            unfinished_copy::finish(&task_settings.data_dir)?;
            wal_link::link_again(&task_settings.data_dir)?;
            restore_copies(&task_settings)?;
            remove_triggers(&task_settings)
        })
        .await?;
        // A method that keeps the data has repaired them.
        self.data_dir.clear_rewind_mark().await?;
        self.forget_own_files().await?;
        self.set_preserved_bootstrap(Some(PreservedBootstrap::Copied));
        Ok(())
    }

    /// Removes the data directory. If that fails, the directory is renamed.
    pub(crate) async fn clear_data_dir(&self, settings: &PostgresSettings) -> Result<(), PgError> {
        let data_dir = settings.data_dir.clone();
        self.set_preserved_bootstrap(None);
        try_blocking("removing the data directory", move || {
            // What an interrupted removal leaves must not count. On a full disk it has to go on without the mark.
            if !data_dir.is_symlink() && data_dir.is_dir() && unfinished_copy::has_data(&data_dir) {
                let _ = unfinished_copy::mark(&data_dir);
            }
            // A half-applied delta copy must not be continued in this directory.
            let stage = Stage::of(&data_dir);
            if stage.is_half_applied() {
                stage.remove()?;
            }
            wal_link::remember(&data_dir);
            remove_tree(&data_dir).or_else(|why| {
                tracing::error!("removing {}: {why}", data_dir.display());
                rename_tree(&data_dir).map(|_| ())
            })?;
            replaced_data::clear_places(&data_dir)?;
            unfinished_copy::attach_to_data(&data_dir)
        })
        .await
    }

    pub(crate) fn preserved_bootstrap(&self) -> Option<PreservedBootstrap> {
        *self.preserved_bootstrap.lock()
    }

    pub(crate) fn set_preserved_bootstrap(&self, content: Option<PreservedBootstrap>) {
        *self.preserved_bootstrap.lock() = content;
    }
}
