//! Restores a backup beside the running server, for a verification or for a command of the operator.

use super::recovery::{PrivateServer, Recovery};
use super::{BackupError, NO_LIMIT, Range, damage, quote, run, shell};
use hathi_config::{Repository, ToolAction};
use hathi_disk::on_disk;
use hathi_postgres_data_dir::atomic_files::list_if_present;
use hathi_postgres_data_dir::disk_space;
use hathi_postgres_settings::PostgresSettings;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const NEW_TABLESPACE: &str =
    "a tablespace is newer than the backup, and cannot be restored beside the server";
const ROOM_INTERVAL: Duration = Duration::from_millis(250);
/// Puts a shell and its children first for the kernel's killer.
const KILL_FIRST: &str =
    "echo 1000 2>/dev/null >/proc/$$/oom_score_adj; unset PG_OOM_ADJUST_FILE; ";

/// A copy below a directory, which its user makes and removes.
pub(super) struct PrivateCopy<'a> {
    pub repository: &'a Repository,
    pub range: &'a Range,
    live: &'a PostgresSettings,
    directory: PathBuf,
    /// What to do about a tablespace that the backup lacks.
    advice: &'static str,
    /// Those of the copy's server.
    pub settings: PostgresSettings,
    /// Begins each line of a shell that works on the copy.
    pub preamble: String,
}

impl<'a> PrivateCopy<'a> {
    pub fn new(
        repository: &'a Repository,
        range: &'a Range,
        live: &'a PostgresSettings,
        directory: PathBuf,
        advice: &'static str,
    ) -> Self {
        let settings = PostgresSettings { data_dir: directory.join("data"), ..live.clone() };
        // A restore of pgBackRest would lock the stanza, and empty the queue of the running server.
        let preamble = format!(
            "{KILL_FIRST}export PGBACKREST_LOCK_PATH={0} PGBACKREST_SPOOL_PATH={0}; ",
            quote(&directory)
        );
        Self { repository, range, live, directory, advice, settings, preamble }
    }

    fn command(&self, action: ToolAction<'_>) -> String {
        self.repository.command(action, &self.settings.data_dir, Some(self.range.backup.major))
    }

    /// Fetches the files of the backup.
    pub async fn restore(&self) -> Result<(), BackupError> {
        let (backup, moved_to) = (&self.range.backup, self.directory.join("tablespaces"));
        let tablespaces = Some((backup.tablespaces.as_slice(), moved_to.as_path()));
        let restore = self.command(ToolAction::Restore { backup: &backup.name, tablespaces });
        run(shell(&format!("{}{restore}", self.preamble))?, "the restore has failed", NO_LIMIT)
            .await
    }

    /// Must come between the restore and the recovery.
    pub async fn confine(&self) -> Result<(), String> {
        let advice = self.advice;
        let (directory, live_dir) = (self.directory.clone(), self.live.data_dir.clone());
        on_disk(move || confine(&directory, &live_dir, advice)).await
    }

    /// Replays the WAL. See [`Recovery::target`].
    pub async fn recover(
        &self,
        target: Option<(&'static str, String)>,
    ) -> Result<PrivateServer, BackupError> {
        let Self { range, live, settings, preamble, .. } = self;
        let fetch = damage::restore_command(&self.command(ToolAction::FetchWal), &range.next);
        // No copy is used after a crash.
        let small =
            ["--shared_buffers=128MB", "--huge_pages=off", "--max_wal_size=1GB", "--fsync=off"];
        let quiet = (range.backup.major >= 17).then_some("--event_triggers=off");
        let options = small.into_iter().chain(quiet).map(String::from);
        let options = options.chain([format!("--restore_command={fetch}")]).collect();
        let configuration = vec![live.config_file(), live.data_dir.join("postgresql.auto.conf")];
        let recovery = Recovery { settings, range, target, configuration, options, preamble };
        recovery.run().await.map_err(|why| {
            let is_tablespace = why.says("symbolic link \"pg_tblspc");
            if is_tablespace { format!("{NEW_TABLESPACE}: {}", self.advice).into() } else { why }
        })
    }

    /// Fails when the disk is almost full, and never succeeds.
    pub async fn watch_room<T>(&self) -> Result<T, BackupError> {
        loop {
            tokio::time::sleep(ROOM_INTERVAL).await;
            let place = self.directory.clone();
            if let Some(left) =
                on_disk(move || disk_space::measure(&place)).await?.describe_shortage()
            {
                return Err(format!("it was ended, because its disk had only {left}").into());
            }
        }
    }
}

/// Makes sure that the recovery writes only below `directory`. Blocks on the disk.
fn confine(directory: &Path, live_dir: &Path, advice: &str) -> io::Result<()> {
    let (data_dir, directory) = (directory.join("data"), directory.canonicalize()?);
    // The first would set the links back, and the second may name any file of the running server.
    hathi_disk::remove(&data_dir.join("tablespace_map"))?;
    hathi_disk::remove(&data_dir.join("postgresql.auto.conf"))?;
    // The replay of CREATE TABLESPACE uses the path in the WAL, where the running server has its files.
    for link in list_if_present(&live_dir.join("pg_tblspc"))? {
        if !data_dir.join("pg_tblspc").join(link.file_name()).exists() {
            return Err(io::Error::other(format!("{NEW_TABLESPACE}: {advice}")));
        }
    }
    for entry in
        list_if_present(&data_dir)?.iter().chain(&list_if_present(&data_dir.join("pg_tblspc"))?)
    {
        if entry.path().canonicalize().is_ok_and(|it| it.is_dir() && !it.starts_with(&directory)) {
            let name = entry.file_name();
            return Err(io::Error::other(format!(
                "the backup's link {name:?} leads out of its directory"
            )));
        }
    }
    // The running server need not have a new tablespace: it may lag, or have dropped it. So its replay must fail.
    fs_err::set_permissions(data_dir.join("pg_tblspc"), Permissions::from_mode(0o500))
}
