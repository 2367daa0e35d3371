//! Sets `synchronized_standby_slots`, the list of physical slots that consumers of failover slots wait for.
//!
//! Only a primary, or a standby that is about to be promoted, has the parameter in its file. It is in force there before
//! the agent drops a slot, because consumers wait without end for a slot that does not exist.

use crate::config_files::ConfigFiles;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::session::Session;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::postgresql_conf::{
    RecoverySettings, is_generated, slot_names, written_value,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const OPERATION: &str = "synchronized_standby_slots";
pub(crate) const PARAMETER: &str = "synchronized_standby_slots";
/// Interval at which the server is asked for the new value.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The component that sets the parameter, as far as this agent knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SynchronizedSlots {
    /// The agent's list. `None`: not decided since the agent started, so the written file keeps its value.
    agent_list: Option<String>,
    /// A value from another source, such as `ALTER SYSTEM`, with which the agent does not interfere.
    operator_list: Option<Vec<String>>,
}

impl SynchronizedSlots {
    /// Adds the agent's list to the parameters that are about to be written.
    pub(crate) fn insert_list(
        &self,
        recovery: &RecoverySettings,
        written: &str,
        parameters: &mut BTreeMap<String, String>,
    ) {
        if parameters.contains_key(PARAMETER) {
            return;
        }
        let list = match self.agent_list.clone() {
            None if *recovery == RecoverySettings::Primary && is_generated(written) => {
                written_value(written, PARAMETER)
            }
            agent_list => agent_list,
        };
        if let Some(list) = list.filter(|list| !list.is_empty()) {
            parameters.insert(PARAMETER.into(), list);
        }
    }
}

impl ConfigFiles {
    /// Puts the list in force. `session` is a connection to the local server.
    ///
    /// # Errors
    /// The old list may still be in force, so no slot that it names may be dropped.
    pub async fn change_synchronized_slots(
        &self,
        session: &Session,
        slots: &BTreeSet<String>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let failed = |why: String| PgError::failed(OPERATION, why);
        let list = slots.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        let (before, _) = query_list(session, by).await.map_err(failed)?;
        let is_undecided = self.memory.synchronized_slots.lock().agent_list.is_none();
        if is_undecided && !before.is_empty() && !self.has_written_list().await {
            self.leave_list_to_operator(before);
            return Ok(());
        }
        self.memory.synchronized_slots.lock().agent_list = Some(list.clone());
        self.rewrite_configuration().await?;
        let (_, loaded) = query_list(session, by).await.map_err(failed)?;
        self.reload().await?;
        loop {
            let (now, loaded_now) = query_list(session, by).await.map_err(failed)?;
            if now == slot_names(&list) {
                // A logical WAL sender handles a reload before it sends more.
                return self.supervisor.await_reload_passed_on(by).await;
            }
            // The server has read the file, and another source has a higher priority.
            if loaded_now != loaded {
                self.leave_list_to_operator(now);
                return Ok(());
            }
            if by.left().is_zero() {
                return Err(failed("not in force yet".into()));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// True if the written file contains the parameter.
    async fn has_written_list(&self) -> bool {
        let file = self.server.settings().config_file();
        let text = run_blocking(move || file_bytes::read_lossy(file)).await;
        let text = text.and_then(Result::ok).unwrap_or_default();
        is_generated(&text) && written_value(&text, PARAMETER).is_some()
    }

    fn leave_list_to_operator(&self, names: Vec<String>) {
        tracing::info!(
            "synchronized_standby_slots is set outside of the agent's configuration and stays '{}'",
            names.join(",")
        );
        self.memory.synchronized_slots.lock().operator_list = Some(names);
    }

    /// True if an operator set the value that is in force.
    pub fn is_operators_list(&self, settings: &PostgresSettings, in_force: &[String]) -> bool {
        settings.parameters.contains_key(PARAMETER)
            || self.memory.synchronized_slots.lock().operator_list.as_deref() == Some(in_force)
    }

    /// Forgets the list, because the server becomes a standby. Its next time as a primary begins without
    /// one.
    pub(crate) fn forget_synchronized_slots(&self) {
        *self.memory.synchronized_slots.lock() = SynchronizedSlots::default();
    }
}

/// Returns the names in force, and when this session last read the configuration.
async fn query_list(session: &Session, by: Deadline) -> Result<(Vec<String>, String), String> {
    let row = session.row(IN_FORCE_QUERY, by).await.map_err(|why| why.to_string())?;
    let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default().to_owned();
    Ok((slot_names(&text("slots")), text("loaded")))
}

const IN_FORCE_QUERY: &str = "SELECT current_setting('synchronized_standby_slots', true) AS slots, \
     pg_conf_load_time()::text AS loaded";

#[cfg(test)]
mod tests {
    use super::*;

    /// A standby has no list until it is to be promoted, and an operator's value stays.
    #[test]
    fn what_the_file_contains() {
        use hathi_postgres_settings::postgresql_conf::HEADER;
        let memory = parking_lot::Mutex::new(SynchronizedSlots::default());
        let of_primary = format!("{HEADER}{PARAMETER} = 'b'\n");
        let written = |recovery: &RecoverySettings, file: &str, operator_list: Option<&str>| {
            let mut parameters = BTreeMap::new();
            parameters.extend(operator_list.map(|list| (PARAMETER.to_owned(), list.to_owned())));
            memory.lock().insert_list(recovery, file, &mut parameters);
            parameters.remove(PARAMETER)
        };
        let (primary, standby) = (RecoverySettings::Primary, RecoverySettings::Standby(None));
        let undecided = written(&primary, &of_primary, None);
        assert_eq!(undecided.as_deref(), Some("b"), "until the agent decides");
        memory.lock().agent_list = Some("b,c".into());
        assert_eq!(written(&primary, &of_primary, None).as_deref(), Some("b,c"));
        assert_eq!(written(&standby, HEADER, None).as_deref(), Some("b,c"), "before the promotion");
        for operator_list in ["x", ""] {
            assert_eq!(
                written(&primary, &of_primary, Some(operator_list)).as_deref(),
                Some(operator_list)
            );
        }
        *memory.lock() = SynchronizedSlots::default();
        assert_eq!(written(&standby, &of_primary, None), None);
        assert_eq!(written(&primary, HEADER, None), None, "a new leader begins without");
    }
}
