//! Determines the timeline and the position of a standby where the monitoring query cannot.
//!
//! A streaming standby knows its timeline from its WAL receiver. When the primary is dead there is no receiver, and
//! just then timelines decide the election. The control file still has the timeline of the last
//! restartpoint, minutes ago, with which the rightful successor would consider itself outdated. A server
//! never returns to an older timeline, so its last answer remains valid when it is too busy to answer
//! again.

use crate::monitor::Monitor;
use crate::sql::monitoring::MonitoringRow;
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_dcs::{Deadline, Timeline};
use hathi_model::observation::{ServerStatus, StandbyStatus};
use hathi_pgclient::session::SqlError;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::backup_label::WalPosition;
use hathi_postgres_formats::wal_end;
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// Time limit in milliseconds. A local answer takes a millisecond; a server that is too busy is not waited
/// for.
const QUERY_LIMIT_MS: u64 = 500;
/// Time limit in milliseconds for the search for history files. After it the server is asked.
const HISTORY_LIMIT_MS: u64 = 50;
/// Time after which a monitoring query without an answer may be waiting for a lock.
const LOCK_SUSPICION_DELAY: Duration = Duration::from_millis(400);
/// The same after a query that did wait. Another member gives this one half a second to tell its position.
const LOCK_RECHECK_DELAY: Duration = Duration::from_millis(150);

/// What a server has said about itself.
pub enum ServerAnswer {
    Row(Box<MonitoringRow>),
    /// A standby that serves no query has answered over a replication connection.
    Standby(StandbyStatus),
}

impl ServerAnswer {
    pub fn into_status(self) -> ServerStatus {
        match self {
            Self::Row(row) => row.server,
            Self::Standby(standby) => ServerStatus::Standby(standby),
        }
    }
}

impl Monitor {
    /// Runs the monitoring query, and adds what the query cannot know.
    ///
    /// A standby keeps the locks of a dead primary until it is promoted. One on a system catalog blocks every ordinary
    /// login, and clients may hold all connections. Neither must keep the standby out of the election.
    pub async fn query_status(&self, by: Deadline) -> Result<ServerAnswer, SqlError> {
        let instead = async {
            let was_locked = self.last_known.lock().is_query_overdue;
            tokio::time::sleep(if was_locked { LOCK_RECHECK_DELAY } else { LOCK_SUSPICION_DELAY })
                .await;
            self.last_known.lock().is_query_overdue = true;
            self.query_status_by_replication(by).await
        };
        let queried = tokio::select! {
            biased;
            queried = self.query_row(by) => queried,
            Some(standby) = instead => return Ok(ServerAnswer::Standby(standby)),
        };
        let mut row = match queried {
            Ok(row) => {
                self.last_known.lock().is_query_overdue = false;
                self.complete_timeline(row, by).await
            }
            Err(why) if why.code() == Some(SqlState::TOO_MANY_CONNECTIONS.code()) => {
                return self
                    .query_status_by_replication(by)
                    .await
                    .map(ServerAnswer::Standby)
                    .ok_or(why);
            }
            Err(why) => return Err(why),
        };
        // The first stream after a start begins before the replayed position.
        if let ServerStatus::Standby(standby) = &mut row.server
            && standby.received < standby.replayed
            && !standby.streaming
        {
            self.add_wal_on_disk(standby, by).await?;
        }
        Ok(ServerAnswer::Row(Box::new(row)))
    }

    /// Asks a standby over a replication connection. `None`: it does not answer there either, or is a primary.
    async fn query_status_by_replication(&self, by: Deadline) -> Option<StandbyStatus> {
        if self.is_primary() {
            return None;
        }
        let target = self.supervisor.reachable_settings().replication_target();
        let mut link = ReplicationConnection::open(&target, by).await.ok()?;
        let identity = link.identify(by).await.ok()?;
        link.is_in_recovery(by).await.ok().filter(|is| *is)?;
        let postmaster = self.supervisor.postmaster()?.id.pid;
        let shows_stream = |receiver: hathi_process::ProcessId| {
            hathi_process::title(receiver.pid).contains("receiver streaming")
        };
        let streaming =
            run_blocking(move || hathi_process::wal_receiver(postmaster).is_some_and(shows_stream))
                .await?;
        let before = match self.last_known().row.map(|row| row.server) {
            Some(ServerStatus::Standby(before)) => before,
            Some(_) | None => StandbyStatus::default(),
        };
        let received = Some(identity.position).max(before.received);
        let mut standby = StandbyStatus {
            timeline: identity.timeline.max(before.timeline),
            received,
            replayed: before.replayed.or(received),
            streaming,
            ..before
        };
        if !standby.streaming {
            self.add_wal_on_disk(&mut standby, by).await.ok()?;
        }
        Some(standby)
    }

    /// Adds the WAL that a standby has had since before its start.
    ///
    /// # Errors
    /// The disk is too slow. The position must not be used then, because it may be too low.
    async fn add_wal_on_disk(
        &self,
        standby: &mut StandbyStatus,
        by: Deadline,
    ) -> Result<(), SqlError> {
        let late = || SqlError::Other("the end of its WAL could not be read in time".into());
        let control = self.data_dir.control_file(by).await.ok_or_else(late)?;
        let from = WalPosition { timeline: control.checkpoint_timeline, lsn: control.checkpoint };
        let own = standby.timeline;
        let applied = WalPosition { timeline: own, lsn: standby.replayed.unwrap_or_default() };
        let end_on_disk = self
            .data_dir
            .read_wal(by, move |wal| wal_end::find(wal, from, applied))
            .await
            .ok_or_else(late)?;
        if let Some(end) =
            end_on_disk.filter(|end| end.timeline >= own && end.max_sent_lsn >= standby.lsn())
        {
            (standby.timeline, standby.on_disk) = (end.timeline, Some(end));
        }
        Ok(())
    }

    /// Corrects the timeline in the row of a standby whose WAL receiver does not report one.
    async fn complete_timeline(&self, mut row: MonitoringRow, by: Deadline) -> MonitoringRow {
        let ServerStatus::Standby(standby) = &mut row.server else { return row };
        let started = &row.details.postmaster_start_time;
        let remember = |reported: Option<Timeline>| {
            update_known_timeline(&mut self.last_known.lock().timeline, started, reported)
        };
        let known = remember(row.received_timeline);
        if row.received_timeline.is_none() {
            // Received WAL may not be replayed yet, and replayed WAL may come from an archive.
            standby.timeline = standby.timeline.max_known(known);
            if self.may_have_later_timeline(standby.timeline, by).await {
                // Even this login waits for a lock on `pg_authid`, and the row must still be in time.
                let limit = (by.left() * 2 / 3).min(Duration::from_millis(QUERY_LIMIT_MS));
                let replayed = tokio::time::timeout(limit, self.replayed_timeline(by)).await;
                standby.timeline = standby.timeline.max_known(remember(replayed.ok().flatten()));
            }
        }
        row
    }

    /// False if the replay cannot have gone beyond this timeline. PostgreSQL keeps the history file of the timeline
    /// towards which it recovers in `pg_wal`, also if the file came from an archive.
    async fn may_have_later_timeline(&self, timeline: Timeline, by: Deadline) -> bool {
        let by = by.earlier(Deadline::in_ms(HISTORY_LIMIT_MS));
        let read = self.data_dir.read_wal(by, move |wal| wal_end::later_timeline(wal, timeline));
        read.await.is_none_or(|later| later.is_some())
    }
}

/// Returns the newest timeline that the server with this start time has ever reported.
fn update_known_timeline(
    memory: &mut Option<(String, Timeline)>,
    started: &str,
    reported: Option<Timeline>,
) -> Option<Timeline> {
    let earlier = memory.as_ref().filter(|(server, _)| server == started);
    let known = reported.max(earlier.map(|(_, timeline)| *timeline));
    if let Some(known) = known {
        *memory = Some((started.to_owned(), known));
    }
    known
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_known_timeline_counts() {
        let t = Timeline;
        let table = [
            ("the control file is old", t(1), None, Some(t(2)), t(2)),
            ("received and not replayed", t(1), Some(t(2)), Some(t(1)), t(2)),
            ("nothing else is known", t(3), None, None, t(3)),
            ("replayed from an archive", t(1), Some(t(2)), Some(t(4)), t(4)),
            ("replayed, and now too busy to answer", t(1), Some(t(2)), None, t(2)),
        ];
        for (name, control, before, now, expected) in table {
            let mut memory = None;
            update_known_timeline(&mut memory, "today", before);
            assert_eq!(
                control.max_known(update_known_timeline(&mut memory, "today", now)),
                expected,
                "{name}"
            );
        }
    }

    /// The next server in this data directory may have another timeline, after pg_rewind.
    #[test]
    fn another_server_begins_anew() {
        let mut memory = None;
        assert_eq!(
            update_known_timeline(&mut memory, "today", Some(Timeline(3))),
            Some(Timeline(3))
        );
        assert_eq!(update_known_timeline(&mut memory, "tomorrow", None), None);
        assert_eq!(
            update_known_timeline(&mut memory, "tomorrow", Some(Timeline(2))),
            Some(Timeline(2))
        );
    }
}
