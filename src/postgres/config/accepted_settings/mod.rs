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
        let (prepare, running) = (settings.clone(), self.postmaster_id());
        let question = run_blocking(move || {
            // The write that follows reports the same errors.
            let _ = ensure_base(&prepare);
            Some((prepare.missing_programs(), TrialKey::new(&prepare, running)?))
        });
        let Some(Some((missing_programs, question))) = question.await else { return settings };
        let Some(taken) = self.run_trial(question, Deadline::in_ms(CHECK_LIMIT_MS)).await else {
            tracing::debug!(target: "hathi::postgres", "the configuration could not be tried beforehand");
            return settings;
        };
        let held =
            Vec::from_iter(self.server.active_settings.start_memory().restore_command_remark());
        self.report_remarks(&[missing_programs, held, taken.remarks.clone()].concat());
        let mut fitted = fit(&settings, &taken);
        if taken.major >= delta::FIRST_MAJOR
            && settings.tries_delta_copy(taken.major)
            && !fitted.parameters.contains_key("summarize_wal")
            && self.has_reliable_summarizer(&settings, taken.major).await
        {
            fitted.parameters.insert("summarize_wal".into(), "on".into()); // PG-637
        }
        let fitted = Arc::new(fitted);
        let write = fitted.clone();
        let written = run_blocking(move || write_files(&write, &taken)).await;
        if let Some(Err(why)) = written {
            tracing::warn!(target: "hathi::postgres", "leaving out what PostgreSQL refuses: {why}");
        }
        fitted
    }

    /// Returns one sentence for each setting that this PostgreSQL refuses, in whatever role. Changes nothing.
    /// (REST-465, PG-392)
    pub async fn objections(&self, settings: PostgresSettings, by: Deadline) -> Vec<String> {
        let running = self.postmaster_id();
        let mut remarks = Vec::new();
        for settings in settings.in_each_role() {
            let question = run_blocking(move || {
                let question = TrialKey::new(&settings, running)?;
                Some((
                    [settings.missing_programs(), question.missing_resources(&settings.data_dir)]
                        .concat(),
                    question,
                ))
            });
            let Some(Some((missing, question))) = question.await else { continue };
            add_new(&mut remarks, &missing);
            if let Some(taken) = self.run_trial(question, by).await {
                add_new(&mut remarks, &taken.remarks);
            }
        }
        remarks
    }

    fn postmaster_id(&self) -> Option<ProcessId> {
        self.supervisor.postmaster().map(|postmaster| postmaster.id)
    }

    async fn run_trial(&self, question: TrialKey, by: Deadline) -> Option<Arc<AcceptedParameters>> {
        if let Some(known) = self.dry_runs.lock().find(&question) {
            return Some(known);
        }
        let taken = Arc::new(question.ask(by).await?);
        self.dry_runs.lock().remember(question, taken.clone());
        Some(taken)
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
        let question = run_blocking(move || TrialKey::new(&settings, None)).await;
        if let Some(Some(question)) = question
            && let Some(taken) = question.ask(by).await
        {
            add_new(&mut remarks, &taken.remarks);
        }
    }
    remarks
}

/// Adds the remarks that are not there yet: most of them concern every role.
fn add_new(all: &mut Vec<String>, remarks: &[String]) {
    for remark in remarks {
        if !all.contains(remark) {
            all.push(remark.clone());
        }
    }
}

fn fit(settings: &PostgresSettings, taken: &AcceptedParameters) -> PostgresSettings {
    let mut fitted = settings.clone();
    if settings.default_locks && taken.major >= FIRST_MAJOR_WITH_MORE_LOCKS {
        fitted.parameters.insert("max_locks_per_transaction".into(), "128".into());
    }
    for (name, value) in &taken.changed {
        for parameters in [&mut fitted.parameters, &mut fitted.recovery_conf] {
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
    if taken.included.is_some() {
        fitted.custom_conf = Some(settings.accepted_file());
    }
    fitted
}

fn write_files(settings: &PostgresSettings, taken: &AcceptedParameters) -> std::io::Result<()> {
    if let Some(lines) = &taken.included {
        let path = settings.config_dir.join(settings.accepted_file());
        let text = format!(
            "{HEADER}# Your own file, without the lines that this PostgreSQL refuses.\n{lines}"
        );
        replace_if_changed(&path, text.as_bytes(), mode_for(&settings.data_dir, &path))?;
    }
    if let Some(text) = &taken.auto_conf {
        auto_conf::write_marked(&settings.data_dir, text)?;
    }
    Ok(())
}
