//! Sets and clears the mark of a data directory that pg_rewind may have left half written.

use crate::directory::DataDirectory;
use hathi_model::effects::PgError;
use hathi_model::observation::UnfinishedRewind;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::{unfinished_copy, unfinished_rewind};

const OPERATION: &str = "pg_rewind";

impl DataDirectory {
    pub async fn unfinished_rewind(&self) -> Result<Option<UnfinishedRewind>, PgError> {
        let data_dir = self.server.settings().data_dir.clone();
        run_blocking(move || unfinished_rewind::find(&data_dir)).await.ok_or(PgError::Cancelled)
    }

    pub async fn mark_rewind(&self, rewind: &UnfinishedRewind) -> Result<(), PgError> {
        let rewind = rewind.clone();
        self.change(OPERATION, move |dir| unfinished_rewind::mark(dir, &rewind)).await
    }

    /// Removes the mark, because the data directory is whole.
    pub async fn clear_rewind_mark(&self) -> Result<(), PgError> {
        self.change(OPERATION, unfinished_rewind::clear).await
    }

    /// Removes the mark of a server that runs as a primary: an operator started it by hand, and it is the
    /// one whose data count now.
    pub async fn accept_half_written(&self) {
        tracing::warn!(
            "PostgreSQL was started by hand where pg_rewind had not finished: check its data (pg_amcheck)"
        );
        if let Err(why) = self.clear_rewind_mark().await {
            tracing::warn!("{why}");
        }
    }

    /// Refuses to run PostgreSQL on data that pg_rewind may have left half written, or on an unfinished copy.
    pub async fn refuse_half_written(&self, what: &'static str) -> Result<(), PgError> {
        let data_dir = self.server.settings().data_dir.clone();
        let check = move || {
            if unfinished_copy::is_marked(&data_dir) {
                Err(unfinished_copy::describe(&data_dir))
            } else {
                Ok(())
            }
        };
        try_blocking(what, check).await?;
        let Some(rewind) = self.unfinished_rewind().await? else { return Ok(()) };
        let mark = unfinished_rewind::path(&self.server.settings().data_dir, &rewind);
        let why = format!(
            "a rewind to {} did not finish, and PostgreSQL cannot use the data directory; if you have \
             replaced the data since, remove {}",
            rewind.source,
            mark.display()
        );
        Err(PgError::failed(what, why))
    }
}
