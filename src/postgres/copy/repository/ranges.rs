//! Finds what can be restored: a backup, and how far the WAL continues it.

use super::BackupError;
use super::archive::Archive;
use super::catalog::Backup;
use chrono::{DateTime, TimeDelta, Utc};
use hathi_config::Repository;
use hathi_dcs::{ClusterView, Lsn, Timeline};
use hathi_model::archive::ArchiveGap;
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::operation::Operations;
use hathi_model::restore::RestoreTarget;

/// The parts at each end of a chain of backups that [`survey`] looks for. A long chain is of frequent backups, and each
/// of those looks for all.
const SURVEYED_PARTS: usize = 4;

/// A backup, and the WAL that follows it without a gap.
#[derive(Clone, Debug)]
pub struct Range {
    pub backup: Backup,
    pub timeline: Timeline,
    /// The end of the last segment, and when that was stored.
    pub end: Lsn,
    pub until: DateTime<Utc>,
    /// The name of the segment that would follow.
    pub next: String,
    /// The archive has that segment, and a verification has found it damaged.
    pub is_next_damaged: bool,
    /// The archive goes on after the range.
    pub has_later_wal: bool,
    /// The highest timeline in the archive, of any history.
    pub newest_timeline: Timeline,
    /// The timeline whose WAL arrived at the wanted time, or last of all, if that WAL is of another history.
    pub rival: Option<Timeline>,
}

pub fn format_time(time: DateTime<Utc>) -> String {
    time.format("%Y-%m-%d %H:%M:%S+00").to_string()
}

impl Range {
    /// True if the range ends before WAL that the cluster has `archived`. Without that position later files show it, which
    /// they also do for a moment after a failover.
    pub fn ends_at_gap(&self, archived: Option<Lsn>) -> bool {
        self.is_next_damaged
            || archived.map_or(self.has_later_wal, |it| {
                it.0.saturating_sub(self.end.0) >= self.backup.segment_bytes
            })
    }

    /// Returns why a range that [ends at a gap](Self::ends_at_gap) does so.
    pub fn describe_gap(&self) -> String {
        if self.is_next_damaged {
            format!("has {}, which a verification has found damaged", self.next)
        } else {
            format!("lacks {}", self.next)
        }
    }

    /// Checks that a recovery gets to `time`, or to the end of the archive. `may_grow`: a primary will archive more.
    ///
    /// # Errors
    /// The line for the operator of a restore.
    pub fn check_target(
        &self,
        time: Option<DateTime<Utc>>,
        archived: Option<Lsn>,
        may_grow: bool,
    ) -> Result<(), String> {
        let until = format_time(self.until);
        match time {
            Some(time) if time - self.until < TimeDelta::seconds(1) => Ok(()),
            _ if self.has_later_wal || self.ends_at_gap(archived) => Err(format!(
                "the archive {gap}, so the backup {name} can be recovered only up to its last commit before {until}: \
                 put that file back, or give up the later commits: name that backup, with --accept-gap and no --time",
                gap = self.describe_gap(),
                name = self.backup.name
            )),
            Some(_) if !may_grow => {
                Err(format!("the archive ends at {until}: leave --time out to restore all of it"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The data that are looked for. `None` stands for the newest.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    pub major: u32,
    pub system_id: Option<String>,
    pub timeline: Option<Timeline>,
    pub time: Option<DateTime<Utc>>,
    /// A backup with this name is taken whatever its system identifier is.
    pub backup: Option<String>,
}

impl Wanted {
    /// The present data of a cluster.
    pub fn present(view: &ClusterView, major: u32) -> Self {
        let timeline = view.leader_member().and_then(|leader| leader.data.timeline);
        Self { major, system_id: view.initialize.clone(), timeline, ..Self::default() }
    }

    /// The backup of a range, on its timeline.
    pub(super) fn of_range(range: &Range) -> Self {
        let (backup, timeline) = (Some(range.backup.name.clone()), Some(range.timeline));
        Self { major: range.backup.major, backup, timeline, ..Self::default() }
    }

    /// The data that the cluster had at the time of the target. `major` is that of the present data.
    pub fn for_restore(
        target: &RestoreTarget,
        history: &ClusterHistory,
        operations: &Operations,
        major: u32,
    ) -> Self {
        let ended_later =
            history.abandoned.iter().find(|it| target.time.is_some_and(|at| at < it.until));
        let id = ended_later.map_or(&history.system_id, |it| &it.system_id);
        let timeline = match &target.timeline {
            Some(text) => text.parse().ok().map(Timeline),
            None => history.lineage_at(id, target.time).map(|it| it.timeline),
        };
        let (major, backup) = (operations.major_of(id).unwrap_or(major), target.backup.clone());
        Self { major, system_id: Some(id.clone()), timeline, time: target.time, backup }
    }
}

/// What a repository can restore.
#[derive(Debug, Default)]
pub struct Survey {
    /// That of each backup that leads to the wanted timeline and has no known damage, the oldest first.
    pub ranges: Vec<Range>,
    /// The backups with known damage.
    pub damaged: Vec<Backup>,
    /// The number of older directories of WAL that were taken to be complete.
    pub unlisted: usize,
}

/// The WAL whose files a survey lists.
#[derive(Clone, Copy, Debug)]
pub enum Depth {
    /// All that the last backup needs, however long that takes.
    SinceBackup,
    /// As much as an operator would wait for.
    Recent,
}

/// Looks at the whole repository, in a time that does not grow with its older WAL. The directory of the last `gap`
/// that was found is always listed.
///
/// # Errors
/// The repository cannot be read.
pub async fn survey(
    repository: &Repository,
    wanted: &Wanted,
    depth: Depth,
    gap: Option<ArchiveGap>,
) -> Result<Survey, BackupError> {
    let Some(mut archive) = Archive::open(repository, wanted).await? else {
        return Ok(Survey::default());
    };
    archive
        .list(&archive.surveyed_directories(depth, gap.as_ref().map(|it| it.first.as_str())))
        .await?;
    let mut ranges = archive.follow_all();
    let damaged = ranges.extract_if(.., |it| it.backup.describe_damage().is_some());
    let damaged = damaged.map(|it| it.backup).collect();
    // Ranges with the same end are one promise, which needs the first backup; a restore prefers the last.
    loop {
        let joined = ranges.chunk_by(|a, b| a.end == b.end);
        let ends = joined.flat_map(|it| it.first().into_iter().chain(it.last()));
        let parts = ends.map(|it| it.backup.parts.iter()).flat_map(|parts| {
            parts.clone().take(SURVEYED_PARTS).chain(parts.rev().take(SURVEYED_PARTS))
        });
        let lost = archive.find_lost(parts.cloned().collect()).await?;
        if lost.is_empty() {
            return Ok(Survey { ranges, damaged, unlisted: archive.unlisted.len() });
        }
        ranges.retain(|it| !it.backup.parts.iter().any(|part| lost.contains(part)));
    }
}

/// Returns the range of the newest backup that has ended before the wanted time. A backup with known damage is taken only
/// if it is wanted by its name.
///
/// # Errors
/// There is none, or the repository cannot be read.
pub async fn find_range(repository: &Repository, wanted: &Wanted) -> Result<Range, BackupError> {
    let (mut damaged, mut backups) = (Vec::new(), Vec::new());
    if let Some(mut archive) = Archive::open(repository, wanted).await? {
        let is_refused =
            |it: &mut Backup| wanted.backup.is_none() && it.describe_damage().is_some();
        damaged.extend(archive.backups.extract_if(.., is_refused));
        if let Some(range) = archive.find_range(wanted.time).await? {
            return Ok(range);
        }
        backups = archive.backups;
    }
    let is_early = |it: &&Backup| wanted.time.is_none_or(|time| it.ended <= time);
    let damage = damaged.iter().rfind(is_early).and_then(Backup::describe_damage);
    let Repository { location, cluster, .. } = repository;
    let name = wanted.backup.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
    Err(match (damage, backups.iter().find(|it| !is_early(it))) {
        (Some(damage), _) => format!("{damage}, and {location} has no earlier one that is intact: to restore it nevertheless, give its name"),
        (None, Some(first)) => format!("{location} can restore no time before {}: name a later one", format_time(first.ended)),
        (None, None) => format!("{location}, as this machine sees it, has no complete backup{name} of the cluster {cluster}"),
    }
    .into())
}
