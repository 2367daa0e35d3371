//! Moves spare WAL files out of the way of a promotion, and deletes them later.
//!
//! A standby keeps old segments under future names, to use them again. A promotion deletes all but ten of them, each with a
//! flush, before it accepts a write. A new name in the same directory needs neither a flush nor a second volume.

use crate::agent_files::SPARE_WAL_PREFIX;
use crate::blocking::run_blocking;
use crate::disk_space;
use hathi_dcs::Deadline;
use hathi_postgres_formats::wal_record::is_segment_name;
use hathi_process::Postmaster;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Number of spare files that a promotion keeps.
const RECYCLED_FILES: usize = 10;
/// Number of spare files that stay in place, directly after the WAL.
const KEPT_FILES: usize = 2;
/// Number of segments for which the volume must have room, because the moved files are of no use until they are deleted.
const FREE_SEGMENTS: u64 = 32;
/// Time before the first file is deleted, and the shortest time between two files.
const DELETE_DELAY: Duration = Duration::from_secs(2);
const DELETE_PAUSE: Duration = Duration::from_millis(20);

fn file_names(wal: &Path) -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir(wal).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn moved_path(wal: &Path, name: &str) -> PathBuf {
    wal.join(format!("{SPARE_WAL_PREFIX}{name}"))
}

/// True if the file is known to have no WAL of the segment `name`: its first page is empty, or was written for an earlier
/// position. Every writer begins with that page.
fn is_spare(path: &Path, name: &str) -> bool {
    let read = || {
        let file = File::open(path).ok()?;
        let size = file.metadata().ok()?.len();
        let part = |from: usize| u64::from_str_radix(name.get(from..from + 8)?, 16).ok();
        let begin = (part(8)? << 32).checked_add(part(16)?.checked_mul(size)?)?;
        let mut address = [0_u8; 8];
        file.read_exact_at(&mut address, 8).ok()?;
        Some(size.is_power_of_two() && size >= 1 << 20 && u64::from_ne_bytes(address) < begin)
    };
    read() == Some(true)
}

/// Returns the spare files after the last file with WAL of any timeline, the last one first; none if a promotion would
/// delete none, or the volume is nearly full. Blocks on the disk.
pub fn find(wal: &Path) -> Vec<String> {
    let mut names: Vec<String> = file_names(wal).filter(|name| is_segment_name(name)).collect();
    names.sort_by(|a, b| (b.get(8..), b).cmp(&(a.get(8..), a)));
    let Some(count) = names.iter().position(|name| !is_spare(&wal.join(name), name)) else {
        return Vec::new();
    };
    let last = names.remove(count);
    names.truncate(count);
    names.retain(|name| name.get(..8) == last.get(..8));
    let has_room = || {
        let size = wal.join(&last).metadata().ok()?.len();
        Some(disk_space::measure(wal).ok()?.free / FREE_SEGMENTS >= size)
    };
    if names.len() > RECYCLED_FILES && has_room() == Some(true) { names } else { Vec::new() }
}

/// Moves the files of [`find`] except for the first ones, and returns their number. Blocks on the disk.
///
/// A WAL receiver that returns, or `restore_command`, fills the files in their order. So while the first spare file has no
/// WAL, no process has opened a later one. That is checked after each move too, and a move in doubt is taken back. A
/// restartpoint only adds spare files.
pub fn move_aside(wal: &Path, spare: &[String], by: Deadline) -> usize {
    let Some(first) = spare.last() else { return 0 };
    let is_quiet = || is_spare(&wal.join(first), first);
    let mut moved = 0;
    for name in spare.iter().take(spare.len().saturating_sub(KEPT_FILES)) {
        let aside = moved_path(wal, name);
        if by.left().is_zero() || !is_quiet() || std::fs::rename(wal.join(name), &aside).is_err() {
            break;
        }
        if !is_quiet() || !is_spare(&aside, name) {
            put_back(wal, name);
            break;
        }
        moved += 1;
    }
    moved
}

/// Gives a moved file its name back, unless PostgreSQL has made a new file of that name.
fn put_back(wal: &Path, name: &str) {
    let (aside, place) = (moved_path(wal, name), wal.join(name));
    let result = match renameat_with(CWD, &aside, CWD, &place, RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::EXIST) => hathi_disk::remove(&aside),
        // Some file systems do not know the flag. A link replaces nothing either.
        Err(_) => std::fs::hard_link(&aside, &place).and_then(|()| hathi_disk::remove(&aside)),
    };
    if let Err(why) = result {
        tracing::warn!("{} cannot get its name back: {why}", aside.display());
    }
}

/// Deletes a moved file. One with WAL is put back: its agent has ended before it could do that.
fn delete(wal: &Path, name: &str) {
    let aside = moved_path(wal, name);
    if !is_spare(&aside, name) {
        put_back(wal, name);
    } else if let Err(why) = hathi_disk::remove(&aside) {
        tracing::warn!("a spare WAL file is not deleted: {why}");
    }
}

/// Deletes the moved files beside the caller, one at a time, and leaves the disk to the commits for most of the time.
/// Ends with the postmaster, because pg_rewind fails if a file vanishes from its target.
pub fn delete_later(data_dir: &Path, postmaster: Postmaster) {
    let wal = data_dir.join("pg_wal");
    hathi_tasks::spawn(async move {
        let listed = wal.clone();
        let list = move || -> Vec<String> {
            let names = file_names(&listed)
                .filter_map(|it| it.strip_prefix(SPARE_WAL_PREFIX).map(str::to_owned));
            names.filter(|name| is_segment_name(name)).collect()
        };
        let names = run_blocking(list).await.unwrap_or_default();
        let mut pause = DELETE_DELAY;
        for name in names {
            tokio::time::sleep(pause).await;
            if !postmaster.is_alive() {
                return;
            }
            let (wal, began) = (wal.clone(), Instant::now());
            run_blocking(move || delete(&wal, &name)).await;
            pause = (4 * began.elapsed()).clamp(DELETE_PAUSE, DELETE_DELAY);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 20;

    fn name(timeline: u32, number: u64) -> String {
        format!("{timeline:08X}00000000{number:08X}")
    }

    /// Writes a file whose first page is that of the segment `content`.
    fn write(path: &Path, content: u64) {
        let file = File::create(path).unwrap();
        file.set_len(SIZE).unwrap();
        file.write_all_at(&(content * SIZE).to_ne_bytes(), 8).unwrap();
    }

    /// Makes a directory with WAL up to segment 5, and with spare files from 6 to 30.
    fn directory() -> tempfile::TempDir {
        let wal = tempfile::tempdir().unwrap();
        for number in 4..=30 {
            write(&wal.path().join(name(1, number)), if number <= 5 { number } else { number % 3 });
        }
        wal
    }

    #[test]
    fn only_files_after_all_wal_are_spare() {
        for (what, timeline, number, content, first) in [
            ("nothing more", 1, 5, Some(5), Some(6)),
            ("WAL after a gap", 1, 12, Some(12), Some(13)),
            ("a page of a later position", 1, 12, Some(99), Some(13)),
            ("a file that cannot be read", 1, 12, None, Some(13)),
            ("too few are left", 1, 20, Some(20), None),
            ("WAL of another timeline", 2, 12, Some(12), None),
        ] {
            let wal = directory();
            let path = wal.path().join(name(timeline, number));
            match content {
                Some(content) => write(&path, content),
                None => std::fs::write(&path, "").unwrap(),
            }
            assert_eq!(find(wal.path()).pop(), first.map(|first| name(1, first)), "{what}");
        }
    }

    /// WAL that arrives after the search stays in place.
    #[test]
    fn no_file_with_wal_is_moved() {
        for (arrived, moved) in [(5, 23), (6, 0), (28, 2)] {
            let dir = directory();
            let (wal, spare) = (dir.path(), find(dir.path()));
            write(&wal.join(name(1, arrived)), arrived);
            assert_eq!(move_aside(wal, &spare, Deadline::in_ms(60_000)), moved, "{arrived}");
            let in_place = file_names(wal).filter(|it| is_segment_name(it)).count();
            assert_eq!(in_place, 27 - moved, "{arrived}");
            assert!(wal.join(name(1, arrived)).exists(), "{arrived}");
        }
    }

    #[test]
    fn only_spare_files_are_deleted() {
        let dir = directory();
        let wal = dir.path();
        for (number, content, is_there) in [(40, 1, false), (41, 41, true), (30, 30, true)] {
            let segment = name(1, number);
            write(&moved_path(wal, &segment), content);
            delete(wal, &segment);
            assert!(!moved_path(wal, &segment).exists(), "{number}");
            assert_eq!(wal.join(&segment).exists(), is_there, "{number}");
        }
        assert!(is_spare(&wal.join(name(1, 30)), &name(1, 30)));
    }
}
