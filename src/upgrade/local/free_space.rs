//! Measures whether each file system of this member can hold the new data directory. It blocks on the disk.

use crate::local::bundle::walk;
use crate::local::layout::{entries, tablespaces};
use crate::local::schema_only_copy::is_omitted;
use hathi_postgres::data_dir::disk_space;
use std::collections::{BTreeMap, HashSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Bytes that a new cluster needs at least beside its catalogs: its WAL, and what it writes until the old WAL is removed.
const RESERVE_BYTES: u64 = 256 << 20;
/// Bytes of the empty relation that pg_upgrade makes before it links the old file in its place.
const EMPTY_RELATION_BYTES: u64 = 8 << 10;

/// Returns what the file systems lack, each with what to do. `relations` are linked, and all other files are written again.
pub fn obstacles(data_dir: &Path, relations: &HashSet<String>) -> io::Result<Vec<String>> {
    let (mut obstacles, mut catalogs) = (Vec::new(), 0_u64);
    let device = |path: &Path| fs_err::metadata(path).map(|meta| meta.dev());
    let mut needs: BTreeMap<String, (PathBuf, u64)> = BTreeMap::new();
    needs.extend(tablespaces(data_dir)?.into_iter().map(|(oid, path)| (oid, (path, 0))));
    let real = fs_err::canonicalize(data_dir)?;
    let beside = real.parent().unwrap_or(&real);
    walk(data_dir, &mut |path, meta| {
        let bytes = if is_omitted(relations, path) { 0 } else { meta.len() };
        catalogs += bytes;
        let oid = path.strip_prefix("pg_tblspc/").and_then(|rest| rest.split('/').next());
        let home = match oid.and_then(|oid| needs.get_mut(oid)) {
            Some((tablespace, needed)) => {
                *needed += (2 * bytes).max(EMPTY_RELATION_BYTES);
                tablespace.as_path()
            }
            None if path.starts_with("base") => beside,
            None => return Ok(()),
        };
        // A symbolic link and a subvolume are no mounts, and no hard link leaves them either.
        if meta.is_dir() && obstacles.is_empty() && meta.dev() != device(home)? {
            obstacles.push(format!(
                "{} is on another file system than {}, so its files cannot be linked: move it there",
                data_dir.join(path).display(),
                home.display()
            ));
        }
        Ok(())
    })?;
    let wal = fs_err::canonicalize(data_dir.join("pg_wal"))?;
    let segments = entries(&wal)?.into_iter().filter(|(name, _)| name.len() == 24);
    let segment = segments.filter_map(|(_, path)| path.metadata().ok()).map(|it| it.len()).max();
    let reserve = RESERVE_BYTES.max(3 * segment.unwrap_or(0));
    let mut by_device: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
    for (path, needed) in needs.into_values().chain([(wal, reserve.max(catalogs))]) {
        by_device.entry(device(&path)?).or_insert((path, 0)).1 += needed;
    }
    // The rehearsal's copy, the new catalogs, and their bundle. That covers all other needs of the same file system.
    by_device.insert(device(data_dir)?, (data_dir.to_owned(), 3 * catalogs + reserve));
    obstacles.extend(by_device.values().filter_map(|(path, needed)| shortage(path, *needed)));
    Ok(obstacles)
}

fn shortage(path: &Path, needed: u64) -> Option<String> {
    let place = path.display();
    match disk_space::measure(path) {
        Ok(space) if space.free >= needed => None,
        Ok(space) => Some(format!(
            "the upgrade needs {} MB in {place}, and {} MB are free: make room there",
            needed.div_ceil(1 << 20),
            space.free >> 20
        )),
        // A check that cannot run has not passed.
        Err(why) => Some(format!("the room in {place} is not known: {why}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    /// A tablespace is on another file system, and no disk can hold one of the files twice.
    #[test]
    fn each_file_system_is_measured() {
        // `TMPDIR` may be in memory too.
        let (root, far) =
            (tempfile::tempdir_in("/var/tmp").unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let (data, space) = (root.path().join("data"), fs::canonicalize(far.path()).unwrap());
        for directory in ["pg_wal", "pg_tblspc", "base"] {
            fs::create_dir_all(data.join(directory)).unwrap();
        }
        fs::write(data.join("PG_VERSION"), "15").unwrap();
        fs::create_dir_all(space.join("PG_15_1/5")).unwrap();
        File::create(space.join("PG_15_1/5/1259")).unwrap().set_len(1 << 50).unwrap();
        symlink(&space, data.join("pg_tblspc/7")).unwrap();
        let found = obstacles(&data, &HashSet::new()).unwrap().join("\n");
        for place in [&data, &space] {
            assert!(found.contains(&format!("MB in {},", place.display())), "{found}");
        }
        let linked = HashSet::from(["pg_tblspc/7/PG_15_1/5/1259".to_owned()]);
        assert_eq!(obstacles(&data, &linked).unwrap(), Vec::<String>::new());
        symlink(space.join("PG_15_1"), data.join("base/5")).unwrap();
        assert!(obstacles(&data, &linked).unwrap().join("\n").contains("cannot be linked"));
    }
}
