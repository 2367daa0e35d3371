//! Keeps the WAL after the fork of two histories if it has commits, because a rewind or a new copy removes their only copy.
//!
//! ```text
//!  DATA.kept/wal-TIMELINE-FORK/   the segments from the fork to the last commit
//!                       summary   the line for the operator; it is written last
//! ```

use crate::copy_check::{SourceTimelines, timelines_of};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_dcs::{Deadline, Lsn, Timeline};
use hathi_model::upstream::{TimelineEnd, Upstream};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_postgres_data_dir::atomic_files::{list_if_present, replace};
use hathi_postgres_data_dir::blocking::try_blocking;
use hathi_postgres_data_dir::{disk_space, kept_dir, unfinished_rewind};
use hathi_postgres_formats::control_file::ControlFile;
use hathi_postgres_formats::timeline_history::{self, history_name};
use hathi_postgres_formats::wal_end::{self, Commits};
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::directory::storage::replay_start;
use hathi_postgres_settings::PostgresSettings;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// No further segment of one fork is kept after this many bytes, because the member waits for their copy.
const MAX_FORK_BYTES: u64 = 256 << 20;
/// The oldest forks are removed if all together have more bytes.
const MAX_TOTAL_BYTES: u64 = 1 << 30;
const MAX_AGE: TimeDelta = TimeDelta::days(14);
const PREFIX: &str = "wal-";
const SUMMARY: &str = "summary";
/// Time limit in milliseconds for the control file, and for the answer of the source.
const LIMIT_MS: u64 = 5_000;

/// Keeps the commits of the stopped server that `source` lacks. A failure is only logged: a member with a full or damaged
/// disk must still be able to return.
pub async fn keep(data_dir: &DataDirectory, settings: &PostgresSettings, source: &Upstream) {
    let kept = async {
        let Some(control) = data_dir.control_file(Deadline::in_ms(LIMIT_MS)).await else {
            return Ok(());
        };
        let address = ServerAddress::from_url(&source.conn_url).ok_or("it has no address")?;
        let history = timelines_of(settings, &address, Deadline::in_ms(LIMIT_MS)).await;
        let history = history.map_err(|why| why.to_string())?;
        let data_dir = settings.data_dir.clone();
        let work = move || keep_after_fork(&data_dir, &control, &history);
        try_blocking("the copy", work).await.map_err(|why| why.to_string())
    };
    let kept: Result<(), String> = kept.await;
    if let Err(why) = kept {
        tracing::error!("WAL that {} may lack is not kept: {why}", source.name);
    }
}

/// Returns the last position that two histories share. Each has its timelines with their ends, the oldest first.
fn find_fork(own: &[(Timeline, Lsn)], theirs: &[(Timeline, Lsn)]) -> Option<Lsn> {
    let mut begin = None;
    for (own, theirs) in own.iter().zip(theirs) {
        if own.0 != theirs.0 {
            return begin;
        }
        if own.1 != theirs.1 {
            return Some(own.1.min(theirs.1));
        }
        begin = Some(own.1);
    }
    None
}

fn keep_after_fork(
    data_dir: &Path,
    control: &ControlFile,
    source: &SourceTimelines,
) -> io::Result<()> {
    let wal = data_dir.join("pg_wal");
    // After pg_rewind has begun to write, the WAL is that of its source.
    if control.system_id != source.system_id || unfinished_rewind::find(data_dir).is_some() {
        return Ok(());
    }
    let (from, applied) = replay_start(control);
    let Some(end) = wal_end::find(&wal, from, applied) else { return Ok(()) };
    let own_ends = match end.timeline {
        Timeline(..2) => Vec::new(),
        later => timeline_history::parse(&fs_err::read_to_string(wal.join(history_name(later)))?),
    };
    let history = |ends: &[TimelineEnd], last| {
        let ended = ends.iter().map(|end| (end.timeline, end.switch_lsn));
        Vec::from_iter(ended.chain([(last, Lsn(u64::MAX))]))
    };
    let mut own = history(&own_ends, end.timeline);
    let Some(fork) = find_fork(&own, &history(&source.ends, source.timeline)) else {
        return Ok(());
    };
    own.reverse();
    let Some(commits) = wal_end::find_commits(&wal, &own, fork, end.lsn) else { return Ok(()) };
    let kept = kept_dir::path(data_dir);
    let directory = kept.join(format!("{PREFIX}{}-{:X}", end.timeline, fork.0));
    // An earlier attempt of this rewind or copy has kept it.
    if directory.join(SUMMARY).exists() {
        return Ok(());
    }
    kept_dir::create(&kept)?;
    kept_dir::create(&directory)?;
    let copied = copy_segments(&commits.segments, &directory)?;
    let summary = describe(&commits, fork, copied, &directory);
    tracing::warn!("{summary}");
    replace(&directory.join(SUMMARY), summary.as_bytes(), 0o600)
}

/// Copies the first segments, and returns their number. A link would not do, because pg_rewind overwrites the files in place.
fn copy_segments(segments: &[PathBuf], directory: &Path) -> io::Result<usize> {
    // The rewind or the copy needs room, too.
    let (room, mut bytes) = (disk_space::measure(directory)?.free / 2, 0);
    for (copied, segment) in segments.iter().enumerate() {
        let size = fs_err::metadata(segment)?.len();
        if bytes >= MAX_FORK_BYTES || bytes + size > room {
            return Ok(copied);
        }
        let copy = directory.join(segment.file_name().unwrap_or_default());
        bytes += fs_err::copy(segment, &copy)?;
        hathi_disk::sync(&copy)?;
    }
    Ok(segments.len())
}

fn describe(commits: &Commits, fork: Lsn, copied: usize, directory: &Path) -> String {
    let time = |seconds| DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    let (first, last) = (time(commits.first_at), time(commits.last_at));
    let transactions = match commits.count {
        1 => format!("1 transaction, committed at {first}, is"),
        count => format!("{count} transactions, committed from {first} to {last}, are"),
    };
    let part = match commits.segments.len() {
        all if copied < all => format!("only {copied} of {all} files of "),
        _ => String::new(),
    };
    let (start, until) = (commits.start, (Utc::now() + MAX_AGE).date_naive());
    let gap = if start > fork { ", and earlier WAL was recycled" } else { "" };
    format!(
        "{transactions} not in the leader's history{gap}; kept until {until} in {}: {part}the WAL from {start}",
        directory.display()
    )
}

/// Removes what is beyond the limits, and returns the summaries of the rest, the newest first. Blocks on the disk.
pub fn prune_and_list(data_dir: &Path) -> io::Result<Vec<String>> {
    let mut forks = Vec::new();
    for entry in list_if_present(&kept_dir::path(data_dir))? {
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            let written = entry.path().join(SUMMARY).metadata().or_else(|_| entry.metadata());
            forks.push((DateTime::<Utc>::from(written?.modified()?), entry.path()));
        }
    }
    forks.sort();
    let (mut summaries, mut bytes) = (Vec::new(), 0);
    for (newer, (written, directory)) in forks.into_iter().rev().enumerate() {
        let files = list_if_present(&directory)?;
        bytes += files.iter().flat_map(fs::DirEntry::metadata).map(|it| it.len()).sum::<u64>();
        if Utc::now() - written > MAX_AGE || newer > 0 && bytes > MAX_TOTAL_BYTES {
            tracing::info!("the kept WAL in {} is removed", directory.display());
            fs_err::remove_dir_all(&directory)?;
        } else {
            summaries.extend(fs::read_to_string(directory.join(SUMMARY)));
        }
    }
    Ok(summaries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fork_is_the_last_shared_position() {
        const OPEN: u64 = u64::MAX;
        let history = |ends: &[(u32, u64)]| {
            Vec::from_iter(ends.iter().map(|(timeline, end)| (Timeline(*timeline), Lsn(*end))))
        };
        for (own, theirs, expected) in [
            (&[(1, OPEN)][..], &[(1, 50), (2, OPEN)][..], Some(50)),
            (&[(1, 40), (2, OPEN)], &[(1, 50), (2, OPEN)], Some(40)),
            (&[(1, 50), (2, OPEN)], &[(1, 50), (3, OPEN)], Some(50)),
            (&[(1, 50), (2, OPEN)], &[(1, 50), (2, 70), (3, OPEN)], Some(70)),
            (&[(1, 50), (2, OPEN)], &[(1, 50), (2, OPEN)], None),
        ] {
            assert_eq!(find_fork(&history(own), &history(theirs)), expected.map(Lsn), "{own:?}");
        }
    }

    #[test]
    fn kept_wal_has_limits_of_age_and_size() {
        for (forks, expected) in [
            (&[(0, 1), (13, 1), (15, 1)][..], &["0", "13"][..]),
            (&[(0, 300), (1, 700), (2, 300)], &["0", "1"]),
            (&[(0, 2000)], &["0"]),
        ] {
            let root = tempfile::tempdir().unwrap();
            for &(days, megabytes) in forks {
                let directory = root.path().join(format!("data.kept/{PREFIX}{days}"));
                fs::create_dir_all(&directory).unwrap();
                let segment = fs::File::create(directory.join("segment")).unwrap();
                segment.set_len(megabytes << 20).unwrap();
                fs::write(directory.join(SUMMARY), days.to_string()).unwrap();
                let summary = fs::File::open(directory.join(SUMMARY)).unwrap();
                summary.set_modified((Utc::now() - TimeDelta::days(days)).into()).unwrap();
            }
            assert_eq!(prune_and_list(&root.path().join("data")).unwrap(), expected);
            let left = fs::read_dir(root.path().join("data.kept")).unwrap();
            assert_eq!(left.count(), expected.len());
        }
    }
}
