//! Timeline history: the local files, the end of the local WAL, and the history of a possible rewind
//! source. (PG-144, PG-145, PG-314)

use crate::config::PostgresSettings;
use crate::replication::waldump::end_of_last_record;
use crate::server::{LocalPostgres, on_disk};
use crate::sql::replication_protocol::ReplicationConnection;
use chrono::{DateTime, Local};
use hathi_dcs::{Deadline, Lsn, SystemId, Timeline};
use hathi_model::effects::PgError;
use hathi_model::observation::{ControlState, ServerStatus};
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd, Upstream};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};

const OPERATION: &str = "asking for the history";

/// Parses the lines of a history file. Comments and malformed lines are skipped.
pub fn parse(text: &str) -> Vec<TimelineEnd> {
    let line = |line: &str| {
        let mut fields = line.trim_start().splitn(3, '\t');
        let timeline = fields.next()?.trim().parse().ok()?;
        let switch_lsn = Lsn::parse(fields.next()?)?;
        let reason = fields.next().unwrap_or_default().trim_end().to_owned();
        Some(TimelineEnd { timeline: Timeline(timeline), switch_lsn, reason, at: None })
    };
    text.lines().filter(|text| !text.trim_start().starts_with('#')).filter_map(line).collect()
}

fn file_name(timeline: Timeline) -> String {
    format!("{:08X}.history", timeline.0)
}

/// Formats a time as ISO 8601 in the local zone, without a fraction if it is zero. (PG-314)
fn iso(at: DateTime<Local>) -> String {
    at.format("%Y-%m-%dT%H:%M:%S%.6f%:z").to_string().replace(".000000", "")
}

impl LocalPostgres {
    pub(crate) async fn history_file(
        &self,
        timeline: Timeline,
        by: Deadline,
    ) -> Option<Vec<TimelineEnd>> {
        if timeline.0 < 2 {
            return Some(Vec::new());
        }
        let path = self.settings().data_dir.join("pg_wal").join(file_name(timeline));
        let read = on_disk(move || -> std::io::Result<_> {
            let written = std::fs::metadata(&path)?.modified()?;
            Ok((std::fs::read_to_string(&path)?, written))
        });
        let (text, written) = tokio::time::timeout(by.left(), read).await.ok()??.ok()?;
        let mut ends = parse(&text);
        if let Some(last) = ends.last_mut() {
            last.at = Some(iso(DateTime::<Local>::from(written)));
        }
        Some(ends)
    }

    pub(crate) async fn end_of_local_log(&self, by: Deadline) -> Option<LocalEnd> {
        if self.postmaster().is_some()
            && let Ok(answer) = self.ask_server(by).await
        {
            return match answer.into_status() {
                ServerStatus::Standby(standby) => {
                    let timeline = match self.replayed_timeline(by).await {
                        Some(timeline) => timeline,
                        // Without a receiver the query has the timeline of the last restartpoint. Together with
                        // the replayed position it would look like a divergence.
                        None => {
                            standby.timeline.max(self.control_data(by).await?.min_recovery_timeline)
                        }
                    };
                    let lsn = standby.replayed.unwrap_or_default();
                    Some(LocalEnd { timeline, lsn, was_primary: false, checkpoint_end: None })
                }
                ServerStatus::Primary { .. }
                | ServerStatus::Down
                | ServerStatus::Starting
                | ServerStatus::Unresponsive(_) => None,
            };
        }
        let control = self.control_data(by).await?;
        match control.state {
            ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery
                if control.min_recovery_end > Lsn(0) && control.min_recovery_timeline.0 > 0 =>
            {
                Some(LocalEnd {
                    timeline: control.min_recovery_timeline,
                    lsn: control.min_recovery_end,
                    was_primary: false,
                    checkpoint_end: None,
                })
            }
            ControlState::ShutDown
            | ControlState::ShutDownInRecovery
            | ControlState::InArchiveRecovery => {
                let (timeline, lsn) = (control.checkpoint_timeline, control.checkpoint);
                let end = end_of_last_record(&self.settings(), timeline, lsn, by).await;
                Some(LocalEnd { timeline, lsn, was_primary: true, checkpoint_end: end })
            }
            ControlState::StartingUp
            | ControlState::ShuttingDown
            | ControlState::InCrashRecovery
            | ControlState::InProduction
            | ControlState::Unknown => None,
        }
    }

    /// Returns the timeline that a running standby has replayed; the control file lags behind it. (PG-144)
    pub(crate) async fn replayed_timeline(&self, by: Deadline) -> Option<Timeline> {
        let target = self.reachable_settings().replication_target();
        let mut link = ReplicationConnection::open(&target, by).await.ok()?;
        link.identify(by).await.ok().map(|identity| identity.timeline)
    }

    /// Queries a server that this one may follow, or be rewound to. (PG-145)
    pub(crate) async fn ask_source(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        let address = ServerAddress::from_url(&source.conn_url).ok_or_else(|| {
            Self::failed(OPERATION, format!("{} has no usable address", source.name))
        })?;
        let settings = self.settings();
        let own = self.last_disk().and_then(|disk| disk.control?.system_id);
        let mut last = SqlError::Other("no host".into());
        let mut in_recovery = None;
        let logins = ConnectTarget::remote(&address, settings.rewind_login(), 2000);
        let links = ConnectTarget::remote(&address, &settings.replication, 0);
        let count = u32::try_from(logins.len().max(1)).unwrap_or(1);
        for (at, (target, link)) in (0..).zip(logins.iter().zip(&links)) {
            // A host that does not answer leaves time for the others.
            let share = by.left() / count.saturating_sub(at).max(1);
            let share = u64::try_from(share.as_millis()).unwrap_or(u64::MAX);
            let by = by.earlier(Deadline::in_ms(share));
            match ask(target, link, own.as_ref(), by).await {
                Ok(answer) if answer.in_recovery => in_recovery = in_recovery.or(Some(answer)),
                Ok(answer) => {
                    self.checkpoint_there(&settings, source, target, &answer, by).await;
                    return Ok(answer);
                }
                Err(why) => last = why,
            }
        }
        in_recovery.ok_or_else(|| Self::failed(OPERATION, format!("{}: {last}", source.name)))
    }

    /// Requests a checkpoint on a remote primary, because pg_rewind needs the one after its promotion. Only
    /// a superuser may do that. The checkpoint continues there whether this call waits or not. (PG-154)
    async fn checkpoint_there(
        &self,
        settings: &PostgresSettings,
        source: &Upstream,
        target: &ConnectTarget,
        answer: &SourceHistory,
        by: Deadline,
    ) {
        let due = answer.checkpoint_timeline.is_some_and(|done| done < answer.timeline);
        if !source.remote || !due || settings.rewind.is_some() {
            return;
        }
        if let Ok(session) = Session::open(target, by).await {
            let asked = session.run("CHECKPOINT", by).await;
            tracing::info!(target: "hathi::postgres", ?asked, "asked {} for a checkpoint", source.name);
        }
    }
}

/// Queries one host. All that following needs comes over a replication connection, as the WAL does. The ordinary login of
/// the user for pg_rewind may be forbidden, or find no free connection. (HA-375)
async fn ask(
    target: &ConnectTarget,
    link: &ConnectTarget,
    own: Option<&SystemId>,
    by: Deadline,
) -> Result<SourceHistory, SqlError> {
    let for_rewind = async { Ok(query_host(target, by).await) };
    let (history, for_rewind) = tokio::try_join!(ask_sender(link, own, by), for_rewind)?;
    Ok(match for_rewind {
        Ok((checkpoint_timeline, oldest)) => {
            SourceHistory { checkpoint_timeline, oldest, ..history }
        }
        Err(why) => SourceHistory { rewind_login_error: Some(why.to_string()), ..history },
    })
}

async fn ask_sender(
    link: &ConnectTarget,
    own: Option<&SystemId>,
    by: Deadline,
) -> Result<SourceHistory, SqlError> {
    let mut link = ReplicationConnection::open(link, by).await?;
    // In this order: a server that is promoted in between must not pass for a primary on its old timeline.
    let in_recovery = link.is_in_recovery(by).await?;
    let identity = link.identify(by).await?;
    if let (Some(own), Some(theirs)) = (own, &identity.system_id)
        && own != theirs
    {
        return Err(SqlError::Other(format!("its system identifier is {theirs}, not {own}")));
    }
    let mut ends = Vec::new();
    if identity.timeline.0 >= 2 {
        match link.history(identity.timeline, by).await {
            Ok(text) => ends = parse(&text),
            // A standby need not have the file.
            Err(_) if in_recovery => {}
            Err(why) => return Err(why),
        }
    }
    Ok(SourceHistory {
        in_recovery,
        timeline: identity.timeline,
        ends,
        checkpoint_timeline: None,
        oldest: None,
        position: Some(identity.position),
        rewind_login_error: None,
    })
}

/// Returns the oldest segment, whatever its timeline, and the size of a segment. Users for pg_rewind have
/// the right to execute this function.
const OLDEST_SEGMENT_QUERY: &str = "SELECT (SELECT min(substr(name, 9)) \
     FROM pg_ls_dir('pg_wal', true, false) AS name \
     WHERE name ~ '^[0-9A-F]{24}$'), \
     (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size')";

/// Returns the position at which a segment begins. `name` is the rest of its name after the timeline:
/// sixteen hexadecimal digits. `segment_size`: bytes.
pub(super) fn begin_of_segment(name: &str, segment_size: u64) -> Option<Lsn> {
    let part = |range| u64::from_str_radix(name.get(range)?, 16).ok();
    let (log, segment) = (part(0..8)?, part(8..16)?);
    Some(Lsn((log << 32).checked_add(segment.checked_mul(segment_size)?)?))
}

/// Returns the timeline of the last checkpoint, and the beginning of the oldest WAL.
async fn query_host(
    target: &ConnectTarget,
    by: Deadline,
) -> Result<(Option<Timeline>, Option<Lsn>), SqlError> {
    let session = Session::open(target, by).await?;
    let row = session.row("SELECT timeline_id FROM pg_control_checkpoint()", by).await?;
    let timeline = row.try_get(0).ok().flatten().and_then(|text| text.parse().ok()).map(Timeline);
    // A user without the right to list the directory gets no answer, and the check continues without it.
    // (HA-316)
    Ok((timeline, oldest_log(&session, by).await))
}

/// Returns the beginning of the oldest WAL on this server; `None` if the server did not report it.
pub(crate) async fn oldest_log(session: &Session, by: Deadline) -> Option<Lsn> {
    let row = session.row(OLDEST_SEGMENT_QUERY, by).await.ok()?;
    let text = |at: usize| row.try_get(at).ok().flatten();
    begin_of_segment(text(0)?, text(1)?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves HA-316 (where the oldest log begins).
    #[test]
    fn segments_begin_where_their_names_say() {
        for (name, size, begin) in [
            ("0000000000000001", 16_777_216, Some(0x0100_0000)),
            ("0000000A000000FF", 16_777_216, Some(0xA_FF00_0000)),
            ("0000000000000003", 1_048_576, Some(0x30_0000)),
            ("00000000", 16_777_216, None),
            ("zzzzzzzz00000001", 16_777_216, None),
        ] {
            assert_eq!(begin_of_segment(name, size), begin.map(Lsn), "{name}");
        }
    }

    /// Proves PG-145, PG-314 (history files).
    #[test]
    fn history_files_are_read() {
        let text =
            "1\t0/4078FC8\tno recovery target specified\n\n# note\n2\t1/5000000\tx\ty\nbad\n";
        let ends = parse(text);
        assert_eq!(ends.len(), 2);
        assert_eq!(ends[0].timeline, Timeline(1));
        assert_eq!(ends[0].switch_lsn, Lsn(0x0407_8FC8));
        assert_eq!(ends[0].reason, "no recovery target specified");
        assert_eq!((ends[1].timeline, ends[1].reason.as_str()), (Timeline(2), "x\ty"));
        assert_eq!(file_name(Timeline(26)), "0000001A.history");
        assert!(parse("").is_empty());
    }

    proptest::proptest! {
        #[test]
        fn no_history_file_panics(text in "[0-9/\\t\\n A-F#]*") {
            for end in parse(&text) {
                proptest::prop_assert!(!end.reason.contains('\n'));
            }
        }
    }
}
