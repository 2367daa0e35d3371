//! Keeps the link of `pg_wal` when the data directory is replaced. All of it blocks on the disk.
//!
//! Without the link, the WAL would fill the disk of the data.
//! ```text
//!  DATA_wal.place   the directory to which pg_wal was linked, until new data are linked to it
//! ```
//! The note lies beside the data directory, because the agent may be restarted while that is empty.

use crate::atomic_files::{linked_directories, replace_if_changed};
use crate::old_data::{system_id, with_suffix};
use crate::{is_content, unfinished_copy, wal_dir};
use hathi_disk::{remove, sync, sync_parent};
use hathi_model::problem::{Problem, ProblemKind};
use rustix::fs::{Access, access};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

fn note_file(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, "_wal.place")
}

fn noted_place(data_dir: &Path) -> Option<PathBuf> {
    let place = PathBuf::from(OsString::from_vec(std::fs::read(note_file(data_dir)).ok()?));
    place.is_absolute().then_some(place)
}

/// Notes where the WAL is, if that is outside of the data directory. A failure is only logged.
pub fn remember(data_dir: &Path) {
    let linked = linked_directories(data_dir).into_iter().find(|(it, _)| it.ends_with("pg_wal"));
    let Some(place) = linked.and_then(|(_, target)| target.canonicalize().ok()) else { return };
    // An earlier agent has begun to set these data aside, and has noted the usual place.
    let is_aside = place.file_name().is_some_and(|it| it.to_string_lossy().contains(".before-"));
    if is_aside || data_dir.canonicalize().is_ok_and(|inside| place.starts_with(inside)) {
        return;
    }
    let (file, text) = (note_file(data_dir), place.as_os_str().as_encoded_bytes());
    if let Err(why) = replace_if_changed(&file, text, 0o600) {
        tracing::warn!(
            "the link of pg_wal to {} may be lost, because {} cannot be written: {why}; set waldir in postgresql.basebackup",
            place.display(),
            file.display()
        );
    }
}

/// Removes the note, because the data directory has its layout.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    let file = note_file(data_dir);
    if file.exists() { remove(&file) } else { Ok(()) }
}

/// Returns the noted place if pg_basebackup can write its WAL there, so that the WAL never fills the disk of the data.
pub fn free_place(data_dir: &Path) -> Option<PathBuf> {
    let place = noted_place(data_dir)?;
    let written = if place.exists() { place.as_path() } else { place.parent()? };
    let is_free = access(written, Access::WRITE_OK).is_ok() && !wal_dir::is_used(&place);
    is_free.then_some(place)
}

/// Moves the WAL of new data to the noted place and links it, unless the method has made a link itself. The server must
/// be down. If that place cannot be used, the WAL stays where it is, and so does the note.
///
/// # Errors
/// The data have no `pg_wal` now. They are marked as an unfinished copy.
pub fn link_again(data_dir: &Path) -> io::Result<()> {
    let wal = data_dir.join("pg_wal");
    if let Some(place) = noted_place(data_dir).filter(|_| !wal.is_symlink()) {
        // An agent that is killed meanwhile copies again.
        unfinished_copy::mark(data_dir)?;
        if let Err(why) = clear_place(data_dir, &place).and_then(|()| copy_tree(&wal, &place)) {
            tracing::error!("the WAL is not moved to {}: {why}", place.display());
            return unfinished_copy::unmark(data_dir);
        }
        fs_err::remove_dir_all(&wal)?;
        symlink(&place, &wal)?;
        sync_parent(&wal)?;
        unfinished_copy::unmark(data_dir)?;
    }
    forget(data_dir)
}

/// Returns the problem of data that have not got their link back. During a copy that is not known yet.
pub fn problem(data_dir: &Path) -> Option<Problem> {
    let place = noted_place(data_dir).filter(|_| !data_dir.join("pg_wal").is_symlink())?;
    let what = format!(
        "pg_wal is no longer a link to {}, so the WAL fills the disk of the data",
        place.display()
    );
    let advice = format!(
        "make that directory usable and copy this member again, or remove {} to accept it",
        note_file(data_dir).display()
    );
    Some(Problem::with_advice(ProblemKind::DiskSpace, &what, &advice))
}

/// Removes the WAL of the old data, which a method that keeps the data leaves behind.
fn clear_place(data_dir: &Path, place: &Path) -> io::Result<()> {
    let entries = std::fs::read_dir(place).into_iter().flatten().flatten();
    if !entries.map(|entry| entry.file_name()).any(|name| is_content(&name)) {
        return Ok(());
    }
    let cluster = system_id(data_dir).ok_or_else(|| io::Error::other("it is not empty"))?;
    wal_dir::clear_wal(place, data_dir, &cluster).map_err(io::Error::other)
}

/// Copies a directory durably. The parent of `to` is not created, because it may be a volume that is missing.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let meta = fs_err::metadata(from)?;
    if meta.is_dir() {
        if !to.is_dir() {
            std::fs::DirBuilder::new().mode(meta.mode()).create(to)?;
            sync_parent(to)?;
        }
        for entry in fs_err::read_dir(from)? {
            let name = entry?.file_name();
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
    } else {
        fs_err::copy(from, to)?;
    }
    sync(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_files::remove_tree;
    use std::fs;

    /// The link comes back whatever the method has made, and no file of a stranger is touched.
    #[test]
    fn new_data_get_the_link_of_the_old_ones() {
        for (has_link, is_taken) in [(false, false), (true, false), (false, true)] {
            let root = tempfile::tempdir().unwrap();
            let at = |name: &str| root.path().canonicalize().unwrap().join(name);
            let make = |name: &str| fs::create_dir_all(at(name)).unwrap();
            ["data", "volume"].into_iter().for_each(make);
            symlink("../volume", at("data/pg_wal")).unwrap();
            for _ in 0..2 {
                remember(&at("data"));
                remove_tree(&at("data")).unwrap();
            }
            assert_eq!(free_place(&at("data")), Some(at("volume")));

            if has_link {
                ["data", "own"].into_iter().for_each(make);
                symlink(at("own"), at("data/pg_wal")).unwrap();
            }
            make("data/pg_wal/archive_status");
            fs::write(at("data/pg_wal/segment"), "new").unwrap();
            if is_taken {
                make("volume/thesis");
                assert_eq!(free_place(&at("data")), None);
            }
            link_again(&at("data")).unwrap();
            let expected = (!is_taken).then(|| at(if has_link { "own" } else { "volume" }));
            assert_eq!(fs::read_link(at("data/pg_wal")).ok(), expected);
            assert_eq!(fs::read_to_string(at("data/pg_wal/segment")).unwrap(), "new");
            assert!(at("data/pg_wal/archive_status").is_dir());
            assert_eq!(at("volume/thesis").exists(), is_taken);
            assert!(!unfinished_copy::is_marked(&at("data")));
            assert_eq!(note_file(&at("data")).exists(), is_taken);
            assert_eq!(problem(&at("data")).is_some(), is_taken);
        }
    }
}
