//! The stage: the directories in which a delta copy waits until it is proved. All functions block on the disk.
//!
//! ```text
//!  DATA/pgsql_tmp.hathi.delta/  places     the two below
//!                               manifest   the files here
//!                               backup/    from pg_basebackup; links to the two below
//!                               repairs    pages that the audit replaces
//!                               proved, pruned   how far the copy is
//!  DATA/pg_wal/pgsql_tmp.hathi.delta/
//!  TABLESPACE/pgsql_tmp.hathi.delta/
//! ```
//! Each part lies within its destination, because that may be a file system of its own. PostgreSQL's tools skip names
//! that begin like this one.

use crate::agent_files::STAGE_DIR;
use crate::atomic_files::{linked_directories, replace, sync_file_systems};
use crate::blocking::run_blocking;
use crate::disk_space::{copied_bytes, measure};
use crate::orphaned_processes;
use hathi_config::size_text;
use hathi_disk::{on_disk, remove, with_path};
use hathi_postgres_formats::backup_label::{WalPosition, redo_start};
use hathi_postgres_formats::control_file;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

pub const CONTROL_FILE: &str = "global/pg_control";
/// Free space in bytes that the files which always come whole and some WAL need.
const RESERVE_BYTES: u64 = 64 << 20;

/// The stage of one data directory.
#[derive(Clone, Debug)]
pub struct Stage(PathBuf);

impl Stage {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }

    pub fn data_dir(&self) -> &Path {
        &self.0
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(STAGE_DIR).join(name)
    }

    pub fn manifest(&self) -> PathBuf {
        self.path("manifest")
    }

    pub fn backup(&self) -> PathBuf {
        self.path("backup")
    }

    pub fn repairs(&self) -> PathBuf {
        self.path("repairs")
    }

    pub fn proved_mark(&self) -> PathBuf {
        self.path("proved")
    }

    pub fn pruned_mark(&self) -> PathBuf {
        self.path("pruned")
    }

    pub fn wal(&self) -> PathBuf {
        self.0.join("pg_wal").join(STAGE_DIR)
    }

    /// Returns the place of the changed blocks of this file, whose path is relative to the data directory.
    pub fn incremental_file(&self, path: &str) -> PathBuf {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        self.backup().join(directory).join(format!("{}{name}", INCREMENTAL_PREFIX))
    }

    pub fn exists(&self) -> bool {
        self.0.join(STAGE_DIR).exists()
    }

    /// True between the first and the last change to the data directory.
    pub fn is_half_applied(&self) -> bool {
        self.proved_mark().exists() && !self.0.join(CONTROL_FILE).exists()
    }

    /// Creates an empty stage, and returns its part for each tablespace. `tablespaces`: the OID, and the directory
    /// that a tablespace gets if it is new here.
    pub fn create(
        &self,
        tablespaces: &[(String, PathBuf)],
        version_dir: &str,
    ) -> io::Result<Vec<PathBuf>> {
        let own: Vec<PathBuf> = linked_directories(&self.0)
            .iter()
            .filter_map(|(link, _)| link.canonicalize().ok())
            .collect();
        let mut stage_dirs = Vec::new();
        for (oid, new) in tablespaces {
            let linked = self.0.join("pg_tblspc").join(oid).canonicalize();
            let stage_dir = linked.or_else(|_| new.canonicalize()).unwrap_or_else(|_| new.clone());
            if !own.contains(&stage_dir) && stage_dir.join(version_dir).exists() {
                let why = format!(
                    "the directory of a new tablespace, {}, has other data",
                    stage_dir.display()
                );
                return Err(io::Error::other(why));
            }
            stage_dirs.push(stage_dir.join(STAGE_DIR));
        }
        let top = self.0.join(STAGE_DIR);
        std::fs::DirBuilder::new().mode(0o700).create(&top).map_err(with_path(&top))?;
        replace(&self.path("places"), &serde_json::to_vec(&stage_dirs)?, 0o600)
            .map_err(with_path(&top))?;
        Ok(stage_dirs)
    }

    /// Returns the parts of the stage outside of its main directory.
    fn external_directories(&self) -> Vec<PathBuf> {
        let text = std::fs::read(self.path("places")).unwrap_or_default();
        let stage_dirs: Vec<PathBuf> = serde_json::from_slice(&text).unwrap_or_default();
        stage_dirs
            .into_iter()
            .filter(|stage_dir| stage_dir.ends_with(STAGE_DIR))
            .chain([self.wal()])
            .collect()
    }

    /// Returns the position at which the fetched backup begins.
    pub fn start(&self) -> io::Result<WalPosition> {
        if linked_directories(&self.backup())
            .iter()
            .any(|(_, stage_dir)| !stage_dir.ends_with(STAGE_DIR))
        {
            return Err(io::Error::other("a tablespace was created while the copy began"));
        }
        redo_start(&self.backup()).ok_or_else(|| io::Error::other("its backup has no label"))
    }

    /// Keeps the copy from accepting readers or a promotion before it has replayed this position.
    pub fn demand_replay(&self, end: WalPosition) -> io::Result<()> {
        let file = self.backup().join(CONTROL_FILE);
        let mut bytes = fs_err::read(&file)?;
        control_file::raise_min_recovery_end(&mut bytes, end.timeline, end.lsn)
            .map_err(io::Error::other)?;
        fs_err::write(&file, bytes)
    }

    /// Checks that a stage of this size has room.
    pub fn check_space(&self, bytes: u64) -> io::Result<()> {
        self.check_room(bytes.saturating_add(RESERVE_BYTES))
    }

    /// Checks that databases of this size would have room in place of the old data and their WAL.
    pub fn check_space_for_full_copy(&self, bytes: u64) -> io::Result<()> {
        let own = copied_bytes(&self.0, &[self.0.join("pg_wal")]);
        self.check_room(bytes.saturating_sub(own))
    }

    /// Checks that the file systems of the data have room for so many more bytes, taken together.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        let tablespaces = linked_directories(&self.0).into_iter().map(|(link, _)| link);
        let mut free = BTreeMap::new();
        for stage_dir in
            tablespaces.filter(|link| !link.ends_with("pg_wal")).chain([self.0.clone()])
        {
            free.insert(fs_err::metadata(&stage_dir)?.dev(), measure(&stage_dir)?.free);
        }
        check_free(&self.0, free.values().sum(), bytes)
    }

    /// Makes everything durable that was written to the stage or the data directory, directories included.
    pub fn sync(&self) -> io::Result<()> {
        let own = [self.0.join("base"), self.0.clone()];
        sync_file_systems(self.external_directories().into_iter().chain(own))
    }

    /// Removes the stage. An interruption leaves what tells the next call where its parts are.
    pub fn remove(&self) -> io::Result<()> {
        remove(&self.proved_mark())?;
        // pg_basebackup has filled a linked directory, which it found empty.
        let linked = linked_directories(&self.backup()).into_iter().map(|(_, stage_dir)| stage_dir);
        for stage_dir in
            self.external_directories().into_iter().chain(linked).chain([self.0.join(STAGE_DIR)])
        {
            if stage_dir.exists() {
                fs_err::remove_dir_all(&stage_dir)?;
            }
        }
        Ok(())
    }
}

pub fn check_free(stage_dir: &Path, free: u64, needed: u64) -> io::Result<()> {
    if free >= needed {
        return Ok(());
    }
    let (stage_dir, free, needed) = (stage_dir.display(), size_text(free), size_text(needed));
    let why = format!("the disk of {stage_dir} has {free} free, and {needed} are needed");
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// The name of the segment follows.
pub const INCREMENTAL_PREFIX: &str = "INCREMENTAL.";

/// Returns the option that names the stage. It also identifies a running pg_basebackup.
pub fn target_option(stage: &Stage) -> String {
    format!("--pgdata={}", stage.backup().display())
}

/// Removes what a delta copy fetched, unless that is half applied. A failure costs only space, and is logged.
pub async fn discard_stage(data_dir: &Path) {
    let stage = Stage::of(data_dir);
    let task_stage = stage.clone();
    if run_blocking(move || task_stage.exists() && !task_stage.is_half_applied()).await
        != Some(true)
    {
        return;
    }
    let removed = async {
        orphaned_processes::end("pg_basebackup", vec![target_option(&stage).into()]).await?;
        on_disk(move || stage.remove()).await
    };
    if let Err(why) = removed.await {
        tracing::warn!("the files of an earlier delta copy stay: {why}");
    }
}
