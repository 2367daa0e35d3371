//! The steps before the request for a promotion, which leave out work that it does not need.

use crate::promote::Promoter;
use hathi_dcs::{Deadline, boottime};
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_data_dir::spare_wal;
use hathi_postgres_server::config_files::withheld_archive::WithheldUntil;
use hathi_process::Postmaster;
use rustix::process::Signal;
use std::time::Duration;

/// Time limit in milliseconds for the search for spare files, and for their move.
const SPARE_LIMIT_MS: u64 = 2_000;
/// Time in milliseconds that a WAL receiver gets to end.
const RECEIVER_LIMIT_MS: u64 = 100;

impl Promoter {
    /// Returns when the promotion may be requested.
    ///
    /// # Errors
    /// It must not be requested yet. The replay goes on, and the next attempt waits for the rest.
    pub(super) async fn prepare_promotion(
        &self,
        postmaster: &Postmaster,
        by: Deadline,
    ) -> Result<(), PgError> {
        let began = boottime();
        let late = || PgError::TimedOut {
            what: "the replay before the promotion",
            waited_ms: boottime().since(began),
        };
        let work = async {
            // The archive is withheld first, so that the replay does not ask it when a conflicting session ends.
            if self.config_files.withhold_archive(WithheldUntil::Replayed).await {
                self.reload_without_archive().await;
            }
            tokio::select! {
                biased;
                returned = self.config_files.return_archive_after_replay() => returned?,
                never = self.supervisor.end_replay_conflicts("the promotion") => match never {},
            }
            self.move_spare_wal(postmaster, by).await;
            // An agent that has stood still meanwhile may have lost its lease, and has to check that again.
            if by.left().is_zero() { Err(late()) } else { self.server.cancel.check() }
        };
        tokio::select! {
            biased;
            () = self.server.cancel.wait() => Err(PgError::Cancelled),
            prepared = work => prepared,
            () = tokio::time::sleep(by.left()) => Err(late()),
        }
    }

    /// After a failure the standby asks its archive as usual.
    async fn reload_without_archive(&self) {
        if matches!(self.config_files.rewrite_configuration().await, Ok(true))
            && self.supervisor.signal_reload().await.is_ok()
        {
            tracing::info!("the promotion waits for the replay of the WAL in pg_wal");
            // The postmaster passes the reload on as well, but nothing shows when it has done so.
            self.supervisor.signal_startup(Signal::HUP).await;
        }
    }

    /// What is not moved, PostgreSQL deletes during the promotion.
    async fn move_spare_wal(&self, postmaster: &Postmaster, by: Deadline) {
        let limit = by.earlier(Deadline::in_ms(SPARE_LIMIT_MS));
        let data_dir = self.server.settings().data_dir.clone();
        let wal = data_dir.join("pg_wal");
        let searched = wal.clone();
        let spare = run_blocking_until(limit, move || spare_wal::find(&searched)).await;
        let Some(spare) = spare.filter(|spare| !spare.is_empty()) else { return };
        if self.supervisor.may_be_promoting().await {
            return;
        }
        let receiver_by = Deadline::in_ms(RECEIVER_LIMIT_MS);
        while self.supervisor.wal_receiver().await.is_some() {
            if receiver_by.left().is_zero() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // The work stops at `limit`, so that it does not run beside the promotion.
        let moved =
            run_blocking_until(by, move || spare_wal::move_aside(&wal, &spare, limit)).await;
        if let Some(count @ 1..) = moved {
            tracing::info!("{count} spare WAL files will be deleted after the promotion");
        }
        spare_wal::delete_later(&data_dir, postmaster.clone());
    }
}
