//! WAL that a copied logical slot needs, and that is older than this standby's own.
//!
//! The leader keeps the WAL of a logical slot from before the base backup of a standby that came later. The
//! standby gets these segments together with the slot. Without them the slot would be useless there until its
//! consumer moves on.
//!
//! ```text
//!  leader, pg_wal/NAME ─► pg_wal/NAME.copied ── PostgreSQL is stopped ─► pg_wal/NAME, archive_status/NAME.done
//! ```

use hathi_dcs::{Deadline, Lsn};
use hathi_disk::on_disk;
use hathi_pgclient::session::{Session, literal};
use hathi_postgres_data_dir::atomic_files;
use hathi_postgres_formats::timeline_history::begin_of_segment;
use hathi_postgres_server::sql::remote::decode_hex;
use std::io::{self, Write};
use std::path::Path;

/// Suffixes of a segment that is copied, and of one that is whole. PostgreSQL ignores such names in pg_wal.
const PARTIAL: &str = ".copying";
const SUFFIX: &str = ".copied";
/// Most WAL that is copied, in bytes. During the copy the standby does not take over, so it must be short.
const MAX_BYTES: u64 = 1 << 28;
/// Bytes of one query.
const PIECE_BYTES: u64 = 1 << 20;
/// Time limit for one query, milliseconds.
const PIECE_LIMIT_MS: u64 = 10_000;

/// Names the segments of a server, with the size of each.
const SEGMENTS_QUERY: &str = "SELECT name, (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size') \
     FROM pg_ls_dir('pg_wal', true, false) AS name WHERE name ~ '^[0-9A-F]{24}$' ORDER BY name";

/// Copies the segments that hold the WAL from `required_lsn` up to `oldest`, the beginning of the WAL that is here.
/// They come into use with [`install_segments`]. The error is the reason why they could not be copied; then none is left.
pub async fn copy(
    source: &Session,
    data_dir: &Path,
    required_lsn: Lsn,
    oldest: Lsn,
) -> Result<(), String> {
    let copied = copy_segments(source, data_dir, required_lsn, oldest).await;
    if copied.is_err() {
        let pg_wal = data_dir.join("pg_wal");
        on_disk(move || remove_copies(&pg_wal)).await?;
    }
    copied
}

async fn copy_segments(
    source: &Session,
    data_dir: &Path,
    required_lsn: Lsn,
    oldest: Lsn,
) -> Result<(), String> {
    let rows = source.rows(SEGMENTS_QUERY, Deadline::in_ms(PIECE_LIMIT_MS)).await;
    let rows = rows.map_err(|why| why.to_string())?;
    let segments = rows.iter().filter_map(|row| {
        let text = |at: usize| row.try_get(at).ok().flatten();
        Some((text(0)?.to_owned(), text(1)?.parse().ok()?))
    });
    let segments = missing_segments(segments.collect(), required_lsn, oldest)?;
    let pg_wal = data_dir.join("pg_wal");
    let cleaned = pg_wal.clone();
    on_disk(move || remove_copies(&cleaned)).await?;
    let disk = rustix::fs::statvfs(&pg_wal).map_err(|why| why.to_string())?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < 4 * MAX_BYTES {
        return Err("there is too little free space for it".to_owned());
    }
    let mode = atomic_files::mode_for(data_dir, &pg_wal.join("segment"));
    for (name, size) in segments {
        let path = pg_wal.join(format!("{name}{PARTIAL}"));
        let path_literal = literal(&format!("pg_wal/{name}"));
        let mut begin = 0;
        while begin < size {
            let sql = format!(
                "SELECT encode(pg_read_binary_file({path_literal}, {begin}, {PIECE_BYTES}, false), 'hex')"
            );
            let row = source.row(&sql, Deadline::in_ms(PIECE_LIMIT_MS)).await;
            let row = row.map_err(|why| format!("{name}: {why}"))?;
            let piece = row.try_get(0).ok().flatten().and_then(decode_hex);
            let piece = piece.ok_or_else(|| format!("{name} cannot be read"))?;
            begin += PIECE_BYTES;
            let path = path.clone();
            let written = on_disk(move || append(&path, &piece, mode)).await;
            written.map_err(|why| format!("{name}: {why}"))?;
        }
        let whole = pg_wal.join(format!("{name}{SUFFIX}"));
        on_disk(move || complete_segment(&path, &whole)).await?;
    }
    Ok(())
}

/// Returns the names and sizes of the segments with the WAL between both positions. The error says what the
/// source lacks, or that it is too much.
fn missing_segments(
    segments: Vec<(String, u64)>,
    required_lsn: Lsn,
    oldest: Lsn,
) -> Result<Vec<(String, u64)>, String> {
    let begin = |(name, size): &(String, u64)| begin_of_segment(name.get(8..)?, *size);
    let is_missing = |segment: &(String, u64)| {
        begin(segment).is_some_and(|begin| begin.0 + segment.1 > required_lsn.0 && begin < oldest)
    };
    let segments: Vec<_> = segments.into_iter().filter(is_missing).collect();
    if !segments.iter().any(|segment| begin(segment).is_some_and(|begin| begin <= required_lsn)) {
        return Err(format!("the source does not have the WAL from {required_lsn} on"));
    }
    let bytes: u64 = segments.iter().map(|(_, size)| size).sum();
    if bytes > MAX_BYTES {
        return Err(format!("it is too much to copy: {} MB of WAL", bytes >> 20));
    }
    Ok(segments)
}

fn append(path: &Path, piece: &[u8], mode: u32) -> io::Result<()> {
    let mut file =
        hathi_disk::open_with_mode(std::fs::File::options().append(true).create(true), path, mode)?;
    file.write_all(piece)
}

/// Gives a segment that was copied to its end the name with which [`install_segments`] finds it.
fn complete_segment(partial: &Path, whole: &Path) -> io::Result<()> {
    hathi_disk::sync(partial)?;
    std::fs::rename(partial, whole)
}

/// Gives the copied segments to the server, which is stopped. They count as archived: the leader has archived
/// them, and many an `archive_command` refuses a file that the archive has.
pub fn install_segments(data_dir: &Path) -> io::Result<()> {
    let pg_wal = data_dir.join("pg_wal");
    for name in copied_segments(&pg_wal, SUFFIX)? {
        let copy = pg_wal.join(format!("{name}{SUFFIX}"));
        if pg_wal.join(&name).exists() {
            std::fs::remove_file(copy)?;
            continue;
        }
        let done = pg_wal.join("archive_status").join(format!("{name}.done"));
        atomic_files::replace(&done, b"", atomic_files::mode_for(data_dir, &done))?;
        std::fs::rename(copy, pg_wal.join(&name))?;
    }
    hathi_disk::sync(&pg_wal)
}

/// Removes what a copy that was cancelled left.
fn remove_copies(pg_wal: &Path) -> io::Result<()> {
    for suffix in [PARTIAL, SUFFIX] {
        for name in copied_segments(pg_wal, suffix)? {
            hathi_disk::remove(&pg_wal.join(format!("{name}{suffix}")))?;
        }
    }
    Ok(())
}

/// Returns the names of the segments with this suffix, without it.
fn copied_segments(pg_wal: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let entries = std::fs::read_dir(pg_wal)?.flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter_map(|name| name.strip_suffix(suffix).map(str::to_owned)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB_16: u64 = 16 << 20;

    fn named(names: &[&str]) -> Vec<(String, u64)> {
        names.iter().map(|name| ((*name).to_owned(), MIB_16)).collect()
    }

    /// Everything between both positions is chosen, on each timeline.
    #[test]
    fn the_missing_segments_are_chosen() {
        let there = named(&[
            "000000010000000000000002",
            "000000010000000000000003",
            "000000010000000000000004",
            "000000020000000000000003",
        ]);
        let chosen =
            missing_segments(there.clone(), Lsn(0x0200_0028), Lsn(0x0400_0000)).expect("all there");
        let names: Vec<&str> = chosen.iter().map(|(name, _)| name.as_str()).collect();
        let expected =
            ["000000010000000000000002", "000000010000000000000003", "000000020000000000000003"];
        assert_eq!(names, expected);
        let gone =
            missing_segments(there, Lsn(0x0100_0000), Lsn(0x0400_0000)).expect_err("segment 1");
        assert!(gone.contains("0/1000000"), "{gone}");
        let many: Vec<String> = (0..100).map(|n| format!("0000000100000000{n:08X}")).collect();
        let many = many.into_iter().map(|name| (name, MIB_16)).collect();
        let much = missing_segments(many, Lsn(0), Lsn(100 * MIB_16)).expect_err("1600 MB");
        assert!(much.contains("1600 MB"), "{much}");
    }

    /// Whole copies become segments that count as archived; a segment that is here stays.
    #[test]
    fn copies_become_segments() {
        let dir = tempfile::tempdir().expect("a directory");
        let pg_wal = dir.path().join("pg_wal");
        std::fs::create_dir_all(pg_wal.join("archive_status")).expect("pg_wal");
        let [old, own] = ["000000010000000000000002", "000000010000000000000003"];
        for (name, content) in [(format!("{old}.copied"), "old"), (own.to_owned(), "own")] {
            std::fs::write(pg_wal.join(name), content).expect("a file");
        }
        let partial = pg_wal.join(format!("{own}.copying"));
        append(&partial, b"co", 0o600).expect("a piece");
        append(&partial, b"py", 0o600).expect("a piece");
        assert_eq!(std::fs::read(&partial).expect("a copy"), b"copy");
        install_segments(dir.path()).expect("taken in");
        assert!(partial.exists(), "it is not whole");
        complete_segment(&partial, &pg_wal.join(format!("{own}.copied"))).expect("whole");
        install_segments(dir.path()).expect("taken in");
        let read = |name: &str| std::fs::read_to_string(pg_wal.join(name)).unwrap_or_default();
        assert_eq!((read(old).as_str(), read(own).as_str()), ("old", "own"));
        assert!(pg_wal.join("archive_status").join(format!("{old}.done")).exists());
        assert!(copied_segments(&pg_wal, SUFFIX).expect("a directory").is_empty());
    }
}
