//! Writes files atomically, with the modes of PostgreSQL's own files.

use hathi_disk::with_path;
use hathi_process::private_file;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// True if the group may read the files. PostgreSQL decides that by the mode of its data directory.
fn group_reads(data_dir: &Path) -> bool {
    std::fs::metadata(data_dir).is_ok_and(|meta| meta.mode() & 0o050 == 0o050)
}

/// Returns the mode of a new file: 0600 or 0640 inside the data directory, 0666 minus the umask outside.
pub fn mode_for(data_dir: &Path, path: &Path) -> u32 {
    if !path.starts_with(data_dir) {
        // The kernel subtracts the umask.
        0o666
    } else if group_reads(data_dir) {
        0o640
    } else {
        0o600
    }
}

/// As [`hathi_disk::replace`]. If the file may be written, but not its directory, it is overwritten in place.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    match hathi_disk::replace(path, content, mode) {
        Err(why) if why.kind() == io::ErrorKind::PermissionDenied && path.is_file() => {
            overwrite(File::options().write(true).open(path)?, content)
        }
        result => result,
    }
}

/// As [`replace_if_changed`], for a secret outside of the data directory. The secret only ever reaches a file that
/// is private to this user; otherwise the error names the file and what is wrong with it.
///
/// The new file is not synced. Commits wait while a standby changes its upstream, and each use writes the file again.
pub fn replace_secret(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut old = Vec::new();
    let read = private_file::open(path, File::options().read(true))
        .and_then(|mut file| file.read_to_end(&mut old));
    if read.is_ok() && old == content {
        return Ok(());
    }
    let mut new = hathi_disk::NewFile::new(path);
    match new.write(content, 0o600).and_then(|_| new.rename()) {
        Err(why)
            if why.kind() == io::ErrorKind::PermissionDenied && path.symlink_metadata().is_ok() =>
        {
            let file = private_file::open(path, File::options().write(true));
            overwrite(file.map_err(with_path(path))?, content)
        }
        result => result,
    }
}

/// Makes a directory and its parents, for the agent's user alone.
pub fn create_directory(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(with_path(path))
}

/// Removes a directory with its content, if it exists. It follows no link.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    match fs_err::remove_dir_all(path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn overwrite(mut file: File, content: &[u8]) -> io::Result<()> {
    file.set_len(0)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Creates an empty file that a running server looks for. It is not synced: after a crash of the machine it would be
/// out of date, and on a slow disk a sync takes longer than what the server does then.
pub fn create_signal_file(path: &Path) -> io::Result<()> {
    std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    Ok(())
}

/// Replaces a file only if its content differs; returns whether it did.
pub fn replace_if_changed(path: &Path, content: &[u8], mode: u32) -> io::Result<bool> {
    if std::fs::read(path).is_ok_and(|old| old == content) {
        return Ok(false);
    }
    replace(path, content, mode).map(|()| true)
}

/// Creates a missing directory, and checks that files can be created in it.
pub fn ensure_writable(directory: &Path) -> Result<(), String> {
    let named = |why: io::Error| format!("directory {} : {why}", directory.display());
    if !directory.is_dir() {
        std::fs::create_dir_all(directory).map_err(named)?;
    }
    tempfile::Builder::new().prefix(".hathi").tempfile_in(directory).map(|_| ()).map_err(named)
}

/// Lists a directory. One that does not exist is empty; any other error is returned with the path.
pub fn list_if_present(directory: &Path) -> io::Result<Vec<std::fs::DirEntry>> {
    match std::fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => Ok(entries),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(why) => Err(with_path(directory)(why)),
    }
}

/// Returns the directories outside that belong to a data directory, each as link and target: a linked
/// pg_wal and the tablespaces.
pub fn linked_directories(data_dir: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut links = vec![data_dir.join("pg_wal")];
    let listed = list_if_present(&data_dir.join("pg_tblspc")).inspect_err(|why| {
        tracing::warn!("the tablespaces are not known, and are left out: {why}");
    });
    if let Ok(entries) = listed {
        let numeric = |path: &PathBuf| {
            path.file_name().and_then(|name| name.to_str()).is_some_and(|name| {
                !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit())
            })
        };
        links.extend(entries.iter().map(std::fs::DirEntry::path).filter(numeric));
    }
    links
        .into_iter()
        .filter_map(|link| {
            let target = std::fs::read_link(&link).ok()?;
            Some((link.clone(), link.parent()?.join(target)))
        })
        .collect()
}

/// Writes the file systems of these directories to disk, each once. A directory that is absent is left out.
pub fn sync_file_systems(directories: impl IntoIterator<Item = PathBuf>) -> io::Result<()> {
    let mut devices = std::collections::BTreeSet::new();
    for directory in directories.into_iter().filter(|it| it.exists()) {
        let file = fs_err::File::open(&directory)?;
        if devices.insert(file.metadata()?.dev()) {
            rustix::fs::syncfs(file.file()).map_err(|why| with_path(&directory)(why.into()))?;
        }
    }
    Ok(())
}

/// True if [`sync_file_systems`] can replace a sync of each file. Before Linux 5.8 it learns of no failed write.
pub fn is_syncfs_reliable() -> bool {
    is_at_least_5_8(&rustix::system::uname().release().to_string_lossy())
}

fn is_at_least_5_8(release: &str) -> bool {
    release.split(['.', '-']).map_while(|it| it.parse::<u32>().ok()).ge([5, 8])
}

/// Writes the data, the WAL and the tablespaces to disk. PostgreSQL's programs would flush the disk once for each file.
pub fn sync_data(data_dir: &Path) -> io::Result<()> {
    let linked = linked_directories(data_dir).into_iter().map(|(_, target)| target);
    sync_file_systems(linked.chain(["pg_wal", "base", "."].map(|name| data_dir.join(name))))
}

/// Removes a data directory and all directories linked from it. A mount point is emptied. If the data directory is a
/// link to a directory with files, only the link is removed, as under Patroni.
pub fn remove_tree(data_dir: &Path) -> io::Result<()> {
    let meta = match std::fs::symlink_metadata(data_dir) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(why) => return Err(why),
        Ok(meta) => meta,
    };
    if !meta.is_dir() {
        // Without its link to an empty volume, the first copy would fill the disk of the parent directory.
        if std::fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_none()) {
            return Ok(());
        }
        return std::fs::remove_file(data_dir);
    }
    for (_, target) in linked_directories(data_dir) {
        if target.is_dir() {
            remove_or_empty(&target)?;
        }
    }
    remove_or_empty(data_dir)
}

fn remove_or_empty(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(directory) {
        Ok(()) => Ok(()),
        // A mount point, or no write permission for the parent: an empty directory is sufficient.
        Err(_) if std::fs::read_dir(directory)?.next().is_none() => Ok(()),
        Err(why) => Err(why),
    }
}

/// Renames a data directory and the directories linked from it with the suffix `.failed`. Replaces older
/// ones of that name.
pub fn rename_tree(data_dir: &Path) -> io::Result<PathBuf> {
    let failed = |path: &Path| {
        let mut name = path.as_os_str().to_owned();
        name.push(".failed");
        PathBuf::from(name)
    };
    let aside = failed(data_dir);
    if !data_dir.exists() {
        // The tool that failed has removed its files itself.
        return Ok(aside);
    }
    remove_tree(&aside)?;
    for (link, target) in linked_directories(data_dir) {
        let moved = failed(&target);
        if moved.exists() {
            std::fs::remove_dir_all(&moved)?;
        }
        if target.is_dir() {
            std::fs::rename(&target, &moved)?;
            std::fs::remove_file(&link)?;
            std::os::unix::fs::symlink(&moved, &link)?;
        }
    }
    std::fs::rename(data_dir, &aside)?;
    Ok(aside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_of_linux_is_compared_by_its_numbers() {
        let releases =
            ["4.18.0-553.el8_10.x86_64", "5.4.0-42-generic", "5.8.0", "5.14.0-427", "6.1-rc1"];
        assert_eq!(releases.map(is_at_least_5_8), [false, false, true, true, true]);
    }

    fn modes(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn files_are_replaced_whole_with_the_mode_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::create_dir(&data).unwrap();
        let file = data.join("postgresql.conf");
        for (directory_mode, file_mode) in [(0o700, 0o600), (0o750, 0o640)] {
            std::fs::set_permissions(
                &data,
                std::os::unix::fs::PermissionsExt::from_mode(directory_mode),
            )
            .unwrap();
            replace(&file, b"x", mode_for(&data, &file)).unwrap();
            assert_eq!(modes(&file), file_mode);
        }
        assert!(!replace_if_changed(&file, b"x", 0o600).unwrap());
        let reader = std::fs::File::open(&file).unwrap();
        assert!(replace_if_changed(&file, b"y", 0o600).unwrap());
        assert_eq!(std::io::read_to_string(reader).unwrap(), "x", "it was not written in place");
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1, "no temporary file is left");
    }

    /// A file that others can read is replaced although it has the secret already, and a link is not followed.
    #[test]
    fn a_secret_ends_in_a_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let (readable, link) = (dir.path().join("readable"), dir.path().join("link"));
        replace(&readable, b"dummy", 0o644).unwrap();
        std::os::unix::fs::symlink(&readable, &link).unwrap();
        replace_secret(&link, b"other").unwrap();
        assert_eq!(std::fs::read(&readable).unwrap(), b"dummy");
        replace_secret(&readable, b"dummy").unwrap();
        assert_eq!((modes(&readable), modes(&link)), (0o600, 0o600));
    }

    /// Where a file cannot be replaced, only a private one is overwritten.
    #[test]
    fn a_secret_is_not_written_into_a_file_that_others_can_read() {
        let set_mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
                .unwrap();
        };
        let as_ordinary_user = move || {
            // Root may write everywhere. On Linux each thread has a user of its own.
            if rustix::process::geteuid().is_root() {
                rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65534)).unwrap();
            }
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("pgpass");
            std::fs::write(&file, "earlier").unwrap();
            set_mode(&file, 0o666);
            set_mode(dir.path(), 0o500);
            let error = replace_secret(&file, b"dummy").unwrap_err().to_string();
            assert!(error.contains("pgpass: its mode is 0666"), "{error}");
            assert_eq!(std::fs::read(&file).unwrap(), b"earlier");
            set_mode(&file, 0o600);
            replace_secret(&file, b"dummy").unwrap();
            assert_eq!(std::fs::read(&file).unwrap(), b"dummy");
            set_mode(dir.path(), 0o700);
        };
        std::thread::spawn(as_ordinary_user).join().unwrap();
    }

    #[test]
    fn a_link_to_an_empty_directory_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (data, volume) = (dir.path().join("data"), dir.path().join("volume"));
        std::fs::create_dir(&volume).unwrap();
        std::os::unix::fs::symlink(&volume, &data).unwrap();
        remove_tree(&data).unwrap();
        assert!(data.is_symlink());
        std::fs::write(volume.join("f"), "x").unwrap();
        remove_tree(&data).unwrap();
        assert!(!data.is_symlink() && volume.join("f").exists());
    }

    #[test]
    fn a_data_directory_goes_with_what_is_linked_from_it() {
        let dir = tempfile::tempdir().unwrap();
        let (data, wal, space) =
            (dir.path().join("data"), dir.path().join("wal"), dir.path().join("space"));
        let build = || {
            for path in [&data, &wal, &space] {
                std::fs::create_dir(path).unwrap();
                std::fs::write(path.join("f"), "x").unwrap();
            }
            std::fs::create_dir(data.join("pg_tblspc")).unwrap();
            std::os::unix::fs::symlink(&wal, data.join("pg_wal")).unwrap();
            std::os::unix::fs::symlink(&space, data.join("pg_tblspc/16384")).unwrap();
        };
        build();
        let aside = rename_tree(&data).unwrap();
        assert_eq!(aside, dir.path().join("data.failed"));
        assert!(aside.join("pg_wal/f").exists() && aside.join("pg_tblspc/16384/f").exists());
        assert!(!data.exists() && !wal.exists() && !space.exists());
        build();
        rename_tree(&data).unwrap();
        build();
        remove_tree(&data).unwrap();
        assert!(!data.exists() && !wal.exists() && !space.exists());
        remove_tree(&data).unwrap();
    }
}
