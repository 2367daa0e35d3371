//! Archives the WAL that a former primary had not archived when it stopped leading. (PG-603)
//!
//! With `archive_mode=on` a standby archives nothing, and its restartpoints remove the segments that wait. No other
//! member archives them either, because for a standby all received WAL counts as archived. So a switchover while the
//! archive was out of reach would leave a gap, across which no backup can be recovered.

use crate::process::single_user::expand;
use crate::process::subprocess::SubprocessOptions;
use crate::server::{LocalPostgres, on_disk};
use hathi_dcs::{Deadline, Role, Timeline};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::process::Command;

/// Time limit in milliseconds for one file.
const COMMAND_LIMIT_MS: u64 = 600_000;
/// Pause before the next attempt: the first, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

impl LocalPostgres {
    /// Starts the work in the background, if this server is a standby and none is under way. It ends when nothing is
    /// left, or when the server is a primary again and archives by itself.
    pub(crate) fn archive_as_former_primary(&self) {
        if !self.stands_by() || self.archives_left_over.swap(true, Ordering::AcqRel) {
            return;
        }
        let postgres = self.clone();
        tokio::spawn(async move {
            postgres.archive_left_over().await;
            postgres.archives_left_over.store(false, Ordering::Release);
        });
    }

    fn stands_by(&self) -> bool {
        match self.role() {
            Role::Replica | Role::StandbyLeader => true,
            Role::Primary | Role::Promoted | Role::Demoted | Role::Uninitialized => false,
        }
    }

    async fn archive_left_over(&self) {
        let (mut pause, longest) = PAUSES;
        let mut last_failure = None;
        while self.stands_by() {
            let settings = self.settings();
            let wal = settings.data_dir.join("pg_wal");
            let waiting = on_disk(move || waiting_files(&wal)).await.unwrap_or_default();
            if waiting.is_empty() {
                return;
            }
            // With `always` PostgreSQL archives them itself.
            let mode = self.read_parameter(&settings, "archive_mode").await.unwrap_or_default();
            let command = if mode == "on" { self.archive_command().await } else { None };
            let Some(command) = command else { return };
            // What waits on the timeline of the leader was copied from it by pg_rewind, and the leader archives it.
            let leader = self.replayed_timeline(Deadline::in_ms(5_000)).await.unwrap_or_default();
            let ours = waiting.into_iter().filter(|(timeline, _)| *timeline < leader);
            let mut archived = 0_usize;
            for (_, name) in ours {
                if !self.stands_by() {
                    return;
                }
                match self.archive_one(&command, &name).await {
                    Ok(()) => archived += 1,
                    Err(why) => {
                        if last_failure.as_ref() != Some(&why) {
                            tracing::warn!(
                                target: "hathi::postgres",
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
                    target: "hathi::postgres",
                    "archived {archived} files of WAL that waited since this server was the primary"
                );
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }

    async fn archive_one(&self, command: &str, name: &str) -> Result<(), String> {
        let _alone = self.archiver.lock().await;
        let data_dir = self.settings().data_dir.clone();
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(expand(command, name)).current_dir(&data_dir);
        let by = Deadline::in_ms(COMMAND_LIMIT_MS);
        let run = SubprocessOptions::new("archive_command").by(by).quiet().success(shell).await;
        run.map_err(|why| why.to_string())?;
        let status = data_dir.join("pg_wal/archive_status");
        let (ready, done) =
            (status.join(format!("{name}.ready")), status.join(format!("{name}.done")));
        let renamed = on_disk(move || std::fs::rename(ready, done)).await;
        renamed.unwrap_or(Ok(())).map_err(|why| why.to_string())
    }
}

/// Returns the files that wait for the archive, in the order in which PostgreSQL archives them: histories first.
/// Without partial segments, which only a new primary has. Blocks on the disk.
fn waiting_files(wal: &Path) -> Vec<(Timeline, String)> {
    let entries = std::fs::read_dir(wal.join("archive_status")).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .filter_map(|entry| {
            let name = entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned();
            let timeline = u32::from_str_radix(name.get(..8)?, 16).ok().map(Timeline)?;
            let is_whole = !name.ends_with(".partial") && wal.join(&name).exists();
            is_whole.then_some((timeline, name))
        })
        .collect();
    found.sort_by_key(|(_, name)| (!name.ends_with(".history"), name.clone()));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-603 (which files, and their order).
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
