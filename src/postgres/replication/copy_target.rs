//! The data directory as the target of a copy or a restore: what is preserved before, and completed afterwards.

use crate::blocking::{run_blocking, try_blocking};
use crate::config::PostgresSettings;
use crate::config::file_operations::{remove_triggers, restore_copies};
use crate::data_dir::atomic_files::{remove_tree, rename_tree};
use crate::data_dir::directory::DataDirectory;
use crate::data_dir::preserved_files::PreservedFiles;
use crate::data_dir::restore_progress::{self, RestoreStep};
use crate::data_dir::wal_link;
use crate::replication::delta::stage::Stage;
use crate::replication::unfinished_copy;
use hathi_model::effects::PgError;
use parking_lot::Mutex;
use std::sync::Arc;

pub(super) const OPERATION: &str = "creating a replica";

/// Data that a failed bootstrap must not remove, because it may have taken hours. (PG-541)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreservedBootstrap {
    /// A restored backup, and the progress of its bootstrap.
    Restored(RestoreStep),
    /// A whole copy of another server.
    Copied,
}

/// Clears the data directory for a copy, and completes the copy for its start.
pub(crate) struct CopyTarget {
    data_dir: Arc<DataDirectory>,
    /// The content of the data directory since the last bootstrap or copy.
    preserved_bootstrap: Mutex<Option<PreservedBootstrap>>,
    /// The user's own files that a copy of another server replaces, until they are written back.
    own_files: Mutex<Option<PreservedFiles>>,
}

impl CopyTarget {
    pub(crate) fn new(data_dir: Arc<DataDirectory>) -> Self {
        Self { data_dir, preserved_bootstrap: Mutex::default(), own_files: Mutex::default() }
    }

    /// Keeps the user's own files in memory until they are written back. Further calls until then change
    /// nothing.
    pub(crate) async fn preserve_own_files(&self, settings: &Arc<PostgresSettings>) {
        if self.own_files.lock().is_some() {
            return;
        }
        let reader = settings.clone();
        let files = run_blocking(move || PreservedFiles::read(&reader)).await;
        self.own_files.lock().get_or_insert(files.unwrap_or_default());
    }

    pub(crate) async fn restore_own_files(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<(), PgError> {
        let Some(own) = self.own_files.lock().take() else { return Ok(()) };
        let settings = settings.clone();
        try_blocking("putting the node's own files back", move || own.restore(&settings)).await
    }

    /// Marks what a failed method left, so that it counts as an empty data directory. (PG-601)
    pub(crate) async fn mark_unfinished(&self, settings: &PostgresSettings) {
        let data_dir = settings.data_dir.clone();
        let marked = run_blocking(move || unfinished_copy::mark(&data_dir)).await;
        self.data_dir.invalidate_cache();
        if let Some(Err(why)) = marked {
            tracing::error!(
                target: "hathi::postgres",
                "{} has an unfinished copy and cannot be marked: {why}; remove it by hand",
                settings.data_dir.display()
            );
        }
    }

    /// Prepares a finished copy for its start. (PG-128)
    pub(crate) async fn complete_copy(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<(), PgError> {
        let task_settings = settings.clone();
        try_blocking(OPERATION, move || {
            // It belongs to the bootstrap of the source, not to this copy. (PG-541)
            restore_progress::remove_record(&task_settings.data_dir)?;
            wal_link::link_again(&task_settings.data_dir)?;
            unfinished_copy::unmark(&task_settings.data_dir)?;
            restore_copies(&task_settings)?;
            remove_triggers(&task_settings)
        })
        .await?;
        // A method that keeps the data has repaired them. (PG-125, PG-610)
        self.data_dir.clear_rewind_mark().await?;
        self.restore_own_files(settings).await?;
        self.set_preserved_bootstrap(Some(PreservedBootstrap::Copied));
        Ok(())
    }

    /// Removes the data directory. If that fails, the directory is renamed. (PG-350)
    pub(crate) async fn clear_data_dir(&self, settings: &PostgresSettings) -> Result<(), PgError> {
        let data_dir = settings.data_dir.clone();
        self.set_preserved_bootstrap(None);
        try_blocking("removing the data directory", move || {
            // A delta copy must not be continued in what an interrupted removal leaves. (PG-635)
            let stage = Stage::of(&data_dir);
            if stage.is_half_applied() {
                // On a full disk the removal has to go on without the mark.
                let _ = unfinished_copy::mark(&data_dir);
                stage.remove()?;
            }
            wal_link::remember(&data_dir);
            remove_tree(&data_dir).or_else(|why| {
                tracing::error!(target: "hathi::postgres", "removing {}: {why}", data_dir.display());
                rename_tree(&data_dir).map(|_| ())
            })
        }).await
    }

    pub(crate) fn preserved_bootstrap(&self) -> Option<PreservedBootstrap> {
        *self.preserved_bootstrap.lock()
    }

    pub(crate) fn set_preserved_bootstrap(&self, content: Option<PreservedBootstrap>) {
        *self.preserved_bootstrap.lock() = content;
    }
}
