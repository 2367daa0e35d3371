//! Judges a copy that a backup tool or a script made, before PostgreSQL starts with it.
//!
//! ```text
//!  backup_label, pg_control ─────────────┐
//!                                        ├─► usable, or the next method
//!  the source's identifier and history ──┘
//! ```
//! A backup tool restores its newest backup, also one of a history that the cluster has left by a point-in-time
//! recovery. PostgreSQL refuses to start with such a copy, each time, and the member would never try its next
//! method.

use hathi_dcs::{Deadline, Lsn, SystemId, Timeline};
use hathi_model::effects::PgError;
use hathi_model::upstream::TimelineEnd;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::timeline_history;
use hathi_postgres_programs::subprocess::CancelSwitch;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::preflight::release;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "checking the new copy";

/// Time limit in milliseconds for an answer of the source that fits the copy. A source that is a standby names a new
/// timeline only after it has received its first WAL.
const ANSWER_LIMIT_MS: u64 = 5_000;
/// Pause between two questions.
const PAUSE: Duration = Duration::from_millis(500);

/// The place where the recovery of a copy begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BackupStart {
    timeline: Timeline,
    checkpoint: Lsn,
}

/// The timelines of the server that the copy shall follow.
#[derive(Clone, Debug)]
pub struct SourceTimelines {
    pub system_id: Option<SystemId>,
    pub timeline: Timeline,
    pub ends: Vec<TimelineEnd>,
}

/// Reason why PostgreSQL could never follow the source with a copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum UnusableCopy {
    #[error(
        "it has the data of another cluster: its system identifier is {ours}, that of the source is {theirs}"
    )]
    OtherCluster { ours: SystemId, theirs: SystemId },
    #[error("its backup is of timeline {ours}, and the source is on timeline {theirs}")]
    NewerTimeline { ours: Timeline, theirs: Timeline },
    #[error(
        "its backup begins at {begins} of timeline {timeline}, which the cluster left before that, as after a \
         point-in-time recovery: make a new backup"
    )]
    LeftHistory { timeline: Timeline, begins: Lsn },
}

/// Checks that PostgreSQL can start with a new copy and follow its source. A source that does not answer is no
/// reason to refuse the copy.
///
/// # Errors
/// `Failed`: PostgreSQL could never use this copy, so the next method has to make another one.
pub(crate) async fn check_copy(
    data_dir: &DataDirectory,
    cancel: &CancelSwitch,
    settings: &Arc<PostgresSettings>,
    source: Option<&ServerAddress>,
) -> Result<(), PgError> {
    let read = settings.clone();
    let inspection = run_blocking(move || {
        let data_dir = &read.data_dir;
        let is_complete = data_dir.join("global/pg_control").exists();
        let start = backup_start(data_dir);
        if start.is_none() && !matches!(data_dir.join("backup_label").try_exists(), Ok(false)) {
            warn_unchecked("history", "its backup_label cannot be read");
        }
        (is_complete, major_version(data_dir), release(&read).ok(), start)
    });
    let Some((is_complete, major, programs, start)) = inspection.await else {
        return Err(PgError::Cancelled);
    };
    if !is_complete || major == 0 {
        let missing = if major == 0 { "PG_VERSION" } else { "global/pg_control" };
        let why = format!(
            "the command ended without an error, but {} has no {missing}",
            settings.data_dir.display()
        );
        return Err(PgError::failed(OPERATION, why));
    }
    if programs.is_none() {
        warn_unchecked("version", "the version of the programs is not known");
    }
    if let Some(programs) = programs.filter(|programs| *programs != major) {
        let why =
            format!("the copy is of PostgreSQL {major}, and the programs here are of {programs}");
        return Err(PgError::failed(OPERATION, why));
    }
    let Some(source) = source else { return Ok(()) };
    let control = data_dir.control_file(Deadline::in_ms(ANSWER_LIMIT_MS)).await;
    let system_id = control.and_then(|control| control.system_id);
    if system_id.is_none() {
        warn_unchecked("system identifier", "its control file cannot be read");
    }
    let by = Deadline::in_ms(ANSWER_LIMIT_MS);
    loop {
        let answer = timelines_of(settings, source, by).await;
        let verdict = answer.map(|source| check_history(system_id.as_ref(), start, &source));
        let is_last = by.left() <= PAUSE;
        match verdict {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(UnusableCopy::NewerTimeline { .. })) if !is_last => {}
            Ok(Err(why)) => return Err(PgError::failed(OPERATION, why)),
            Err(why) if is_last => {
                tracing::warn!("whether the new copy can follow its source is not known: {why}");
                return Ok(());
            }
            Err(_) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            () = cancel.wait() => return Err(PgError::Cancelled),
        }
    }
}

/// Reports a part of the check that could not run. The copy stays, and PostgreSQL judges it at its start.
fn warn_unchecked(what: &str, why: &str) {
    tracing::warn!("the {what} of the new copy was not checked: {why}");
}

pub(crate) async fn timelines_of(
    settings: &PostgresSettings,
    source: &ServerAddress,
    by: Deadline,
) -> Result<SourceTimelines, SqlError> {
    let mut last = SqlError::Other("the source has no address".into());
    for target in ConnectTarget::remote(source, &settings.replication, 0) {
        let query = async {
            let mut link = ReplicationConnection::open(&target, by).await?;
            let identity = link.identify(by).await?;
            let ends = match identity.timeline {
                Timeline(..2) => Vec::new(),
                timeline => timeline_history::parse(&link.history(timeline, by).await?),
            };
            Ok(SourceTimelines { system_id: identity.system_id, timeline: identity.timeline, ends })
        };
        match query.await {
            Ok(timelines) => return Ok(timelines),
            Err(why) => last = why,
        }
    }
    Err(last)
}

/// Applies the conditions under which PostgreSQL starts with a backup. A copy without a `backup_label` is judged like
/// every stopped server, after its start.
fn check_history(
    system_id: Option<&SystemId>,
    start: Option<BackupStart>,
    source: &SourceTimelines,
) -> Result<(), UnusableCopy> {
    if let (Some(ours), Some(theirs)) = (system_id, &source.system_id)
        && ours != theirs
    {
        return Err(UnusableCopy::OtherCluster { ours: ours.clone(), theirs: theirs.clone() });
    }
    let Some(BackupStart { timeline, checkpoint }) = start else { return Ok(()) };
    if timeline == source.timeline {
        return Ok(());
    }
    if timeline > source.timeline {
        return Err(UnusableCopy::NewerTimeline { ours: timeline, theirs: source.timeline });
    }
    let end = source.ends.iter().find(|end| end.timeline == timeline);
    match end {
        Some(end) if checkpoint < end.switch_lsn => Ok(()),
        Some(_) | None => Err(UnusableCopy::LeftHistory { timeline, begins: checkpoint }),
    }
}

/// Reads `backup_label`. `None`: there is none, or it is not understood. Blocks on the disk.
fn backup_start(data_dir: &Path) -> Option<BackupStart> {
    let text = file_bytes::read_lossy(data_dir.join("backup_label")).ok()?;
    let value = |name: &str| {
        let mut values =
            text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        values.next().map(str::trim)
    };
    // PostgreSQL 11 and later write it.
    let timeline = value("START TIMELINE")?.parse().ok().map(Timeline)?;
    Some(BackupStart { timeline, checkpoint: Lsn::parse(value("CHECKPOINT LOCATION")?)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lsn(text: &str) -> Lsn {
        Lsn::parse(text).unwrap()
    }

    /// The positions are those of a cluster that was recovered to a point in time on timeline 3.
    #[test]
    fn a_backup_of_a_history_that_was_left_is_refused() {
        let history = "1\t0/5000110\tno recovery target specified\n2\t0/8000310\tno recovery target specified\n\
                       3\t0/9000098\tbefore 2026-12-22 08:55:01+00\n";
        let ours = SystemId::parse("7722048678296668198").unwrap();
        let other = SystemId::parse("7722051835142921904").unwrap();
        let source = SourceTimelines {
            system_id: Some(ours.clone()),
            timeline: Timeline(4),
            ends: timeline_history::parse(history),
        };
        let judged = |timeline, at: &str| {
            let start = BackupStart { timeline: Timeline(timeline), checkpoint: lsn(at) };
            check_history(Some(&ours), Some(start), &source)
        };
        for (timeline, at) in
            [(1, "0/2000060"), (2, "0/6000060"), (3, "0/9000097"), (4, "0/B000060")]
        {
            assert_eq!(judged(timeline, at), Ok(()), "{timeline} {at}");
        }
        for (timeline, at) in [(3, "0/B000060"), (3, "0/9000098"), (1, "0/6000060")] {
            let begins = lsn(at);
            let left = UnusableCopy::LeftHistory { timeline: Timeline(timeline), begins };
            assert_eq!(judged(timeline, at), Err(left), "{timeline} {at}");
        }
        let newer = UnusableCopy::NewerTimeline { ours: Timeline(5), theirs: Timeline(4) };
        assert_eq!(judged(5, "0/A000060"), Err(newer));
        assert_eq!(check_history(Some(&ours), None, &source), Ok(()), "no backup_label");
        let elsewhere = UnusableCopy::OtherCluster { ours: other.clone(), theirs: ours.clone() };
        assert_eq!(check_history(Some(&other), None, &source), Err(elsewhere));
    }

    /// The label is one that pgBackRest writes.
    #[test]
    fn the_label_of_a_backup_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(backup_start(dir.path()), None);
        let label = "START WAL LOCATION: 0/B000028 (file 00000003000000000000000B)\n\
                     CHECKPOINT LOCATION: 0/B000060\nBACKUP METHOD: streamed\nBACKUP FROM: primary\n\
                     START TIME: 2026-12-22 08:55:02 UTC\nLABEL: pgBackRest backup started at 2026-12-22 08:55:02\n\
                     START TIMELINE: 3\n";
        std::fs::write(dir.path().join("backup_label"), label).unwrap();
        let start = BackupStart { timeline: Timeline(3), checkpoint: lsn("0/B000060") };
        assert_eq!(backup_start(dir.path()), Some(start));
        std::fs::write(dir.path().join("backup_label"), "START TIMELINE: x\n").unwrap();
        assert_eq!(backup_start(dir.path()), None);
    }
}
