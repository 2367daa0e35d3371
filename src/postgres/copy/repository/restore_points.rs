//! Finds a restore point that all groups of a Citus formation can reach.
//!
//! The points are read from the archived WAL itself. So they need no list, which would be lost with the store, and a point
//! that a failover or a gap has taken from one group is not chosen.

use super::catalog::{describe_unreadable, read_archive};
use super::{BackupError, READ_LIMIT_MS, Range, Wanted, format_time, quote, run, shell};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_config::{Repository, ToolAction};
use hathi_dcs::{Deadline, Lsn};
use hathi_disk::on_disk;
use hathi_model::restore::RestorePoint;
use hathi_postgres_settings::PostgresSettings;
use std::collections::BTreeMap;

/// Seconds by which the clock of the storage may differ from that of the coordinator.
const CLOCK_SKEW_SECONDS: i64 = 30;
/// Seconds of WAL that are fetched in search of a point.
const SEARCH_SECONDS: i64 = 3_600;
/// A point that is further before the wanted time has to be named by the operator.
const LONGEST_DISTANCE: TimeDelta = TimeDelta::minutes(5);

/// The result of [`find_restore_point`].
pub struct SharedPoint {
    pub point: RestorePoint,
    /// The range that leads there, for each group in the order of the request. `None`: it was no part of the formation.
    pub ranges: Vec<Option<Range>>,
}

/// The points of one segment, as [`RestorePoint::parse`] returns them.
type Points = Vec<(RestorePoint, Option<usize>)>;

/// The WAL that the backups of one group can replay.
struct GroupArchive<'a> {
    repository: &'a Repository,
    settings: &'a PostgresSettings,
    ranges: Vec<Range>,
    /// By their start: the name, and the Unix time of the storage.
    segments: BTreeMap<Lsn, (String, i64)>,
    /// The segments that were fetched so far.
    points: BTreeMap<Lsn, Points>,
}

impl GroupArchive<'_> {
    async fn read_points(&mut self, start: Lsn) -> Result<Points, BackupError> {
        let known = self.points.get(&start);
        let (None, Some((name, _)), Some(Range { backup, .. })) =
            (known, self.segments.get(&start), self.ranges.first())
        else {
            return Ok(known.cloned().unwrap_or_default());
        };
        let scratch = on_disk(tempfile::tempdir).await?;
        let action = ToolAction::CopySegment { archive: &backup.archive, name };
        // pg_waldump ends with the status 1 at a record that goes on in the next segment.
        let line = format!(
            "{} && cd {} && {{ {program} -r XLOG {name} >records 2>&1 || {program} -V >/dev/null; }}",
            self.repository.command(action, scratch.path(), Some(backup.major)),
            quote(scratch.path()),
            program = quote(&self.settings.binary("pg_waldump")),
        );
        run(
            shell(&line)?,
            &format!(
                "{} at the WAL file {name} of {}",
                describe_unreadable(self.repository),
                self.repository.cluster
            ),
            Some(Deadline::in_ms(READ_LIMIT_MS)),
        )
        .await?;
        let records = on_disk(move || std::fs::read(scratch.path().join("records"))).await?;
        let parse =
            |line: &str| RestorePoint::parse(line.split_once("desc: RESTORE_POINT ")?.1.trim());
        let points = Points::from_iter(String::from_utf8_lossy(&records).lines().filter_map(parse));
        Ok(self.points.entry(start).or_insert(points).clone())
    }

    /// Returns the range of the newest backup that leads to this point.
    async fn find_range(&mut self, point: RestorePoint) -> Result<Option<Range>, BackupError> {
        // The clocks usually agree, and each segment costs a download.
        match self.search(point, 1).await? {
            None => self.search(point, CLOCK_SKEW_SECONDS).await,
            found => Ok(found),
        }
    }

    /// Looks in the segments that were stored from so many seconds before the point on.
    async fn search(
        &mut self,
        point: RestorePoint,
        seconds: i64,
    ) -> Result<Option<Range>, BackupError> {
        let later = self.segments.iter().filter(|(_, it)| it.1 >= point.0.timestamp() - seconds);
        for start in Vec::from_iter(later.map(|it| *it.0)) {
            let points = self.read_points(start).await?;
            if points.contains(&(point, None)) {
                let leads_there = |it: &&Range| {
                    it.backup.ended <= point.0 && (it.backup.stop..it.end).contains(&start)
                };
                return Ok(self.ranges.iter().rfind(leads_there).cloned());
            } else if points.iter().any(|it| it.0 > point) {
                break;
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
    let mut archives = Vec::new();
    for (repository, wanted) in groups {
        let (ranges, archive) = read_archive(repository, wanted).await?.unzip();
        let ranges = ranges.unwrap_or_default();
        let listed = archive
            .iter()
            .flat_map(|archive| ranges.iter().flat_map(|it| archive.list_segments(it)));
        let segments = listed.map(|(start, name, stored)| (start, (name, stored))).collect();
        archives.push(GroupArchive {
            repository,
            settings,
            ranges,
            segments,
            points: BTreeMap::new(),
        });
    }
    let Some(((coordinator, workers), (_, Wanted { time, .. }))) =
        archives.split_first_mut().zip(groups.first())
    else {
        return Ok(None);
    };
    let limit = time.map_or(i64::MAX, |it| it.timestamp() + CLOCK_SKEW_SECONDS);
    // The first segment after the limit was being written at that time.
    let count = coordinator.segments.values().take_while(|it| it.1 <= limit).count() + 1;
    let earlier =
        Vec::from_iter(coordinator.segments.iter().take(count).map(|(start, it)| (*start, it.1)));
    let oldest = earlier.last().map_or(0, |it| it.1.min(limit) - SEARCH_SECONDS);
    for (start, _) in earlier.into_iter().rev().take_while(|it| it.1 >= oldest) {
        for (point, size) in coordinator.read_points(start).await?.into_iter().rev() {
            let Some(size) = size.filter(|_| time.is_none_or(|it| point.0 <= it)) else { continue };
            let mut ranges = vec![coordinator.find_range(point).await?];
            for worker in &mut *workers {
                ranges.push(worker.find_range(point).await?);
            }
            if ranges.iter().flatten().count() == size {
                return Ok(Some(SharedPoint { point, ranges }));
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
             later --time, or rebuild the formation if a group was removed since (docs/citus-backups.md)",
        )?;
        let wanted =
            time.or(found.ranges.iter().flatten().map(|it| it.until).max()).unwrap_or_default();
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
