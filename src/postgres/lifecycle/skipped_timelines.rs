//! Makes a promotion pass over numbers of timelines.
//!
//! PostgreSQL takes the first number after its own for which it finds no history file, so each skipped number gets a
//! placeholder. The placeholders have to stay, and have to reach the archive: a standby asks its primary for the file of every
//! number up to the new one, and `recovery_target_timeline = latest` ends its search at the first one that is missing.

use crate::archiver::Archiver;
use hathi_dcs::Timeline;
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::atomic_files::{
    create_signal_file, list_if_present, mode_for, replace,
};
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use std::io;
use std::path::{Path, PathBuf};

/// A history that begins before all WAL, so that no server can follow it. It has a line, because Barman refuses an empty one.
const PLACEHOLDER: &str = "1\t0/1\tthis timeline was passed over\n";

/// Writes the placeholders that are missing in `pg_wal`, and returns their names.
pub async fn write(data_dir: PathBuf, skipped: &[Timeline]) -> Result<Vec<String>, PgError> {
    if skipped.is_empty() {
        return Ok(Vec::new());
    }
    let mut names: Vec<String> = skipped.iter().map(|it| format!("{:08X}.history", it.0)).collect();
    try_blocking("promote", move || {
        let wal = data_dir.join("pg_wal");
        names.retain(|name| !wal.join(name).exists());
        for path in names.iter().map(|name| wal.join(name)) {
            replace(&path, PLACEHOLDER.as_bytes(), mode_for(&data_dir, &path))?;
        }
        io::Result::Ok(names)
    })
    .await
}

/// Removes the placeholders of a promotion that has not happened. A start would take the last of them for the latest timeline,
/// and fail.
pub(crate) async fn remove_unused(data_dir: PathBuf) {
    if let Some(Err(why)) = run_blocking(move || remove_newest(&data_dir.join("pg_wal"))).await {
        tracing::warn!("the history files of an unfinished promotion stay: {why}");
    }
}

/// Removes the placeholders after the last real history file. Blocks on the disk.
fn remove_newest(wal: &Path) -> io::Result<()> {
    let paths = list_if_present(wal)?.into_iter().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|it| it == "history")).collect();
    paths.sort_unstable();
    for path in paths.iter().rev() {
        if std::fs::read(path)? != PLACEHOLDER.as_bytes() {
            break;
        }
        std::fs::remove_file(path)?;
    }
    Ok(())
}

impl Archiver {
    /// Hands placeholders to PostgreSQL's archiver after the promotion. A number whose real history is in the archive is left
    /// out, because a careful `archive_command` would refuse the other file for ever.
    pub(crate) async fn archive_placeholders(
        &self,
        names: Vec<String>,
        restore_command: Option<String>,
    ) {
        for name in names {
            if let Some(command) = &restore_command
                && self.fetch_and_discard(command, &name).await.is_ok()
            {
                continue;
            }
            let mark =
                self.server.settings().data_dir.join(format!("pg_wal/archive_status/{name}.ready"));
            if let Err(why) = try_blocking("archive", move || create_signal_file(&mark)).await {
                tracing::warn!(
                    "{name} is not archived, so a recovery to the latest timeline would end before it; copy it from pg_wal: {why}"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn placeholders_stay_only_before_a_real_history() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("pg_wal");
        std::fs::create_dir(&wal).unwrap();
        std::fs::write(wal.join("00000003.history"), "1\t0/3000000\treal\n").unwrap();
        let written = write(dir.path().to_owned(), &[2, 3, 4, 10].map(Timeline)).await.unwrap();
        assert_eq!(written, ["00000002.history", "00000004.history", "0000000A.history"]);
        remove_unused(dir.path().to_owned()).await;
        let mut left: Vec<_> = wal.read_dir().unwrap().map(|it| it.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["00000002.history", "00000003.history"]);
    }
}
