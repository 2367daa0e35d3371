//! Observation of the local server. (PG-004 … PG-016, PG-300 … PG-312, PG-450)

use crate::config::PostgresSettings;
use crate::config::known_passwords::KnownPasswords;
use crate::config::postgresql_conf::RecoverySettings;
use crate::replication::delta::unused_copy;
use crate::replication::standby_status::ServerAnswer;
use crate::server::{DataDirState, LocalPostgres, on_disk};
use crate::sql::monitoring;
use crate::sql::monitoring::MonitoringRow;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::observation::{
    DataDirContent, Observation, ReplicationStatus, ServerStatus, StorageStatus,
};
use hathi_pgclient::session::{Session, SqlError};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;

/// Time for which a server that is down needs no second search for processes that outlived it.
const ORPHANS_KNOWN: Duration = Duration::from_secs(1);

/// An observation that several callers wait for.
pub(crate) type SharedObservation = Shared<BoxFuture<'static, Option<Observation>>>;

impl LocalPostgres {
    pub(crate) async fn observe_server(&self, by: Deadline) -> Observation {
        let settings = self.settings();
        let disk = self.read_disk_state(&settings, by).await;
        let held = match (self.postmaster(), disk.postmaster) {
            (Some(held), _) => Some(held),
            (None, Some(left)) if disk.data_dir == DataDirContent::Empty && !self.is_busy() => {
                self.end_left_behind(left);
                None
            }
            (None, found) => found.and_then(|id| self.join(id)),
        };
        let server = match &held {
            None => ServerStatus::Down,
            Some(postmaster) if postmaster.is_frozen() => {
                ServerStatus::Unresponsive("the postmaster is stopped by a signal".into())
            }
            Some(_) => match self.ask_server(by).await {
                Ok(ServerAnswer::Standby(standby)) => {
                    if !self.is_busy() && self.state() == State::Starting {
                        self.became_running();
                    }
                    ServerStatus::Standby(standby)
                }
                Ok(ServerAnswer::Row(row)) => {
                    self.answered(&row);
                    self.explain_pending(&settings, &row, by).await;
                    self.resume_if_stuck(&disk, &row, by).await;
                    row.server
                }
                Err(SqlError::Rejecting(_) | SqlError::NoResponse(_))
                    if self.postmaster().is_none() =>
                {
                    ServerStatus::Down
                }
                Err(SqlError::Rejecting(_)) => {
                    if !self.is_busy() && self.state() == State::Running {
                        self.enter(State::Starting); // PG-311
                    }
                    ServerStatus::Starting
                }
                Err(SqlError::NoResponse(why)) => match self.state() {
                    State::Starting | State::BootstrapStarting | State::Restarting => {
                        ServerStatus::Starting
                    }
                    State::Initdb
                    | State::InitdbFailed
                    | State::CustomBootstrap
                    | State::CustomBootstrapFailed
                    | State::CreatingReplica
                    | State::Running
                    | State::StartFailed
                    | State::RestartFailed
                    | State::Stopping
                    | State::Stopped
                    | State::StopFailed
                    | State::Crashed => ServerStatus::Unresponsive(why),
                },
                Err(
                    why
                    @ (SqlError::TimedOut { .. } | SqlError::Server { .. } | SqlError::Other(_)),
                ) => {
                    if why.is_wrong_password() {
                        self.change_known_passwords(KnownPasswords::note_refusal); // PG-590
                    }
                    if self.postmaster().is_none() {
                        ServerStatus::Down
                    } else {
                        ServerStatus::Unresponsive(why.to_string())
                    }
                }
            },
        };
        let alive = server != ServerStatus::Down;
        if !alive && !self.is_busy() {
            // The end of a postmaster has just been handled. The next leader waits for this observation.
            let is_known = self.no_orphans_at.lock().is_some_and(|at| at.elapsed() < ORPHANS_KNOWN);
            if !is_known {
                self.end_orphans(&settings, by).await;
            }
            self.note_death();
        }
        if disk.unfinished_rewind.is_some() && matches!(server, ServerStatus::Primary { .. }) {
            self.accept_half_written().await;
        }
        let streams = matches!(&server, ServerStatus::Standby(standby) if standby.streaming);
        if disk.is_unused_copy && (streams || matches!(server, ServerStatus::Primary { .. })) {
            let data_dir = settings.data_dir.clone();
            // The next observation repeats a removal that failed.
            let _ =
                tokio::time::timeout(by.left(), on_disk(move || unused_copy::unmark(&data_dir)))
                    .await;
        }
        let start_stalls_ms = match &held {
            Some(postmaster) if server == ServerStatus::Starting => {
                self.start_stalls_ms(postmaster.id).await
            }
            Some(_) | None => 0,
        };
        let storage = self.storage_status(&settings, &disk, &server, by).await;
        Observation { start_stalls_ms, storage, ..self.describe(&settings, &disk, server, alive) }
    }

    /// Updates the state after the server has ended although the agent did not stop it.
    fn note_death(&self) {
        match self.state() {
            State::Running => self.enter(State::Crashed),
            State::Starting | State::BootstrapStarting => self.enter(State::StartFailed),
            State::Initdb
            | State::InitdbFailed
            | State::CustomBootstrap
            | State::CustomBootstrapFailed
            | State::CreatingReplica
            | State::StartFailed
            | State::Restarting
            | State::RestartFailed
            | State::Stopping
            | State::Stopped
            | State::StopFailed
            | State::Crashed => {}
        }
    }

    fn describe(
        &self,
        settings: &PostgresSettings,
        disk: &DataDirState,
        server: ServerStatus,
        alive: bool,
    ) -> Observation {
        let tracked = self.tracked();
        let facts = self.facts();
        let is_primary = match &server {
            ServerStatus::Primary { .. } => true,
            ServerStatus::Standby(_) | ServerStatus::Down => false,
            ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                matches!(tracked.role, Role::Primary | Role::Promoted)
            }
        };
        let answered = matches!(server, ServerStatus::Primary { .. } | ServerStatus::Standby(_));
        let row = facts.row.filter(|_| answered);
        let (details, mut slots, mut replication) = match row {
            Some(row) => (Some(row.details), row.slots, row.replication),
            None => (None, Vec::new(), ReplicationStatus::default()),
        };
        self.mark_safe_slots(&mut slots);
        let failover = &mut replication.failover;
        failover.is_users = self.is_users_list(settings, &failover.waits_for);
        let bootstrapping = self.bootstrapping.load(Ordering::Acquire);
        let control = disk.control.as_ref();
        let creating = bootstrapping || tracked.state == State::CreatingReplica;
        Observation {
            data_dir: disk.data_dir.clone(),
            alive,
            state: tracked.state,
            state_since: tracked.since,
            role: tracked.role,
            server,
            system_id: control.and_then(|c| c.system_id.clone()).filter(|_| !creating),
            slots,
            pending_restart: if alive { facts.pending } else { BTreeMap::new() },
            details,
            can_rewind: settings.use_pg_rewind
                && settings.has_binary("pg_rewind")
                && control.is_some_and(|c| c.wal_log_hints || c.data_checksums),
            is_primary,
            replication,
            fast_stop_ms: self.longest_fast_stop(),
            disk_stalls_ms: self.disk_watch.stalls_ms(),
            copy_progress: self.copy_progress.lock().filter(|_| {
                tracked.state == State::CreatingReplica || self.is_fetching.load(Ordering::Acquire)
            }),
            unfinished_rewind: disk.unfinished_rewind.clone().filter(|_| !is_primary),
            start_stalls_ms: 0,
            storage: StorageStatus::default(),
            copy_failure: self.copy_failure.lock().clone(),
            pending_step: disk.pending_step,
            is_unused_copy: disk.is_unused_copy,
            copy_choice: self.copy_choice.lock().clone(),
            tries_delta_copy: control.is_some()
                && disk.data_dir == DataDirContent::Present
                && settings.tries_delta_copy(disk.major),
        }
    }

    /// Runs the monitoring query over the long-lived connection. A broken connection is replaced once.
    pub(crate) async fn monitor(&self, by: Deadline) -> Result<MonitoringRow, SqlError> {
        let late = |_| SqlError::TimedOut { waited_ms: 0 };
        let mut held = tokio::time::timeout(by.left(), self.session.lock()).await.map_err(late)?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let is_old = held.as_ref().is_some_and(|session| !session.is_closed());
            if !is_old {
                *held = None;
                *held = Some(self.open_long_session(by).await?);
            }
            let known = self.facts().row;
            let answer = match held.as_ref() {
                Some(session) => session.row(&monitoring::query(known.as_ref()), by).await,
                None => Err(SqlError::Other("not connected".into())),
            };
            match answer {
                Ok(row) => {
                    return monitoring::parse(&row, known.as_ref())
                        .ok_or_else(|| SqlError::Other("the row could not be read".into()));
                }
                Err(why) => {
                    // A new login may have to wait for a lock, so a session that works is kept. (PG-652)
                    if why.code() == Some(SqlState::QUERY_CANCELED.code()) {
                        return Err(why);
                    }
                    // Drop the connection, because its state is unknown.
                    *held = None;
                    let again = is_old && attempts < 2 && !matches!(why, SqlError::TimedOut { .. });
                    if !again {
                        return Err(why);
                    }
                }
            }
        }
    }

    /// Opens the long-lived connection.
    pub(crate) async fn open_long_session(&self, by: Deadline) -> Result<Session, SqlError> {
        let session = Session::open(&self.reachable_settings().monitoring_target(), by).await?;
        session.run(monitoring::PREPARE, by).await?;
        Ok(session)
    }

    /// Resumes the replay of a standby whose settings are smaller than its primary's WAL requires.
    /// PostgreSQL pauses it for ever; after the resume the server ends, and it starts again with larger
    /// settings. A pause that an operator requested stays. (PG-068, PG-190, PG-465)
    async fn resume_if_stuck(&self, disk: &DataDirState, row: &MonitoringRow, by: Deadline) {
        let ServerStatus::Standby(standby) = &row.server else { return };
        let Some(control) = disk.control.as_ref().filter(|_| standby.replay_paused) else { return };
        let sql = resume_below(&control.limits);
        let Ok(held) = tokio::time::timeout(by.left(), self.session.lock()).await else { return };
        let Some(session) = held.as_ref() else { return };
        match session.rows(&sql, by).await {
            Ok(rows) if !rows.is_empty() => tracing::warn!(
                target: "hathi::postgres",
                "replay waits for larger settings; resumed, so that the server restarts with them"
            ),
            Ok(_) => {}
            Err(why) => tracing::debug!(target: "hathi::postgres", "resuming the replay: {why}"),
        }
    }

    /// Updates state and role after an answer of the server. (PG-014, PG-030)
    pub(crate) fn answered(&self, row: &MonitoringRow) {
        let is_primary = matches!(row.server, ServerStatus::Primary { .. });
        self.with_facts(|facts| {
            facts.row = Some(row.clone());
            facts.row_at = Some(Instant::now());
            facts.is_primary = Some(is_primary);
            facts.target_timeline = row.target_timeline;
        });
        if self.is_busy() {
            return;
        }
        if is_primary && matches!(self.recovery(), Some(RecoverySettings::Standby(_))) {
            // An operator promoted it, or the agent did not wait for the end of the promotion.
            self.set_recovery(Some(RecoverySettings::Primary));
        }
        let joining = self.joining.swap(false, Ordering::AcqRel);
        if joining {
            let role = match (is_primary, self.role()) {
                (true, Role::Promoted) => Role::Promoted,
                (true, _) => Role::Primary,
                (false, Role::StandbyLeader) => Role::StandbyLeader,
                (false, _) => Role::Replica,
            };
            self.become_role(role);
        }
        match self.state() {
            State::Running | State::Stopping | State::Restarting => {}
            State::Initdb
            | State::InitdbFailed
            | State::CustomBootstrap
            | State::CustomBootstrapFailed
            | State::CreatingReplica
            | State::Starting
            | State::BootstrapStarting
            | State::StartFailed
            | State::RestartFailed
            | State::Stopped
            | State::StopFailed
            | State::Crashed => self.became_running(),
        }
        if !joining {
            self.apply_due_settings();
            return;
        }
        let postgres = self.clone();
        tokio::spawn(async move {
            // The server runs with the files of an earlier agent. (PG-543)
            let settings = postgres.settings();
            postgres.know_last_start(settings.clone()).await;
            if !is_primary && !settings.by_role.is_empty() {
                // Only the HA loop knows whether this is the standby leader. (PG-392)
                postgres.settings_due.store(true, Ordering::Release);
            } else if let Err(why) = postgres.apply_configuration().await {
                tracing::error!(target: "hathi::postgres", "joining the running server: {why}");
            }
        });
    }

    /// Takes over a postmaster that the agent did not start. (PG-014)
    fn join(&self, id: hathi_process::ProcessId) -> Option<hathi_process::Postmaster> {
        let postmaster = self.hold(id)?;
        if !self.is_busy() {
            tracing::info!(target: "hathi::postgres", pid = id.pid, "joining a running PostgreSQL");
            self.joining.store(true, Ordering::Release);
            self.callbacks.expect_start();
            if self.state() != State::Restarting {
                self.enter(State::Starting);
            }
        }
        Some(postmaster)
    }

    /// Returns a current observation for GET /patroni. Simultaneous callers share one. `None`: there is no
    /// new observation by `by`. (REST-080, REST-346)
    pub async fn fresh(&self, by: Deadline) -> Option<Observation> {
        let shared = {
            let mut running = self.fresh.lock();
            match running.as_ref().filter(|shared| shared.peek().is_none()) {
                Some(shared) => shared.clone(),
                None => {
                    let postgres = self.clone();
                    // The observation may outlive its first caller, so it has a time limit of its own.
                    let limit = by.earlier(Deadline::in_ms(2000));
                    let observe_server = async move { Some(postgres.observe_server(limit).await) };
                    let shared = observe_server.boxed().shared();
                    *running = Some(shared.clone());
                    shared
                }
            }
        };
        tokio::time::timeout(by.left(), shared).await.ok().flatten()
    }
}

/// Returns SQL that resumes the replay if the server's settings are smaller than the WAL requires. Its
/// result has a row if it did.
pub(crate) fn resume_below(limits: &[(&'static str, i64)]) -> String {
    let below =
        limits.iter().map(|(name, needed)| format!("current_setting('{name}')::bigint < {needed}"));
    format!("SELECT pg_wal_replay_resume() WHERE {}", below.collect::<Vec<_>>().join(" OR "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PostmasterHooks;
    use crate::data_dir::control_file::ControlFile;
    use hathi_dcs::{Lsn, Timeline};
    use hathi_model::observation::ControlState;
    use std::sync::Arc;

    /// Proves PG-140 (when pg_rewind is possible) and PG-163: no program runs for the answer, so one that cannot run
    /// is enough.
    #[tokio::test]
    async fn when_pg_rewind_is_possible() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("pg_rewind");
        std::fs::write(&program, "").unwrap();
        let mut settings = PostgresSettings::new("a", "demo", dir.path(), 1);
        settings.bin_dir = Some(dir.path().to_owned());
        let can = |settings: &PostgresSettings, control: Option<(bool, bool)>| {
            let control = control.map(|(wal_log_hints, data_checksums)| ControlFile {
                system_id: None,
                state: ControlState::ShutDown,
                checkpoint: Lsn(1),
                checkpoint_redo: Lsn(1),
                checkpoint_timeline: Timeline(1),
                min_recovery_end: Lsn(0),
                min_recovery_timeline: Timeline(0),
                wal_log_hints,
                data_checksums,
                limits: [("max_connections", 100); 5],
            });
            let disk = DataDirState {
                data_dir: DataDirContent::Present,
                control,
                major: 15,
                has_standby_signal: false,
                stands_by: false,
                pending_step: None,
                is_unused_copy: false,
                has_backup_label: false,
                postmaster: None,
                listens: None,
                passfile: None,
                unfinished_rewind: None,
                has_tablespaces: false,
                kept_data: None,
                read_at: None,
            };
            let postgres =
                LocalPostgres::new(Arc::new(settings.clone()), PostmasterHooks::default());
            postgres.describe(settings, &disk, ServerStatus::Down, false).can_rewind
        };
        assert!(!can(&settings, Some((true, true))), "not configured");
        settings.use_pg_rewind = true;
        for (control, expected) in [
            (Some((true, false)), true),
            (Some((false, true)), true),
            (Some((false, false)), false),
            (None, false),
        ] {
            assert_eq!(can(&settings, control), expected, "{control:?}");
        }
        std::fs::remove_file(program).unwrap();
        assert!(!can(&settings, Some((true, true))), "no program");
    }
}
