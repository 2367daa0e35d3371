//! Updates the record of the last start after a reload, and after a start with earlier values.

use crate::config_files::ConfigFiles;
use hathi_dcs::Deadline;
use hathi_model::effects::StartOutcome;
use hathi_pgclient::session::literal;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::{
    RevertedValues, StartedConfiguration, is_proved_by_reload,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl ConfigFiles {
    /// Logs the values that are not in force, and why, after the server has started with some of its last
    /// start. Asks the server about the access files, which may not have been the cause.
    pub async fn report_reverted(&self, why: &str, outcome: &StartOutcome) {
        let text = {
            let memory = self.server.active_settings.start_memory();
            memory.reverted.text(&memory.configured)
        };
        tracing::error!(
            "PostgreSQL does not start as configured, and runs with some values of its last start. Not in \
             force until it is corrected, or a restart is asked for: {text}. The reason: {why}"
        );
        if *outcome == StartOutcome::StillStarting {
            return self.server.active_settings.save_last_start().await;
        }
        let had_lines = self.server.active_settings.change_start_memory(|memory| {
            memory.access_checked = false;
            !std::mem::take(&mut memory.reverted.access).is_empty()
        });
        if had_lines && let Err(why) = self.write_and_reload().await {
            tracing::warn!("{why}");
        }
        self.server.active_settings.save_last_start().await;
    }

    /// Adds the values that a reload put in force to the configuration of the last start, unless they can
    /// prevent a start. Otherwise a failed start would undo all changes since the last one. `access`: the
    /// server was asked about the access files, too.
    pub(super) async fn record_reload(
        &self,
        settings: &PostgresSettings,
        access: bool,
        by: Deadline,
    ) {
        let Some(started) = self.server.active_settings.start_memory().started.clone() else {
            return;
        };
        let reverted = RevertedValues::between(settings, &started);
        if reverted.is_empty() {
            return;
        }
        self.server.active_settings.note_tls(&self.supervisor.reachable_settings(), by).await;
        let names: Vec<String> = reverted.parameters.keys().map(|name| literal(name)).collect();
        let mut contexts = BTreeMap::new();
        if !names.is_empty() {
            let Ok(session) = self.supervisor.connect(2_000, by).await else { return };
            let sql = format!(
                "SELECT lower(name), context FROM pg_settings WHERE lower(name) IN ({})",
                names.join(", ")
            );
            let Ok(rows) = session.rows(&sql, by).await else { return };
            for row in rows {
                let text = |at: usize| row.try_get(at).ok().flatten().map(str::to_owned);
                contexts.extend(text(0).zip(text(1)));
            }
        }
        let reader = Arc::new(settings.clone());
        let Some(now) = run_blocking(move || StartedConfiguration::of(&reader)).await else {
            return;
        };
        self.server.active_settings.change_start_memory(|memory| {
            let Some(started) = &mut memory.started else { return };
            for (name, change) in reverted.parameters {
                if is_proved_by_reload(&name, contexts.get(&name).map(String::as_str)) {
                    started.parameters.remove(&name);
                    started.parameters.extend(change.configured.map(|value| (name, value)));
                }
            }
            if access {
                started.access = now.access;
            }
        });
        self.server.active_settings.save_last_start().await;
    }
}
