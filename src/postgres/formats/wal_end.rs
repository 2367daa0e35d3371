//! Finds the end of the WAL in `pg_wal`, where a replay would end.
//!
//! No server reports it: a standby knows what it has replayed and what it has received since its start. `pg_waldump` reads
//! one timeline, names the end only in the words of an error, and waits five seconds for a segment that is not there.
//!
//! Segments are flushed one after the other, so of all but the last ones only the first page is read. The records of the last
//! ones are checked as PostgreSQL checks them, because a recycled segment still has old records after the new ones.

use crate::backup_label::WalPosition;
use crate::timeline_history;
use crate::wal_record::{HEADER_BYTES, PAGE_BYTES, SWITCH, XLOG, segment_bytes, segment_name};
use crc32c::{crc32c, crc32c_append};
use hathi_dcs::{Lsn, Timeline};
use hathi_model::observation::{LaterTimeline, WalEnd};
use hathi_model::upstream::TimelineEnd;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The sizes of the header of a page, and of that of the first page of a segment.
const PAGE_HEADER_BYTES: u64 = 24;
const LONG_PAGE_HEADER_BYTES: u64 = 40;
/// Flags of a page: it begins with the rest of a record; it takes the place of such a rest, which a crash has cut off.
const CONTINUES_RECORD: u16 = 0x1;
const OVERWRITES_REST: u16 = 0x8;
/// The resource manager of transactions, and its records for a commit and for that of a prepared transaction.
const TRANSACTION: u8 = 1;
const COMMITS: [u8; 2] = [0x00, 0x30];
/// The beginning of the year 2000, from which PostgreSQL counts, in seconds since 1970.
const EPOCH: i64 = 946_684_800;
/// The most bytes that are read at once.
const CHUNK_BYTES: u64 = 32 * PAGE_BYTES;

/// Returns the history files of the timelines after this one, the newest first. Blocks on the disk.
fn later_histories(wal: &Path, after: Timeline) -> Vec<(Timeline, Vec<TimelineEnd>)> {
    let read = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let timeline = Timeline(u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()?);
        let text = (timeline > after).then(|| crate::file_bytes::read_lossy(entry.path()))?.ok()?;
        Some((timeline, timeline_history::parse(&text)))
    };
    let mut histories: Vec<_> =
        std::fs::read_dir(wal).into_iter().flatten().flatten().filter_map(read).collect();
    histories.sort_by_key(|(timeline, _)| std::cmp::Reverse(*timeline));
    histories
}

fn fork(ends: &[TimelineEnd], from: Timeline) -> Option<Lsn> {
    ends.iter().find(|end| end.timeline == from).map(|end| end.switch_lsn)
}

/// Returns the newest timeline after `own` whose history file is there. Blocks on the disk.
pub fn later_timeline(wal: &Path, own: Timeline) -> Option<LaterTimeline> {
    let (timeline, ends) = later_histories(wal, own).into_iter().next()?;
    Some(LaterTimeline { timeline, fork: fork(&ends, own) })
}

/// Returns the end of the WAL that continues at `from`, where a record begins or ends. The data contain the WAL up to
/// `applied`, so a later timeline counts only if it has that position in its history. `None`: the segment of `from` is
/// missing, or has a format that is not known here. Blocks on the disk.
pub fn find(wal: &Path, from: WalPosition, applied: WalPosition) -> Option<WalEnd> {
    let later = later_histories(wal, from.timeline);
    let contains = |ends: &[TimelineEnd], at: WalPosition| fork(ends, at.timeline) >= Some(at.lsn);
    let on_later = later
        .iter()
        .filter(|(_, ends)| contains(ends, from))
        .filter(|(timeline, ends)| *timeline <= applied.timeline || contains(ends, applied))
        .find_map(|(timeline, ends)| {
            let passed = ends.iter().filter(|end| end.timeline >= from.timeline).rev();
            let passed = passed.map(|end| (end.timeline, end.switch_lsn));
            let timelines: Vec<_> =
                std::iter::once((*timeline, Lsn(u64::MAX))).chain(passed).collect();
            let begin = ends.iter().map(|end| end.switch_lsn).max()?;
            // Without a segment of this timeline the walk would end with the segment of the fork, whatever follows it.
            walk(wal, &timelines, from.lsn)
                .filter(|end| end.timeline == *timeline && end.lsn > begin)
        });
    on_later.or_else(|| walk(wal, &[(from.timeline, Lsn(u64::MAX))], from.lsn))
}

/// Reads the WAL of these timelines, the newest first and each with its end, from `from` to its end.
fn walk(wal: &Path, timelines: &[(Timeline, Lsn)], from: Lsn) -> Option<WalEnd> {
    // After a switch of the segment there may be no file for `from` yet.
    let size_at =
        |at: Lsn| timelines.iter().find_map(|(timeline, _)| segment_bytes(wal, *timeline, at));
    let size = size_at(from).or_else(|| size_at(Lsn(from.0.saturating_sub(1))))?;
    let mut pages = Pages { wal, timelines, size, chunk: Vec::new(), chunk_at: 0 };
    let first = from.0 / size;
    let count = (first..).take_while(|number| pages.open(number * size).is_some()).count() as u64;
    let mut numbers = (first + 1..first + count).rev();
    let mut at = numbers.find_map(|number| pages.first_record(number * size)).unwrap_or(from.0);
    let mut previous = None;
    let (mut end, mut max_sent) = (at, at);
    loop {
        match pages.read_record(at, previous, &mut max_sent) {
            Step::Record { begin, next, .. } => (previous, at, end) = (Some(begin), next, next),
            Step::Overwritten { next } => at = next,
            Step::End => break,
        }
    }
    let (timeline, _) = pages.open(end.saturating_sub(1) / size * size)?;
    Some(WalEnd { timeline, lsn: Lsn(end), max_sent_lsn: Lsn(max_sent.max(end)) })
}

/// The commits in a part of the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commits {
    pub count: u64,
    /// In seconds since 1970.
    pub first_at: i64,
    pub last_at: i64,
    /// The position of the first record that was read.
    pub start: Lsn,
    /// The files from there to the last commit.
    pub segments: Vec<PathBuf>,
}

/// Returns the commits from the record at `from` to the end of the WAL, as far as their segments are there. `timelines`: the
/// newest first, each with its end. `None`: there are none. Blocks on the disk.
pub fn find_commits(
    wal: &Path,
    timelines: &[(Timeline, Lsn)],
    from: Lsn,
    end: Lsn,
) -> Option<Commits> {
    let last = end.0.checked_sub(1).filter(|last| *last >= from.0)?;
    let size =
        timelines.iter().find_map(|(timeline, _)| segment_bytes(wal, *timeline, Lsn(last)))?;
    let mut pages = Pages { wal, timelines, size, chunk: Vec::new(), chunk_at: 0 };
    let numbers = (from.0 / size..=last / size).rev();
    let oldest = numbers.take_while(|number| pages.open(number * size).is_some()).last()?;
    let start = if oldest == from.0 / size { from.0 } else { pages.first_record(oldest * size)? };
    let (mut at, mut previous) = (start, None);
    let (mut count, mut first_at, mut last_at, mut needed) = (0, i64::MAX, i64::MIN, start);
    loop {
        match pages.read_record(at, previous, &mut 0) {
            Step::Record { begin, next, committed_at } => {
                (previous, at) = (Some(begin), next);
                if let Some(time) = committed_at {
                    (count, needed) = (count + 1, next);
                    (first_at, last_at) = (first_at.min(time), last_at.max(time));
                }
            }
            Step::Overwritten { next } => at = next,
            Step::End => break,
        }
    }
    let segments = (oldest..needed.div_ceil(size)).filter_map(|number| {
        let (timeline, _) = pages.open(number * size)?;
        Some(wal.join(segment_name(timeline, Lsn(number * size), size)))
    });
    let segments = segments.collect();
    (count > 0).then_some(Commits { count, first_at, last_at, start: Lsn(start), segments })
}

/// Returns the time in the body of a commit, which is the beginning of its main data. Each header before those has a tag:
/// the origin, the top transaction, and last the length of the data in its long or short form.
fn commit_time(mut body: &[u8]) -> Option<i64> {
    loop {
        let (length, is_last) = match body.first()? {
            252 => (5, false),
            253 => (3, false),
            254 => (5, true),
            255 => (2, true),
            _ => return None,
        };
        body = body.get(length..)?;
        if is_last {
            return Some(i64::from_ne_bytes(number(body, 0)?) / 1_000_000 + EPOCH);
        }
    }
}

/// What is at a position of the WAL.
enum Step {
    Record {
        begin: u64,
        next: u64,
        committed_at: Option<i64>,
    },
    /// The beginning of a record whose rest a crash has cut off. The WAL goes on at `next`.
    Overwritten {
        next: u64,
    },
    End,
}

/// The pages of the WAL, by position.
struct Pages<'a> {
    wal: &'a Path,
    timelines: &'a [(Timeline, Lsn)],
    /// Of a segment, in bytes.
    size: u64,
    chunk: Vec<u8>,
    chunk_at: u64,
}

/// A page that was written for its position.
struct Page<'a> {
    flags: u16,
    /// The bytes that are left of the record that it continues.
    rest: u64,
    header_bytes: u64,
    bytes: &'a [u8],
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

impl Pages<'_> {
    /// Opens the segment that begins here, of the newest timeline that has written to it.
    fn open(&self, begin: u64) -> Option<(Timeline, File)> {
        self.timelines.iter().filter(|(_, end)| begin < end.0).find_map(|(timeline, _)| {
            let file =
                File::open(self.wal.join(segment_name(*timeline, Lsn(begin), self.size))).ok()?;
            let mut address = [0; 8];
            file.read_exact_at(&mut address, 8).ok()?;
            (u64::from_ne_bytes(address) == begin).then_some((*timeline, file))
        })
    }

    /// Returns the page that begins here; `None`: the file has an older one in its place, or none.
    fn page(&mut self, begin: u64) -> Option<Page<'_>> {
        if !(self.chunk_at..self.chunk_at + self.chunk.len() as u64).contains(&begin) {
            let offset = begin % self.size;
            let (_, file) = self.open(begin - offset)?;
            self.chunk.resize(CHUNK_BYTES.min(self.size - offset) as usize, 0);
            let read = file.read_at(&mut self.chunk, offset).unwrap_or(0);
            self.chunk.truncate(read);
            self.chunk_at = begin;
        }
        let offset = (begin - self.chunk_at) as usize;
        let bytes = self.chunk.get(offset..offset + PAGE_BYTES as usize)?;
        let header_bytes = if begin.is_multiple_of(self.size) {
            LONG_PAGE_HEADER_BYTES
        } else {
            PAGE_HEADER_BYTES
        };
        let (flags, rest) =
            (u16::from_ne_bytes(number(bytes, 2)?), u32::from_ne_bytes(number(bytes, 16)?));
        let page = Page { flags, rest: rest.into(), header_bytes, bytes };
        (u64::from_ne_bytes(number(bytes, 8)?) == begin).then_some(page)
    }

    /// Returns the position of the first whole record that begins in the segment that begins here.
    fn first_record(&mut self, segment: u64) -> Option<u64> {
        for begin in (segment..segment + self.size).step_by(PAGE_BYTES as usize) {
            let page = self.page(begin)?;
            let rest = if page.flags & CONTINUES_RECORD == 0 { 0 } else { page.rest };
            let offset = (page.header_bytes + rest).next_multiple_of(8);
            if offset < PAGE_BYTES {
                let is_whole =
                    matches!(self.read_record(begin + offset, None, &mut 0), Step::Record { .. });
                return is_whole.then_some(begin + offset);
            }
        }
        None
    }

    /// Reads the record at `at`. `previous`: the position of the one before it. `max_sent` is raised to the end of each page that
    /// the record fills.
    fn read_record(&mut self, at: u64, previous: Option<u64>, max_sent: &mut u64) -> Step {
        let mut header = [0_u8; HEADER_BYTES];
        let mut body = [0_u8; 24];
        let (mut position, mut begin, mut length, mut done, mut crc) = (at, at, 0, 0, crc32c(&[]));
        while done == 0 || done < length {
            let page_at = position - position % PAGE_BYTES;
            let Some(page) = self.page(page_at) else { return Step::End };
            if done > 0 && page.flags & OVERWRITES_REST != 0 {
                return Step::Overwritten { next: page_at };
            }
            if done > 0
                && (page.flags & CONTINUES_RECORD == 0 || page.rest != (length - done) as u64)
            {
                return Step::End;
            }
            position = position.max(page_at + page.header_bytes);
            let bytes = page.bytes.get((position - page_at) as usize..).unwrap_or_default();
            if done == 0 {
                begin = position;
                length = number(bytes, 0).map_or(0, u32::from_ne_bytes) as usize;
                if length < HEADER_BYTES {
                    return Step::End;
                }
            }
            let bytes = &bytes[..bytes.len().min(length - done)];
            let (of_header, of_body) =
                bytes.split_at(bytes.len().min(HEADER_BYTES.saturating_sub(done)));
            header[done.min(HEADER_BYTES)..][..of_header.len()].copy_from_slice(of_header);
            let unfilled = body.iter_mut().skip(done.saturating_sub(HEADER_BYTES));
            unfilled.zip(of_body).for_each(|(to, from)| *to = *from);
            crc = crc32c_append(crc, of_body);
            done += bytes.len();
            position += bytes.len() as u64;
            let linked = number(&header, 8).map_or(0, u64::from_ne_bytes);
            if done >= HEADER_BYTES
                && previous.map_or(linked >= begin, |previous| linked != previous)
            {
                return Step::End;
            }
            if done < length {
                *max_sent = position;
            }
        }
        // The checksum covers the body, and then the header up to the checksum itself.
        if Some(crc32c_append(crc, &header[..20]).to_ne_bytes()) != number(&header, 20) {
            return Step::End;
        }
        let is_switch = header[17] == XLOG && header[16] & 0xF0 == SWITCH;
        let is_commit = header[17] == TRANSACTION && COMMITS.contains(&(header[16] & 0x70));
        Step::Record {
            begin,
            committed_at: is_commit.then(|| commit_time(&body)).flatten(),
            next: position.next_multiple_of(if is_switch { self.size } else { 8 }),
        }
    }
}
