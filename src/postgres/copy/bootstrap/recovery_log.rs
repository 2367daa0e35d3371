//! Keeps the output of the server that recovers a backup for the cluster, for PostgreSQL's own reason of a failure.
//!
//! The server's usual log may be a journal, which the agent cannot read, or a file in the data that the undo removes.

use crate::bootstrap::Bootstrapper;
use crate::bootstrap::restore_check::NAME_OLDER_BACKUP;
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::agent_files::RESTORE_DIR;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_server::monitor::reasons::last_error;
use hathi_postgres_server::sql::users::AgentUsers;
use hathi_postgres_settings::{CustomBootstrap, PostgresSettings};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which new lines are copied to the agent's log, and the most bytes that are copied at once.
const INTERVAL: Duration = Duration::from_millis(500);
const MAX_BYTES: u64 = 1 << 20;

fn log_file(settings: &PostgresSettings) -> PathBuf {
    settings.data_dir.join(RESTORE_DIR).join("log")
}

/// The options that make a server write its log to the standard error, in English.
pub(crate) const LOG_OPTIONS: [&str; 3] =
    ["--logging_collector=off", "--log_destination=stderr", "--lc_messages=C"];

/// Returns those options if these settings name that file.
pub(super) fn server_options(settings: &PostgresSettings) -> impl Iterator<Item = String> {
    let is_asked_for = settings.server_output == Some(log_file(settings));
    LOG_OPTIONS.into_iter().filter(move |_| is_asked_for).map(str::to_owned)
}

impl Bootstrapper {
    /// Recovers the backup that the method has restored. If the server ends, the error begins with its reason.
    pub(super) async fn recover_with_log(
        &self,
        settings: &PostgresSettings,
        method: &CustomBootstrap,
    ) -> Result<(), PgError> {
        let (log, mut logged) = (log_file(settings), settings.clone());
        logged.server_output = Some(log.clone());
        let logged = Arc::new(logged);
        // The lines of an earlier agent's attempt are not about this one.
        let earlier = log.clone();
        run_blocking(move || hathi_disk::remove(&earlier)).await;
        let mut recovery = std::pin::pin!(self.restore(&logged, method, AgentUsers::All));
        let mut offset = 0;
        let result = loop {
            let ended = tokio::time::timeout(INTERVAL, recovery.as_mut()).await;
            let file = log.clone();
            let copied = run_blocking(move || copy_lines(&file, offset).ok()).await;
            offset += copied.flatten().unwrap_or(0);
            if let Ok(result) = ended {
                break result;
            }
        };
        let has_failed = matches!(result, Err(PgError::Failed { .. }));
        if !has_failed || self.supervisor.find_postmaster().await.is_some() {
            return result;
        }
        let ended = logged.clone();
        match run_blocking(move || last_error(&ended)).await.flatten() {
            Some(reason) => Err(PgError::failed("the recovery", with_advice(&reason))),
            None => result,
        }
    }
}

/// Copies the whole lines after `offset` to the agent's log, and returns their number of bytes. Blocks on the disk.
fn copy_lines(log: &Path, offset: u64) -> io::Result<u64> {
    let mut file = std::fs::File::open(log)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(bytes.len(), |at| at + 1);
    bytes.truncate(whole);
    for line in String::from_utf8_lossy(&bytes).lines() {
        tracing::info!("recovery: {line}");
    }
    Ok(whole as u64)
}

/// Adds what to do to an error of PostgreSQL.
fn with_advice(reason: &str) -> String {
    let advice = [
        ("before consistent recovery point", NAME_OLDER_BACKUP),
        (
            "before configured recovery target",
            "check that the archive has all WAL since the backup, with a transaction that has ended after the target",
        ),
        ("timeline", "name another backup with --backup, or another timeline with --timeline"),
    ];
    let found = advice.iter().find(|(words, _)| reason.contains(words));
    format!("{reason}; {}", found.map_or("the agent's log has more", |(_, advice)| *advice))
}
