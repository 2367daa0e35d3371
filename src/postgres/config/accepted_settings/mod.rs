//! Adapts the settings to this PostgreSQL: leaves out what it refuses, with a warning. (PG-192)

pub mod summarize_wal;

use crate::blocking::run_blocking;
use crate::config::file_operations::ensure_base;
use crate::config::parameter_check::{AcceptedParameters, TrialCache, TrialKey};
use crate::config::postgresql_conf::HEADER;
use crate::config::{PostgresSettings, auto_conf};
use crate::data_dir::atomic_files::{mode_for, replace_if_changed};
use crate::process::supervisor::{PostmasterHooks, Supervisor};
use crate::replication::delta;
use crate::state::ServerState;
use hathi_dcs::Deadline;
use hathi_process::ProcessId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Time limit in milliseconds of the check before a start or a reload. Then the configuration is used as it
/// is.
const CHECK_LIMIT_MS: u64 = 15_000;
/// First major version whose default of `max_locks_per_transaction` is twice as large.
const FIRST_MAJOR_WITH_MORE_LOCKS: u32 = 19;

/// Finds the settings that this PostgreSQL refuses, before they reach its files.
pub struct ParameterChecker {
    server: Arc<ServerState>,
    supervisor: Arc<Supervisor>,
    hooks: Arc<PostmasterHooks>,
    /// Earlier results of `postgres -C`. (PG-454)
    dry_runs: Mutex<TrialCache>,
    /// The warnings about refused parameters that were logged last.
    logged_remarks: Mutex<Vec<String>>,
    /// By major version. (PG-637)
    reliable_summarizers: Mutex<BTreeMap<u32, bool>>,
}

impl ParameterChecker {
    pub(crate) fn new(
        server: Arc<ServerState>,
        supervisor: Arc<Supervisor>,
        hooks: Arc<PostmasterHooks>,
    ) -> Self {
        Self {
            server,
            supervisor,
            hooks,
            dry_runs: Mutex::default(),
            logged_remarks: Mutex::default(),
            reliable_summarizers: Mutex::default(),
        }
    }

    /// Returns the settings for the files that are written now, and writes the user's own files without the
    /// lines that PostgreSQL refuses. Never an error: if the check fails, the settings are used as they
    /// are.
    pub(crate) async fn without_refused_parameters(
        &self,
        settings: Arc<PostgresSettings>,
    ) -> Arc<PostgresSettings> {
        let (task_settings, running) = (settings.clone(), self.postmaster_id());
        let trial_key = run_blocking(move || {
            // The write that follows reports the same errors.
            let _ = ensure_base(&task_settings);
            Some((task_settings.missing_programs(), TrialKey::new(&task_settings, running)?))
        });
        let Some(Some((missing_programs, trial_key))) = trial_key.await else { return settings };
        let Some(accepted) = self.run_trial(trial_key, Deadline::in_ms(CHECK_LIMIT_MS)).await
        else {
            tracing::debug!(target: "hathi::postgres", "the configuration could not be tried beforehand");
            return settings;
        };
        let held_back =
            Vec::from_iter(self.server.active_settings.start_memory().restore_command_remark());
        self.report_remarks(&[missing_programs, held_back, accepted.remarks.clone()].concat());
        let mut adapted = apply_accepted(&settings, &accepted);
        if accepted.major >= delta::FIRST_MAJOR
            && settings.tries_delta_copy(accepted.major)
            && !adapted.parameters.contains_key("summarize_wal")
            && self.has_reliable_summarizer(&settings, accepted.major).await
        {
            adapted.parameters.insert("summarize_wal".into(), "on".into()); // PG-637
        }
        let adapted = Arc::new(adapted);
        let write = adapted.clone();
        let written = run_blocking(move || write_files(&write, &accepted)).await;
        if let Some(Err(why)) = written {
            tracing::warn!(target: "hathi::postgres", "leaving out what PostgreSQL refuses: {why}");
        }
        adapted
    }

    /// Returns one sentence for each setting that this PostgreSQL refuses, in whatever role. Changes nothing.
    /// (REST-465, PG-392)
    pub async fn objections(&self, settings: PostgresSettings, by: Deadline) -> Vec<String> {
        let running = self.postmaster_id();
        let mut remarks = Vec::new();
        for settings in settings.in_each_role() {
            let trial_key = run_blocking(move || {
                let trial_key = TrialKey::new(&settings, running)?;
                Some((
                    [settings.missing_programs(), trial_key.missing_resources(&settings.data_dir)]
                        .concat(),
                    trial_key,
                ))
            });
            let Some(Some((missing, trial_key))) = trial_key.await else { continue };
            add_new_remarks(&mut remarks, &missing);
            if let Some(accepted) = self.run_trial(trial_key, by).await {
                add_new_remarks(&mut remarks, &accepted.remarks);
            }
        }
        remarks
    }

    fn postmaster_id(&self) -> Option<ProcessId> {
        self.supervisor.postmaster().map(|postmaster| postmaster.id)
    }

    async fn run_trial(
        &self,
        trial_key: TrialKey,
        by: Deadline,
    ) -> Option<Arc<AcceptedParameters>> {
        if let Some(known) = self.dry_runs.lock().find(&trial_key) {
            return Some(known);
        }
        let accepted = Arc::new(trial_key.run_trial(by).await?);
        self.dry_runs.lock().remember(trial_key, accepted.clone());
        Some(accepted)
    }

    /// Returns one sentence for each configured value that is not in force, because this PostgreSQL refuses it.
    /// (PG-454)
    pub fn refused_settings(&self) -> Vec<String> {
        self.logged_remarks.lock().clone()
    }

    /// Logs the remarks that are new since the last call, and reports all of them.
    fn report_remarks(&self, remarks: &[String]) {
        let before = std::mem::replace(&mut *self.logged_remarks.lock(), remarks.to_vec());
        (self.hooks.on_refusals)(remarks);
        for remark in remarks.iter().filter(|remark| !before.contains(remark)) {
            tracing::warn!(target: "hathi::postgres", "{remark}");
        }
    }

    /// Makes the next check look again for the libraries that were missing.
    pub(crate) fn forget_missing_libraries(&self) {
        self.dry_runs.lock().forget_missing();
    }

    /// Makes the next check log all of its remarks.
    pub(crate) fn forget_remarks(&self) {
        self.logged_remarks.lock().clear();
    }
}

/// Like [`ParameterChecker::objections`], but without a managed server, for `validate-config`.
pub async fn objections(settings: PostgresSettings, by: Deadline) -> Vec<String> {
    let mut remarks = Vec::new();
    for settings in settings.in_each_role() {
        let trial_key = run_blocking(move || TrialKey::new(&settings, None)).await;
        if let Some(Some(trial_key)) = trial_key
            && let Some(accepted) = trial_key.run_trial(by).await
        {
            add_new_remarks(&mut remarks, &accepted.remarks);
        }
    }
    remarks
}

/// Adds the remarks that are not there yet: most of them concern every role.
fn add_new_remarks(all: &mut Vec<String>, remarks: &[String]) {
    for remark in remarks {
        if !all.contains(remark) {
            all.push(remark.clone());
        }
    }
}

fn apply_accepted(settings: &PostgresSettings, accepted: &AcceptedParameters) -> PostgresSettings {
    let mut adapted = settings.clone();
    if settings.default_locks && accepted.major >= FIRST_MAJOR_WITH_MORE_LOCKS {
        adapted.parameters.insert("max_locks_per_transaction".into(), "128".into());
    }
    for (name, value) in &accepted.changed {
        for parameters in [&mut adapted.section.parameters, &mut adapted.section.recovery_conf] {
            match value {
                Some(value) => {
                    if let Some(old) = parameters.get_mut(name) {
                        old.clone_from(value);
                    }
                }
                None => drop(parameters.remove(name)),
            }
        }
    }
    if accepted.included.is_some() {
        adapted.custom_conf = Some(settings.accepted_file());
    }
    adapted
}

fn write_files(settings: &PostgresSettings, accepted: &AcceptedParameters) -> std::io::Result<()> {
    if let Some(lines) = &accepted.included {
        let path = settings.config_dir.join(settings.accepted_file());
        let text = format!(
            "{HEADER}# Your own file, without the lines that this PostgreSQL refuses.\n{lines}"
        );
        replace_if_changed(&path, text.as_bytes(), mode_for(&settings.data_dir, &path))?;
    }
    if let Some(text) = &accepted.auto_conf {
        auto_conf::write_marked(&settings.data_dir, text)?;
    }
    Ok(())
}
