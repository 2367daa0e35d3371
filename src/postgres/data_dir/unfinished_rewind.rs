//! The mark of a data directory in which pg_rewind may have begun to write.
//!
//! An interrupted pg_rewind leaves files of two servers, and the old control file. PostgreSQL may start with
//! them: it waits for WAL for ever, or serves wrong rows.
//!
//! The mark must survive pg_rewind itself, which removes every file, directory and link that its source does
//! not have. It does not see sockets. So the mark is a socket to which no process listens, and its name says
//! what is to be remembered. It lies in `base`: from there no tool of PostgreSQL copies names that begin like
//! this one, while a socket in the main directory would end a rewind of another server to this one.

use crate::agent_files::REWIND_PREFIX;
use hathi_dcs::{MemberName, Timeline};
use hathi_model::observation::UnfinishedRewind;
use rustix::fs::{FileType, Mode, mknodat};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The greatest length of a file name, in bytes.
const NAME_LIMIT: usize = 255;

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("base")
}

/// Returns the path of the mark. An operator who has replaced the data by hand removes it.
pub fn path(data_dir: &Path, rewind: &UnfinishedRewind) -> PathBuf {
    directory(data_dir).join(file_name(rewind))
}

fn file_name(rewind: &UnfinishedRewind) -> String {
    let mut name = format!("{REWIND_PREFIX}{}.{}", rewind.timeline, rewind.source);
    // No member has the name that is left. So the directory is copied again, which is always right.
    while name.len() > NAME_LIMIT {
        name.pop();
    }
    name
}

fn parse(name: &str) -> Option<UnfinishedRewind> {
    let (timeline, source) = name.strip_prefix(REWIND_PREFIX)?.split_once('.')?;
    let timeline = Timeline(timeline.parse().ok()?);
    Some(UnfinishedRewind { source: MemberName::from(source), timeline })
}

/// Returns the rewind that has not succeeded in this data directory, if there is one. Blocks on the disk.
pub fn find(data_dir: &Path) -> Option<UnfinishedRewind> {
    let entries = std::fs::read_dir(directory(data_dir)).ok()?;
    entries.flatten().find_map(|entry| parse(&entry.file_name().to_string_lossy()))
}

/// Marks the data directory, durably. Call it before pg_rewind begins. Blocks on the disk.
///
/// # Errors
/// The directory is not marked, and pg_rewind must not begin.
pub fn mark(data_dir: &Path, rewind: &UnfinishedRewind) -> io::Result<()> {
    let base = File::open(directory(data_dir))?;
    match mknodat(&base, file_name(rewind), FileType::Socket, Mode::RUSR | Mode::WUSR, 0) {
        Ok(()) | Err(Errno::EXIST) => base.sync_all(),
        Err(why) => Err(why.into()),
    }
}

/// Removes the mark, durably: the data directory is whole. Blocks on the disk.
///
/// # Errors
/// The directory may still be marked, and PostgreSQL must not start in it.
pub fn clear(data_dir: &Path) -> io::Result<()> {
    let base = directory(data_dir);
    let entries = match std::fs::read_dir(&base) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if parse(&entry.file_name().to_string_lossy()).is_some() {
            std::fs::remove_file(entry.path())?;
        }
    }
    File::open(base)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mark has the source and its timeline. A name that is too long counts as that of another server.
    #[test]
    fn a_data_directory_is_marked() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(find(dir.path()), None);
        std::fs::create_dir_all(dir.path().join("base/1")).unwrap();
        for source in ["b", "node-1.example", "5.ü"] {
            let rewind = UnfinishedRewind { source: source.into(), timeline: Timeline(12) };
            assert_eq!(find(dir.path()), None);
            for _ in 0..2 {
                mark(dir.path(), &rewind).unwrap();
                assert_eq!(find(dir.path()), Some(rewind.clone()));
            }
            for _ in 0..2 {
                clear(dir.path()).unwrap();
            }
        }
        let long = MemberName::new("ü".repeat(200));
        let rewind = UnfinishedRewind { source: long.clone(), timeline: Timeline(2) };
        mark(dir.path(), &rewind).unwrap();
        assert!(find(dir.path()).is_some_and(|found| found.source != long));
    }
}
