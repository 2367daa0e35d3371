//! Watches what could be restored, and lets a standby read the archive when it has to.

use super::{Check, Delay, Outcome, Parts, Schedule};
use chrono::{DateTime, Utc};
use hathi_api::Snapshot;
use hathi_config::{NEEDS_ARCHIVE_FILE, Repository};
use hathi_dcs::{ClusterView, Deadline, Lsn, Millis, State, boottime};
use hathi_model::archive::{ArchiveGap, ArchiveProgress};
use hathi_model::backup::{Backups, running_operation};
use hathi_model::observation::ServerStatus;
use hathi_model::operation::Operations;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres::ArchiveSample;
use hathi_postgres::data_dir::blocking::run_blocking;
use hathi_postgres::repository::{self, BackupError, Depth, Wanted};
use std::collections::VecDeque;

/// Time in milliseconds between two listings of the repository, and the same after one that has failed.
const INSPECTION_INTERVAL_MS: u64 = 300_000;
const RETRY_INTERVAL_MS: u64 = 20_000;
const SAMPLE_INTERVAL_MS: u64 = 5_000;
const WRITE_LIMIT_MS: u64 = 5_000;
/// The segments whose first commit is remembered. Later ones count as the last of those.
const MAX_SEGMENTS: usize = 1_024;
/// Time in milliseconds that streaming gets before a standby turns to the archive.
const STREAMING_GRACE_PERIOD_MS: u64 = 5_000;

/// Lists the repository on the primary. What it lacks makes a backup due.
#[derive(Default)]
pub(super) struct Inspection {
    /// The repository, and the start of the last good backup and of the last verification. A change makes the listing due.
    subject: Option<(Repository, [Option<DateTime<Utc>>; 2])>,
    due_at: Millis,
    problem: Option<Problem>,
}

impl Check for Inspection {
    const NAME: &'static str = "repository";
    const IS_POSTPONABLE: bool = true;

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        if snapshot.postgres.is_primary && parts.postgres.settings().repository.is_some() {
            return Schedule::After(SAMPLE_INTERVAL_MS);
        }
        *self = Self::default();
        parts.publisher.change_archive(|it| it.restorable = None);
        Schedule::Off
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let (view, repository) =
            (snapshot.last_view.as_ref()?, parts.postgres.settings().repository.clone()?);
        let record = Backups::of(view);
        let runs = [record.last_good.as_ref(), record.verification.as_ref().map(|it| &it.run)];
        let subject = Some((repository.clone(), runs.map(|it| Some(it?.started))));
        if let ArchiveProgress::Before(archived) = snapshot.postgres.storage.archive
            && let ServerStatus::Primary { timeline, .. } = snapshot.postgres.server
            && view.leader_member().is_some_and(|leader| leader.data.timeline == Some(timeline))
            && (subject != self.subject || boottime() >= self.due_at)
            && record.has_present_data(view)
            && running_operation(view).is_none()
        {
            let failure = inspect(parts, &repository, view, archived).await.err();
            self.problem = failure.map(|why| Problem::new(ProblemKind::Backup, &why.what));
            let pause =
                if self.problem.is_some() { RETRY_INTERVAL_MS } else { INSPECTION_INTERVAL_MS };
            (self.subject, self.due_at) = (subject, boottime().plus(pause));
        }
        Some(Vec::from_iter(self.problem.clone()))
    }
}

async fn inspect(
    parts: &Parts,
    repository: &Repository,
    view: &ClusterView,
    archived: Lsn,
) -> Result<(), BackupError> {
    let major = repository::major_of(&parts.postgres.settings()).await?;
    let wanted = Wanted::present(view, major);
    let ranges = repository::survey(
        repository,
        &wanted,
        Depth::SinceBackup,
        Operations::of(view).archive_gap,
    )
    .await?
    .ranges;
    let first = ranges.iter().find(|it| ranges.last().is_some_and(|last| it.end == last.end));
    let restorable = first.zip(ranges.last()).map(|(first, last)| (first.backup.ended, last.until));
    parts.publisher.change_archive(|it| it.restorable = restorable);
    let by = Deadline::in_ms(WRITE_LIMIT_MS);
    // The record must not promise what the repository no longer has.
    let record = Backups::of(view);
    let is_listed = |name: &String| ranges.iter().any(|it| it.backup.name == *name);
    let is_there = record.last_good_name().map_or(!ranges.is_empty(), is_listed);
    let lost = record.last_good.filter(|_| !is_there);
    let void = record
        .verification
        .filter(|it| it.verified.is_some() && !it.backup.as_ref().is_some_and(is_listed));
    if lost.is_some() || void.is_some() {
        Operations::update(&*parts.dcs, by, |all, _| {
            all.backups.last_good.take_if(|it| Some(&*it) == lost.as_ref());
            all.backups.verification.take_if(|it| Some(&*it) == void.as_ref());
            Ok(())
        })
        .await?;
    }
    let Some(last) = ranges.last() else {
        return Err(format!(
            "{} has no backup of this cluster that can be restored",
            repository.location
        )
        .into());
    };
    if lost.is_none() && last.ends_at_gap(Some(archived)) && ArchiveGap::open(view).is_none() {
        let gap =
            ArchiveGap { found_at: Utc::now(), first: last.next.clone(), last: last.next.clone() };
        gap.record(&*parts.dcs, by).await?;
    }
    if Some(last.newest_timeline) > wanted.timeline {
        let what = format!(
            "another server has written timeline {} to {}",
            last.newest_timeline, repository.location
        );
        return Err(
            format!("{what}: stop that server, and give this cluster a new repository").into()
        );
    }
    Ok(())
}

/// Measures the age of the oldest commit that is not archived, with any `archive_command`.
#[derive(Default)]
pub(super) struct UnarchivedCommits {
    /// The snapshot of the last sample, and its time.
    last: Option<(String, Millis)>,
    /// The end of each segment that may have a commit, and the time of the sample before its first one.
    waiting: VecDeque<(Lsn, Millis)>,
}

impl Check for UnarchivedCommits {
    const NAME: &'static str = "unarchived_commits";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let pg = &snapshot.postgres;
        if pg.is_primary && pg.state == State::Running && pg.storage.archive != ArchiveProgress::Off
        {
            return Schedule::After(SAMPLE_INTERVAL_MS);
        }
        *self = Self::default();
        parts.publisher.change_archive(|it| it.unarchived = None);
        Schedule::Off
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let sample = parts.postgres.monitor.archive_sample().await?;
        let seconds = self.measure(&sample, snapshot.postgres.storage.archive, boottime());
        parts.publisher.change_archive(|it| it.unarchived = Some((seconds, sample.timeout)));
        Some(Vec::new())
    }
}

impl UnarchivedCommits {
    /// Takes over a sample, and returns the age in seconds.
    fn measure(&mut self, sample: &ArchiveSample, progress: ArchiveProgress, now: Millis) -> u64 {
        // An earlier agent or primary may have left commits of this age.
        let start = Millis(now.0.saturating_sub(1_000 * sample.timeout));
        let (before, since) =
            self.last.replace((sample.snapshot.clone(), now)).unwrap_or((String::new(), start));
        let is_full = self.waiting.len() >= MAX_SEGMENTS;
        match self.waiting.back_mut() {
            _ if before == sample.snapshot => {}
            Some((end, _)) if is_full || *end == sample.segment_end => *end = sample.segment_end,
            _ => self.waiting.push_back((sample.segment_end, since)),
        }
        self.waiting.retain(|(end, since)| {
            // PostgreSQL would have ended an open segment with a commit by now, so that was in the one before.
            let is_empty = *end == sample.segment_end
                && sample.waited == 0
                && (1..now.since(*since).saturating_sub(30_000) / 2_000).contains(&sample.timeout);
            !matches!(progress, ArchiveProgress::Before(archived) if *end <= archived || is_empty)
        });
        self.waiting.front().map_or(0, |(_, since)| now.since(*since) / 1_000).max(sample.waited)
    }
}

/// Keeps the file without which the repository's `restore_command` finds nothing. PostgreSQL asks the archive several
/// times in each promotion and each change of the leader, so a repository that is slow or down would delay all of
/// those.
#[derive(Default)]
pub(super) struct ArchiveNeed {
    behind: Delay,
    /// The file was removed since the server started.
    is_removed: bool,
}

impl Check for ArchiveNeed {
    const NAME: &'static str = "archive_need";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        if snapshot.postgres.alive && parts.postgres.settings().repository.is_some() {
            return Schedule::After(0);
        }
        *self = Self::default();
        Schedule::Off
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let optime = snapshot.last_view.as_ref()?.status.optime;
        let is_behind = match &snapshot.postgres.server {
            ServerStatus::Standby(standby) => !standby.streaming && standby.lsn() < optime,
            ServerStatus::Starting => true,
            ServerStatus::Primary { .. } => false,
            ServerStatus::Down | ServerStatus::Unresponsive(_) => return Some(Vec::new()),
        };
        let is_needed = self.behind.has_passed(is_behind, boottime(), STREAMING_GRACE_PERIOD_MS);
        if is_needed || !is_behind && !self.is_removed {
            let file = parts.postgres.settings().data_dir.join(NEEDS_ARCHIVE_FILE);
            let change = move || {
                if is_needed { std::fs::write(file, "") } else { hathi_disk::remove(&file) }
            };
            run_blocking(change).await?.ok()?;
            self.is_removed = !is_needed;
        }
        Some(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample has its second, the snapshot, the open segment, the archived position, and the age.
    #[test]
    fn the_age_is_that_of_the_first_commit_in_a_segment_that_waits() {
        for (timeout, samples) in [
            (
                0,
                vec![
                    (0, "a", 10, 10, 0),
                    (10, "a", 20, 11, 0),
                    (20, "b", 20, 12, 10),
                    (900, "c", 20, 13, 890),
                ],
            ),
            (
                60,
                vec![
                    (0, "a", 10, 5, 0),
                    (50, "a", 10, 5, 50),
                    (70, "b", 20, 0, 70),
                    (80, "b", 20, 15, 30),
                ],
            ),
            (60, vec![(0, "a", 10, 5, 0), (160, "a", 10, 5, 0)]),
            (60, vec![(900, "a", 10, 5, 60)]),
        ] {
            let mut commits = UnarchivedCommits::default();
            for (second, snapshot, end, archived, age) in samples {
                let sample = ArchiveSample {
                    snapshot: snapshot.into(),
                    segment_end: Lsn(end),
                    timeout,
                    waited: 0,
                };
                let progress = ArchiveProgress::Before(Lsn(archived));
                assert_eq!(
                    commits.measure(&sample, progress, Millis(second * 1_000)),
                    age,
                    "{timeout} {second}"
                );
            }
        }
    }
}
