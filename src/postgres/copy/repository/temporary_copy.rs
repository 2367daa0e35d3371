//! A copy of the data at some time, which exists for one command of the operator.
//!
//! Its data are those of that time, with enabled subscriptions and jobs, so that a dump is true. None of them runs,
//! because the server has no workers. It writes nothing to the repository, not even a note about damage.
//!
//! However this process ends, the kernel stops the server, and a shell deletes the files. What a power cut leaves is
//! deleted by the agent, or before the next copy.

use super::private_copy::PrivateCopy;
use super::recovery::PrivateServer;
use super::{BackupError, Range, damage, format_time, verification};
use crate::bootstrap::restore::recovery_state;
use crate::bootstrap::restore_check::read_last_commit;
use hathi_config::{Repository, VerifySettings};
use hathi_dcs::Deadline;
use hathi_disk::on_disk;
use hathi_model::restore::RestoreTarget;
use hathi_postgres_data_dir::agent_files::RESTORE_DIR;
use hathi_postgres_data_dir::atomic_files::list_if_present;
use hathi_postgres_data_dir::disk_space;
use hathi_postgres_settings::PostgresSettings;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const PREFIX: &str = "hathi-temporary-copy.";
/// Deletes the directory `$0` at the end of the standard input, and again if a process that is ending still writes there.
const CLEANER: &str = r#"trap '' HUP INT TERM; read -r line
for n in $(seq 50); do chmod u+w "$0/data/pg_tblspc"; rm -rf -- "$0"; sleep 0.2; test -e "$0" || exit 0; done; exit 1"#;

/// The directory of a copy. The drop stops its server, and blocks until the files are gone.
pub struct CopyDirectory {
    path: PathBuf,
    cleaner: Child,
    /// Shows that the copy is in use.
    _lock: File,
}

impl CopyDirectory {
    /// Makes one beside that of the verification, if there is room for this range.
    ///
    /// # Errors
    /// The line for the operator.
    pub async fn create(
        live: &PostgresSettings,
        verify: &VerifySettings,
        range: &Range,
    ) -> Result<Self, String> {
        remove_abandoned(live, verify).await;
        let parent = verification::parent(live, verify).to_owned();
        let (range, data_dir) = (range.clone(), live.data_dir.clone());
        let made = on_disk(move || {
            let mut builder = tempfile::Builder::new();
            builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
            let made = Self::own(builder.tempdir_in(&parent)?.keep())?;
            verification::check_room(&parent, &range, &data_dir).map(|()| made)
        });
        made.await.map_err(|why| format!("{why}, or set backup.verify_directory"))
    }

    /// Fails if another process has the directory.
    fn own(path: PathBuf) -> io::Result<Self> {
        let lock = File::open(&path)?;
        lock.try_lock()?;
        let mut cleaner = Command::new("/bin/sh");
        // A signal to the group of this process must not end it.
        cleaner.args(["-c", CLEANER]).arg(&path).process_group(0);
        cleaner.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { cleaner: cleaner.spawn()?, path, _lock: lock })
    }

    /// Returns the bytes of the restored data, and the number of the WAL segments that the replay has got.
    pub async fn read_progress(&self) -> (u64, u64) {
        let data_dir = self.path.join("data");
        let read = move || {
            Ok((disk_space::copied_bytes(&data_dir, &[]), damage::count_fetched(&data_dir)))
        };
        on_disk(read).await.unwrap_or_default()
    }
}

impl Drop for CopyDirectory {
    fn drop(&mut self) {
        verification::stop_server(&self.path.join("data"));
        // This closes the standard input first.
        if !self.cleaner.wait().is_ok_and(|status| status.success()) {
            tracing::warn!("{} was not deleted", self.path.display());
        }
    }
}

/// Deletes the copies of this user whose command has ended without doing that.
pub async fn remove_abandoned(live: &PostgresSettings, verify: &VerifySettings) {
    let parent = verification::parent(live, verify).to_owned();
    let remove = move || {
        for entry in list_if_present(&parent)? {
            let is_copy = entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.file_type()?.is_dir();
            // An empty one may be about to be locked.
            if is_copy && entry.path().read_dir().is_ok_and(|mut it| it.next().is_some()) {
                drop(CopyDirectory::own(entry.path()));
            }
        }
        Ok(())
    };
    on_disk(remove).await.unwrap_or_else(|why| tracing::debug!("no copy was deleted: {why}"));
}

/// The running server of a copy.
pub struct CopyServer {
    _server: PrivateServer,
    /// The variables that lead libpq to it.
    pub variables: [(&'static str, String); 3],
    /// Says how far the replay has gone.
    pub notice: String,
}

/// A copy in a [`CopyDirectory`].
pub struct TemporaryCopy<'a>(PrivateCopy<'a>);

impl<'a> TemporaryCopy<'a> {
    /// `live` has the programs of the backup's version.
    pub fn new(
        repository: &'a Repository,
        range: &'a Range,
        live: &'a PostgresSettings,
        directory: &'a CopyDirectory,
    ) -> Self {
        let advice = "restore a copy on another machine";
        Self(PrivateCopy::new(repository, range, live, directory.path.clone(), advice))
    }

    /// Never succeeds.
    ///
    /// # Errors
    /// The disk is almost full.
    pub async fn watch_room<T>(&self) -> Result<T, BackupError> {
        self.0.watch_room().await
    }

    /// Restores the backup, and recovers it to the target.
    ///
    /// # Errors
    /// The line for the operator.
    pub async fn start(&self, target: &RestoreTarget) -> Result<CopyServer, BackupError> {
        let (copy, settings) = (&self.0, &self.0.settings);
        copy.restore().await?;
        copy.confine().await?;
        let (server, mut notice) = match copy.recover(target.parameter()).await {
            // PostgreSQL finds a time only by a later commit, which a quiet database lacks.
            Err(why) if why.says("before configured recovery target") => (
                copy.recover(None).await?,
                "The archive has no commit after that time. ".to_owned(),
            ),
            recovered => (recovered?, String::new()),
        };
        let (session, _) = recovery_state(settings, &settings.database).await?;
        notice += &match read_last_commit(&session).await {
            Some(last) if target.time.is_some_and(|time| last > time) => {
                return Err("a WAL file could not be fetched for a moment: try again".into());
            }
            Some(last) => format!("The last commit that was replayed is of {}.", format_time(last)),
            None => "No commit after the backup is known to be replayed.".to_owned(),
        };
        let user = session.row("SELECT session_user", Deadline::in_ms(10_000)).await?;
        let variables = [
            // The path of a socket has a limit of length, which the directory's own may exceed.
            ("PGHOST", format!("/proc/{}/cwd/{RESTORE_DIR}", server.id().unwrap_or_default())),
            ("PGPORT", settings.port.to_string()),
            ("PGUSER", user.get(0).unwrap_or_default().to_owned()),
        ];
        Ok(CopyServer { _server: server, variables, notice })
    }
}
