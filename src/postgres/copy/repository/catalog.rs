//! Asks a repository what can be restored: its backups, and how far its WAL continues each.

#[cfg(test)]
#[path = "catalog_test.rs"]
mod tests;

use super::{BackupError, READ_LIMIT_MS, quote, run, shell};
use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use hathi_config::{BackupTool, Repository, ToolAction};
use hathi_dcs::{ClusterView, Deadline, Lsn, Timeline};
use hathi_disk::on_disk;
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::operation::Operations;
use hathi_model::restore::{RestoreTarget, is_plain_word};
use hathi_model::upstream::TimelineEnd;
use hathi_postgres_formats::timeline_history::{self, history_name};
use hathi_postgres_formats::wal_record::segment_name;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::path::Path;
use tempfile::NamedTempFile;

/// One complete backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    pub name: String,
    pub system_id: String,
    pub major: u32,
    pub is_full: bool,
    /// The first whole second after its end.
    pub ended: DateTime<Utc>,
    /// The timeline at `stop`.
    pub timeline: Timeline,
    pub start: Lsn,
    pub stop: Lsn,
    pub segment_bytes: u64,
    /// The size of the restored data, if the tool tells it.
    pub bytes: Option<u64>,
    /// pgBackRest's identifier of the archive with its WAL.
    pub archive: String,
    /// The names of the tablespaces, for Barman.
    pub tablespaces: Vec<String>,
}

/// What a repository has under the name of a cluster.
pub(super) struct Catalog {
    /// The oldest first.
    pub backups: Vec<Backup>,
    /// That of the data whose WAL belongs there now.
    system_id: Option<String>,
}

/// Returns a file with the output of the tool. The list of a large archive would not fit into the agent's memory as text.
async fn ask(
    repository: &Repository,
    action: ToolAction<'_>,
    major: u32,
) -> Result<NamedTempFile, BackupError> {
    let (file, by) = (on_disk(NamedTempFile::new).await?, Deadline::in_ms(READ_LIMIT_MS));
    // pgBackRest takes a missing directory for an empty one. A mount that hangs holds the shell, and no thread.
    let test = repository.directory().map(|it| format!("ls {}/ >/dev/null && ", quote(it)));
    let command = repository.command(action, Path::new(""), Some(major));
    let line = format!("{}{command} >{}", test.unwrap_or_default(), quote(file.path()));
    run(shell(&line)?, &describe_unreadable(repository), Some(by)).await.map(|()| file)
}

pub(super) fn describe_unreadable(repository: &Repository) -> String {
    format!("the repository {} cannot be read", repository.location)
}

async fn parse_json<T: DeserializeOwned + Send + 'static>(
    file: NamedTempFile,
) -> Result<T, String> {
    let parsed = on_disk(move || Ok(serde_json::from_reader(BufReader::new(file))?)).await;
    parsed.map_err(describe_malformed)
}

fn describe_malformed(why: impl std::fmt::Display) -> String {
    format!("the backup tool's answer is not understood: {why}")
}

/// Returns the names of the clusters in a repository. Barman's end with their major version.
///
/// # Errors
/// The repository cannot be read.
pub async fn list_clusters(repository: &Repository) -> Result<Vec<String>, BackupError> {
    let names: BTreeMap<String, Value> =
        parse_json(ask(repository, ToolAction::ListClusters, 0).await?).await?;
    Ok(names.into_keys().filter(|name| is_plain_word(name)).collect())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Catalog {
    pub async fn read(repository: &Repository, major: u32) -> Result<Self, BackupError> {
        let file = ask(repository, ToolAction::ListBackups, major).await?;
        // With a wrong key pgBackRest quotes bytes that JSON does not allow.
        let text = String::from_utf8_lossy(&on_disk(move || std::fs::read(file)).await?)
            .replace(char::is_control, " ");
        let answer: Value = serde_json::from_str(&text).map_err(describe_malformed)?;
        if repository.tool == BackupTool::Barman {
            let mut backups =
                Vec::from_iter(items(&answer["backups_list"]).iter().filter_map(of_barman));
            backups.sort_by_key(|it| it.ended);
            return Ok(Self { system_id: backups.last().map(|it| it.system_id.clone()), backups });
        }
        // The exit status is 0 also with a wrong key, or without a connection
        // (tests/upstream/pgbackrest-info-status.sh).
        let (stanza, status) = (&answer[0], &answer[0]["repo"][0]["status"]);
        if status["code"] == 99 {
            let line = status["message"].as_str().and_then(|it| it.lines().next()).unwrap_or("");
            let advice = if ["[CryptoError]", "[FormatError]"].iter().any(|it| line.starts_with(it))
            {
                ", as with a wrong repo1-cipher-pass"
            } else {
                ""
            };
            return Err(BackupError::with_output(describe_unreadable(repository) + advice, line));
        }
        let databases = items(&stanza["db"]);
        let backups = items(&stanza["backup"]).iter().filter_map(|it| of_pgbackrest(it, databases));
        let system_id = databases.last().map(|it| it["system-id"].to_string());
        Ok(Self { backups: backups.collect(), system_id })
    }

    pub fn check_owner(
        &self,
        repository: &Repository,
        is_own: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let Repository { location, cluster, .. } = repository;
        self.system_id.as_deref().filter(|id| !is_own(id)).map_or(Ok(()), |id| {
            Err(format!(
                "{location} belongs to another cluster named {cluster}, with the system identifier {id}: name another \
                 place, or get that cluster back with `hathi init --from-backup`"
            ))
        })
    }
}

/// Names go into command lines, and come from a shared place.
fn read_word(value: &Value) -> Option<String> {
    value.as_str().filter(|it| is_plain_word(it)).map(str::to_owned)
}

fn read_timeline(segment: &Value) -> Option<Timeline> {
    u32::from_str_radix(segment.as_str()?.get(..8)?, 16).ok().map(Timeline)
}

/// Returns the size of a segment at which this position is in the file of this name.
fn find_segment_bytes(at: Lsn, segment: &Value) -> Option<u64> {
    let (timeline, mut sizes) =
        (read_timeline(segment)?, (24..=30).chain(20..24).map(|it| 1 << it));
    sizes.find(|bytes| *segment == segment_name(timeline, at, *bytes))
}

fn of_pgbackrest(entry: &Value, databases: &[Value]) -> Option<Backup> {
    let database = databases.iter().find(|it| it["id"] == entry["database"]["id"])?;
    let major = database["version"].as_str()?.parse().ok()?;
    let start = Lsn::parse(entry["lsn"]["start"].as_str()?)?;
    Some(Backup {
        name: read_word(&entry["label"])?,
        system_id: database["system-id"].as_u64()?.to_string(),
        major,
        is_full: entry["type"] == "full",
        ended: DateTime::from_timestamp(entry["timestamp"]["stop"].as_i64()?.checked_add(1)?, 0)?,
        timeline: read_timeline(&entry["archive"]["stop"])?,
        start,
        stop: Lsn::parse(entry["lsn"]["stop"].as_str()?)?,
        segment_bytes: find_segment_bytes(start, &entry["archive"]["start"])?,
        bytes: entry["info"]["size"].as_u64(),
        archive: format!("{major}-{}", database["id"].as_u64()?),
        tablespaces: Vec::new(),
    })
}

fn of_barman(entry: &Value) -> Option<Backup> {
    let ended = NaiveDateTime::parse_from_str(entry["end_time"].as_str()?, "%c").ok()?.and_utc();
    let ended = entry["end_time_iso"].as_str().and_then(|it| it.parse().ok()).unwrap_or(ended);
    let start = Lsn::parse(entry["begin_xlog"].as_str()?)?;
    let tablespaces =
        items(&entry["tablespaces"]).iter().map(|it| Some(it[0].as_str()?.to_owned()));
    Some(Backup {
        name: read_word(&entry["backup_id"]).filter(|_| entry["status"] == "DONE")?,
        system_id: read_word(&entry["systemid"])?,
        major: u32::try_from(entry["version"].as_u64()? / 10_000).ok()?,
        is_full: true,
        ended: DateTime::from_timestamp(ended.timestamp() + 1, 0)?,
        timeline: read_timeline(&entry["end_wal"])?,
        start,
        stop: Lsn::parse(entry["end_xlog"].as_str()?)?,
        segment_bytes: find_segment_bytes(start, &entry["begin_wal"])?,
        bytes: entry["cluster_size"].as_u64(),
        archive: String::new(),
        tablespaces: tablespaces.collect::<Option<_>>()?,
    })
}

/// A file of an archive, without the checksum and the compression in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "String")]
enum WalFile {
    Other,
    History(Timeline),
    /// The three numbers of its name.
    Segment(Timeline, u32, u32),
}

impl From<String> for WalFile {
    fn from(path: String) -> Self {
        let name = path.rsplit('/').next().unwrap_or_default();
        let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
        match (number(0).map(Timeline), number(8), number(16)) {
            _ if [".partial", ".backup", ".tmp"].iter().any(|it| name.contains(it)) => Self::Other,
            (Some(timeline), Some(high), Some(low)) => Self::Segment(timeline, high, low),
            (Some(timeline), ..) if name.contains(".history") => Self::History(timeline),
            _ => Self::Other,
        }
    }
}

#[derive(Deserialize)]
struct Stored {
    /// Unix time, by the clock of the storage.
    #[serde(default)]
    time: i64,
}

/// The files of an archive, and the way to one of its timelines.
pub(super) struct Archive {
    files: BTreeMap<WalFile, Stored>,
    timeline: Timeline,
    ancestors: Vec<TimelineEnd>,
}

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
    /// The archive goes on after that segment.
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
        archived.map_or(self.has_later_wal, |it| {
            it.0.saturating_sub(self.end.0) >= self.backup.segment_bytes
        })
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
                "the archive lacks {}, so the backup {} can be recovered only up to {until}: put that file back, name \
                 an earlier --time, or give up the later commits with --accept-gap",
                self.next, self.backup.name
            )),
            Some(_) if !may_grow => {
                Err(format!("the archive ends at {until}: leave --time out to restore all of it"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Archive {
    /// Reads the archive of a backup, for the newest timeline that is not above `limit`.
    async fn read(
        repository: &Repository,
        backup: &Backup,
        limit: Option<Timeline>,
    ) -> Result<Self, BackupError> {
        let Backup { archive, major, .. } = backup;
        let files: BTreeMap<WalFile, Stored> =
            parse_json(ask(repository, ToolAction::ListWal(archive), *major).await?).await?;
        let timelines = files.keys().filter_map(|file| match *file {
            WalFile::History(timeline) | WalFile::Segment(timeline, ..) => Some(timeline),
            WalFile::Other => None,
        });
        let timeline = timelines.filter(|it| limit.is_none_or(|limit| *it <= limit)).max();
        let (timeline, mut ancestors) = (timeline.unwrap_or(Timeline(1)), Vec::new());
        // A timeline that is older than the archive has no history file there.
        if files.contains_key(&WalFile::History(timeline)) {
            let action = ToolAction::ReadHistory { archive, name: &history_name(timeline) };
            let file = ask(repository, action, *major).await?;
            ancestors = timeline_history::parse(&on_disk(move || io::read_to_string(file)).await?);
        }
        Ok(Self { files, timeline, ancestors })
    }

    /// Returns the timeline of the last byte before this position.
    fn timeline_before(&self, position: u64) -> Timeline {
        let later = self.ancestors.iter().rev().take_while(|end| position <= end.switch_lsn.0);
        later.last().map_or(self.timeline, |end| end.timeline)
    }

    /// Lists the segments of a range after the end of its backup: the start, the name, and the Unix time of its storage.
    pub fn list_segments(&self, range: &Range) -> impl Iterator<Item = (Lsn, String, i64)> {
        let bytes = range.backup.segment_bytes;
        (range.backup.stop.0.div_ceil(bytes)..range.end.0 / bytes).filter_map(move |number| {
            let start = Lsn(number * bytes);
            let name = segment_name(self.timeline_before(start.0 + bytes), start, bytes);
            Some((start, name.clone(), self.files.get(&name.into())?.time))
        })
    }

    /// Follows the WAL as a recovery would. `None`: the backup is of another history, or lacks some of its own WAL.
    fn follow(&self, backup: Backup, time: Option<DateTime<Utc>>) -> Option<Range> {
        let bytes = backup.segment_bytes;
        let timeline_at = |start: u64| self.timeline_before(start.saturating_add(bytes));
        let file_at = |at: u64| {
            WalFile::Segment(timeline_at(at), (at >> 32) as u32, (at % (1 << 32) / bytes) as u32)
        };
        let (mut end, mut until) = (backup.start.0 / bytes * bytes, backup.ended);
        while let Some(stored) = self.files.get(&file_at(end)) {
            end = end.checked_add(bytes)?;
            until = until.max(DateTime::from_timestamp(stored.time, 0)?);
        }
        // The timeline and the start of each segment, whether it is on the way, and when it was stored.
        let mut segments = self.files.iter().filter_map(|(file, stored)| {
            let WalFile::Segment(timeline, high, low) = *file else { return None };
            let start = (u64::from(high) << 32) | (u64::from(low) * bytes);
            Some((timeline, start, *file == file_at(start), stored.time))
        });
        let has_later_wal = segments.clone().any(|(_, start, is_own, _)| is_own && start > end);
        let wanted = time.map_or(i64::MAX, |it| it.timestamp());
        let nearest = segments
            .clone()
            .min_by_key(|&(.., is_own, at)| (at < wanted, at.abs_diff(wanted), !is_own));
        let next = segment_name(timeline_at(end), Lsn(end), bytes);
        let is_usable =
            end >= backup.stop.0 && self.timeline_before(backup.stop.0) == backup.timeline;
        is_usable.then_some(Range {
            backup,
            timeline: self.timeline,
            end: Lsn(end),
            until,
            next,
            has_later_wal,
            newest_timeline: segments.next_back()?.0,
            rival: nearest.filter(|it| !it.2).map(|it| it.0),
        })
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

/// Returns the range of each backup that leads to the wanted timeline, the oldest first.
///
/// # Errors
/// The repository cannot be read.
pub async fn find_ranges(
    repository: &Repository,
    wanted: &Wanted,
) -> Result<Vec<Range>, BackupError> {
    Ok(read_archive(repository, wanted).await?.map(|it| it.0).unwrap_or_default())
}

/// As [`find_ranges`], with the archive. `None`: there is no backup.
pub(super) async fn read_archive(
    repository: &Repository,
    wanted: &Wanted,
) -> Result<Option<(Vec<Range>, Archive)>, BackupError> {
    let mut backups = Catalog::read(repository, wanted.major).await?.backups;
    backups.retain(|it| match (&wanted.backup, &wanted.system_id) {
        (Some(name), _) => it.name == *name,
        (None, id) => id.as_ref().is_none_or(|id| *id == it.system_id),
    });
    let before = backups.iter().rfind(|it| wanted.time.is_none_or(|time| it.ended <= time));
    let Some(newest) = before.or(backups.first()).cloned() else { return Ok(None) };
    let is_known = wanted.system_id.as_ref().is_none_or(|id| *id == newest.system_id);
    let archive = Archive::read(repository, &newest, wanted.timeline.filter(|_| is_known)).await?;
    let time = wanted.time;
    backups.retain(|it| (&it.archive, &it.system_id) == (&newest.archive, &newest.system_id));
    Ok(on_disk(move || {
        Ok(Some((backups.into_iter().filter_map(|it| archive.follow(it, time)).collect(), archive)))
    })
    .await?)
}

/// Returns the range of the newest backup that has ended before the wanted time.
///
/// # Errors
/// There is none, or the repository cannot be read.
pub async fn find_range(repository: &Repository, wanted: &Wanted) -> Result<Range, BackupError> {
    let ranges = find_ranges(repository, wanted).await?;
    let found = ranges.iter().rfind(|it| wanted.time.is_none_or(|time| it.backup.ended <= time));
    let Repository { location, cluster, .. } = repository;
    let name = wanted.backup.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
    Ok(found.cloned().ok_or_else(|| match ranges.first() {
        Some(first) => format!("{location} can restore no time before {}: name a later one", format_time(first.backup.ended)),
        None => format!("{location}, as this machine sees it, has no complete backup{name} of the cluster {cluster}"),
    })?)
}
