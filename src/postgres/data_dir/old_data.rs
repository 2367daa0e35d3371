//! Sets the data aside for a restore of the cluster, and puts them back. All of it blocks on the disk.
//!
//! ```text
//!  DATA.before-ID        the old data; a linked WAL directory and the tablespaces get the same suffix
//!  DATA.restoring        the id of a restore that this member has begun
//!  DATA/hathi.restored   the id of the restore from which these data descend
//! ```
//! The data directory is renamed last in both directions. So `DATA` is the old data if `DATA.before-ID` does not exist,
//! and is never the old data if it does.

use crate::agent_files::ORIGIN_FILE;
use crate::atomic_files::{ensure_writable, linked_directories, mode_for, remove_tree, replace};
use crate::{unfinished_copy, wal_link};
use hathi_disk::{remove, rename, sync_parent};
use hathi_model::operation::Operations;
use hathi_model::restore::{Restore, RestoreMarks, is_plain_word};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

/// Returns a path beside this one.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    // Without a slash at the end.
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Returns the place of a directory's old data.
pub fn place(directory: &Path, id: &str) -> PathBuf {
    with_suffix(directory, &format!(".before-{id}"))
}

/// Returns `id`, extended until nothing is at its [`place`]. Blocks on the disk.
pub fn unused_id(data_dir: &Path, mut id: String) -> io::Result<String> {
    while place(data_dir, &id).try_exists()? {
        id.push_str("-again");
    }
    Ok(id)
}

fn begun_file(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".restoring")
}

/// The file that marks a major upgrade as begun.
pub fn upgrade_mark(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".upgrading")
}

/// Returns the id and the new version in that file.
pub fn begun_upgrade(data_dir: &Path) -> Option<(String, u32)> {
    let text = fs::read_to_string(upgrade_mark(data_dir)).ok()?;
    let (id, to) = text.split_once(' ').filter(|(id, _)| is_plain_word(id))?;
    Some((id.to_owned(), to.parse().ok()?))
}

pub fn system_id(data_dir: &Path) -> Option<hathi_dcs::SystemId> {
    hathi_postgres_formats::control_file::parse(&fs::read(data_dir.join("global/pg_control")).ok()?)
        .ok()?
        .system_id
}

pub fn read_marks(data_dir: &Path) -> RestoreMarks {
    let origin = fs::read_to_string(data_dir.join(ORIGIN_FILE));
    let begun = fs::read_to_string(begun_file(data_dir)).ok().filter(|id| is_plain_word(id));
    let last_commit = data_dir.join(crate::agent_files::LAST_COMMIT_FILE);
    RestoreMarks {
        last_commit: begun
            .as_ref()
            .and_then(|_| fs::read_to_string(last_commit).ok()?.parse().ok()),
        begun,
        is_unreadable: origin.as_ref().is_err_and(|why| why.kind() != ErrorKind::NotFound),
        origin: origin.ok(),
    }
}

/// Notes that this member has begun a restore; `None`: that it has finished or undone it.
pub fn mark_begun(data_dir: &Path, id: Option<&str>) -> io::Result<()> {
    let file = begun_file(data_dir);
    match id {
        Some(id) => replace(&file, id.as_bytes(), 0o600),
        None => remove(&file).and_then(|()| sync_parent(&file)),
    }
}

pub fn mark_origin(data_dir: &Path, id: &str) -> io::Result<()> {
    let file = data_dir.join(ORIGIN_FILE);
    replace(&file, id.as_bytes(), mode_for(data_dir, &file))
}

/// Checks that a new copy is of the cluster's present data. A backup may be older than a restore or an upgrade. The
/// source of a standby cluster knows nothing of the restore, so its data get the mark.
pub fn accept_copy(data_dir: &Path, operations: &Operations, is_remote: bool) -> io::Result<()> {
    let restore = operations.last::<Restore>();
    if let Some(restore) = restore.filter(|_| is_remote) {
        mark_origin(data_dir, &restore.id)?;
    }
    let copied = system_id(data_dir);
    if copied.is_none() {
        // The observation can also ask pg_controldata, and starts no outdated data.
        tracing::warn!("whether the new copy is older than the last upgrade is not known");
    }
    let copied = copied.as_ref().map(|id| id.as_str()).or(restore.map(Restore::result_id));
    let origin = read_marks(data_dir).origin;
    match copied.and_then(|id| operations.replaced_by(id, origin.as_deref())) {
        Some(kind) => Err(io::Error::other(format!(
            "the backup is older than the last {} of the cluster; make a new one",
            kind.name()
        ))),
        None => Ok(()),
    }
}

/// Returns the links to directories elsewhere, each with the usual place of its directory, wherever that is now.
pub(crate) fn links(data_dir: &Path, id: &str) -> Vec<(PathBuf, PathBuf)> {
    let suffix = format!(".before-{id}");
    let inside = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let usual = |(link, target): (PathBuf, PathBuf)| {
        let name = target.file_name()?.to_str()?;
        let parent = fs::canonicalize(target.parent()?).ok()?;
        Some((link, parent.join(name.strip_suffix(&suffix).unwrap_or(name))))
    };
    let links = linked_directories(data_dir).into_iter().filter_map(usual);
    links.filter(|(_, target)| !target.starts_with(&inside)).collect()
}

/// Checks that every directory can be renamed, and returns the places of the old data.
pub fn check(data_dir: &Path, id: &str) -> Result<Vec<PathBuf>, String> {
    let linked = links(data_dir, id).into_iter().map(|(_, target)| target);
    let check_one = |directory: PathBuf| {
        let refuse = |why: String| Err(format!("{} cannot be renamed: {why}", directory.display()));
        let real = fs::canonicalize(&directory).unwrap_or_else(|_| directory.clone());
        let old = place(&directory, id);
        if directory.is_symlink() {
            return refuse(format!("it is a symbolic link; use {} in its place", real.display()));
        }
        let mount = crate::mounts::find_within(&real).unwrap_or_else(|why| {
            // No refusal: an upgrade removes data that cannot be renamed.
            tracing::warn!("mount points were not checked: {why}");
            None
        });
        if let Some(mount) = mount {
            let mount = mount.display();
            return refuse(format!(
                "{mount} is a mount point; keep the data in a directory below it"
            ));
        }
        if old.exists() {
            return refuse(format!("{} exists; run the command again", old.display()));
        }
        match ensure_writable(directory.parent().unwrap_or(&directory)) {
            Ok(()) => Ok(old),
            Err(why) => refuse(format!("{why}; let the agent's user write there")),
        }
    };
    [data_dir.to_owned()].into_iter().chain(linked).map(check_one).collect()
}

/// Renames the data directory and the directories linked from it, unless that was done. The old data stay usable.
pub fn set_aside(data_dir: &Path, id: &str) -> io::Result<()> {
    let old = place(data_dir, id);
    if old.try_exists()? {
        return Ok(());
    }
    wal_link::remember(data_dir);
    for (link, usual) in links(data_dir, id) {
        let moved = place(&usual, id);
        if !moved.try_exists()? && usual.try_exists()? {
            rename(&usual, &moved)?;
        }
        if moved.try_exists()? {
            relink(&link, &moved)?;
        }
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir)?;
    // The mark of an unfinished copy must go with it.
    unfinished_copy::attach_to_data(data_dir)?;
    rename(data_dir, &old)
}

/// Undoes [`set_aside`], however far it came, and removes what is in the place of the old data.
pub fn put_back(data_dir: &Path, id: &str) -> io::Result<()> {
    let old = place(data_dir, id);
    let is_aside = old.try_exists()?;
    if is_aside {
        remove_tree(data_dir)?;
        unfinished_copy::unmark(data_dir)?;
    }
    for (link, usual) in links(if is_aside { &old } else { data_dir }, id) {
        let moved = place(&usual, id);
        if moved.try_exists()? {
            if usual.try_exists()? {
                fs::remove_dir_all(&usual)?;
            }
            rename(&moved, &usual)?;
        }
        relink(&link, &usual)?;
    }
    wal_link::forget(data_dir)?;
    if is_aside { rename(&old, data_dir) } else { Ok(()) }
}

fn relink(link: &Path, target: &Path) -> io::Result<()> {
    let new = with_suffix(link, ".new");
    remove(&new)?;
    symlink(target, &new)?;
    rename(&new, link)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a data directory with a linked WAL directory and a tablespace, each with a file that has this text.
    fn make(root: &Path, text: &str) {
        for directory in ["data/pg_tblspc", "wal", "space"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        symlink("../wal", root.join("data/pg_wal")).unwrap();
        symlink(root.join("space"), root.join("data/pg_tblspc/1")).unwrap();
        for directory in ["data", "wal", "space"] {
            fs::write(root.join(directory).join("file"), text).unwrap();
        }
    }

    fn texts(data_dir: &Path) -> [String; 3] {
        let read = |file| fs::read_to_string(data_dir.join(file)).unwrap();
        ["file", "pg_wal/file", "pg_tblspc/1/file"].map(read)
    }

    /// After an interruption at any step, both directions come to their end.
    #[test]
    fn old_data_are_set_aside_and_put_back_from_any_step() {
        for (steps, goes_on) in (0..=4).flat_map(|steps| [(steps, true), (steps, false)]) {
            let root = tempfile::tempdir().unwrap();
            let (root, data) = (root.path(), root.path().join("data"));
            make(root, "old");
            let moves = [("pg_wal", "wal"), ("pg_tblspc/1", "space")];
            for (at, (link, name)) in moves.into_iter().enumerate() {
                let moved = place(&root.join(name), "x");
                if steps > 2 * at {
                    fs::rename(root.join(name), &moved).unwrap();
                }
                if steps > 2 * at + 1 {
                    relink(&data.join(link), &moved).unwrap();
                }
            }
            if goes_on {
                set_aside(&data, "x").unwrap();
                make(root, "new");
                set_aside(&data, "x").unwrap();
                assert_eq!(texts(&data), ["new"; 3]);
                assert_eq!(texts(&place(&data, "x")), ["old"; 3]);
            }
            for _ in 0..2 {
                put_back(&data, "x").unwrap();
                assert_eq!(texts(&data), ["old"; 3]);
                assert_eq!(fs::read_dir(root).unwrap().count(), 3);
            }
        }
    }

    /// Each mark stays with its own data.
    #[test]
    fn the_mark_of_a_copy_is_not_passed_on() {
        for is_old_unfinished in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let (root, data) = (root.path(), root.path().join("data"));
            make(root, "old");
            if is_old_unfinished {
                unfinished_copy::mark(&data).unwrap();
            }
            set_aside(&data, "x").unwrap();
            assert!(!unfinished_copy::is_marked(&data));
            unfinished_copy::begin(&data).unwrap();
            make(root, "new");
            put_back(&data, "x").unwrap();
            assert_eq!(unfinished_copy::is_marked(&data), is_old_unfinished);
        }
    }

    #[test]
    fn what_cannot_be_renamed_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let (root, data) = (root.path(), root.path().join("data"));
        make(root, "old");
        assert_eq!(check(&data, "x").unwrap().len(), 3);
        symlink(&data, root.join("link")).unwrap();
        assert!(check(&root.join("link"), "x").unwrap_err().contains("symbolic link"));
        symlink("/proc", data.join("pg_tblspc/2")).unwrap();
        assert!(check(&data, "x").unwrap_err().contains("is a mount point"));
    }

    #[test]
    fn a_backup_from_before_the_restore_is_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let record =
            serde_json::json!({"id": "b", "step": "done", "member": "m", "system_id": "1"});
        let last: Operations =
            serde_json::from_value(serde_json::json!({"restored": record})).unwrap();
        assert!(accept_copy(dir.path(), &last, false).is_err());
        mark_origin(dir.path(), "a").unwrap();
        assert!(accept_copy(dir.path(), &last, false).is_err(), "of an earlier restore");
        accept_copy(dir.path(), &last, true).unwrap();
        accept_copy(dir.path(), &last, false).unwrap();
    }
}
