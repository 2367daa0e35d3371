//! Writes files so that a crash leaves the old or the new content: temporary file, fsync, rename, fsync of the
//! directory. All functions block on the disk; [`on_disk`] keeps them away from the event loop.
//!
//! Never in here: which mode or owner a file should have.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Runs work that blocks on the disk beside the event loop. The error, also that of a panic, is a line for the operator.
pub async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let result = hathi_tasks::spawn_blocking(work).await.map_err(|why| why.to_string())?;
    result.map_err(|why| why.to_string())
}

/// Replaces or creates a file, with a mode as for [`open_with_mode`]. On `Ok` the content is on disk.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    NewFile::new(path).commit(content, mode).map(drop)
}

/// The steps of [`replace`], for a caller that varies them. Dropping it before the rename removes the temporary file.
pub struct NewFile<'a> {
    path: &'a Path,
    /// The default is a hidden name beside the file, which no other process uses.
    pub temporary: PathBuf,
    /// If false, the rename fails where a file exists already. The default is true.
    pub may_replace: bool,
    is_renamed: bool,
}

impl<'a> NewFile<'a> {
    pub fn new(path: &'a Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = path.with_file_name(format!(".{name}.{}.hathi", std::process::id()));
        Self { path, temporary, may_replace: true, is_renamed: false }
    }

    /// Takes all steps, and returns the file. It may be repeated after an error.
    pub fn commit(&mut self, content: &[u8], mode: u32) -> io::Result<File> {
        let file = self.write(content, mode)?;
        file.sync_all()?;
        self.rename()?;
        sync_parent(self.path).map(|()| file)
    }

    /// Removes the temporary file and creates it again, so that no link in its place is followed. Nothing is synced.
    pub fn write(&self, content: &[u8], mode: u32) -> io::Result<File> {
        remove(&self.temporary)?;
        let mut file =
            open_with_mode(File::options().write(true).create_new(true), &self.temporary, mode)?;
        file.write_all(content).map(|()| file)
    }

    /// Gives the temporary file its final name. Nothing is synced.
    pub fn rename(&mut self) -> io::Result<()> {
        let (from, to) = (self.temporary.as_path(), self.path);
        if self.may_replace {
            fs::rename(from, to)?;
        } else if renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).is_err() {
            // NFS lacks that flag. A link does not replace a file either.
            fs::hard_link(from, to).and_then(|()| remove(from))?;
        }
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for NewFile<'_> {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// Opens a file and gives it exactly this mode. Only from 0666 is the umask subtracted.
pub fn open_with_mode(options: &mut OpenOptions, path: &Path, mode: u32) -> io::Result<File> {
    let file = options.mode(mode).open(path)?;
    if mode != 0o666 {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(file)
}

/// Removes a file, if it exists. Nothing is synced.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why),
        _ => Ok(()),
    }
}

/// Renames a file or a directory durably, for steps whose order must survive a power failure. The error names `from`.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).and_then(|()| sync_parent(to)).map_err(with_path(from))
}

/// Writes a file, or the names in a directory, to disk.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the creation, the renaming or the removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync(parent(path))
}

/// Returns the directory of a file; `.` for a bare name.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns a function that adds the path to an error, and keeps its kind.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |why| io::Error::new(why.kind(), format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_only_if_that_is_allowed_and_nothing_is_left() {
        // The old content, whether it may be replaced, and the content afterwards.
        for (old, may_replace, expected) in [
            (None, true, "new"),
            (None, false, "new"),
            (Some("old"), true, "new"),
            (Some("old"), false, "old"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            if let Some(old) = old {
                fs::write(&path, old).unwrap();
            }
            let mut new = NewFile::new(&path);
            new.may_replace = may_replace;
            assert_eq!(new.commit(b"new", 0o600).is_ok(), expected == "new");
            drop(new);
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{old:?} {may_replace}");
        }
    }

    #[test]
    fn a_link_in_the_place_of_the_temporary_file_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("file"), dir.path().join("other"));
        let mut new = NewFile::new(&path);
        std::os::unix::fs::symlink(&other, &new.temporary).unwrap();
        let file = new.commit(b"new", 0o660).unwrap();
        assert!(!other.exists());
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o660);
    }
}
