//! Queries the running server, and keeps its last answers.

pub mod checks;
mod clock_step;
pub mod reasons;
pub mod standby_status;
mod wal_sample;

use crate::citus::is_shard_slot;
use crate::directory::DataDirectory;
use crate::monitor::clock_step::ClockWatch;
use crate::sql::monitoring::{self, MonitoringRow};
use crate::sql::replication_protocol::ReplicationConnection;
use crate::state::ServerState;
use crate::supervisor::Supervisor;
use hathi_dcs::{Deadline, Lsn, PendingChange, Timeline, boottime};
use hathi_model::archive::ArchiveProgress;
use hathi_model::observation::ServerStatus;
use hathi_model::problem::Problem;
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_data_dir::inherited_wal::PrimaryWal;
use hathi_postgres_formats::control_file::ControlFile;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;

/// Time in milliseconds that an observation waits for the marks of the archiver.
const MARKS_LIMIT_MS: u64 = 100;
/// Time in milliseconds for which the first standby of a new primary is looked for, and the limit of one query.
const FIRST_STANDBY_LIMIT_MS: u64 = 30_000;
const QUERY_LIMIT_MS: u64 = 3_000;
/// Time in milliseconds for which a login goes on after its caller's deadline.
const LATE_LOGIN_MS: u64 = 8_000;

/// Facts that are kept from one observation to the next.
#[derive(Clone, Debug, Default)]
pub struct LastKnown {
    /// The last answer of the monitoring query.
    pub row: Option<MonitoringRow>,
    /// The time of that answer; `None` if the agent has changed the reported state since.
    pub row_at: Option<Instant>,
    pub is_primary: Option<bool>,
    /// The last monitoring query took so long that it may have waited for a lock.
    pub is_query_overdue: bool,
    /// The newest timeline that a standby reported, and the start time of that server.
    pub timeline: Option<(String, Timeline)>,
    /// `recovery_target_timeline` of the last start, and below that of the next one; `None`: `latest`.
    pub target_timeline: Option<Timeline>,
    pub next_target_timeline: Option<Timeline>,
    /// Settings kept above the configured ones because the control file demands it.
    pub raised_settings: BTreeMap<String, PendingChange>,
    pub pending: BTreeMap<String, PendingChange>,
    /// The parameters from which `pending` was computed.
    pub pending_of: BTreeMap<String, String>,
    /// The WAL of this primary, and the position before which it needs no archiving.
    pub archived: Option<(PrimaryWal, Lsn)>,
    /// A stored setting opts out of synchronous commit; `None`: that has not been checked.
    pub has_opt_outs: Option<bool>,
    /// One of those settings is for the sessions of clients.
    pub do_clients_opt_out: bool,
}

impl LastKnown {
    /// Returns the raised settings that are still above these configured values, which may have changed since the start.
    pub fn raised_above(
        &self,
        configured: &BTreeMap<String, String>,
    ) -> BTreeMap<String, PendingChange> {
        let number = |text: &str| text.parse::<i64>().ok();
        let mut raised = self.raised_settings.clone();
        raised.retain(|name, change| {
            if let Some(value) = configured.get(name) {
                change.new_value.clone_from(value);
            }
            number(&change.new_value) < number(&change.old_value)
        });
        raised
    }
}

/// Queries the running server, and keeps what is known of it between the queries.
pub struct Monitor {
    server: Arc<ServerState>,
    data_dir: Arc<DataDirectory>,
    supervisor: Arc<Supervisor>,
    last_known: Mutex<LastKnown>,
    clock_watch: Mutex<ClockWatch>,
    /// The process for which commits were last found to wait, and how often it had gone to sleep.
    waiter: Mutex<Option<(i32, u64)>>,
    /// Held while the marks of the archiver are read, so that a disk that hangs takes only one thread.
    marks_reader: Arc<tokio::sync::Mutex<()>>,
    /// Is notified when a process of the server has crashed. The postmaster may have recovered before the next query.
    pub crashes: Arc<tokio::sync::Notify>,
}

impl Monitor {
    pub fn new(
        server: Arc<ServerState>,
        data_dir: Arc<DataDirectory>,
        supervisor: Arc<Supervisor>,
    ) -> Self {
        Self {
            server,
            data_dir,
            supervisor,
            last_known: Mutex::default(),
            waiter: Mutex::default(),
            clock_watch: Mutex::default(),
            marks_reader: Arc::default(),
            crashes: Arc::default(),
        }
    }

    pub fn last_known(&self) -> LastKnown {
        self.last_known.lock().clone()
    }

    /// Returns the time at which the server last read its configuration files, as it prints it.
    pub fn loaded_at(&self) -> Option<String> {
        self.last_known.lock().row.as_ref().map(|row| row.loaded.clone())
    }

    /// True if the server was a primary when it answered last.
    pub fn is_primary(&self) -> bool {
        self.last_known().is_primary == Some(true)
    }

    /// Runs the monitoring query.
    pub async fn query_row(&self, by: Deadline) -> Result<MonitoringRow, SqlError> {
        let known = self.last_known().row;
        let rows = self.query(&monitoring::query(known.as_ref()), by).await?;
        let settings = self.server.settings();
        rows.first()
            .and_then(|row| monitoring::parse(row, known.as_ref(), settings.copied_slots()))
            .map(|row| self.without_shard_slots(row))
            .ok_or_else(|| SqlError::Other("the row could not be read".into()))
    }

    /// Runs a query over the long-lived connection. A broken connection is replaced once.
    pub(crate) async fn query(
        &self,
        sql: &str,
        by: Deadline,
    ) -> Result<Vec<SimpleQueryRow>, SqlError> {
        let mut guard = self.supervisor.session.lock(by).await?;
        loop {
            let is_old = guard.is_some();
            let session = match &mut *guard {
                Some(session) => session,
                closed @ None => closed.insert(self.open_session(by).await?),
            };
            match session.read(sql, by).await {
                Ok(rows) => return Ok(rows),
                // A new login costs more, and may have to wait for a lock, so a slow session is kept.
                Err(why @ SqlError::TimedOut { .. }) => return Err(why),
                Err(why) if why.code() == Some(SqlState::QUERY_CANCELED.code()) => return Err(why),
                Err(why) => {
                    // Drop the connection, because its state is unknown.
                    *guard = None;
                    if !is_old {
                        return Err(why);
                    }
                }
            }
        }
    }

    /// Hides the slots of Citus on a primary, so that no rule drops them. On a standby they are unknown slots: Citus
    /// never removes those that a failover leaves on the former primary.
    fn without_shard_slots(&self, mut row: MonitoringRow) -> MonitoringRow {
        let settings = self.server.settings();
        if let (Some(citus), ServerStatus::Primary { .. }) = (&settings.citus, &row.server) {
            row.slots.retain(|slot| !is_shard_slot(slot, &citus.section.database));
        }
        row
    }

    /// Replaces an open long-lived connection, so that changed options of the login, such as `sslmode`, apply to it.
    /// If the new login fails, the old connection stays.
    pub async fn renew_session(&self, by: Deadline) {
        if self.server.state() != hathi_dcs::State::Running {
            return;
        }
        match (self.new_login(by).await, self.supervisor.session.lock(by).await) {
            (Ok(new), Ok(mut session)) => *session = Some(new),
            (Err(why), _) => {
                tracing::warn!("the agent cannot log in with its new options: {why}")
            }
            (Ok(_), Err(_)) => {}
        }
    }

    /// Opens the long-lived connection. A login that is not done by `by` serves the next call.
    pub async fn open_session(&self, by: Deadline) -> Result<Session, SqlError> {
        let login = self.new_login(Deadline(by.0.plus(LATE_LOGIN_MS)));
        self.supervisor.session.log_in(login, by).await
    }

    fn new_login(&self, by: Deadline) -> impl Future<Output = Result<Session, SqlError>> + use<> {
        let target = self.supervisor.reachable_settings().monitoring_target();
        let crashes = self.crashes.clone();
        async move {
            let session = Session::open(&target, by).await?;
            session.on_crash.get_or_init(|| crashes);
            session.run(&[monitoring::PREPARE, wal_sample::PREPARE].join(";"), by).await?;
            Ok(session)
        }
    }

    /// Returns the timeline that a running standby has replayed; the control file lags behind it.
    pub async fn replayed_timeline(&self, by: Deadline) -> Option<Timeline> {
        let target = self.supervisor.reachable_settings().replication_target();
        let mut link = ReplicationConnection::open(&target, by).await.ok()?;
        link.identify(by).await.ok().map(|identity| identity.timeline)
    }

    /// Logs when the first standby streams from this new primary, and so can confirm commits.
    pub async fn log_first_standby(&self) {
        let (began, by) = (Instant::now(), Deadline::in_ms(FIRST_STANDBY_LIMIT_MS));
        while !by.left().is_zero() {
            let Ok(row) = self.query_row(Deadline::in_ms(QUERY_LIMIT_MS)).await else { return };
            if let Some(sender) = row.replication.senders.iter().find(|sender| sender.streaming) {
                let (name, took_ms) = (&sender.name, began.elapsed().as_millis());
                tracing::debug!(target: "hathi::step", "the first standby, {name}, streams after {took_ms} ms");
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Forgets the answers of the last postmaster. `control`: the control file, if the next one recovers.
    pub fn reset_for_start(
        &self,
        raised_settings: BTreeMap<String, PendingChange>,
        control: Option<&ControlFile>,
    ) {
        let mut known = self.last_known.lock();
        known.raised_settings = raised_settings;
        known.pending.clear();
        known.pending_of.clear();
        known.row = None;
        known.archived = None;
        let own = control.map(|it| it.checkpoint_timeline.max_known(it.min_recovery_timeline));
        known.target_timeline =
            known.next_target_timeline.filter(|it| own.is_some_and(|own| own <= *it));
    }

    /// Records the answer that ended a start. No cycle uses it in place of its own query.
    pub fn record_first_row(&self, row: MonitoringRow) {
        let mut known = self.last_known.lock();
        known.is_primary = Some(matches!(row.server, ServerStatus::Primary { .. }));
        known.row = Some(row);
    }

    /// Returns the problem of a step of the wall clock, while it stops the timers of the server.
    pub fn clock_problem(&self) -> Option<Problem> {
        self.clock_watch.lock().problem()
    }

    pub fn record_row(&self, row: &MonitoringRow) {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started = &row.details.postmaster_start_time;
        self.clock_watch.lock().observe(wall, boottime(), started, &row.loaded);
        let mut known = self.last_known.lock();
        known.row = Some(row.clone());
        known.row_at = Some(Instant::now());
        known.is_primary = Some(matches!(row.server, ServerStatus::Primary { .. }));
        known.target_timeline = row.target_timeline;
    }

    /// Marks the last row as outdated, because the agent has changed what it reports.
    pub fn expire_row(&self) {
        self.last_known.lock().row_at = None;
    }

    pub fn set_pending_restart(
        &self,
        pending: BTreeMap<String, PendingChange>,
        pending_of: BTreeMap<String, String>,
    ) {
        let mut known = self.last_known.lock();
        (known.pending, known.pending_of) = (pending, pending_of);
    }

    pub fn set_archived(&self, wal: PrimaryWal, before: Lsn) {
        self.last_known.lock().archived = Some((wal, before));
    }

    /// Returns whether `archive_mode` is on; `None` if the server has not answered since its start.
    pub fn archives(&self) -> Option<bool> {
        self.last_known.lock().row.as_ref().map(|row| row.archive_mode != "off")
    }

    /// Returns how far the server that has given this answer has archived its WAL. It reads the disk only while a
    /// finished segment is not known to be archived.
    pub async fn archive_progress(&self, server: &ServerStatus, by: Deadline) -> ArchiveProgress {
        if self.archives() == Some(false) {
            return ArchiveProgress::Off;
        }
        let archived = self.last_known.lock().archived.clone();
        let (&ServerStatus::Primary { timeline, lsn }, Some((wal, mut before))) =
            (server, archived)
        else {
            return ArchiveProgress::Unknown;
        };
        if timeline != wal.timeline {
            return ArchiveProgress::Unknown;
        }
        let current = wal.segment_start(lsn);
        if before < current
            && let Ok(turn) = self.marks_reader.clone().try_lock_owned()
        {
            let read = move || {
                let _turn = turn;
                wal.first_waiting(before, lsn)
            };
            let by = by.earlier(Deadline::in_ms(MARKS_LIMIT_MS));
            before = run_blocking_until(by, read).await.unwrap_or(before);
            let mut known = self.last_known.lock();
            if let Some((_, stored)) =
                known.archived.as_mut().filter(|(it, _)| it.timeline == timeline)
            {
                *stored = before;
            }
        }
        ArchiveProgress::Before(if before < current { before } else { lsn })
    }

    pub fn set_next_target_timeline(&self, timeline: Option<Timeline>) {
        self.last_known.lock().next_target_timeline = timeline;
    }
}
