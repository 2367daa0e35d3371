//! Asks a repository for its backups, and for the entries of its directories.

use super::{BackupError, READ_LIMIT, quote, run, shell};
use chrono::{DateTime, NaiveDateTime, Utc};
use hathi_config::{BackupTool, Repository, ToolAction};
use hathi_dcs::{Lsn, Timeline};
use hathi_disk::on_disk;
use hathi_model::restore::is_plain_word;
use hathi_postgres_formats::wal_record::segment_name;
use serde::Deserialize;
use serde_json::{Deserializer, Value};
use std::collections::{BTreeMap, BTreeSet};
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
    /// In a [`Catalog`] it is 0 if the tool's list does not tell it.
    pub segment_bytes: u64,
    /// The size of the restored data, if the tool tells it.
    pub bytes: Option<u64>,
    /// pgBackRest's identifier of the archive with its WAL.
    pub archive: String,
    /// The names of the tablespaces, for Barman.
    pub tablespaces: Vec<String>,
    /// The backups whose files it needs, from the full one to itself.
    pub parts: Vec<String>,
    /// pgBackRest has copied a page with a wrong checksum into it.
    pub is_marked: bool,
    /// A verification has found a file of one of its parts damaged.
    pub is_broken: bool,
}

impl Backup {
    /// Returns why it is restored only for an operator who names it.
    pub fn describe_damage(&self) -> Option<String> {
        let name = &self.name;
        let marked = self.is_marked.then(|| format!("the backup {name} has a damaged page"));
        let broken = || format!("a verification has found a file of the backup {name} damaged");
        self.is_broken.then(broken).or(marked)
    }
}

/// What a repository has under the name of a cluster.
#[derive(Default)]
pub(super) struct Catalog {
    /// The oldest first.
    pub backups: Vec<Backup>,
    /// The subjects of the notes about damage: names of backups, and of segments with the time of their storage.
    pub damaged: BTreeSet<String>,
    /// That of the data whose WAL belongs there now.
    system_id: Option<String>,
}

/// Returns the output of the tool. It goes through a file, which keeps it apart from the warnings and out of the log.
pub(super) async fn ask(
    repository: &Repository,
    action: ToolAction<'_>,
    major: u32,
) -> Result<String, BackupError> {
    let file = on_disk(NamedTempFile::new).await?;
    // pgBackRest takes a missing directory for an empty one. A mount that hangs holds the shell, and no thread.
    let test = repository.directory().map(|it| format!("true <{}/ && ", quote(it)));
    let command = repository.command(action, Path::new(""), Some(major));
    let line =
        format!("{}{{ {command}; }} >{}; exit", test.unwrap_or_default(), quote(file.path()));
    run(shell(&line)?, &describe_unreadable(repository), READ_LIMIT).await?;
    Ok(String::from_utf8_lossy(&on_disk(move || std::fs::read(file)).await?).into_owned())
}

pub(super) async fn ask_json(
    repository: &Repository,
    action: ToolAction<'_>,
    major: u32,
) -> Result<Value, BackupError> {
    // With a wrong key pgBackRest quotes bytes that JSON does not allow.
    let text = ask(repository, action, major).await?.replace(char::is_control, " ");
    Ok(serde_json::from_str(&text).map_err(describe_malformed)?)
}

/// An entry of a directory.
#[derive(Deserialize)]
pub(super) struct Stored {
    /// Unix time, by the clock of the storage.
    #[serde(default)]
    pub time: i64,
}

/// Returns the entries of each directory that the action lists.
pub(super) async fn list(
    repository: &Repository,
    action: ToolAction<'_>,
    major: u32,
) -> Result<Vec<BTreeMap<String, Stored>>, BackupError> {
    let text = ask(repository, action, major).await?;
    let parse = move || Deserializer::from_str(&text).into_iter().map(|it| Ok(it?)).collect();
    Ok(on_disk(parse).await.map_err(describe_malformed)?)
}

pub(super) fn describe_unreadable(repository: &Repository) -> String {
    format!("the repository {} cannot be read", repository.location)
}

fn describe_malformed(why: impl std::fmt::Display) -> String {
    format!("the backup tool's answer is not understood: {why}")
}

/// Returns the names of the clusters in a repository. Barman's end with their major version.
///
/// # Errors
/// The repository cannot be read.
pub async fn list_clusters(repository: &Repository) -> Result<Vec<String>, BackupError> {
    let names = list(repository, ToolAction::ListClusters, 0).await?.into_iter().flatten();
    Ok(names.map(|it| it.0).filter(|name| is_plain_word(name)).collect())
}

/// Returns those of these backups whose files are gone. pgBackRest lists such a one until its next backup.
pub(super) async fn find_lost(
    repository: &Repository,
    names: &[String],
    major: u32,
) -> Result<Vec<String>, BackupError> {
    let listed = list(repository, ToolAction::ListFiles(names), major).await?;
    let is_essential = |file: &String| file == "backup.manifest" || file.starts_with("data.tar");
    let lost = names.iter().zip(listed).filter(|it| !it.1.keys().any(is_essential));
    Ok(lost.map(|it| it.0.clone()).collect())
}

/// One of the repositories of pgBackRest, each of which gets all WAL.
pub(super) struct Destination {
    pub number: u64,
    pub lacks_stanza: bool,
    /// The end of its last backup of these data.
    pub last_backup: Option<DateTime<Utc>>,
}

/// Returns ours and those that pgBackRest's file adds. Barman has none.
pub(super) async fn list_destinations(
    repository: &Repository,
    major: u32,
) -> Result<Vec<Destination>, BackupError> {
    let stanza = &ask_json(repository, ToolAction::ListRepositories, major).await?[0];
    let read = |entry: &Value| {
        let is_here = |it: &&Value| it["repo-key"] == entry["key"];
        let present = Vec::from_iter(items(&stanza["db"]).iter().rfind(is_here).cloned());
        let backups = items(&stanza["backup"]).iter().filter(|it| is_here(&&it["database"]));
        Some(Destination {
            number: entry["key"].as_u64()?,
            lacks_stanza: matches!(entry["status"]["code"].as_u64(), Some(1 | 3)),
            last_backup: backups.filter_map(|it| Some(of_pgbackrest(it, &present)?.ended)).max(),
        })
    };
    Ok(items(&stanza["repo"]).iter().filter_map(read).collect())
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Catalog {
    pub async fn read(repository: &Repository, major: u32) -> Result<Self, BackupError> {
        let answer = ask_json(repository, ToolAction::ListBackups, major).await?;
        if repository.tool == BackupTool::Barman {
            let mut backups =
                Vec::from_iter(items(&answer["backups_list"]).iter().filter_map(of_barman));
            backups.sort_by_key(|it| it.ended);
            let system_id = backups.last().map(|it| it.system_id.clone());
            return Ok(Self { system_id, backups, ..Self::default() });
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
        let mut catalog = Self { backups: backups.collect(), system_id, ..Self::default() };
        let notes = items(&stanza["backup"]).iter().filter_map(|it| it["annotation"].as_object());
        catalog.add_notes(notes.flat_map(|it| it.keys()));
        Ok(catalog)
    }

    /// Takes over those of these names that are notes about damage.
    pub fn add_notes<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.damaged.extend(names.filter_map(|it| Repository::damaged_by(it)));
        for backup in &mut self.backups {
            backup.is_broken = backup.parts.iter().any(|it| self.damaged.contains(it));
        }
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
                 place, or get that cluster back with `hathi init --from-backup REPOSITORY`"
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

pub(super) fn is_segment_size(bytes: &u64) -> bool {
    bytes.is_power_of_two() && (1 << 20..=1 << 30).contains(bytes)
}

/// Returns the size of a segment at which this position is in the file of this name. Several sizes fit the first file of
/// a directory, and one fits any other.
fn find_segment_bytes(at: Lsn, segment: &Value) -> Option<u64> {
    let (timeline, mut sizes) = (read_timeline(segment)?, (20..=30).map(|it| 1 << it));
    sizes.find(|bytes| *segment == segment_name(timeline, at, *bytes) && at.0 % (1 << 32) >= *bytes)
}

fn of_pgbackrest(entry: &Value, databases: &[Value]) -> Option<Backup> {
    let database = databases.iter().find(|it| it["id"] == entry["database"]["id"])?;
    let major = database["version"].as_str()?.parse().ok()?;
    let start = Lsn::parse(entry["lsn"]["start"].as_str()?)?;
    let parts = items(&entry["reference"]).iter().chain([&entry["label"]]).map(read_word);
    Some(Backup {
        name: read_word(&entry["label"])?,
        system_id: database["system-id"].as_u64()?.to_string(),
        major,
        is_full: entry["type"] == "full",
        ended: DateTime::from_timestamp(entry["timestamp"]["stop"].as_i64()?.checked_add(1)?, 0)?,
        timeline: read_timeline(&entry["archive"]["stop"])?,
        start,
        stop: Lsn::parse(entry["lsn"]["stop"].as_str()?)?,
        segment_bytes: find_segment_bytes(start, &entry["archive"]["start"]).unwrap_or(0),
        bytes: entry["info"]["size"].as_u64(),
        archive: format!("{major}-{}", database["id"].as_u64()?),
        tablespaces: Vec::new(),
        parts: parts.collect::<Option<_>>()?,
        is_marked: entry["error"] == true,
        is_broken: false,
    })
}

pub(super) fn of_barman(entry: &Value) -> Option<Backup> {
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
        segment_bytes: entry["xlog_segment_size"].as_u64().filter(is_segment_size).unwrap_or(0),
        bytes: entry["cluster_size"].as_u64(),
        archive: String::new(),
        tablespaces: tablespaces.collect::<Option<_>>()?,
        parts: vec![read_word(&entry["backup_id"])?],
        is_marked: false,
        is_broken: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_segment_is_not_guessed() {
        for (position, name, megabytes) in [
            ("0/2000028", "000000010000000000000002", Some(16)),
            ("1/4000028", "000000010000000100000001", Some(64)),
            ("1/FFF00028", "000000010000000100000FFF", Some(1)),
            ("1/28", "000000010000000100000000", None),
            ("1/2000028", "000000010000000100000000", None),
        ] {
            let bytes = find_segment_bytes(Lsn::parse(position).unwrap(), &name.into());
            assert_eq!(bytes.map(|it| it >> 20), megabytes, "{position}");
        }
    }
}
