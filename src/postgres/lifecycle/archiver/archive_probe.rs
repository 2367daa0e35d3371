//! Tests whether a standby's `restore_command` works.
//!
//! PostgreSQL takes nearly every failure of the command for a file that is not archived yet, and most commands exit with
//! the same status in both cases. So the test asks for a file that the archive must have.

use crate::archiver::{Archiver, expand_with_path};
use hathi_dcs::{Deadline, Timeline};
use hathi_postgres_data_dir::agent_files::ARCHIVE_PROBE_FILE;
use hathi_postgres_data_dir::atomic_files::list_if_present;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_formats::wal_record::is_segment_name;
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_settings::last_start::RESTORE_COMMAND;
use std::io;
use std::path::{Path, PathBuf};
use tokio::process::Command;

const OPERATION: &str = "the test of restore_command";
/// Time limit in milliseconds for the command.
const FETCH_LIMIT_MS: u64 = 60_000;

/// Removes the fetched file, also when the test is given up because the role changes.
struct FetchedFile(PathBuf);

impl Drop for FetchedFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // The next test reports a file that cannot be removed.
            runtime.spawn_blocking(move || hathi_disk::remove(&path).is_ok());
        }
    }
}

impl Archiver {
    /// Fetches the newest complete segment of this standby again, and discards it.
    pub async fn probe_restore_command(&self, timeline: Timeline) -> Result<(), String> {
        let command =
            self.restore_command().ok_or("it does not stream, and has no restore_command")?;
        let data_dir = self.server.settings().data_dir.clone();
        let find = move || newest_complete_segment(&data_dir, timeline);
        let segment = try_blocking(OPERATION, find).await.map_err(|why| why.to_string())?;
        let Some(segment) = segment else { return Ok(()) };
        let fetched = self.fetch_and_discard(&command, &segment).await;
        fetched.map_err(|why| format!("even for {segment}, which the archive should have, {why}"))
    }

    /// Returns the `restore_command` in force, or else the configured one.
    pub fn restore_command(&self) -> Option<String> {
        let in_force = self.monitor.last_known().row.map(|row| row.restore_command);
        let configured = self.server.settings().recovery_conf.get(RESTORE_COMMAND).cloned();
        in_force.into_iter().chain(configured).find(|text| !text.is_empty())
    }

    /// Fetches one file of the archive, and discards it. The error says why it has not arrived.
    pub async fn fetch_and_discard(&self, command: &str, name: &str) -> Result<(), String> {
        let settings = self.server.settings();
        let fetched = FetchedFile(settings.data_dir.join(ARCHIVE_PROBE_FILE));
        let path = fetched.0.clone();
        let removed = try_blocking(OPERATION, move || hathi_disk::remove(&path)).await;
        removed.map_err(|why| why.to_string())?;
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(expand_with_path(command, name, ARCHIVE_PROBE_FILE));
        shell.current_dir(&settings.data_dir);
        let by = Deadline::in_ms(FETCH_LIMIT_MS);
        let ended = SubprocessOptions::new(RESTORE_COMMAND).by(by).quiet().run_script(shell).await;
        let path = fetched.0.clone();
        let has_arrived = run_blocking(move || path.exists()).await == Some(true);
        match ended {
            Ok(()) if has_arrived => Ok(()),
            Ok(()) => Err("restore_command has written no file".to_owned()),
            Err(why) => Err(why.to_string()),
        }
    }
}

/// Returns the newest segment that PostgreSQL has marked for its archiver, as it does with each one that it has restored or
/// received completely. The last segment of an earlier timeline is marked although it is incomplete. Blocks on the disk.
fn newest_complete_segment(data_dir: &Path, timeline: Timeline) -> io::Result<Option<String>> {
    let first = format!("{:08X}", timeline.0);
    let marks = list_if_present(&data_dir.join("pg_wal/archive_status"))?;
    let names = marks.iter().filter_map(|mark| Some(mark.path().file_stem()?.to_str()?.to_owned()));
    Ok(names.filter(|name| is_segment_name(name) && *name > first).max())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_segment_of_the_present_timeline_is_fetched() {
        let dir = tempfile::tempdir().unwrap();
        let marks = dir.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&marks).unwrap();
        for mark in [
            "000000020000000000000007.done",
            "000000020000000000000008.ready",
            "000000020000000000000009.partial.done",
            "00000003.history.done",
        ] {
            std::fs::write(marks.join(mark), "").unwrap();
        }
        let newest = |timeline| newest_complete_segment(dir.path(), Timeline(timeline)).unwrap();
        assert_eq!(newest(2).as_deref(), Some("000000020000000000000008"));
        assert_eq!(newest(3), None);
    }
}
