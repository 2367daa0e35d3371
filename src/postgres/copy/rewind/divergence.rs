//! Collects the facts that show whether this server has diverged: the end of its WAL, and the history of a
//! possible source.

use crate::rewind::Rewinder;
use crate::rewind::early_logins::{EarlyLogins, early_or, targets};
use chrono::{DateTime, Local};
use hathi_dcs::{Deadline, Lsn, SystemId, Timeline};
use hathi_model::effects::PgError;
use hathi_model::observation::{ControlState, ServerStatus};
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd, Upstream};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_formats::backup_label::WalPosition;
use hathi_postgres_formats::timeline_history::{history_name, oldest_log, parse};
use hathi_postgres_formats::{backup_label, file_bytes};
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use hathi_postgres_server::waldump::end_of_last_record;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::RESTORE_COMMAND;
use std::time::Duration;

const OPERATION: &str = "asking for the history";
/// Time between two questions to a source whose promotion is awaited.
const PROMOTION_POLL: Duration = Duration::from_millis(5);

impl Rewinder {
    pub async fn read_history_file(
        &self,
        timeline: Timeline,
        by: Deadline,
    ) -> Option<Vec<TimelineEnd>> {
        if timeline.0 < 2 {
            return Some(Vec::new());
        }
        let path = self.server.settings().data_dir.join("pg_wal").join(history_name(timeline));
        let read = run_blocking_until(by, move || -> std::io::Result<_> {
            let written = std::fs::metadata(&path)?.modified()?;
            Ok((file_bytes::read_lossy(&path)?, written))
        });
        let (text, written) = read.await?.ok()?;
        let mut ends = parse(&text);
        if let Some(last) = ends.last_mut() {
            last.at = Some(format_iso_time(DateTime::<Local>::from(written)));
        }
        Some(ends)
    }

    pub async fn end_of_local_wal(&self, by: Deadline) -> Option<LocalEnd> {
        if self.supervisor.postmaster().is_some()
            && let Ok(answer) = self.monitor.query_status(by).await
        {
            return match answer.into_status() {
                ServerStatus::Standby(standby) => {
                    let timeline = match self.monitor.replayed_timeline(by).await {
                        Some(timeline) => timeline,
                        // Without a receiver the query has the timeline of the last restartpoint. Together with
                        // the replayed position it would look like a divergence.
                        None => standby
                            .timeline
                            .max_known(self.data_dir.control_data(by).await?.min_recovery_timeline),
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
        let control = self.data_dir.control_data(by).await?;
        let lsn = control.min_recovery_end;
        let replayed = control.min_recovery_timeline.filter(|_| lsn > Lsn(0));
        // The control file is still that of the backup's source, whatever state a start has left in it.
        if control.has_backup_label && replayed.is_none() {
            return self.start_of_backup(by).await;
        }
        match control.state {
            ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery
                if replayed.is_some() =>
            {
                let timeline = replayed?;
                Some(LocalEnd { timeline, lsn, was_primary: false, checkpoint_end: None })
            }
            ControlState::ShutDown
            | ControlState::ShutDownInRecovery
            | ControlState::InArchiveRecovery => {
                let (timeline, lsn) = (control.checkpoint_timeline, control.checkpoint);
                let end = end_of_last_record(&self.server.settings(), timeline, lsn, by).await;
                Some(LocalEnd { timeline, lsn, was_primary: true, checkpoint_end: end })
            }
            ControlState::StartingUp
            | ControlState::ShuttingDown
            | ControlState::InCrashRecovery
            | ControlState::InProduction
            | ControlState::Unknown => None,
        }
    }

    /// Returns the start of a restored backup that can get its WAL only from a stream, which begins only after a
    /// comparison with the leader. If the leader's history parts within the backup, the data never become consistent.
    async fn start_of_backup(&self, by: Deadline) -> Option<LocalEnd> {
        let settings = self.server.settings();
        // The archive is tried first, because only data that have recovered can be rewound.
        let has_archive =
            settings.recovery_conf.get(RESTORE_COMMAND).is_some_and(|it| !it.is_empty());
        if has_archive && self.supervisor.postmaster().is_none() {
            return None;
        }
        let data_dir = settings.data_dir.clone();
        let start = run_blocking_until(by, move || backup_label::redo_start_without_wal(&data_dir));
        let WalPosition { timeline, lsn } = start.await??;
        Some(LocalEnd { timeline, lsn, was_primary: false, checkpoint_end: None })
    }

    /// Queries a server that this one may follow, or be rewound to.
    pub async fn query_source_history(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        self.query_promoted_source(source, Deadline::in_ms(0), by).await
    }

    /// Does the same, and gives a source in recovery the time until `until` to become a primary.
    pub async fn query_promoted_source(
        &self,
        source: &Upstream,
        until: Deadline,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        let address = ServerAddress::from_url(&source.conn_url).ok_or_else(|| {
            PgError::failed(OPERATION, format!("{} has no usable address", source.name))
        })?;
        let settings = self.server.settings();
        let own = self.data_dir.last_state().and_then(|disk| disk.control?.system_id);
        let mut last = SqlError::Other("no host".into());
        let mut in_recovery = None;
        let hosts = targets(&settings, &address);
        let count = u32::try_from(hosts.len().max(1)).unwrap_or(1);
        for (at, (target, link)) in (0..).zip(&hosts) {
            // A host that does not answer leaves time for the others.
            let share = by.left() / count.saturating_sub(at).max(1);
            let share = u64::try_from(share.as_millis()).unwrap_or(u64::MAX);
            let by = by.earlier(Deadline::in_ms(share));
            let early = self.early_logins.lock().take_if(|it| it.conn_url == source.conn_url);
            let was_early = early.is_some();
            let mut history = query_history(target, link, early, own.as_ref(), until, by).await;
            // The server may have ended an early login since.
            let is_whole = history.as_ref().is_ok_and(|it| it.rewind_login_error.is_none());
            if was_early && !is_whole && !by.left().is_zero() {
                history = query_history(target, link, None, own.as_ref(), until, by).await;
            }
            let is_refused = history.as_ref().is_err_and(SqlError::is_wrong_password);
            if !source.remote && (is_refused || history.is_ok()) {
                self.server.active_settings.note_upstream_login(is_refused);
            }
            match history {
                Ok(answer) if answer.in_recovery => in_recovery = in_recovery.or(Some(answer)),
                Ok(answer) => {
                    self.checkpoint_source(&settings, source, target, &answer, by).await;
                    return Ok(answer);
                }
                Err(why) => last = why,
            }
        }
        in_recovery.ok_or_else(|| PgError::failed(OPERATION, format!("{}: {last}", source.name)))
    }

    /// Requests a checkpoint on a remote primary, because pg_rewind needs the one after its promotion. Only
    /// a superuser may do that. The checkpoint continues there whether this call waits or not.
    async fn checkpoint_source(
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
            let result = session.run("CHECKPOINT", by).await;
            tracing::info!(asked = ?result, "asked {} for a checkpoint", source.name);
        }
    }
}

/// Formats a time as ISO 8601 in the local zone, without a fraction if it is zero.
fn format_iso_time(at: DateTime<Local>) -> String {
    at.format("%Y-%m-%dT%H:%M:%S%.6f%:z").to_string().replace(".000000", "")
}

/// Queries one host. All that following needs comes over a replication connection, as the WAL does. The ordinary login
/// of the user for pg_rewind may be forbidden, or find no free connection.
async fn query_history(
    target: &ConnectTarget,
    link: &ConnectTarget,
    early: Option<EarlyLogins>,
    own: Option<&SystemId>,
    until: Deadline,
    by: Deadline,
) -> Result<SourceHistory, SqlError> {
    let (early_link, early_session) = early.map(|it| (it.link, it.session)).unzip();
    let session = early_or(early_session, Session::open(target, by), by);
    let link = early_or(early_link, ReplicationConnection::open(link, by), by);
    let for_rewind = async { Ok(async { query_host(session.await?, by).await }.await) };
    let for_stream = async { query_wal_sender(link.await?, own, until, by).await };
    let (history, for_rewind) = tokio::try_join!(for_stream, for_rewind)?;
    Ok(match for_rewind {
        Ok((checkpoint_timeline, oldest)) => {
            SourceHistory { checkpoint_timeline, oldest, ..history }
        }
        Err(why) => SourceHistory { rewind_login_error: Some(why.to_string()), ..history },
    })
}

async fn query_wal_sender(
    mut link: ReplicationConnection,
    own: Option<&SystemId>,
    until: Deadline,
    by: Deadline,
) -> Result<SourceHistory, SqlError> {
    let (mut in_recovery, mut identity) = link.recovery_and_identity(by).await?;
    while in_recovery && !until.left().is_zero() {
        tokio::time::sleep(PROMOTION_POLL).await;
        (in_recovery, identity) = link.recovery_and_identity(by).await?;
    }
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

/// Returns the timeline of the last checkpoint, and the beginning of the oldest WAL.
async fn query_host(
    session: Session,
    by: Deadline,
) -> Result<(Option<Timeline>, Option<Lsn>), SqlError> {
    let row = session.row("SELECT timeline_id FROM pg_control_checkpoint()", by).await?;
    let timeline = row.try_get(0).ok().flatten().and_then(|text| text.parse().ok()).map(Timeline);
    // A user without the right to list the directory gets no answer, and the check continues without it.
    Ok((timeline, oldest_log(&session, by).await))
}
