//! Keeps the old data beside a new copy until that is consistent. All of it blocks on the disk.
//!
//! ```text
//!  DATA.before-copy   the old data, as `old_data` sets them aside
//!  DATA.replacing     empty while they may be put back; with text once their removal has begun
//! ```
//! The mark is written first and removed last, so each step can be repeated after a crash.

use crate::atomic_files::{linked_directories, replace};
use crate::delta_stage::{CONTROL_FILE, Stage};
use crate::old_data::{self, with_suffix};
use crate::{restore_progress, unfinished_copy};
use hathi_disk::{remove, sync_parent};
use hathi_postgres_formats::control_file;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::{fs, io};

const ID: &str = "copy";

/// The removal runs in the background, and the next copy uses the same places.
static TURN: Mutex<()> = Mutex::new(());

fn mark_file(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".replacing")
}

fn unmark(data_dir: &Path) -> io::Result<()> {
    remove(&mark_file(data_dir)).and_then(|()| sync_parent(&mark_file(data_dir)))
}

/// Returns the place of the old data, while they may be put back.
pub fn find(data_dir: &Path) -> Option<PathBuf> {
    let mark = fs::read(mark_file(data_dir)).ok()?;
    mark.is_empty().then(|| old_data::place(data_dir, ID))
}

/// True if the directory has data of the member, and not just the remains of a copy or of a restore.
pub fn has_own_data(data_dir: &Path) -> bool {
    unfinished_copy::has_data(data_dir)
        && !unfinished_copy::is_marked(data_dir)
        && !Stage::of(data_dir).is_half_applied()
        && restore_progress::unfinished(data_dir).is_none()
}

/// True if the old data are aside, and a method has put a whole copy in their place.
fn has_new_copy(data_dir: &Path) -> bool {
    old_data::place(data_dir, ID).exists()
        && data_dir.join(CONTROL_FILE).exists()
        && has_own_data(data_dir)
}

/// True if a copy has begun to replace the data, and has not ended.
pub fn is_unfinished(data_dir: &Path) -> bool {
    find(data_dir).is_some() && !has_new_copy(data_dir)
}

/// Returns why the data cannot be set aside, such as a mount point.
pub fn find_obstacle(data_dir: &Path) -> Option<String> {
    old_data::check(data_dir, ID).err()
}

/// Sets the member's data aside. False: they stay in the directory, because that is not possible.
pub fn set_aside(data_dir: &Path) -> io::Result<bool> {
    let _turn = TURN.lock();
    if !has_own_data(data_dir) {
        return Ok(true);
    }
    if find_obstacle(data_dir).is_some() {
        return Ok(false);
    }
    replace(&mark_file(data_dir), b"", 0o600)?;
    old_data::set_aside(data_dir, ID)?;
    let old = old_data::place(data_dir, ID);
    tracing::info!("the old data stay in {} until the new copy is consistent", old.display());
    Ok(true)
}

/// Removes what a failed method has left in the places of the directories that are aside. pg_basebackup fills a tablespace
/// before it links it.
pub fn clear_places(data_dir: &Path) -> io::Result<()> {
    let Some(old) = find(data_dir) else { return Ok(()) };
    for (_, usual) in old_data::links(&old, ID) {
        if old_data::place(&usual, ID).exists() && usual.exists() {
            fs_err::remove_dir_all(usual)?;
        }
    }
    Ok(())
}

/// Puts the old data in the place of the copy, if they are aside. The server must be down.
pub fn put_back(data_dir: &Path) -> io::Result<()> {
    let _turn = TURN.lock();
    if find(data_dir).is_none() {
        return Ok(());
    }
    // What an interrupted removal leaves must not count.
    if has_new_copy(data_dir) {
        unfinished_copy::mark(data_dir)?;
    }
    old_data::put_back(data_dir, ID)?;
    tracing::warn!("no consistent copy was made, so {} has its old data again", data_dir.display());
    unmark(data_dir)
}

/// Removes the old data if the copy has replayed all WAL of its backup.
pub fn remove_if_obsolete(data_dir: &Path) -> io::Result<()> {
    let _turn = TURN.lock();
    let (mark, old) = (mark_file(data_dir), old_data::place(data_dir, ID));
    if !mark.exists() {
        return Ok(());
    }
    if find(data_dir).is_some() {
        if !has_new_copy(data_dir) || data_dir.join("backup_label").try_exists()? {
            return Ok(());
        }
        let control = control_file::parse(&fs_err::read(data_dir.join(CONTROL_FILE))?);
        if control.is_ok_and(|control| control.is_in_backup_recovery) {
            return Ok(());
        }
        replace(&mark, b"obsolete", 0o600)?;
    }
    // A link whose directory was not set aside leads into the new data.
    let suffix = old_data::place(Path::new(""), ID).into_os_string();
    let linked = linked_directories(&old).into_iter().map(|(_, target)| target);
    let aside =
        linked.filter(|it| it.as_os_str().as_encoded_bytes().ends_with(suffix.as_encoded_bytes()));
    for directory in aside.chain([old.clone()]).filter(|it| it.exists()) {
        fs_err::remove_dir_all(directory)?;
    }
    tracing::info!("the new copy is consistent, and {} is removed", old.display());
    unmark(data_dir)
}

/// Leaves one set of data before they are replaced again: the last copy if it is consistent, otherwise those before it.
pub fn settle(data_dir: &Path) -> io::Result<()> {
    match remove_if_obsolete(data_dir) {
        // Old data that cannot be removed only take room.
        Err(why) if find(data_dir).is_some() => Err(why),
        Ok(()) | Err(_) => put_back(data_dir),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    const FILES: [&str; 4] = [CONTROL_FILE, "pg_wal/file", "pg_tblspc/1/file", "pg_tblspc/2/file"];

    /// Makes data with a linked WAL directory, and with a tablespace outside and one inside.
    fn make(root: &Path, text: &str) {
        for directory in ["data/pg_tblspc", "data/global", "data/inner", "wal", "space"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        for (target, link) in
            [("wal", "pg_wal"), ("space", "pg_tblspc/1"), ("data/inner", "pg_tblspc/2")]
        {
            symlink(root.join(target), root.join("data").join(link)).unwrap();
        }
        FILES.iter().for_each(|file| fs::write(root.join("data").join(file), text).unwrap());
    }

    #[test]
    fn the_old_data_stay_until_the_copy_is_consistent() {
        for (steps, expected) in [(0, "old"), (1, "old"), (2, "old"), (3, "new"), (4, "new")] {
            let root = tempfile::tempdir().unwrap();
            let (root, data) = (root.path(), root.path().join("data"));
            make(root, "old");
            assert!(set_aside(&data).unwrap());
            if steps > 0 {
                unfinished_copy::begin(&data).unwrap();
                make(root, "new");
                fs::write(data.join("backup_label"), "").unwrap();
            }
            if steps > 1 {
                unfinished_copy::finish(&data).unwrap();
            }
            if steps > 2 {
                fs::remove_file(data.join("backup_label")).unwrap();
            }
            if steps > 3 {
                fs::write(mark_file(&data), "obsolete").unwrap();
                fs::remove_dir_all(root.join("wal.before-copy")).unwrap();
            }
            assert_eq!(is_unfinished(&data), steps < 2);
            settle(&data).unwrap();
            let texts = FILES.map(|file| fs::read_to_string(data.join(file)).unwrap());
            assert_eq!(texts, [expected; 4], "after {steps} steps");
            let names = fs::read_dir(root).unwrap().map(|it| it.unwrap().file_name());
            let left = Vec::from_iter(names.filter(|name| name != "data_wal.place"));
            assert_eq!(left.len(), 3, "after {steps} steps: {left:?}");
        }
    }
}
