//! Finds the files at which pg_rewind or pg_basebackup would fail. The agent is the server's user, so its own rights tell.
//! All of it blocks on the disk.

use crate::agent_files::is_agent_file;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::fs::{self, FileType};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The most files that one search returns.
const MAX_FOUND: usize = 100;

/// What is wrong with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// It stops a copy of this member, and a rewind to it.
    Unreadable,
    /// It stops a rewind of this member, if the source has such a file.
    Unwritable,
    /// It stops each rewind of this member.
    UnwritableDirectory,
    /// A socket or a pipe stops a rewind to this member.
    Special,
    /// pg_rewind sees a link only on its own side, and stops if the source has that name too.
    Link,
    /// Like `Unwritable`, but the agent can change its mode.
    ReadOnly,
}

impl Fault {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Unreadable => "cannot be read by the server's user",
            Self::Unwritable | Self::UnwritableDirectory | Self::ReadOnly => {
                "cannot be written by the server's user"
            }
            Self::Special => "is a socket or a pipe",
            Self::Link => "is a symbolic link",
        }
    }
}

/// Visits what PostgreSQL's tools see of a data directory, with relative paths. A type of `None`: a directory.
fn walk(data_dir: &Path, mut visit: impl FnMut(&Path, Option<FileType>)) {
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        // The server runs, so files vanish meanwhile.
        for entry in fs::read_dir(data_dir.join(&directory)).into_iter().flatten().flatten() {
            let (name, Ok(kind)) = (entry.file_name(), entry.file_type()) else { continue };
            if is_agent_file(&name) || name.as_encoded_bytes().starts_with(b"pgsql_tmp") {
                continue;
            }
            let path = directory.join(name);
            let is_followed = path == Path::new("pg_wal") || directory == Path::new("pg_tblspc");
            if kind.is_dir() || kind.is_symlink() && is_followed {
                visit(&path, None);
                directories.push(path);
            } else {
                visit(&path, Some(kind));
            }
        }
    }
}

fn judge(path: &Path, kind: Option<FileType>) -> Option<Fault> {
    let refusal = |rights| access(path, rights).err().filter(|why| *why != Errno::NOENT);
    match kind {
        Some(kind) if kind.is_symlink() => Some(Fault::Link),
        Some(kind) if !kind.is_file() => Some(Fault::Special),
        Some(_) => {
            let why = refusal(Access::READ_OK | Access::WRITE_OK)?;
            let is_own = path.metadata().ok()?.uid() == rustix::process::geteuid().as_raw();
            Some(match refusal(Access::READ_OK) {
                Some(_) => Fault::Unreadable,
                None if is_own && why == Errno::ACCESS => Fault::ReadOnly,
                None => Fault::Unwritable,
            })
        }
        None if refusal(Access::READ_OK | Access::EXEC_OK).is_some() => Some(Fault::Unreadable),
        None => {
            refusal(Access::WRITE_OK)?;
            fs::read_dir(path).ok()?.next().map(|_| Fault::UnwritableDirectory)
        }
    }
}

/// Returns such files with their relative paths, the worst first.
pub fn find(data_dir: &Path) -> Vec<(Fault, PathBuf)> {
    let mut found = std::collections::BTreeSet::new();
    walk(data_dir, |path, kind| {
        found.extend(judge(&data_dir.join(path), kind).map(|fault| (fault, path.to_owned())));
        if found.len() > MAX_FOUND {
            found.pop_last();
        }
    });
    found.into_iter().collect()
}

/// Lets pg_rewind overwrite a file with the fault `ReadOnly`.
pub fn make_writable(file: &Path) -> std::io::Result<()> {
    let mode = fs_err::metadata(file)?.mode();
    fs_err::set_permissions(file, PermissionsExt::from_mode(mode | 0o200))
}

/// Returns a number that changes if any file of the data does. The mark of a copy removes `postmaster.opts`.
pub fn fingerprint(data_dir: &Path) -> u64 {
    let mut sum = 0_u64;
    walk(data_dir, |path, kind| {
        if kind.is_some() && path != Path::new("postmaster.opts") {
            let file = data_dir.join(path).symlink_metadata().ok();
            let mut hasher = DefaultHasher::new();
            (path, file.map(|it| (it.len(), it.ctime(), it.ctime_nsec()))).hash(&mut hasher);
            sum = sum.wrapping_add(hasher.finish());
        }
    });
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn what_would_stop_a_tool_is_found() {
        let as_ordinary_user = || {
            // Root may do everything. On Linux each thread has a user of its own.
            if rustix::process::geteuid().is_root() {
                let nobody = rustix::process::Uid::from_raw(65534);
                rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
            }
            let root = tempfile::tempdir().unwrap();
            let (at, data) = (|name: &str| root.path().join(name), root.path().join("data"));
            for directory in ["data/pg_tblspc", "data/notes", "wal", "space"] {
                fs::create_dir_all(at(directory)).unwrap();
            }
            for (target, link) in [("wal", "pg_wal"), ("space", "pg_tblspc/1"), ("wal", "log")] {
                symlink(at(target), data.join(link)).unwrap();
            }
            let _socket = std::os::unix::net::UnixListener::bind(at("data/.s")).unwrap();
            for (file, mode) in [
                ("data/PG_VERSION", 0o600),
                ("data/pgsql_tmp.x", 0),
                ("data/notes/a", 0o600),
                ("data/server.key", 0o400),
                ("wal/x", 0),
                ("space/y", 0o200),
            ] {
                fs::write(at(file), "").unwrap();
                fs::set_permissions(at(file), PermissionsExt::from_mode(mode)).unwrap();
            }
            fs::set_permissions(at("data/notes"), PermissionsExt::from_mode(0o500)).unwrap();
            let found = find(&data);
            fs::set_permissions(at("data/notes"), PermissionsExt::from_mode(0o700)).unwrap();
            let expected = [
                (Fault::Unreadable, "pg_tblspc/1/y"),
                (Fault::Unreadable, "pg_wal/x"),
                (Fault::UnwritableDirectory, "notes"),
                (Fault::Special, ".s"),
                (Fault::Link, "log"),
                (Fault::ReadOnly, "server.key"),
            ];
            assert_eq!(found, expected.map(|(fault, path)| (fault, PathBuf::from(path))));
        };
        std::thread::spawn(as_ordinary_user).join().unwrap();
    }
}
