//! Finds a restore point that all groups of a Citus formation can reach.
//!
//! The points are read from the archived WAL itself. So they need no list, which would be lost with the store, and a point
//! that a failover or a gap has taken from one group is not chosen. A segment may have been stored, or copied, long after
//! it was written. So that time is only an upper bound, and the names of the points tell the real one.

use super::archive::Archive;
use super::{BackupError, READ_LIMIT, Range, Wanted, format_time, quote, run, shell};
use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use hathi_config::Repository;
use hathi_dcs::Lsn;
use hathi_disk::on_disk;
use hathi_model::restore::RestorePoint;
use hathi_postgres_settings::PostgresSettings;
use std::collections::BTreeMap;

/// The most by which the clocks of the storage and of a worker may differ from that of the coordinator.
const CLOCK_SKEW: TimeDelta = TimeDelta::seconds(30);
/// The WAL that is fetched in search of a point.
const SEARCH_TIME: TimeDelta = TimeDelta::hours(1);
/// A point that is further before the wanted time has to be named by the operator.
const LONGEST_DISTANCE: TimeDelta = TimeDelta::minutes(5);

/// The result of [`find_restore_point`].
pub struct SharedPoint {
    pub point: RestorePoint,
    /// The range that leads there, for each group in the order of the request. `None`: it was no part of the formation.
    pub ranges: Vec<Option<Range>>,
    /// The last time of the archives, if no time was wanted.
    last_time: DateTime<Utc>,
}

/// What one segment contains.
#[derive(Clone, Default)]
struct Content {
    /// As [`RestorePoint::parse`] returns them.
    points: Vec<(RestorePoint, Option<usize>)>,
    last_commit: Option<DateTime<Utc>>,
}

/// The WAL that the backups of one group can replay.
struct GroupArchive<'a> {
    /// `None`: it has no backup.
    archive: Option<Archive<'a>>,
    settings: &'a PostgresSettings,
    ranges: Vec<Range>,
    /// In their order: the start, the name, and the Unix time of the storage.
    segments: Vec<(Lsn, String, i64)>,
    /// The segments that were fetched so far, by their index.
    contents: BTreeMap<usize, Content>,
}

impl<'a> GroupArchive<'a> {
    /// Lists the WAL from the backup before `earliest` to the one after the wanted time. The first group sets `earliest`.
    async fn open(
        (repository, wanted): &'a (Repository, Wanted),
        settings: &'a PostgresSettings,
        earliest: &mut Option<DateTime<Utc>>,
    ) -> Result<Self, BackupError> {
        let (mut archive, mut ranges, mut segments) =
            (Archive::open(repository, wanted).await?, Vec::new(), Vec::new());
        if let Some(archive) = &mut archive {
            // No option names the backups of a formation, so damaged ones serve if there are no others.
            if archive.backups.iter().any(|it| it.describe_damage().is_none()) {
                archive.backups.retain(|it| it.describe_damage().is_none());
            }
            let time = wanted.time.unwrap_or(DateTime::<Utc>::MAX_UTC);
            let after = archive.backups.iter().find(|it| it.ended - CLOCK_SKEW > time);
            let to = after.map_or(Lsn(u64::MAX), |it| it.stop);
            archive.backups.retain(|it| it.ended <= time);
            *earliest = earliest.or(archive.backups.last().map(|it| it.ended - SEARCH_TIME));
            let first = archive.find_range(*earliest).await?.map(|it| it.backup.ended);
            archive.backups.retain(|it| Some(it.ended) >= first);
            let lost = archive
                .find_lost(archive.backups.iter().flat_map(|it| it.parts.clone()).collect())
                .await?;
            archive.backups.retain(|it| !it.parts.iter().any(|part| lost.contains(part)));
            let from = archive.backups.first().map_or(to, |it| it.start);
            archive.list(&archive.directories_between(from, to)).await?;
            ranges = archive.follow_all();
            let is_replayed =
                |start: &Lsn| ranges.iter().any(|it| (it.backup.stop..it.end).contains(start));
            segments.extend(archive.segments().filter(|it| is_replayed(&it.0)));
        }
        Ok(Self { archive, settings, ranges, segments, contents: BTreeMap::new() })
    }

    async fn read(&mut self, index: usize) -> Result<Content, BackupError> {
        let known = self.contents.get(&index);
        let (None, Some((_, name, _)), Some(archive)) =
            (known, self.segments.get(index), &self.archive)
        else {
            return Ok(known.cloned().unwrap_or_default());
        };
        let scratch = archive.copy_segment(name).await?;
        // pg_waldump ends with the status 1 at a record that goes on in the next segment.
        let line = format!(
            "cd {} && {program} -V >/dev/null && {{ {program} -r XLOG {name}; TZ=UTC {program} -r Transaction {name} | \
             grep -oE '[0-9-]{{10}} [0-9:]{{8}}' | tail -n 1; }} >records 2>/dev/null",
            quote(scratch.path()),
            program = quote(&self.settings.binary("pg_waldump")),
        );
        run(shell(&line)?, "pg_waldump has failed", READ_LIMIT).await?;
        let records = on_disk(move || std::fs::read(scratch.path().join("records"))).await?;
        let records = String::from_utf8_lossy(&records);
        let parse =
            |line: &str| RestorePoint::parse(line.split_once("desc: RESTORE_POINT ")?.1.trim());
        let last_commit =
            records.lines().last().and_then(|it| NaiveDateTime::parse_from_str(it, "%F %T").ok());
        let content = Content {
            points: records.lines().filter_map(parse).collect(),
            last_commit: last_commit.map(|it| it.and_utc()),
        };
        Ok(self.contents.entry(index).or_insert(content).clone())
    }

    /// Returns the number of segments after which there is no point up to `time`.
    async fn count_until(&mut self, time: DateTime<Utc>) -> Result<usize, BackupError> {
        let mut low =
            self.segments.iter().rposition(|it| it.2 < time.timestamp()).map_or(0, |it| it + 1);
        // Each segment costs a download, and the answer is near `low` unless they were stored late.
        let (mut high, mut step) = (self.segments.len(), 0_usize);
        while low < high {
            let probe = low + step.min((high - low) / 2);
            let (mut next, mut found) = (probe, None);
            while next < high && found.is_none() {
                let Content { points, last_commit } = self.read(next).await?;
                found = points.first().map(|it| it.0.0).or(last_commit.map(|it| it - CLOCK_SKEW));
                next += 1;
            }
            (low, high) =
                if found.is_some_and(|it| it <= time) { (next, high) } else { (low, probe) };
            step = step.saturating_mul(2) | 1;
        }
        Ok(low)
    }

    /// Returns the range of the newest backup that leads to this point.
    async fn find_range(&mut self, point: RestorePoint) -> Result<Option<Range>, BackupError> {
        for index in (0..self.count_until(point.0).await?).rev() {
            let (points, (start, _, stored)) =
                (self.read(index).await?.points, &self.segments[index]);
            if points.contains(&(point, None)) {
                let leads_there = |it: &&Range| {
                    it.backup.ended <= point.0 && (it.backup.stop..it.end).contains(start)
                };
                return Ok(self.ranges.iter().rfind(leads_there).cloned());
            } else if points.iter().any(|it| it.0 < point)
                || *stored < (point.0 - CLOCK_SKEW).timestamp()
            {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the time of the last commit or point.
    async fn find_last_time(&mut self) -> Result<Option<DateTime<Utc>>, BackupError> {
        for index in (0..self.segments.len()).rev() {
            let Content { points, last_commit } = self.read(index).await?;
            if let Some(time) = last_commit.max(points.last().map(|it| it.0.0)) {
                return Ok(Some(time));
            }
        }
        Ok(None)
    }
}

/// Returns the last point up to the wanted time that each group which has got it can reach. The first of `groups` is the
/// coordinator. `settings` name the programs of PostgreSQL. `None`: there is no such point.
///
/// # Errors
/// The repository cannot be read.
pub async fn find_restore_point(
    groups: &[(Repository, Wanted)],
    settings: &PostgresSettings,
) -> Result<Option<SharedPoint>, BackupError> {
    let (mut archives, mut earliest) = (Vec::new(), None);
    for group in groups {
        archives.push(GroupArchive::open(group, settings, &mut earliest).await?);
    }
    let time = groups.first().and_then(|it| it.1.time);
    let Some((point, ranges)) = search(&mut archives, time).await? else { return Ok(None) };
    let stored = ranges.iter().flatten().map(|it| it.until).max();
    let mut last_time = stored.unwrap_or_default();
    if time.is_none() && last_time - point.0 > LONGEST_DISTANCE {
        last_time = point.0;
        for archive in &mut archives {
            last_time = last_time.max(archive.find_last_time().await?.unwrap_or_default());
        }
    }
    Ok(Some(SharedPoint { point, ranges, last_time }))
}

async fn search(
    archives: &mut [GroupArchive<'_>],
    time: Option<DateTime<Utc>>,
) -> Result<Option<(RestorePoint, Vec<Option<Range>>)>, BackupError> {
    let Some((coordinator, workers)) = archives.split_first_mut() else { return Ok(None) };
    let count = coordinator.count_until(time.unwrap_or(DateTime::<Utc>::MAX_UTC)).await?;
    let mut latest = time.map_or(i64::MAX, |it| it.timestamp());
    latest = coordinator.segments[..count].last().map_or(latest, |it| it.2.min(latest));
    let mut newest_point = None;
    for index in (0..count).rev() {
        if coordinator.segments[index].2 < latest - SEARCH_TIME.num_seconds() {
            break;
        }
        for (point, size) in coordinator.read(index).await?.points.into_iter().rev() {
            let Some(size) = size.filter(|_| time.is_none_or(|it| point.0 <= it)) else { continue };
            if *newest_point.get_or_insert(point.0) - point.0 > SEARCH_TIME {
                return Ok(None);
            }
            let mut ranges = vec![coordinator.find_range(point).await?];
            for worker in &mut *workers {
                ranges.push(worker.find_range(point).await?);
            }
            if ranges.iter().flatten().count() == size {
                return Ok(Some((point, ranges)));
            }
        }
    }
    Ok(None)
}

impl SharedPoint {
    /// Returns the point for a restore to `time`, or to the end of the archives.
    ///
    /// # Errors
    /// There is none, or it would give up more commits than the operator expects.
    pub fn require(found: Option<Self>, time: Option<DateTime<Utc>>) -> Result<Self, String> {
        let found = found.ok_or(
            "the repository has no restore point in the hour before the target that all groups can reach: name a \
             later --time, or rebuild the formation if a group was removed since (docs/citus.md#back-up-and-restore)",
        )?;
        let wanted = time.unwrap_or(found.last_time);
        if wanted - found.point.0 <= LONGEST_DISTANCE {
            return Ok(found);
        }
        Err(format!(
            "the groups share no restore point near {}: to give up all commits after the last one, add --time {}",
            format_time(wanted),
            found.point.0.to_rfc3339()
        ))
    }
}
