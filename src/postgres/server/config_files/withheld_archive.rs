//! Leaves `restore_command` out of the configuration of a standby for a moment.
//!
//! Without a stream, PostgreSQL asks the archive for each segment before it looks into `pg_wal`. But a recovery must not end
//! without the archive, which may have more WAL, and whose history files decide the number of the new timeline. So the
//! command is back, and the startup process has read it, before a promotion is requested, unless it hangs.

use crate::config_files::ConfigFiles;
use hathi_dcs::{Deadline, Millis, Timeline, boottime};
use hathi_model::effects::PgError;
use hathi_model::observation::{ServerStatus, StandbyStatus};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::RESTORE_COMMAND;
use hathi_postgres_settings::postgresql_conf::written_value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Less WAL than this is not worth two reloads. It is the size of the smallest segment.
const MIN_BACKLOG_BYTES: u64 = 1 << 20;
/// Time in milliseconds after its replay at which a standby that does not stream gets its archive back.
const STREAM_LIMIT_MS: u64 = 5_000;
/// Time in milliseconds for which an archive that hangs is left out. A restart and a promotion fit into it.
const SKIP_MS: u64 = 15_000;
const STREAM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The moment at which the archive comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithheldUntil {
    /// The standby has replayed what it has received.
    Replayed,
    /// After that, it streams a later timeline. The former primary may have archived the segment in which the timelines
    /// part, and the standby would replay that segment to its end.
    LaterTimeline,
}

/// True if the standby has WAL that it would replay at once.
fn has_backlog(standby: &StandbyStatus, settings: &PostgresSettings) -> bool {
    let bytes = standby.replayed.map_or(0, |replayed| standby.lsn().0.saturating_sub(replayed.0));
    bytes >= MIN_BACKLOG_BYTES && !standby.replay_paused && !settings.has_apply_delay()
}

impl ConfigFiles {
    /// Returns the last status of a standby whose `restore_command` the agent can change by a reload, and whether that was
    /// in force. PostgreSQL 13 reads the command only at its start.
    fn standby_with_archive(&self) -> Option<(StandbyStatus, bool)> {
        let row = self.monitor.last_known().row?;
        let ServerStatus::Standby(standby) = row.server else { return None };
        let is_configured = self.server.settings().recovery_conf.contains_key(RESTORE_COMMAND);
        (is_configured && row.details.server_version >= 140_000)
            .then_some((standby, !row.restore_command.is_empty()))
    }

    /// Leaves `restore_command` out of the next configurations, if that is of use, and starts the task that brings it back.
    /// True: the caller has to write the files, and to reload.
    pub async fn withhold_archive(self: &Arc<Self>, until: WithheldUntil) -> bool {
        let Some((standby, _)) = self.standby_with_archive() else { return false };
        let is_of_use = until == WithheldUntil::LaterTimeline
            || (has_backlog(&standby, &self.server.settings())
                && !self.is_archive_withheld.load(Ordering::Acquire)
                && !self.supervisor.may_be_promoting().await);
        if !is_of_use {
            return false;
        }
        let (files, timeline) = (self.clone(), standby.timeline);
        self.withhold_until(async move {
            files.supervisor.await_replay_end().await;
            if until == WithheldUntil::LaterTimeline {
                files.await_stream_after(timeline).await;
            }
        });
        true
    }

    /// Leaves a `restore_command` that hangs out of the next start.
    pub fn skip_archive(self: &Arc<Self>) {
        *self.memory.archive_skipped_until.lock() = boottime().plus(SKIP_MS);
        self.withhold_until(tokio::time::sleep(Duration::from_millis(SKIP_MS)));
    }

    /// Returns the age in milliseconds of the command for which the startup process of this standby waits, or 0.
    pub async fn archive_wait_ms(&self, server: &ServerStatus) -> u64 {
        let may_restore = matches!(server, ServerStatus::Standby(it) if it.from_archive);
        let Some(postmaster) = self.supervisor.postmaster().filter(|_| may_restore) else {
            return 0;
        };
        let find = move || {
            hathi_process::children(hathi_process::startup_process(postmaster.id)?.pid).pop()
        };
        let command = run_blocking(find).await.flatten();
        command.map_or(0, |command| boottime().since(Millis(command.start_ms())))
    }

    fn withhold_until(self: &Arc<Self>, end: impl Future<Output = ()> + Send + 'static) {
        let number = {
            let mut count = self.memory.withholdings.lock();
            self.is_archive_withheld.store(true, Ordering::Release);
            *count += 1;
            *count
        };
        let files = self.clone();
        hathi_tasks::spawn(async move {
            end.await;
            let count = files.memory.withholdings.lock();
            // Otherwise the task of a later call brings the command back.
            if *count == number {
                files.is_archive_withheld.store(false, Ordering::Release);
                files.server.mark_settings_due();
                files.apply_due_settings();
            }
        });
    }

    async fn await_stream_after(&self, timeline: Timeline) {
        let by = Deadline::in_ms(STREAM_LIMIT_MS);
        while !by.left().is_zero() {
            tokio::time::sleep(STREAM_POLL_INTERVAL).await;
            let row = self.monitor.query_row(by).await;
            if row.is_ok_and(|row| row.received_timeline > Some(timeline)) {
                return;
            }
        }
    }

    /// Waits for the replay if the archive is withheld, and then until the startup process has its `restore_command`.
    /// The caller limits the time.
    ///
    /// # Errors
    /// The command cannot be written. The server must not be promoted.
    pub async fn return_archive_after_replay(&self) -> Result<(), PgError> {
        if boottime() < *self.memory.archive_skipped_until.lock() {
            return Ok(());
        }
        if self.is_archive_withheld.load(Ordering::Acquire) {
            self.supervisor.await_replay_end().await;
            self.is_archive_withheld.store(false, Ordering::Release);
        }
        // The reload of the task that has brought the command back may still be under way.
        let was_withheld = *self.memory.withholdings.lock() > 0;
        let is_missing = self.standby_with_archive().is_some_and(|(_, is_in_force)| !is_in_force);
        if !was_withheld && !is_missing {
            return Ok(());
        }
        match self.rewrite_configuration().await {
            Ok(true) => self.supervisor.signal_reload().await?,
            Ok(false) => {}
            Err(why) => {
                let file = self.server.settings().config_file();
                let text = run_blocking(move || file_bytes::read_lossy(file)).await;
                let text = text.and_then(Result::ok).unwrap_or_default();
                if written_value(&text, RESTORE_COMMAND).is_none() {
                    return Err(why);
                }
            }
        }
        self.supervisor.reload_startup().await;
        Ok(())
    }

    /// Corrects the recovery settings that an earlier agent has written for a standby. That agent may have ended while
    /// it withheld the command. Blocks on the disk.
    pub(super) fn align_restore_command(
        &self,
        settings: &PostgresSettings,
        written: &mut BTreeMap<String, String>,
    ) {
        let Some(command) = settings.recovery_conf.get(RESTORE_COMMAND) else { return };
        if !written.contains_key("recovery_target_timeline")
            || major_version(&settings.data_dir) < 14
            || !settings.data_dir.join("standby.signal").exists()
        {
            return;
        }
        if self.is_archive_withheld.load(Ordering::Acquire) {
            written.remove(RESTORE_COMMAND);
        } else {
            written.entry(RESTORE_COMMAND.to_owned()).or_insert_with(|| command.clone());
        }
    }
}
