//! The WAL in a repository.
//!
//! Each directory of it has 4 GB of one timeline, and costs a request. So a task lists only the directories that it needs,
//! and takes each other one that exists for complete.

#[cfg(test)]
#[path = "archive_test.rs"]
mod tests;

use super::catalog::{self, Backup, Catalog, Stored, ask, describe_unreadable, is_segment_size};
use super::{BackupError, Depth, READ_LIMIT, Range, Wanted, run, shell};
use chrono::{DateTime, Utc};
use hathi_config::{Repository, ToolAction};
use hathi_dcs::{Lsn, Timeline};
use hathi_disk::on_disk;
use hathi_model::upstream::TimelineEnd;
use hathi_postgres_formats::timeline_history::{self, history_name};
use hathi_postgres_formats::wal_record::segment_name;
use std::collections::{BTreeMap, BTreeSet};
use tempfile::TempDir;

/// The directories that one process lists.
const BATCH: usize = 16;
/// The newest directories that a survey lists, even if they are older than the last backup.
const RECENT_DIRECTORIES: usize = 8;

/// The upper half of its positions, and its timeline.
type Directory = (u32, Timeline);

/// An entry of an archive, without the checksum and the compression in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WalFile {
    Other,
    History(Timeline),
    Directory(Directory),
    /// The three numbers of its name.
    Segment(Timeline, u32, u32),
}

impl WalFile {
    fn parse(name: &str) -> Self {
        let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
        match (number(0).map(Timeline), number(8), number(16)) {
            _ if [".partial", ".backup", ".tmp"].iter().any(|it| name.contains(it)) => Self::Other,
            (Some(timeline), Some(high), Some(low)) => Self::Segment(timeline, high, low),
            (Some(timeline), Some(high), None) if name.len() == 16 => {
                Self::Directory((high, timeline))
            }
            (Some(timeline), ..) if name.contains(".history") => Self::History(timeline),
            _ => Self::Other,
        }
    }
}

fn high_of(position: u64) -> u32 {
    (position >> 32) as u32
}

/// What is known of an archive, and the way to one of its timelines.
pub(super) struct Archive<'a> {
    repository: &'a Repository,
    /// The backup that names the archive and the size of its segments.
    origin: Backup,
    /// Those on the way, the oldest first.
    pub backups: Vec<Backup>,
    /// The Unix time at which each file was stored.
    files: BTreeMap<WalFile, i64>,
    /// The same for the damaged ones. A file with another time has been replaced.
    damaged: BTreeSet<(WalFile, i64)>,
    /// Only those on the way.
    pub unlisted: BTreeSet<Directory>,
    /// The backups whose files were found.
    present: BTreeSet<String>,
    timeline: Timeline,
    ancestors: Vec<TimelineEnd>,
}

impl<'a> Archive<'a> {
    /// Reads the archive of the wanted data, for their newest timeline that is not above the wanted one. `None`: there is
    /// no backup.
    pub async fn open(
        repository: &'a Repository,
        wanted: &Wanted,
    ) -> Result<Option<Self>, BackupError> {
        Self::of(Catalog::read(repository, wanted.major).await?, repository, wanted).await
    }

    /// As [`Self::open`], with a catalog that has just been read.
    pub async fn of(
        mut catalog: Catalog,
        repository: &'a Repository,
        wanted: &Wanted,
    ) -> Result<Option<Self>, BackupError> {
        let is_wanted = |it: &Backup| match (&wanted.backup, &wanted.system_id) {
            (Some(name), _) => it.name == *name,
            (None, id) => id.as_ref().is_none_or(|id| *id == it.system_id),
        };
        let mut backups = catalog.backups.iter().filter(|it| is_wanted(it));
        let before = backups.clone().rfind(|it| wanted.time.is_none_or(|time| it.ended <= time));
        let Some(origin) = before.or(backups.next()).cloned() else { return Ok(None) };
        let Backup { archive, major, system_id, .. } = &origin;
        catalog.backups.retain(|it| (&it.archive, &it.system_id) == (archive, system_id));

        let action = ToolAction::ListWal { archive, directories: &[String::new()] };
        let names = catalog::list(repository, action, *major).await?.pop().unwrap_or_default();
        catalog.add_notes(names.keys());
        let entries = BTreeSet::from_iter(names.keys().map(|it| WalFile::parse(it)));
        let timelines = entries.iter().filter_map(|entry| match *entry {
            WalFile::History(timeline) | WalFile::Directory((_, timeline)) => Some(timeline),
            WalFile::Other | WalFile::Segment(..) => None,
        });
        let limit =
            wanted.timeline.filter(|_| wanted.system_id.as_ref().is_none_or(|it| it == system_id));
        let timeline = timelines.filter(|it| limit.is_none_or(|limit| *it <= limit)).max();
        let (timeline, mut ancestors) = (timeline.unwrap_or(Timeline(1)), Vec::new());
        // A timeline that is older than the archive has no history file there.
        if entries.contains(&WalFile::History(timeline)) {
            let action = ToolAction::ReadHistory { archive, name: &history_name(timeline) };
            ancestors = timeline_history::parse(&ask(repository, action, *major).await?);
        }

        let mut found = Self::new(repository, origin, timeline, ancestors, &catalog.damaged);
        let told = catalog.backups.iter().map(|it| it.segment_bytes).find(is_segment_size);
        found.origin.segment_bytes = match told {
            Some(bytes) => bytes,
            None => found.measure_segment().await?,
        };
        catalog.backups.retain(|it| is_wanted(it) && found.is_on_way(it));
        found.backups = catalog.backups;
        let needed = found.add_directories(&entries);
        found.list(&needed).await?;
        Ok(Some(found))
    }

    fn new(
        repository: &'a Repository,
        origin: Backup,
        timeline: Timeline,
        ancestors: Vec<TimelineEnd>,
        notes: &BTreeSet<String>,
    ) -> Self {
        let read =
            |note: &String| Some((WalFile::parse(note), note.split_once('-')?.1.parse().ok()?));
        let damaged = notes.iter().filter_map(read).collect();
        let (backups, files, unlisted, present) = Default::default();
        Self { repository, origin, backups, files, damaged, unlisted, present, timeline, ancestors }
    }

    /// Takes over the directories, and returns those that each task needs: the ones in which a history ends, or has damage.
    fn add_directories(&mut self, entries: &BTreeSet<WalFile>) -> Vec<Directory> {
        let mut needed = Vec::new();
        for entry in entries {
            let WalFile::Directory((high, timeline)) = *entry else { continue };
            let start = u64::from(high) << 32;
            let ends_here =
                |it: &TimelineEnd| it.timeline == timeline && high_of(it.switch_lsn.0) == high;
            let is_continued = self.ancestors.iter().any(ends_here);
            if is_continued || self.timeline_before(start | u64::from(u32::MAX)) == timeline {
                self.unlisted.insert((high, timeline));
            }
            let next = WalFile::Directory((high.wrapping_add(1), timeline));
            let is_here =
                |it: &(WalFile, i64)| matches!(it.0, WalFile::Segment(_, at, _) if at == high);
            if !is_continued && !entries.contains(&next) || self.damaged.iter().any(is_here) {
                needed.push((high, timeline));
            }
        }
        needed
    }

    /// Returns the newest directories, the oldest, in which files expire, and that of the segment `gap`.
    pub fn surveyed_directories(&self, depth: Depth, gap: Option<&str>) -> Vec<Directory> {
        let newest = |count: usize| self.unlisted.iter().nth_back(count - 1).map_or(0, |it| it.0);
        let since_backup = self.backups.last().map_or(u32::MAX, |it| high_of(it.start.0));
        let earliest = match depth {
            Depth::SinceBackup => 0,
            Depth::Recent => newest(2 * RECENT_DIRECTORIES),
        };
        let gap = gap.map(WalFile::parse);
        let from = since_backup.min(newest(RECENT_DIRECTORIES)).max(earliest);
        let is_suspect = |high| {
            self.unlisted.first().is_some_and(|it| it.0 == high)
                || matches!(gap, Some(WalFile::Segment(_, at, _)) if at == high)
        };
        self.unlisted.iter().filter(|it| it.0 >= from || is_suspect(it.0)).copied().collect()
    }

    /// Returns the directories that were not listed yet, from one position to another.
    pub fn directories_between(&self, from: Lsn, to: Lsn) -> Vec<Directory> {
        let highs = high_of(from.0)..=high_of(to.0);
        self.unlisted.iter().filter(|it| highs.contains(&it.0)).copied().collect()
    }

    /// Reads these directories, and returns the latest time of storage in them.
    pub async fn list(&mut self, directories: &[Directory]) -> Result<i64, BackupError> {
        let mut latest = 0;
        for batch in directories.chunks(BATCH) {
            let names =
                Vec::from_iter(batch.iter().map(|it| format!("{:08X}{:08X}", it.1.0, it.0)));
            let action = ToolAction::ListWal { archive: &self.origin.archive, directories: &names };
            let listed = catalog::list(self.repository, action, self.origin.major).await?;
            for (name, Stored { time }) in listed.into_iter().flatten() {
                latest = latest.max(time);
                self.files.insert(WalFile::parse(&name), time);
            }
            for directory in batch {
                self.unlisted.remove(directory);
            }
        }
        Ok(latest)
    }

    /// Returns those of these backups whose files are gone.
    pub async fn find_lost(&mut self, names: BTreeSet<String>) -> Result<Vec<String>, BackupError> {
        let (names, mut lost) = (Vec::from_iter(&names - &self.present), Vec::new());
        for batch in names.chunks(BATCH) {
            lost.extend(catalog::find_lost(self.repository, batch, self.origin.major).await?);
        }
        self.present.extend(names.into_iter().filter(|it| !lost.contains(it)));
        Ok(lost)
    }

    /// Returns a directory that has this segment.
    pub async fn copy_segment(&self, name: &str) -> Result<TempDir, BackupError> {
        let (scratch, repository) = (on_disk(tempfile::tempdir).await?, self.repository);
        let action = ToolAction::CopySegment { archive: &self.origin.archive, name };
        let line = repository.command(action, scratch.path(), Some(self.origin.major));
        let failure = format!(
            "{} at the WAL file {name} of {}",
            describe_unreadable(repository),
            repository.cluster
        );
        run(shell(&line)?, &failure, READ_LIMIT).await.map(|()| scratch)
    }

    /// Returns the size of the segments, if all backups begin in the first one of a directory.
    async fn measure_segment(&self) -> Result<u64, BackupError> {
        let Backup { timeline, start, .. } = self.origin;
        let name = format!("{:08X}{:08X}00000000", timeline.0, high_of(start.0));
        let (scratch, wrong) =
            (self.copy_segment(&name).await?, format!("the WAL file {name} is damaged"));
        let bytes = on_disk(move || Ok(scratch.path().join(name).metadata()?.len())).await?;
        Ok(Some(bytes).filter(is_segment_size).ok_or(wrong)?)
    }

    /// Returns the timeline of the last byte before this position.
    fn timeline_before(&self, position: u64) -> Timeline {
        let later = self.ancestors.iter().rev().take_while(|end| position <= end.switch_lsn.0);
        later.last().map_or(self.timeline, |end| end.timeline)
    }

    fn is_on_way(&self, backup: &Backup) -> bool {
        self.timeline_before(backup.stop.0) == backup.timeline
    }

    /// Returns the timeline of the segment on the way that begins here.
    fn timeline_at(&self, start: u64) -> Timeline {
        self.timeline_before(start.saturating_add(self.origin.segment_bytes))
    }

    fn file_at(&self, start: u64) -> WalFile {
        let low = start % (1 << 32) / self.origin.segment_bytes;
        WalFile::Segment(self.timeline_at(start), high_of(start), low as u32)
    }

    fn name_at(&self, start: u64) -> String {
        segment_name(self.timeline_at(start), Lsn(start), self.origin.segment_bytes)
    }

    /// Returns the timeline and the start of each listed segment, whether it is on the way, and when it was stored.
    fn all_segments(&self) -> impl DoubleEndedIterator<Item = (Timeline, u64, bool, i64)> {
        self.files.iter().filter_map(|(file, stored)| {
            let WalFile::Segment(timeline, high, low) = *file else { return None };
            let start = (u64::from(high) << 32) | (u64::from(low) * self.origin.segment_bytes);
            Some((timeline, start, *file == self.file_at(start), *stored))
        })
    }

    /// Returns the listed segments on the way, in their order: the start, the name, and the Unix time of the storage.
    pub fn segments(&self) -> impl Iterator<Item = (Lsn, String, i64)> {
        let own = self.all_segments().filter(|it| it.2);
        own.map(|(_, start, _, stored)| (Lsn(start), self.name_at(start), stored))
    }

    /// Follows the WAL as a recovery would. A `later` range is taken over when it is reached. `None`: the backup lacks some
    /// of its own WAL.
    fn follow(
        &self,
        backup: &Backup,
        time: Option<DateTime<Utc>>,
        later: Option<&Range>,
    ) -> Option<Range> {
        let bytes = self.origin.segment_bytes;
        let backup = Backup { segment_bytes: bytes, ..backup.clone() };
        let (mut end, mut until) = (backup.start.0 / bytes * bytes, backup.ended);
        let is_next_damaged = loop {
            if let Some(later) = later.filter(|it| (it.backup.start.0..it.end.0).contains(&end)) {
                (end, until) = (later.end.0, until.max(later.until));
                return (end >= backup.stop.0).then(|| Range { backup, until, ..later.clone() });
            }
            let (file, timeline) = (self.file_at(end), self.timeline_at(end));
            match self.files.get(&file) {
                Some(stored) if self.damaged.contains(&(file, *stored)) => break true,
                Some(stored) => until = until.max(DateTime::from_timestamp(*stored, 0)?),
                None if self.unlisted.contains(&(high_of(end), timeline)) => {
                    let last = (end | u64::from(u32::MAX)) / bytes * bytes;
                    end = if self.timeline_at(last) == timeline { last } else { end };
                }
                None => break false,
            }
            end = end.checked_add(bytes)?;
        };
        let wanted = time.map_or(i64::MAX, |it| it.timestamp());
        let nearest = self
            .all_segments()
            .min_by_key(|&(.., is_own, at)| (at < wanted, at.abs_diff(wanted), !is_own));
        (end >= backup.stop.0).then_some(Range {
            backup,
            timeline: self.timeline,
            end: Lsn(end),
            until,
            next: self.name_at(end),
            is_next_damaged,
            has_later_wal: is_next_damaged
                || self.all_segments().any(|(_, start, is_own, _)| is_own && start > end),
            newest_timeline: self.all_segments().next_back()?.0,
            rival: nearest.filter(|it| !it.2).map(|it| it.0),
        })
    }

    /// Returns the range of each backup that has its own WAL, the oldest first.
    pub fn follow_all(&self) -> Vec<Range> {
        let mut ranges = Vec::new();
        for backup in self.backups.iter().rev() {
            ranges.extend(self.follow(backup, None, ranges.last()));
        }
        ranges.reverse();
        ranges
    }

    /// Returns the range of the newest complete backup that has ended before `time`, with each file up to that time listed.
    pub async fn find_range(
        &mut self,
        time: Option<DateTime<Utc>>,
    ) -> Result<Option<Range>, BackupError> {
        let early = self.backups.iter().rev().filter(|it| time.is_none_or(|time| it.ended <= time));
        for backup in Vec::from_iter(early.cloned()) {
            if !self.find_lost(backup.parts.iter().cloned().collect()).await?.is_empty() {
                continue;
            }
            for batch in self.directories_between(backup.start, Lsn(u64::MAX)).chunks(BATCH) {
                let latest = self.list(batch).await?;
                if time.is_some_and(|it| latest > it.timestamp()) {
                    break;
                }
            }
            if let Some(range) = self.follow(&backup, time, None) {
                return Ok(Some(range));
            }
        }
        Ok(None)
    }
}
