//! The files of earlier timelines that a new primary must see into the archive, and their marks.
//!
//! A standby marks all WAL that it receives as archived. A file without a mark is not archived at once, but no
//! checkpoint removes it either: a checkpoint marks it as ready. Everything here blocks on the disk.

use crate::atomic_files::list_if_present;
use hathi_dcs::{Lsn, Timeline};
use hathi_model::upstream::TimelineEnd;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::timeline_history::{history_name, parse};
use hathi_postgres_formats::wal_record::{is_segment_name, segment_name};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Limit for the segments that are listed, because the position comes from the DCS.
const MAX_SEGMENTS: u64 = 1 << 16;
/// Limit for the marks that one observation reads.
const MAX_STEPS: u64 = 1_000;

/// A file that the archive may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InheritedFile {
    pub name: String,
    /// `pg_wal` had it when the work began.
    pub is_local: bool,
    /// A recovery to the present timeline reads it.
    pub is_needed: bool,
}

/// The `pg_wal` of a primary.
#[derive(Clone, Debug)]
pub struct PrimaryWal {
    pub path: PathBuf,
    pub timeline: Timeline,
    pub segment_bytes: u64,
}

impl PrimaryWal {
    /// Returns the ends of the earlier timelines. Data from a backup may lack the file, and have no earlier WAL either.
    pub fn read_history(&self) -> io::Result<Vec<TimelineEnd>> {
        match file_bytes::read_lossy(self.path.join(history_name(self.timeline))) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            text => Ok(parse(&text?)),
        }
    }

    pub fn segment_start(&self, at: Lsn) -> Lsn {
        Lsn(at.0 - at.0 % self.segment_bytes)
    }

    /// Returns where the segment of this name begins; `None` for any other file.
    fn start_of(&self, name: &str) -> Option<Lsn> {
        let part = |range| u64::from_str_radix(name.get(range)?, 16).ok();
        let (log, segment) = (part(8..16)?, part(16..24)?);
        is_segment_name(name).then(|| Lsn((log << 32).saturating_add(segment * self.segment_bytes)))
    }

    /// Returns the segment of an earlier timeline from which a recovery reads this position. The segment in which a
    /// timeline ends is read from the next timeline.
    fn earlier_segment(&self, history: &[TimelineEnd], at: Lsn) -> Option<String> {
        let end = history.iter().find(|end| at < self.segment_start(end.switch_lsn))?;
        Some(segment_name(end.timeline, at, self.segment_bytes))
    }

    /// Returns the files of earlier timelines that a recovery needs from `from` on, in the order of their names.
    fn needed_files(&self, history: &[TimelineEnd], from: Lsn) -> Vec<String> {
        let end = history.last().map_or(0, |end| end.switch_lsn.0 / self.segment_bytes);
        // There is no segment 0.
        let first = (from.0 / self.segment_bytes).max(end.saturating_sub(MAX_SEGMENTS)).max(1);
        let segment = |number: u64| self.earlier_segment(history, Lsn(number * self.segment_bytes));
        let mut names: Vec<String> = (first..end).filter_map(segment).collect();
        // A recovery finds the later timelines by their history files, and stops at the first one that is missing.
        let timelines = history.iter().zip(history.iter().skip(1));
        let begun = timelines.filter(|(parent, _)| parent.switch_lsn >= from);
        names.extend(begun.map(|(_, child)| history_name(child.timeline)));
        names.sort();
        names
    }

    /// True if the file is here. The name of a segment proves nothing, because recycled files get future names.
    pub fn has(&self, name: &str) -> bool {
        let Ok(file) = File::open(self.path.join(name)) else { return false };
        let mut address = [0_u8; 8];
        self.start_of(name).is_none_or(|start| {
            file.read_exact_at(&mut address, 8).is_ok() && u64::from_ne_bytes(address) == start.0
        })
    }

    /// Returns the beginning of the segments of earlier timelines that are here without a hole.
    pub fn oldest_local(&self, history: &[TimelineEnd]) -> Option<Lsn> {
        let mut oldest = self.segment_start(history.last()?.switch_lsn);
        while let Some(before) = oldest.0.checked_sub(self.segment_bytes).map(Lsn)
            && self.earlier_segment(history, before).is_some_and(|name| self.has(&name))
        {
            oldest = before;
        }
        Some(oldest)
    }

    /// Lists the files from `from` on, and keeps them from being recycled. Adds the other files of earlier timelines
    /// that are not marked as archived: the archiver would stop for ever at one that the archive refuses.
    pub fn retain(
        &self,
        history: &[TimelineEnd],
        from: Option<Lsn>,
    ) -> io::Result<Vec<InheritedFile>> {
        self.mark_replaced_done(history)?;
        let mut files = Vec::new();
        for name in from.map(|from| self.needed_files(history, from)).unwrap_or_default() {
            let is_local = self.has(&name);
            if is_local {
                hathi_disk::remove(&self.mark(&name, "done"))?;
            }
            files.push(InheritedFile { name, is_local, is_needed: true });
        }
        for entry in list_if_present(&self.path)? {
            let name = entry.file_name().to_string_lossy().into_owned();
            let of_history = self.start_of(&name).and_then(|at| self.earlier_segment(history, at));
            let is_open = self.is_earlier(&name) && self.is_ready(&name)
                || of_history.as_ref() == Some(&name) && !self.is_done(&name);
            if is_open && self.has(&name) && files.iter().all(|file| file.name != name) {
                files.push(InheritedFile { name, is_local: true, is_needed: false });
            }
        }
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(files)
    }

    /// True for a file of an earlier timeline. The partial segment of the promotion is this server's own.
    fn is_earlier(&self, name: &str) -> bool {
        let timeline = name.get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok());
        timeline.is_some_and(|timeline| timeline < self.timeline.0) && !name.ends_with(".partial")
    }

    /// Keeps the segments that a later timeline has replaced from the archive. No recovery to the present timeline reads
    /// them, and their unused bytes differ from member to member, so an archive that has one copy refuses the others.
    pub fn mark_replaced_done(&self, history: &[TimelineEnd]) -> io::Result<()> {
        for entry in list_if_present(&self.path)? {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_replaced = |at| self.earlier_segment(history, at).as_ref() != Some(&name);
            if !history.is_empty()
                && self.is_earlier(&name)
                && self.start_of(&name).is_some_and(is_replaced)
            {
                self.mark_done(&name)?;
            }
        }
        Ok(())
    }

    fn mark(&self, name: &str, state: &str) -> PathBuf {
        self.path.join(format!("archive_status/{name}.{state}"))
    }

    pub fn is_ready(&self, name: &str) -> bool {
        self.mark(name, "ready").exists()
    }

    pub fn is_done(&self, name: &str) -> bool {
        self.mark(name, "done").exists()
    }

    /// Gives the file to PostgreSQL's archiver.
    pub fn mark_ready(&self, name: &str) -> io::Result<()> {
        hathi_disk::remove(&self.mark(name, "done"))?;
        std::fs::write(self.mark(name, "ready"), "")
    }

    /// Lets PostgreSQL recycle the file, if it is still here.
    pub fn mark_done(&self, name: &str) -> io::Result<()> {
        if self.path.join(name).exists() {
            std::fs::write(self.mark(name, "done"), "")?;
        }
        hathi_disk::remove(&self.mark(name, "ready"))
    }

    fn ready_files(&self) -> io::Result<Vec<String>> {
        let marks = list_if_present(&self.path.join("archive_status"))?;
        let name = |entry: &std::fs::DirEntry| {
            Some(entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned())
        };
        Ok(marks.iter().filter_map(name).collect())
    }

    /// Takes the files of earlier timelines from the archiver, except `kept`. Returns true if there was one.
    pub fn withdraw_earlier(&self, kept: &str) -> io::Result<bool> {
        let mut names = self.ready_files()?;
        names.retain(|name| self.is_earlier(name) && name != kept);
        for name in &names {
            hathi_disk::remove(&self.mark(name, "ready"))?;
        }
        Ok(!names.is_empty())
    }

    /// Returns the beginning of the first segment from `from` on that is not archived, or an earlier one if that is far
    /// away. `flushed`: a position that the server has reported, so each earlier segment has had its mark.
    pub fn first_waiting(&self, from: Lsn, flushed: Lsn) -> Lsn {
        let end = self.segment_start(flushed).0.min(from.0 + MAX_STEPS * self.segment_bytes);
        let is_archived = |at: Lsn| {
            let mark = self.mark(&segment_name(self.timeline, at, self.segment_bytes), "ready");
            matches!(mark.try_exists(), Ok(false))
        };
        let mut first = from;
        while first.0 < end && is_archived(first) {
            first.0 += self.segment_bytes;
        }
        first
    }

    /// Returns the segments of this timeline that wait for the archiver: the first position and the last name.
    pub fn own_backlog(&self) -> io::Result<Option<(Lsn, String)>> {
        let mut names = self.ready_files()?;
        names.retain(|name| is_segment_name(name) && !self.is_earlier(name));
        let first = names.iter().min().and_then(|name| self.start_of(name));
        Ok(first.zip(names.into_iter().max()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 24;
    /// Timeline 1 ends within segment 4, and timeline 2 exactly before segment 7.
    const HISTORY: &str = "1\t0/4000100\tx\n2\t0/7000000\tx\n";

    fn name(timeline: u32, number: u64) -> String {
        segment_name(Timeline(timeline), Lsn(number * SIZE), SIZE)
    }

    fn wal(path: PathBuf) -> PrimaryWal {
        PrimaryWal { path, timeline: Timeline(3), segment_bytes: SIZE }
    }

    /// There have been two failovers.
    #[test]
    fn the_files_that_a_recovery_needs() {
        let needed =
            |from: u64| wal(PathBuf::new()).needed_files(&parse(HISTORY), Lsn(from * SIZE));
        let history = history_name(Timeline(2));
        assert_eq!(needed(3), [name(1, 3), history, name(2, 4), name(2, 5), name(2, 6)]);
        assert_eq!(needed(6), [name(2, 6)]);
        assert!(needed(7).is_empty() && needed(9).is_empty());
        assert_eq!(needed(0)[0], name(1, 1));
    }

    #[test]
    fn inherited_files_lose_their_marks() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, history) = (wal(dir.path().to_owned()), parse(HISTORY));
        std::fs::create_dir(dir.path().join("archive_status")).unwrap();
        for (timeline, number, content, mark) in [
            (1, 1, 1, "done"),
            (1, 2, 2, "ready"),
            (1, 3, 3, "none"),
            (1, 4, 4, "none"),
            (2, 5, 1, "done"),
            (2, 6, 6, "done"),
            (2, 7, 7, "ready"),
            (3, 7, 7, "ready"),
            (3, 8, 8, "ready"),
            (3, 9, 9, "none"),
        ] {
            let header = [0, content * SIZE].map(u64::to_ne_bytes).concat();
            std::fs::write(dir.path().join(name(timeline, number)), header).unwrap();
            std::fs::write(wal.mark(&name(timeline, number), mark), "").unwrap();
        }
        assert_eq!(wal.oldest_local(&history), Some(Lsn(6 * SIZE)), "5 is a recycled file");
        let file = |name, is_local, is_needed| InheritedFile { name, is_local, is_needed };
        let expected = [
            file(name(1, 2), true, false),
            file(name(1, 3), true, false),
            file(name(2, 5), false, true),
            file(name(2, 6), true, true),
        ];
        assert_eq!(wal.retain(&history, Some(Lsn(5 * SIZE))).unwrap(), expected);
        assert!(wal.is_done(&name(1, 1)) && !wal.is_done(&name(2, 6)));
        let names = [name(1, 3), name(1, 4), name(2, 7), name(3, 9)];
        assert_eq!(names.map(|it| wal.is_done(&it)), [false, true, true, false]);
        wal.mark_ready(&name(2, 6)).unwrap();
        assert!(wal.withdraw_earlier(&name(2, 6)).unwrap());
        assert!(wal.is_ready(&name(2, 6)) && !wal.is_ready(&name(1, 2)));
        assert_eq!(wal.own_backlog().unwrap(), Some((Lsn(7 * SIZE), name(3, 8))));
        assert_eq!(wal.first_waiting(Lsn(7 * SIZE), Lsn(9 * SIZE + 1)), Lsn(7 * SIZE));
        wal.mark_done(&name(3, 7)).unwrap();
        assert_eq!(wal.first_waiting(Lsn(7 * SIZE), Lsn(9 * SIZE + 1)), Lsn(8 * SIZE));
        wal.mark_done(&name(3, 8)).unwrap();
        assert_eq!(wal.first_waiting(Lsn(7 * SIZE), Lsn(9 * SIZE + 1)), Lsn(9 * SIZE));
    }
}
