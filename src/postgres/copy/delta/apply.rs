//! Turns the old data directory into the proved copy, in place. All functions block on the disk.
//!
//! `pg_control` goes first and comes last, so no server starts in between, whatever program tries it. Each step can
//! be repeated: after a crash, [`run`] is called again.

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;

use super::incremental_file::IncrementalFile;
use super::{PAGE_BYTES, with_path};
use hathi_disk::remove;
use hathi_postgres_data_dir::agent_files::STAGE_DIR;
use hathi_postgres_data_dir::atomic_files::{linked_directories, mode_for, replace};
use hathi_postgres_data_dir::delta_stage::{CONTROL_FILE, INCREMENTAL_PREFIX, Stage};
use hathi_postgres_data_dir::{CLUSTER_ENTRIES, major_version};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Files that describe the old state. The other files at the top belong to this node, and stay.
const OUTDATED_FILES: [&str; 5] =
    ["backup_label.old", "backup_manifest", "tablespace_map", "recovery.signal", "postmaster.pid"];

/// Adds a page that replaces a block of the file with this relative path.
pub fn add_repair(stage: &Stage, path: &str, block: u32, page: &[u8]) -> io::Result<()> {
    let mut repairs = File::options().append(true).create(true).open(stage.repairs())?;
    repairs.write_all(&[format!("{block} {path}\n").as_bytes(), page].concat())
}

/// Applies the stage and removes it.
pub fn run(stage: &Stage) -> io::Result<()> {
    StageApplier { stage, before_change: &mut || Ok(()) }.run()
}

struct StageApplier<'a> {
    stage: &'a Stage,
    /// Lets a test end the work before any change.
    before_change: &'a mut dyn FnMut() -> io::Result<()>,
}

impl StageApplier<'_> {
    fn run(&mut self) -> io::Result<()> {
        let (stage, data, backup) = (self.stage, self.stage.data_dir(), self.stage.backup());
        let sync_control = || hathi_disk::sync(&data.join("global"));
        if !stage.pruned_mark().exists() {
            stage.sync()?;
            self.change(&stage.proved_mark(), |mark| replace(mark, b"", 0o600))?;
            self.change(&data.join(CONTROL_FILE), remove)?;
            sync_control()?;
            // Only a complete stage tells what is obsolete, so nothing leaves it before this is durable.
            self.link_tablespaces()?;
            for directory in self.replaced_directories()? {
                self.prune(&backup.join(&directory), &data.join(&directory))?;
            }
            stage.sync()?;
            self.change(&stage.pruned_mark(), |mark| replace(mark, b"", 0o600))?;
        }
        for directory in self.replaced_directories()? {
            self.merge(&backup.join(&directory), &data.join(&directory))?;
        }
        self.apply_repairs()?;
        self.write_top_files()?;
        stage.sync()?;
        self.change(&data.join(CONTROL_FILE), |to| fs::rename(backup.join(CONTROL_FILE), to))?;
        sync_control()?;
        // The start of the server removes what is left.
        let _ = stage.remove();
        Ok(())
    }

    fn change(
        &mut self,
        path: &Path,
        change: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        (self.before_change)()?;
        change(path).map_err(with_path(path))
    }

    /// Returns the directories that become equal to the source's, relative to the data directory. Others, such as
    /// those for logs or certificates, are taken only if they are missing here.
    fn replaced_directories(&self) -> io::Result<Vec<PathBuf>> {
        let (backup, mut directories) = (self.stage.backup(), Vec::new());
        for name in
            CLUSTER_ENTRIES.into_iter().filter(|it| !["PG_VERSION", "pg_tblspc"].contains(it))
        {
            let directory = backup.join(name);
            match directory.metadata() {
                Ok(_) => directories.push(PathBuf::from(name)),
                // A link without its target may lead to a disk that is not mounted yet.
                Err(why) if why.kind() == io::ErrorKind::NotFound && !directory.is_symlink() => {}
                Err(why) => return Err(with_path(&self.stage.data_dir().join(name))(why)),
            }
        }
        // A tablespace may also have the directory of another major version.
        for tablespace in fs_err::read_dir(backup.join("pg_tblspc"))? {
            let tablespace = Path::new("pg_tblspc").join(tablespace?.file_name());
            for version in fs_err::read_dir(backup.join(&tablespace))? {
                directories.push(tablespace.join(version?.file_name()));
            }
        }
        Ok(directories)
    }

    /// Removes the tablespaces that were dropped, and links the new ones.
    fn link_tablespaces(&mut self) -> io::Result<()> {
        let (data, backup) = (self.stage.data_dir(), self.stage.backup());
        let own_version = format!("PG_{}_", major_version(data));
        for tablespace in fs_err::read_dir(data.join("pg_tblspc"))? {
            let tablespace = tablespace?;
            if backup.join("pg_tblspc").join(tablespace.file_name()).try_exists()? {
                continue;
            }
            for version in fs_err::read_dir(tablespace.path()).into_iter().flatten() {
                let version = version?;
                if version.file_name().to_string_lossy().starts_with(&own_version) {
                    self.change(&version.path(), remove_any)?;
                }
            }
            self.change(&tablespace.path(), remove_any)?;
        }
        for (link, staged) in linked_directories(&backup) {
            let link = data.join(link.strip_prefix(&backup).map_err(io::Error::other)?);
            if let Some(parent_dir) = staged.parent().filter(|_| !link.exists()) {
                self.change(&link, |link| std::os::unix::fs::symlink(parent_dir, link))?;
            }
        }
        Ok(())
    }

    /// Removes from `old` what `new` does not have.
    fn prune(&mut self, new: &Path, old: &Path) -> io::Result<()> {
        if !old.try_exists()? {
            return Ok(());
        }
        for entry in fs_err::read_dir(old)? {
            let name = entry?.file_name();
            if name == STAGE_DIR
                || name == "lost+found"
                || new.join(format!("{INCREMENTAL_PREFIX}{}", name.display())).try_exists()?
            {
                continue;
            }
            let (new, old) = (new.join(&name), old.join(&name));
            if new.is_dir() && old.is_dir() {
                self.prune(&new, &old)?;
            } else {
                // The old file is removed even if the new one comes whole: ext4 flushes at a rename that replaces a file.
                self.change(&old, remove_any)?;
            }
        }
        Ok(())
    }

    /// Moves whole files from `new` to `old`, and applies the incremental ones, which stay in the stage.
    fn merge(&mut self, new: &Path, old: &Path) -> io::Result<()> {
        let mode = new.metadata()?.mode();
        self.change(old, |old| fs::DirBuilder::new().recursive(true).mode(mode).create(old))?;
        for entry in fs_err::read_dir(new)? {
            let entry = entry?;
            let (name, from) = (entry.file_name(), entry.path());
            if entry.file_type()?.is_dir() {
                self.merge(&from, &old.join(name))?;
            } else if let Some(segment) =
                name.to_str().and_then(|name| name.strip_prefix(INCREMENTAL_PREFIX))
            {
                self.change(&old.join(segment), |to| IncrementalFile::open(&from)?.apply(to))?;
            } else if !from.ends_with(CONTROL_FILE) {
                self.change(&old.join(name), |to| match fs::rename(&from, to) {
                    Err(why) if why.kind() == io::ErrorKind::CrossesDevices => {
                        fs::copy(&from, to)?;
                        hathi_disk::sync(to).and_then(|()| hathi_disk::sync(old))
                    }
                    moved => moved,
                })?;
            }
        }
        Ok(())
    }

    fn apply_repairs(&mut self) -> io::Result<()> {
        if !self.stage.repairs().try_exists()? {
            return Ok(());
        }
        let mut repairs = BufReader::new(File::open(self.stage.repairs())?);
        let (mut line, mut page) = (String::new(), [0; PAGE_BYTES as usize]);
        while repairs.read_line(&mut line)? > 0 {
            repairs.read_exact(&mut page)?;
            let (block, path) = line.trim_end().split_once(' ').unwrap_or_default();
            let offset = u64::from(block.parse::<u32>().map_err(io::Error::other)?) * PAGE_BYTES;
            let write =
                |to: &Path| File::options().write(true).open(to)?.write_all_at(&page, offset);
            self.change(&self.stage.data_dir().join(path), write)?;
            line.clear();
        }
        Ok(())
    }

    fn write_top_files(&mut self) -> io::Result<()> {
        let (data, backup) = (self.stage.data_dir(), self.stage.backup());
        for entry in fs_err::read_dir(&backup)? {
            let name = entry?.file_name();
            // The agent's own records describe the source.
            let is_record = name.to_string_lossy().contains("hathi.");
            if name != OsStr::new("backup_label")
                && !is_record
                && data.join(&name).symlink_metadata().is_err()
            {
                self.change(&data.join(&name), |to| fs::rename(backup.join(&name), to))?;
            }
        }
        for name in OUTDATED_FILES {
            self.change(&data.join(name), remove)?;
        }
        // PostgreSQL refuses to start from the label of an incremental backup.
        let label = fs_err::read_to_string(backup.join("backup_label"))?;
        let label: String = label
            .split_inclusive('\n')
            .filter(|line| !line.starts_with("INCREMENTAL FROM"))
            .collect();
        for (name, text) in [("backup_label", label.as_str()), ("standby.signal", "")] {
            self.change(&data.join(name), |to| replace(to, text.as_bytes(), mode_for(data, to)))?;
        }
        Ok(())
    }
}

/// Removes a file, a directory with its content, or a link without its target.
fn remove_any(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}
