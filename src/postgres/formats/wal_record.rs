//! Reads the headers of single WAL records from the segment files.
//!
//! `pg_waldump` reads everything, but no member accepts writes while it starts. This file knows only what all supported
//! versions have in common, and returns `None` for the rest.

use hathi_dcs::{Lsn, Timeline};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The size of a page of WAL, unless PostgreSQL was built with another one.
pub const PAGE_BYTES: u64 = 8192;
pub(crate) const HEADER_BYTES: usize = 24;
/// More than the size of a checkpoint's record, which is 122 bytes in PostgreSQL 19.
const MAX_CHECKPOINT_BYTES: u32 = 256;
/// The resource manager of checkpoints and switches.
pub const XLOG: u8 = 0;
const CHECKPOINT_SHUTDOWN: u8 = 0x00;
pub const SWITCH: u8 = 0x40;

/// The header of a record, as far as it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordHeader {
    length: u32,
    prev: Lsn,
    resource_manager: u8,
    kind: u8,
}

impl RecordHeader {
    fn is(self, kind: u8) -> bool {
        self.resource_manager == XLOG && self.kind == kind
    }
}

/// Returns the position of the WAL switch just before the shutdown checkpoint at `checkpoint`, or else the checkpoint's
/// own. `None`: it cannot be told here. Blocks on the disk.
pub fn position_before_shutdown(wal: &Path, timeline: Timeline, checkpoint: Lsn) -> Option<Lsn> {
    let segment_bytes = segment_bytes(wal, timeline, checkpoint)?;
    let read =
        |at| read_header(&wal.join(segment_name(timeline, at, segment_bytes)), at, segment_bytes);
    let last = read(checkpoint)?;
    if !last.is(CHECKPOINT_SHUTDOWN) || last.length > MAX_CHECKPOINT_BYTES {
        return None;
    }
    if !wal.join(segment_name(timeline, last.prev, segment_bytes)).exists() {
        // The checkpoint has recycled it, and pg_waldump would not find it either.
        return Some(checkpoint);
    }
    let before = read(last.prev)?;
    Some(if before.is(SWITCH) { last.prev } else { checkpoint })
}

fn read_header(segment: &Path, at: Lsn, segment_bytes: u64) -> Option<RecordHeader> {
    // A header that continues on the next page is left to pg_waldump.
    if at.0 % PAGE_BYTES + HEADER_BYTES as u64 > PAGE_BYTES {
        return None;
    }
    let mut bytes = [0_u8; HEADER_BYTES];
    File::open(segment).ok()?.read_exact_at(&mut bytes, at.0 % segment_bytes).ok()?;
    let length = u32::from_ne_bytes(bytes[..4].try_into().ok()?);
    let prev = Lsn(u64::from_ne_bytes(bytes[8..16].try_into().ok()?));
    let is_plausible = length as usize >= HEADER_BYTES && prev < at;
    // The lower half of the byte has flags.
    let (kind, resource_manager) = (bytes[16] & 0xF0, bytes[17]);
    is_plausible.then_some(RecordHeader { length, prev, resource_manager, kind })
}

/// True for the name of a whole segment of WAL.
pub fn is_segment_name(name: &str) -> bool {
    name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub fn segment_name(timeline: Timeline, at: Lsn, segment_bytes: u64) -> String {
    let (number, in_a_log) = (at.0 / segment_bytes, (1_u64 << 32) / segment_bytes);
    format!("{:08X}{:08X}{:08X}", timeline.0, number / in_a_log, number % in_a_log)
}

/// Returns the size of the segments, from 1 MiB to 1 GiB. It determines the name of the segment with this position, and
/// stands in its first page.
pub fn segment_bytes(wal: &Path, timeline: Timeline, at: Lsn) -> Option<u64> {
    (20..=30).map(|bits| 1_u64 << bits).find(|size| {
        let mut header = [0_u8; 40];
        let file = File::open(wal.join(segment_name(timeline, at, *size)));
        let is_read = file.is_ok_and(|file| file.read_exact_at(&mut header, 0).is_ok());
        let number = |from: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|at| header[from + at]));
        is_read && u64::from(number(32)) == *size && u64::from(number(36)) == PAGE_BYTES
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 16 * 1024 * 1024;

    /// Writes a segment with these records: position, kind, previous position.
    fn write_segment(wal: &Path, number: u64, records: &[(u64, u8, u64)]) {
        let mut bytes = vec![0_u8; 20_000];
        bytes[32..36].copy_from_slice(&(SIZE as u32).to_ne_bytes());
        bytes[36..40].copy_from_slice(&(PAGE_BYTES as u32).to_ne_bytes());
        for (at, kind, prev) in records {
            let at = usize::try_from(at % SIZE).unwrap();
            bytes[at..at + 4].copy_from_slice(&24_u32.to_ne_bytes());
            bytes[at + 8..at + 16].copy_from_slice(&prev.to_ne_bytes());
            bytes[at + 16] = kind | 0x01;
        }
        std::fs::write(wal.join(format!("0000000200000000{number:08X}")), bytes).unwrap();
    }

    /// The position to announce, with and without a switch.
    #[test]
    fn the_record_before_the_shutdown_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let (switch, insert, checkpoint) = (3 * SIZE + 0x110, 4 * SIZE + 0x60, 4 * SIZE + 0x28);
        write_segment(dir.path(), 3, &[(switch, SWITCH, 3 * SIZE + 0x28)]);
        write_segment(dir.path(), 4, &[(checkpoint, CHECKPOINT_SHUTDOWN, switch)]);
        let before = |at: u64| position_before_shutdown(dir.path(), Timeline(2), Lsn(at));
        assert_eq!(before(checkpoint), Some(Lsn(switch)));
        let first = dir.path().join("000000020000000000000003");
        std::fs::rename(&first, dir.path().join("recycled")).unwrap();
        assert_eq!(before(checkpoint), Some(Lsn(checkpoint)), "the switch is gone");
        assert_eq!(before(checkpoint + 8), None, "no record begins there");
        assert_eq!(before(5 * SIZE + 0x28), None, "no such segment");
        assert_eq!(
            before(4 * SIZE + PAGE_BYTES - 8),
            None,
            "the header continues on the next page"
        );
        let last = insert + 0x40;
        let records =
            [(checkpoint, 0x50, switch), (insert, 0x50, checkpoint), (last, 0x00, insert)];
        write_segment(dir.path(), 4, &records);
        assert_eq!(before(last), Some(Lsn(last)), "no switch: its own position");
        assert_eq!(before(insert), None, "no shutdown checkpoint");
    }
}
