//! Verifies that a restore of the cluster gives the data that were asked for.
//!
//! ```text
//!  the method ──► prepare: pg_control, backup_label ──► the recovery ──► confirm: what it has replayed ──► the decision
//! ```
//! PostgreSQL stops before the first transaction that has ended after the target time. It does not notice that the backup
//! already contains later ones, unless one has ended during the backup. So the backup must be shown to have begun before
//! the target. The times in `backup_label` cannot show that, because the abbreviation of a time zone is ambiguous.

use chrono::{DateTime, Utc};
use hathi_dcs::{Deadline, Lsn, Timeline};
use hathi_model::cluster_history::{ClusterHistory, Lineage};
use hathi_model::effects::PgError;
use hathi_model::restore::RestoreTarget;
use hathi_model::upstream::TimelineEnd;
use hathi_pgclient::session::{Session, literal};
use hathi_postgres_data_dir::agent_files::{LAST_COMMIT_FILE, RESTORE_DIR};
use hathi_postgres_data_dir::atomic_files::{mode_for, replace};
use hathi_postgres_data_dir::blocking::try_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::backup_label::{self, WalPosition};
use hathi_postgres_formats::control_file::ControlFile;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::included_files::{argument, name};
use hathi_postgres_formats::timeline_history::{self, history_name};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

const OPERATION: &str = "checking the recovery";

pub(super) const NAME_OLDER_BACKUP: &str =
    "name an older backup with --backup, which replaces {backup} in the method's command";

/// The facts of a backup in which no server has run yet.
#[derive(Clone, Debug)]
struct Backup {
    system_id: String,
    /// It has the major version of the data that it replaces, or there are none.
    has_same_version: bool,
    /// The position at which the replay begins.
    start: WalPosition,
    /// The history file of that timeline; empty if the backup has none.
    ancestors: Vec<TimelineEnd>,
    /// The second in which the checkpoint in pg_control began, as Unix time on the primary's clock.
    checkpoint_time: Option<i64>,
    /// That checkpoint is the one at `start`, and not a later one during the backup.
    is_first_checkpoint: bool,
}

/// What the recovery has to show. It is kept in a file, because the agent may be restarted meanwhile.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Expectation {
    /// `recovery_target_time`, as PostgreSQL gets it.
    time: Option<String>,
    /// Unix time before which the backup has certainly begun.
    began_before: Option<i64>,
    /// `None`: the operator or the method has chosen the timeline, or the cluster's is not known.
    lineage: Option<Lineage>,
    /// The position that a recovery without a target has to reach, because the cluster has archived its WAL up to there.
    archived: Option<Lsn>,
}

fn expectation_file(data_dir: &Path) -> PathBuf {
    data_dir.join(RESTORE_DIR).join("expected")
}

fn history_file(data_dir: &Path, timeline: Timeline) -> PathBuf {
    data_dir.join("pg_wal").join(history_name(timeline))
}

/// Returns the target for the placeholders of the method, which runs before the identifier of its backup is known.
pub(super) fn target_for_method(target: &RestoreTarget, history: &ClusterHistory) -> RestoreTarget {
    let lineage = history.lineage_at(&history.system_id, target.time);
    let known = lineage.filter(|_| history.other_ids.is_empty());
    let timeline = target.timeline.clone().or(known.map(|it| it.timeline.to_string()));
    RestoreTarget { timeline, ..target.clone() }
}

/// Judges the backup in `data_dir` by the recovery settings in its postgresql.auto.conf, and adds the timeline to them.
/// `old_dir` has the data that it replaces. Blocks on the disk.
///
/// # Errors
/// The backup cannot give what was asked for; the text says what to do.
pub(super) fn prepare(
    data_dir: &Path,
    old_dir: &Path,
    control: Option<&ControlFile>,
    target: &RestoreTarget,
    history: &ClusterHistory,
) -> io::Result<()> {
    let backup = control.and_then(|control| read_backup(data_dir, old_dir, control));
    let unreadable = "the backup has no readable global/pg_control: check the method's command";
    let backup = backup.ok_or_else(|| io::Error::other(unreadable))?;
    let file = data_dir.join("postgresql.auto.conf");
    let auto_conf = fs::read(&file)?;
    let expectation = judge(&backup, &String::from_utf8_lossy(&auto_conf), target, history)
        .map_err(io::Error::other)?;
    if let Some(timeline) = expectation.lineage.as_ref().map(|lineage| lineage.timeline) {
        let line = format!("recovery_target_timeline = '{timeline}'\n");
        replace(&file, &[auto_conf, line.into()].concat(), mode_for(data_dir, &file))?;
        // PostgreSQL demands this file, and the archive lacks it if the timeline is older than the archive.
        let wanted = history_file(data_dir, timeline);
        if backup.system_id == history.system_id
            && !wanted.exists()
            && let Ok(bytes) = fs::read(history_file(old_dir, timeline))
        {
            replace(&wanted, &bytes, mode_for(data_dir, &wanted))?;
        }
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir.join(RESTORE_DIR))?;
    replace(&expectation_file(data_dir), &serde_json::to_vec(&expectation)?, 0o600)
}

fn read_backup(data_dir: &Path, old_dir: &Path, control: &ControlFile) -> Option<Backup> {
    // Without a label, as in a snapshot, the replay begins at the checkpoint of pg_control.
    let last = WalPosition { timeline: control.checkpoint_timeline, lsn: control.checkpoint_redo };
    let start = backup_label::redo_start(data_dir).unwrap_or(last);
    let ancestors =
        file_bytes::read_lossy(history_file(data_dir, start.timeline)).unwrap_or_default();
    Some(Backup {
        system_id: control.system_id.as_ref()?.as_str().to_owned(),
        has_same_version: [0, major_version(data_dir)].contains(&major_version(old_dir)),
        start,
        ancestors: timeline_history::parse(&ancestors),
        checkpoint_time: control.checkpoint_time.filter(|_| last.lsn >= start.lsn),
        is_first_checkpoint: last.lsn == start.lsn,
    })
}

/// Reads the usual forms of a time with an offset. PostgreSQL reads the others, in [`confirm`].
fn parse_time(text: &str) -> Option<DateTime<Utc>> {
    let text = text.replace(" UTC", "+00").replace('T', " ");
    DateTime::parse_from_str(&text, "%Y-%m-%d %H:%M:%S%.f%#z").ok().map(|time| time.to_utc())
}

/// Refuses a backup that is known to be wrong, and returns what remains to be shown.
fn judge(
    backup: &Backup,
    auto_conf: &str,
    target: &RestoreTarget,
    history: &ClusterHistory,
) -> Result<Expectation, String> {
    let setting = |wanted: &str| {
        let line = auto_conf.lines().rfind(|line| name(line) == wanted);
        line.map(argument).filter(|value| !value.is_empty())
    };
    let (id, start) = (&backup.system_id, backup.start);
    // The records do not reach back over every upgrade, so another version is not refused here.
    if *id != history.system_id && !history.other_ids.contains(id) && backup.has_same_version {
        return Err(format!(
            "the backup is of another cluster: its system identifier is {id}, and the cluster's is {}; check the \
             method's command, or name a backup of this cluster with --backup",
            history.system_id
        ));
    }
    let time_text = setting("recovery_target_time");
    let time = target.time.or_else(|| time_text.as_deref().and_then(parse_time));
    let began = backup.checkpoint_time.filter(|_| backup.is_first_checkpoint);
    if let Some(began) = began.and_then(|seconds| DateTime::from_timestamp(seconds, 0))
        && let Some(time) = time.filter(|time| *time < began)
    {
        return Err(format!(
            "the backup is newer than the target: it began at {began}, after {time}; {NAME_OLDER_BACKUP}"
        ));
    }
    if let Some(lsn) = setting("recovery_target_lsn").and_then(|text| Lsn::parse(&text))
        && lsn < start.lsn
    {
        return Err(format!(
            "the backup is newer than the target: it begins at {start}, after {lsn}; {NAME_OLDER_BACKUP}"
        ));
    }
    // These two may have come from `{timeline}`. `--time` replaces every target of the method.
    let defaults = ["latest".to_owned(), history.present.timeline.to_string()];
    let of_method = setting("recovery_target_timeline").filter(|it| !defaults.contains(it));
    let is_chosen = target.timeline.is_some() || (of_method.is_some() && target.time.is_none());
    let lineage = history.lineage_at(id, time).filter(|_| !is_chosen);
    if let Some(lineage) = &lineage
        && (lineage.excludes(start.timeline, start.lsn) || lineage.contradicts(&backup.ancestors))
    {
        return Err(format!(
            "the backup begins at {start}, which is not in the history of the cluster's timeline {}: name another \
             backup with --backup, or another timeline with --timeline",
            lineage.timeline
        ));
    }
    let began_before = backup.checkpoint_time.map(|second| second.saturating_add(1));
    let has_target = ["", "_lsn", "_name", "_time", "_xid"]
        .iter()
        .any(|kind| setting(&format!("recovery_target{kind}")).is_some());
    // That is the command of a backup that is meant to be restored without the archive.
    let reads_archive = setting("restore_command").is_none_or(|command| command != "false");
    let archived = history.archived.filter(|_| !has_target && reads_archive && lineage.is_some());
    Ok(Expectation { time: time_text, began_before, lineage, archived })
}

/// Returns the time of the last transaction that this run of the server has replayed; `None`: it tells of none.
pub(crate) async fn read_last_commit(session: &Session) -> Option<DateTime<Utc>> {
    let sql = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint";
    let row = session.row(sql, Deadline::in_ms(60_000)).await.ok()?;
    DateTime::from_timestamp_micros(row.get(0)?.parse().ok()?)
}

/// Checks a server that has ended its recovery. A custom bootstrap has no expectation, and passes.
pub(super) async fn confirm(data_dir: &Path, session: &Session) -> Result<(), PgError> {
    let file = expectation_file(data_dir);
    let (note, last_commit) = (data_dir.join(LAST_COMMIT_FILE), read_last_commit(session).await);
    let read = move || -> io::Result<Option<Expectation>> {
        last_commit.map_or(Ok(()), |time| replace(&note, time.to_rfc3339().as_bytes(), 0o600))?;
        match fs::read(&file) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    };
    let Some(Expectation { time, began_before, lineage, archived }) =
        try_blocking(OPERATION, read).await?
    else {
        return Ok(());
    };
    // A transaction that was replayed has ended after the beginning of the backup, and not after the target.
    let sql = format!(
        "SELECT pg_last_xact_replay_timestamp() IS NOT NULL OR {}::timestamptz >= to_timestamp({}), \
         left(pg_walfile_name(pg_current_wal_lsn()), 8), pg_size_bytes(current_setting('wal_segment_size'))",
        time.as_deref().map_or_else(|| "NULL".to_owned(), literal),
        began_before.map_or_else(|| "NULL".to_owned(), |seconds| seconds.to_string()),
    );
    let row = session.row(&sql, Deadline::in_ms(60_000)).await;
    let row = row.map_err(|why| PgError::failed(OPERATION, why))?;
    if let Some(time) = time.filter(|_| row.get(0) != Some("t")) {
        let why = format!(
            "the backup may be newer than the target: its last checkpoint is not older than {time}, and no \
             transaction was replayed; {NAME_OLDER_BACKUP}"
        );
        return Err(PgError::failed(OPERATION, why));
    }
    let Some(lineage) = lineage else { return Ok(()) };
    let timeline = row.get(1).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    let timeline =
        timeline.ok_or_else(|| PgError::failed(OPERATION, "the timeline is not known"))?;
    let file = history_file(data_dir, Timeline(timeline));
    let text = try_blocking(OPERATION, move || file_bytes::read_lossy(file)).await?;
    let mut ancestors = timeline_history::parse(&text);
    // The last line is the end of this recovery.
    let end = ancestors.pop().map(|last| last.switch_lsn);
    if lineage.contradicts(&ancestors) {
        let why = format!(
            "timeline {} in the archive is not the cluster's: compare `hathi ctl history` with the history files \
             there, and name a timeline with --timeline",
            lineage.timeline
        );
        return Err(PgError::failed(OPERATION, why));
    }
    let segment_bytes = row.get(2).and_then(|digits| digits.parse::<u64>().ok());
    let segment_bytes = segment_bytes.unwrap_or(1 << 24);
    let gap =
        end.zip(archived).and_then(|(end, archived)| describe_gap(end, archived, segment_bytes));
    gap.map_or(Ok(()), |why| Err(PgError::failed(OPERATION, why)))
}

/// The last record that begins in the archive may end in a segment that is not archived, so less is no gap.
pub(crate) fn has_missed_segment(end: Lsn, archived: Lsn, segment_bytes: u64) -> bool {
    end.0.saturating_add(segment_bytes) <= archived.0
}

/// Says that the recovery has missed a segment which was archived; `None`: it has not. PostgreSQL takes the first file
/// that it does not get for the end of the archive.
fn describe_gap(end: Lsn, archived: Lsn, segment_bytes: u64) -> Option<String> {
    has_missed_segment(end, archived, segment_bytes).then(|| {
        format!(
            "the archive has a gap, or restore_command fails: the recovery ended at {end}, and the cluster had archived \
             its WAL up to {archived}; repair that, name a later backup with --backup, or give up the later commits \
             with --accept-gap"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: i64 = 1_785_585_600;

    /// The cluster is on timeline 3, and has skipped 2.
    #[test]
    fn a_backup_is_judged_before_its_replay() {
        let history = ClusterHistory {
            system_id: "ours".into(),
            other_ids: vec!["upgraded".into()],
            present: Lineage { timeline: Timeline(3), ends: vec![(Timeline(1), Lsn(0x500))] },
            abandoned: Vec::new(),
            archived: Some(Lsn(0x900)),
        };
        let usual = Backup {
            system_id: "ours".into(),
            has_same_version: true,
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0x100) },
            ancestors: Vec::new(),
            checkpoint_time: Some(NOON),
            is_first_checkpoint: true,
        };
        let before = "recovery_target_time = '2026-08-01 13:59:59.9+02'";
        type Change = fn(&mut Backup);
        let table: [(Change, &str, &str); 14] = [
            (|_| {}, "", "follows Some(3)"),
            (|_| {}, "recovery_target_time = '2026-08-01 12:00:00 UTC'", "follows Some(3)"),
            (|_| {}, before, "newer than the target"),
            (|it| it.is_first_checkpoint = false, before, "follows Some(3)"),
            (|_| {}, "recovery_target_lsn = '0/FF'", "newer than the target"),
            (|_| {}, "recovery_target_timeline = latest", "follows Some(3)"),
            (|_| {}, "recovery_target_timeline = '2'", "follows None"),
            (|it| it.start.timeline = Timeline(2), "", "not in the history"),
            (|it| it.start.timeline = Timeline(4), "", "not in the history"),
            (|it| it.start.lsn = Lsn(0x500), "", "not in the history"),
            (
                |it| {
                    it.start.timeline = Timeline(3);
                    it.ancestors = timeline_history::parse("1\t0/80\ta trial\n");
                },
                "",
                "not in the history",
            ),
            (|it| it.system_id = "theirs".into(), "", "of another cluster"),
            (|it| it.system_id = "upgraded".into(), "", "follows None"),
            (|it| (it.system_id, it.has_same_version) = ("old".into(), false), "", "follows None"),
        ];
        for (change, auto_conf, expected) in table {
            let mut backup = usual.clone();
            change(&mut backup);
            let found = match judge(&backup, auto_conf, &RestoreTarget::default(), &history) {
                Ok(left) => format!("follows {:?}", left.lineage.map(|it| it.timeline.0)),
                Err(why) => why,
            };
            assert!(found.contains(expected), "{backup:?} {auto_conf}: {found}");
        }
        for (auto_conf, must_reach_end) in [
            ("restore_command = 'fetch %f %p'\nrecovery_target_action = 'promote'", true),
            ("restore_command = 'false'", false),
            ("recovery_target = 'immediate'", false),
            ("recovery_target_timeline = '2'", false),
        ] {
            let left = judge(&usual, auto_conf, &RestoreTarget::default(), &history).unwrap();
            assert_eq!(left.archived.is_some(), must_reach_end, "{auto_conf}");
        }
    }

    #[test]
    fn only_a_whole_segment_is_a_gap() {
        for (end, is_gap) in [(0x200, true), (0x300, true), (0x3F0, false), (0x500, false)] {
            assert_eq!(describe_gap(Lsn(end), Lsn(0x400), 0x100).is_some(), is_gap, "{end:X}");
        }
    }
}
