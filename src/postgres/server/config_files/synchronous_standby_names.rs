//! Sets `synchronous_standby_names`: writes it, reloads, and waits until every process has been told.
//! `commit_wait` proves its effect on commits.

use crate::config_files::ConfigFiles;
use crate::sql::monitoring::MonitoringRow;
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_dcs::{Deadline, boottime};
use hathi_model::effects::PgError;
use hathi_model::observation::ServerStatus;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_pgclient::session::SqlError;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::postgresql_conf::{RecoverySettings, is_generated, written_value};
use std::collections::BTreeMap;
use std::time::Duration;

const OPERATION: &str = "synchronous_standby_names";
pub(crate) const PARAMETER: &str = "synchronous_standby_names";
/// The value of a standby whose first commit after a promotion has to wait. It has no effect before, and the
/// checkpointer need not read anything then. No server bears the name; the form tells the value from that of a primary.
const STANDBY_NAMES: &str = "1 (__patroni_strict_sync_replica_placeholder__)";
/// The value with which a primary starts in strict mode if it has no other one, as after a restore.
const STRICT_NAMES: &str = "__patroni_strict_sync_replica_placeholder__";
/// Time in milliseconds for which a change that failed is reported. The HA loop repeats it sooner.
const FAILURE_REPORT_MS: u64 = 15_000;
/// Time before its deadline at which the wait for a value ends, so that the last query still has an answer.
const LAST_LOOK: Duration = Duration::from_millis(200);
/// Time that the long-lived session has to show the value before a new login is tried, and its pause after an error.
const OLD_SESSION_DELAY: Duration = Duration::from_millis(100);

/// The component that sets the parameter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ManagedBy {
    /// Not decided since the agent started. A primary keeps the value of the written file, so that no
    /// commit is confirmed with fewer standbys than before. A standby has [`STANDBY_NAMES`], or no value.
    #[default]
    Undecided,
    /// The HA core; empty: commits wait for no standby.
    Core(String),
    /// The user's own configuration.
    User,
}

impl ConfigFiles {
    pub async fn change_sync_names(
        &self,
        names: Option<&str>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let wanted = names.map_or(ManagedBy::User, |names| ManagedBy::Core(names.to_owned()));
        *self.memory.sync_names_managed_by.lock() = wanted;
        if self.rewrite_configuration().await? {
            self.reload().await?;
        }
        let has_names = if !self.monitor.is_primary() && self.has_standby_names(names, by).await {
            self.supervisor.await_reload_passed_on(by).await?;
            names.map(|names| !names.is_empty())
        } else {
            self.await_names(names, by).await?
        };
        if let Some(has_names) = has_names {
            self.commit_wait.note(has_names, None);
            self.commit_wait.try_to_prove(by.left() / 2).await;
        }
        Ok(())
    }

    /// Waits until every process has been told of the value, and returns whether that has names. `None` in both places: the
    /// user sets it, and what the user's own files contain is not known here.
    async fn await_names(
        &self,
        names: Option<&str>,
        by: Deadline,
    ) -> Result<Option<bool>, PgError> {
        let failed = |why: SqlError| PgError::failed(OPERATION, why.to_string());
        let session = self.supervisor.connect(2_000, by).await.map_err(failed)?;
        loop {
            let row = session.row(ACTIVE_NAMES_QUERY, by).await.map_err(failed)?;
            let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
            if names.is_none_or(|names| text("names") == names) {
                // A WAL sender handles a reload before the next reply of its standby.
                self.supervisor.await_reload_passed_on(by).await?;
                let has_names = names.map(|names| !names.is_empty());
                if text("in_recovery") == "f" && has_names == Some(true) {
                    // PostgreSQL checks waiting commits again only when a standby confirms more WAL. So
                    // write some.
                    session.run(WRITE_WAL_QUERY, by).await.map_err(failed)?;
                }
                return Ok(has_names);
            }
            if by.left() < LAST_LOOK {
                *self.memory.kept_sync_names.lock() = Some((text("names").to_owned(), boottime()));
                return Err(PgError::failed(OPERATION, "not in force yet"));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Takes note of the names in an answer of the server.
    pub fn note_sync_names(&self, row: &MonitoringRow) {
        let (names, is_primary) =
            (&row.replication.names, matches!(row.server, ServerStatus::Primary { .. }));
        self.commit_wait.note(!names.is_empty(), is_primary.then_some(&row.loaded));
        if is_primary && names == STANDBY_NAMES {
            // An operator has promoted it, and its commits would wait for ever.
            self.server.mark_settings_due();
        }
    }

    /// Returns the problem of a primary that shows these names, if they are not the agent's or have no proof.
    pub fn sync_names_problem(&self, names: &str) -> Option<Problem> {
        let is_kept =
            |(kept, at): &(String, _)| kept == names && boottime().since(*at) < FAILURE_REPORT_MS;
        if self.memory.kept_sync_names.lock().as_ref().is_some_and(is_kept) {
            let what =
                format!("{PARAMETER} stays '{names}', although the agent sets another value");
            return Some(Problem::new(ProblemKind::Synchronous, &what));
        }
        self.commit_wait.problem()
    }

    /// Waits until a standby has the value, without an ordinary login, which may wait for the lock of a dead primary.
    /// False: it is not known to be a standby with that value.
    async fn has_standby_names(&self, names: Option<&str>, by: Deadline) -> bool {
        let target = self.supervisor.reachable_settings().replication_target();
        let wait = async {
            tokio::time::sleep(OLD_SESSION_DELAY).await;
            let mut link = ReplicationConnection::open(&target, by).await.ok()?;
            link.is_in_recovery(by).await.ok().filter(|is| *is)?;
            while names.is_some() && Some(&*link.show(PARAMETER, by).await.ok()?) != names {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Some(())
        };
        // The long-lived session needs no login, which takes time, and which a lock on `pg_authid` blocks.
        let by_old_session = async {
            loop {
                let Ok(row) = self.monitor.query_row(by).await else {
                    tokio::time::sleep(OLD_SESSION_DELAY).await;
                    continue;
                };
                let is_standby = matches!(row.server, ServerStatus::Standby(_));
                if !is_standby || names.is_none_or(|names| row.replication.names == names) {
                    return is_standby;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::select! {
            done = tokio::time::timeout(by.left() / 2, wait) => done.is_ok_and(|it| it.is_some()),
            is_standby = by_old_session => is_standby,
        }
    }

    /// Replaces the configured value in the parameters that are about to be written.
    pub(super) fn insert_sync_names(
        &self,
        recovery: &RecoverySettings,
        settings: &PostgresSettings,
        file_text: &str,
        parameters: &mut BTreeMap<String, String>,
    ) {
        let managed_by = self.memory.sync_names_managed_by.lock().clone();
        let written = || written_value(file_text, PARAMETER).filter(|it| !it.is_empty());
        // A recovery that the agent has begun with explicit settings promotes itself, and must not wait then.
        let is_running = self.supervisor.postmaster().is_some();
        let is_adopted = is_running && self.recovery().is_none();
        let must_wait = settings.waits_after_start
            && *recovery == RecoverySettings::Primary
            && !is_running
            && !self.server.is_bootstrapping();
        let value = match (managed_by, recovery) {
            (ManagedBy::Core(names), _) => Some(names),
            (ManagedBy::User | ManagedBy::Undecided, RecoverySettings::Standby(_))
                if settings.waits_after_promotion =>
            {
                Some(STANDBY_NAMES.to_owned())
            }
            (ManagedBy::User, _) if must_wait => None,
            (ManagedBy::User, _) => return,
            // The agent before this one may have requested a promotion, and have set the names for it.
            (ManagedBy::Undecided, RecoverySettings::Explicit(_))
                if settings.waits_after_promotion && is_adopted =>
            {
                written().or_else(|| Some(STANDBY_NAMES.to_owned()))
            }
            (ManagedBy::Undecided, RecoverySettings::Primary) if is_generated(file_text) => {
                written().filter(|names| names != STANDBY_NAMES)
            }
            (ManagedBy::Undecided, _) if settings.synchronous => None,
            (ManagedBy::Undecided, _) => return,
        };
        let value = value.filter(|names| !names.is_empty());
        match value.or_else(|| must_wait.then(|| STRICT_NAMES.to_owned())) {
            Some(names) => parameters.insert(PARAMETER.into(), names),
            None => parameters.remove(PARAMETER),
        };
    }

    /// Forgets the HA core's value, because commits do not wait for standbys of a standby, and consumers do not either.
    pub fn forget_sync_names(&self) {
        let mut managed_by = self.memory.sync_names_managed_by.lock();
        if let ManagedBy::Core(_) = *managed_by {
            *managed_by = ManagedBy::Undecided;
        }
        self.forget_synchronized_slots();
    }
}

const ACTIVE_NAMES_QUERY: &str = "SELECT current_setting('synchronous_standby_names') AS names, \
     pg_is_in_recovery() AS in_recovery";
/// Writes a few bytes of WAL. They are flushed locally, and no standby is waited for.
const WRITE_WAL_QUERY: &str = "SELECT pg_logical_emit_message(true, 'hathi', '')";
