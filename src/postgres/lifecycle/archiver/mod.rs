//! Archives the WAL that PostgreSQL does not archive itself: that of a stopped server, and what a former primary
//! had not archived when it stopped leading.
//!
//! With `archive_mode=on` a standby archives nothing, and its restartpoints remove the segments that wait. The new
//! primary archives them too (`archive_catch_up`), but it may lack the oldest ones, or run Patroni.

pub mod archive_probe;

use hathi_dcs::{Deadline, Role, Timeline};
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::atomic_files::list_if_present;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::inherited_wal::PrimaryWal;
use hathi_postgres_formats::wal_record::{is_segment_name, segment_bytes, segment_name};
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_settings::PostgresSettings;
use std::fs::DirEntry;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::Command;

/// Returns true if PostgreSQL's own archiver does not advance, and otherwise false or null.
pub const IS_FAILING_QUERY: &str = "\
SELECT last_failed_time > greatest(last_archived_time, pg_postmaster_start_time())
 OR concat(current_setting('archive_command'), current_setting('archive_library', true)) = ''
FROM pg_stat_archiver";

/// Time limit in milliseconds for one file.
const COMMAND_LIMIT_MS: u64 = 600_000;
/// Pause before the next attempt: the first, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// Time that a running `archive_command` of the agent gets to end.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

/// The warning for settings of the archive that cannot be read.
const UNKNOWN_COMMAND: &str = "WAL waits for the archive, and archive_command is not known";

/// Runs `archive_command` where PostgreSQL does not.
pub struct Archiver {
    pub server: Arc<ServerState>,
    pub data_dir: Arc<DataDirectory>,
    pub monitor: Arc<Monitor>,
    pub memory: ArchiverMemory,
}

/// What the tasks of the archiver share.
#[derive(Default)]
pub struct ArchiverMemory {
    /// A task archives what this server had not archived as the primary.
    archives_left_over: AtomicBool,
    /// Held while the agent itself runs `archive_command`.
    command_lock: tokio::sync::Mutex<()>,
}

impl Archiver {
    /// Starts the work in the background, if this server is a standby and none is under way. It ends when nothing is
    /// left, or when the server is a primary again and archives by itself.
    pub(crate) fn archive_as_former_primary(self: &Arc<Self>) {
        if !self.is_standby() || self.memory.archives_left_over.swap(true, Ordering::AcqRel) {
            return;
        }
        let archiver = self.clone();
        hathi_tasks::spawn(async move {
            archiver.archive_left_over().await;
            archiver.memory.archives_left_over.store(false, Ordering::Release);
        });
    }

    fn is_standby(&self) -> bool {
        match self.server.role() {
            Role::Replica | Role::StandbyLeader => true,
            Role::Primary | Role::Promoted | Role::Demoted | Role::Uninitialized => false,
        }
    }

    async fn archive_left_over(&self) {
        let (mut pause, longest) = PAUSES;
        let mut last_failure = None;
        while self.is_standby() {
            let settings = self.server.settings();
            let wal = settings.data_dir.join("pg_wal");
            let waiting = run_blocking(move || waiting_files(&wal)).await.unwrap_or_default();
            if waiting.is_empty() {
                return;
            }
            let command = match read_parameter(&self.server.cancel, &settings, "archive_mode").await
            {
                Ok(mode) if mode == "on" => self.archive_command().await,
                // With `always` PostgreSQL archives them itself.
                Ok(_) => Ok(None),
                Err(why) => Err(why),
            };
            let command = match command {
                Ok(Some(command)) => command,
                Ok(None) => return,
                Err(why) => {
                    if why != PgError::Cancelled {
                        self.server.warn_once(format!("{UNKNOWN_COMMAND}: {why}"));
                    }
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(longest);
                    continue;
                }
            };
            // What waits on the timeline of the leader was copied from it by pg_rewind, and the leader archives it.
            let leader = self.monitor.replayed_timeline(Deadline::in_ms(5_000)).await;
            let ours = waiting.into_iter().filter(|(timeline, _)| Some(*timeline) < leader);
            let mut archived = 0_usize;
            for (_, name) in ours {
                if !self.is_standby() {
                    return;
                }
                match self.archive_file(&command, &name).await {
                    Ok(()) => archived += 1,
                    Err(why) => {
                        if last_failure.as_ref() != Some(&why) {
                            tracing::warn!(
                                "{name} was not archived while this server was the primary, and still cannot be: {why}"
                            );
                        }
                        last_failure = Some(why);
                        break;
                    }
                }
            }
            if archived > 0 {
                pause = PAUSES.0;
                tracing::info!(
                    "archived {archived} files of WAL that waited since this server was the primary"
                );
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }

    async fn archive_file(&self, command: &str, name: &str) -> Result<(), String> {
        let _alone = self.memory.command_lock.lock().await;
        let data_dir = self.server.settings().data_dir.clone();
        let shell = shell_command(command, name, &data_dir);
        let by = Deadline::in_ms(COMMAND_LIMIT_MS);
        let run = SubprocessOptions::new("archive_command").by(by).quiet().run_script(shell).await;
        run.map_err(|why| why.to_string())?;
        let renamed = mark_archived(&data_dir, name).await;
        renamed.ok_or("the rename was interrupted")?.map_err(|why| why.to_string())
    }

    /// Archives finished segments that are not archived yet, because a rewind would lose them. A segment
    /// that cannot be archived stays as it is.
    pub async fn archive_pending(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        let wal = settings.data_dir.join("pg_wal");
        let segments = run_blocking(move || ready_segments(&wal)).await.unwrap_or_default();
        if segments.is_empty() {
            return Ok(());
        }
        let text = match self.archive_command().await {
            Ok(Some(text)) => text,
            Ok(None) => return Ok(()),
            Err(PgError::Cancelled) => return Err(PgError::Cancelled),
            // Like a command that fails: after a failed rewind the whole data directory may be removed.
            Err(why) => {
                tracing::warn!("{UNKNOWN_COMMAND}: {why}");
                return Ok(());
            }
        };
        // The same file is not archived twice at the same time. A command that hangs does not block the rewind.
        let _alone = tokio::time::timeout(ARCHIVER_LIMIT, self.memory.command_lock.lock()).await;
        for segment in segments {
            self.server.cancel.check()?;
            let command = shell_command(&text, &segment, &settings.data_dir);
            let run = SubprocessOptions::new("archive_command")
                .cancel(&self.server.cancel)
                .run_script(command)
                .await;
            match run {
                Ok(()) => drop(mark_archived(&settings.data_dir, &segment).await),
                Err(PgError::Cancelled) => return Err(PgError::Cancelled),
                Err(why) => tracing::warn!(%segment, "{why}"),
            }
        }
        Ok(())
    }

    /// Keeps the segments that a later timeline has replaced from the archive, after a crash recovery or a rewind has
    /// removed their marks. The server must be down. A failure is only logged, because the data are sound, and a new
    /// primary sets the marks again.
    pub async fn mark_replaced_done(&self, settings: &PostgresSettings) {
        let Some(control) = self.data_dir.control_data(Deadline::in_ms(2000)).await else { return };
        let (path, timeline) = (settings.data_dir.join("pg_wal"), control.checkpoint_timeline);
        let marked = run_blocking(move || {
            let Some(segment_bytes) = segment_bytes(&path, timeline, control.checkpoint) else {
                return Ok(());
            };
            let wal = PrimaryWal { path, timeline, segment_bytes };
            wal.mark_replaced_done(&wal.read_history()?)
        });
        if let Some(Err(why)) = marked.await {
            tracing::warn!("replaced WAL cannot be marked as archived: {why}");
        }
    }

    /// Returns the command with which this server archives its WAL; `None` if it does not archive.
    pub async fn archive_command(&self) -> Result<Option<String>, PgError> {
        let settings = self.server.settings();
        let mode = read_parameter(&self.server.cancel, &settings, "archive_mode").await?;
        let text = read_parameter(&self.server.cancel, &settings, "archive_command").await?;
        let archives = matches!(mode.as_str(), "on" | "always");
        Ok((archives && !text.is_empty() && text != "(disabled)").then_some(text))
    }

    /// Archives the segment with the shutdown checkpoint. It may be a segment of its own, and a stopped
    /// server archives nothing. Segments that are ready are archived before it.
    pub async fn archive_last_segment(&self, by: Deadline) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        let settings = self.server.settings();
        let failed = |why: &str| PgError::failed("archiving the shutdown checkpoint", why);
        let Some(text) = self.archive_command().await? else { return Ok(()) };
        self.archive_pending(&settings).await?;
        let control =
            self.data_dir.control_data(by).await.ok_or_else(|| failed("no control file"))?;
        let size = read_parameter(&self.server.cancel, &settings, "wal_segment_size").await?;
        let size = size.parse().ok().filter(|size| *size > 0).unwrap_or(16 << 20);
        let segment = segment_name(control.checkpoint_timeline, control.checkpoint, size);
        let command = shell_command(&text, &segment, &settings.data_dir);
        SubprocessOptions::new("archive_command")
            .cancel(&self.server.cancel)
            .by(by)
            .run_script(command)
            .await
    }
}

/// Returns `archive_command` or `restore_command` for one file of `pg_wal`, as PostgreSQL would run it.
pub fn shell_command(text: &str, name: &str, data_dir: &Path) -> Command {
    let mut command = Command::new("sh");
    command.arg("-c").arg(expand_placeholders(text, name)).current_dir(data_dir);
    command
}

/// Renames the mark of a file from `.ready` to `.done`; `None` if the agent is ending.
async fn mark_archived(data_dir: &Path, name: &str) -> Option<std::io::Result<()>> {
    let mark = |state: &str| data_dir.join(format!("pg_wal/archive_status/{name}.{state}"));
    let (ready, done) = (mark("ready"), mark("done"));
    run_blocking(move || std::fs::rename(ready, done)).await
}

/// Returns the files that are marked as ready and exist, and warns if the marks cannot be listed. Blocks on the disk.
fn ready_files(wal: &Path) -> impl Iterator<Item = String> {
    let entries = list_if_present(&wal.join("archive_status")).unwrap_or_else(|why| {
        tracing::warn!("whether WAL waits for the archive is not known: {why}");
        Vec::new()
    });
    let name =
        |entry: DirEntry| Some(entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned());
    entries.into_iter().filter_map(name).filter(move |name| wal.join(name).exists())
}

/// Returns the files that wait for the archive, in the order in which PostgreSQL archives them: histories first.
/// Without partial segments, which only a new primary has. Blocks on the disk.
fn waiting_files(wal: &Path) -> Vec<(Timeline, String)> {
    let timeline = |name: &str| u32::from_str_radix(name.get(..8)?, 16).ok().map(Timeline);
    let whole = ready_files(wal).filter(|name| !name.ends_with(".partial"));
    let mut files: Vec<_> = whole.filter_map(|name| Some((timeline(&name)?, name))).collect();
    files.sort_by_key(|(_, name)| (!name.ends_with(".history"), name.clone()));
    files
}

/// Replaces `%p`, `%f`, `%r` and `%%`.
pub fn expand_placeholders(command: &str, segment: &str) -> String {
    expand_with_path(command, segment, &format!("pg_wal/{segment}"))
}

/// Like [`expand_placeholders`], with another path for `%p`.
pub(super) fn expand_with_path(command: &str, segment: &str, path: &str) -> String {
    let mut out = String::new();
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match (c, c == '%') {
            (_, true) => match chars.next() {
                Some('p') => out.push_str(path),
                Some('f') => out.push_str(segment),
                Some('r') => out.push_str("000000010000000000000001"),
                Some('%') => out.push('%'),
                Some(other) => out.extend(['%', other]),
                None => out.push('%'),
            },
            (c, false) => out.push(c),
        }
    }
    out
}

pub(super) fn ready_segments(wal: &Path) -> Vec<String> {
    let is_segment = |name: &String| is_segment_name(name.strip_suffix(".partial").unwrap_or(name));
    let mut files: Vec<_> = ready_files(wal).filter(is_segment).collect();
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_wait_for_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let status = dir.path().join("archive_status");
        assert!(waiting_files(dir.path()).is_empty());
        std::fs::create_dir(&status).unwrap();
        for (name, mark) in [
            ("000000070000000000000017", "ready"),
            ("000000070000000000000016", "ready"),
            ("000000070000000000000015", "done"),
            ("00000007.history", "ready"),
            ("000000070000000000000016.00000028.backup", "ready"),
            ("00000007000000000000001B.partial", "ready"),
        ] {
            std::fs::write(status.join(format!("{name}.{mark}")), "").unwrap();
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        std::fs::write(status.join("000000070000000000000018.ready"), "").unwrap();
        let found = waiting_files(dir.path());
        assert!(found.iter().all(|(timeline, _)| *timeline == Timeline(7)));
        let names: Vec<_> = found.iter().map(|(_, name)| name.as_str()).collect();
        let expected = [
            "00000007.history",
            "000000070000000000000016",
            "000000070000000000000016.00000028.backup",
            "000000070000000000000017",
        ];
        assert_eq!(names, expected);
    }
}
