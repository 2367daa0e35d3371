//! Sets `synchronous_standby_names`: writes it, reloads, and waits until every WAL sender uses the new
//! value. (PG-280, PG-282, PG-288)

use crate::config::files::ConfigFiles;
use crate::config::postgresql_conf::{RecoverySettings, is_generated, written_value};
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use std::collections::BTreeMap;
use std::time::Duration;

const OPERATION: &str = "synchronous_standby_names";
pub(crate) const PARAMETER: &str = "synchronous_standby_names";
/// A WAL sender that was busy during the reload reads its settings within this time.
const SENDER_RELOAD_DELAY: Duration = Duration::from_millis(100);

/// The component that sets the parameter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ManagedBy {
    /// Not decided since the agent started. A primary keeps the value of the written file, so that no
    /// commit is confirmed with fewer standbys than before. A standby needs no value.
    #[default]
    Undecided,
    /// The HA core; empty: commits wait for no standby.
    Core(String),
    /// The user's own configuration.
    User,
}

impl ConfigFiles {
    pub(crate) async fn change_sync_names(
        &self,
        names: Option<&str>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let failed = |why: String| PgError::failed(OPERATION, why);
        let wanted = names.map_or(ManagedBy::User, |names| ManagedBy::Core(names.to_owned()));
        *self.sync_names_managed_by.lock() = wanted;
        if self.rewrite_configuration().await? {
            self.reload().await?;
        }
        if !self.monitor.is_primary() && self.has_standby_names(names, by).await {
            return Ok(());
        }
        let session =
            self.supervisor.connect(2_000, by).await.map_err(|why| failed(why.to_string()))?;
        // `None` if the user sets the value: what the user's own files contain is not known here.
        let expected = names.map(str::to_owned);
        loop {
            let row =
                session.row(ACTIVE_NAMES_QUERY, by).await.map_err(|why| failed(why.to_string()))?;
            let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
            let is_set = expected.as_ref().is_none_or(|expected| text("names") == expected);
            if is_set {
                tokio::time::sleep(SENDER_RELOAD_DELAY.min(by.left())).await;
                if text("in_recovery") == "f" && expected.is_some_and(|names| !names.is_empty()) {
                    // PostgreSQL checks waiting commits again only when a standby confirms more WAL. So
                    // write some.
                    session
                        .run(WRITE_WAL_QUERY, by)
                        .await
                        .map_err(|why| failed(why.to_string()))?;
                }
                return Ok(());
            }
            if by.left().is_zero() {
                return Err(failed("not in force yet".into()));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until a standby has the value, without an ordinary login, which may wait for the lock of a dead primary. False:
    /// it is not known to be a standby with that value. (PG-652)
    async fn has_standby_names(&self, names: Option<&str>, by: Deadline) -> bool {
        let target = self.supervisor.reachable_settings().replication_target();
        let wait = async {
            let mut link = ReplicationConnection::open(&target, by).await.ok()?;
            link.is_in_recovery(by).await.ok().filter(|is| *is)?;
            while names.is_some() && Some(&*link.show(PARAMETER, by).await.ok()?) != names {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            tokio::time::sleep(SENDER_RELOAD_DELAY.min(by.left())).await;
            Some(())
        };
        tokio::time::timeout(by.left() / 2, wait).await.is_ok_and(|done| done.is_some())
    }

    /// Replaces the configured value in the parameters that are about to be written.
    pub(super) fn insert_sync_names(
        &self,
        recovery: &RecoverySettings,
        synchronous: bool,
        file_text: &str,
        parameters: &mut BTreeMap<String, String>,
    ) {
        let managed_by = self.sync_names_managed_by.lock().clone();
        let value = match (managed_by, recovery) {
            (ManagedBy::User, _) => return,
            (ManagedBy::Core(names), _) => Some(names),
            (ManagedBy::Undecided, RecoverySettings::Primary) if is_generated(file_text) => {
                written_value(file_text, PARAMETER)
            }
            (ManagedBy::Undecided, RecoverySettings::Primary) if synchronous => None,
            (ManagedBy::Undecided, RecoverySettings::Primary) => return,
            (
                ManagedBy::Undecided,
                RecoverySettings::Standby(_)
                | RecoverySettings::Explicit(_)
                | RecoverySettings::Existing,
            ) if synchronous => None,
            (
                ManagedBy::Undecided,
                RecoverySettings::Standby(_)
                | RecoverySettings::Explicit(_)
                | RecoverySettings::Existing,
            ) => {
                return;
            }
        };
        match value.filter(|names| !names.is_empty()) {
            Some(names) => parameters.insert(PARAMETER.into(), names),
            None => parameters.remove(PARAMETER),
        };
    }

    /// Forgets the HA core's value, because commits do not wait for standbys of a standby, and consumers do
    /// not either. (PG-288, PG-570)
    pub(crate) fn forget_sync_names(&self) {
        let mut managed_by = self.sync_names_managed_by.lock();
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
