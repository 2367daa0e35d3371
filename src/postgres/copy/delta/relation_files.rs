//! Finds the files of tables and indexes in a data directory.

use fs_err::DirEntry;
use std::io;
use std::path::Path;

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_version_dir(name: &str) -> bool {
    name.strip_prefix("PG_").is_some_and(|rest| rest.split('_').all(is_number))
}

/// True if this path, relative to a data directory, names a segment of the main fork of a relation. The other forks
/// are small, and not every change to them is in the WAL, so they always come whole.
pub fn is_main_fork(path: &str) -> bool {
    let is_segment = |name: &str| name.splitn(2, '.').all(is_number);
    match path.split('/').collect::<Vec<_>>()[..] {
        ["global", name] => is_segment(name),
        ["base", database, name] => is_number(database) && is_segment(name),
        ["pg_tblspc", space, version, database, name] => {
            is_number(space) && is_version_dir(version) && is_number(database) && is_segment(name)
        }
        _ => false,
    }
}

/// Calls `visit` with the relative path of each file in the directories of the databases, until its first error.
/// Blocks on the disk.
pub fn walk(
    root: &Path,
    visit: &mut dyn FnMut(String, &DirEntry) -> io::Result<()>,
) -> io::Result<()> {
    let tops = [("global", 0), ("base", 1), ("pg_tblspc", 3)];
    tops.into_iter().try_for_each(|(top, depth)| descend(root, top, depth, visit))
}

/// `depth`: the number of directories between this one and the files.
fn descend(
    root: &Path,
    directory: &str,
    depth: u8,
    visit: &mut dyn FnMut(String, &DirEntry) -> io::Result<()>,
) -> io::Result<()> {
    for entry in fs_err::read_dir(root.join(directory))? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        let path = format!("{directory}/{name}");
        if depth == 0 {
            visit(path, &entry)?;
        } else if is_number(&name) || is_version_dir(&name) {
            descend(root, &path, depth - 1, visit)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_main_forks_count() {
        for path in ["global/1262", "base/5/16384.12", "pg_tblspc/9/PG_17_202406281/5/7"] {
            assert!(is_main_fork(path), "{path}");
        }
        for path in [
            "",
            "base/5/7_vm",
            "base/5/7_init",
            "base/5/t3_7",
            "base/5/7.",
            "base/../7",
            "/base/5/7",
            "global/pg_control",
            "pg_tblspc/9/../5/7",
            "pg_hba.conf",
        ] {
            assert!(!is_main_fork(path), "{path}");
        }
    }
}
