//! Adapts the settings to this PostgreSQL: leaves out what it refuses, with a warning.

pub mod parameter_check;
pub mod summarize_wal;

use crate::state::ServerState;
use crate::supervisor::{PostmasterHooks, Supervisor};
use hathi_config::ConfigIssue;
use hathi_dcs::Deadline;
use hathi_postgres_data_dir::atomic_files::{is_syncfs_reliable, mode_for, replace_if_changed};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::file_operations::ensure_base;
use hathi_postgres_settings::last_start::RECOVERY_SYNC;
use hathi_postgres_settings::postgresql_conf::{HEADER, is_generated, written_value};
use hathi_postgres_settings::protections::is_protection;
use hathi_postgres_settings::{FIRST_MAJOR_WITH_WAL_SUMMARIES, PostgresSettings, auto_conf};
use hathi_process::ProcessId;
use hathi_process::directory_lock::is_mount_point;
use parameter_check::{AcceptedParameters, TrialCache, TrialKey};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// Time limit in milliseconds of the check before a start or a reload.
const CHECK_LIMIT_MS: u64 = 15_000;
const NO_PROGRAM: &str = "the program postgres was not found";
/// First major version whose default of `max_locks_per_transaction` is twice as large.
const FIRST_MAJOR_WITH_MORE_LOCKS: u32 = 19;

/// Finds the settings that this PostgreSQL refuses, before they reach its files.
pub struct ParameterChecker {
    pub server: Arc<ServerState>,
    pub supervisor: Arc<Supervisor>,
    pub hooks: Arc<PostmasterHooks>,
    pub memory: CheckerMemory,
}

/// What the checker keeps from one check to the next.
#[derive(Default)]
pub struct CheckerMemory {
    /// Earlier results of `postgres -C`.
    dry_runs: Mutex<TrialCache>,
    /// Why the last check before a write could not run, and when the next one may.
    failure: Mutex<Option<(String, Instant)>>,
    /// The warnings about refused parameters that were logged last.
    logged_remarks: Mutex<Vec<String>>,
    /// By major version.
    reliable_summarizers: Mutex<BTreeMap<u32, bool>>,
}

impl ParameterChecker {
    /// Returns the settings for the files that are written now, and writes the user's own files without the lines that
    /// PostgreSQL refuses. If the check cannot run, a running server keeps the values that it has, and a start is its
    /// own check; [`Self::failure`] then has the reason.
    pub async fn without_refused_parameters(
        &self,
        settings: Arc<PostgresSettings>,
    ) -> Arc<PostgresSettings> {
        let (task_settings, running) = (settings.clone(), self.postmaster_id());
        let read = run_blocking(move || {
            // The write that follows reports the same errors.
            let _ = ensure_base(&task_settings);
            let written = file_bytes::read_lossy(task_settings.config_file()).unwrap_or_default();
            let trial_key = TrialKey::new(&task_settings, running);
            (
                task_settings.missing_programs(),
                trial_key,
                written,
                has_mounts(&task_settings.data_dir),
            )
        });
        let Some((missing_programs, trial_key, written, has_mounts)) = read.await else {
            return settings;
        };
        if running.is_none() {
            // The agent runs the check again before each start.
            self.memory.failure.lock().take();
            if trial_key.is_none() {
                return settings; // The start reports that there is no program.
            }
        }
        let Some(accepted) = self.check_before_write(trial_key).await else {
            self.server.mark_settings_due();
            return if running.is_some() && is_generated(&written) {
                Arc::new(with_written_values(&settings, &written))
            } else {
                settings
            };
        };
        let mut remarks = Vec::from_iter(missing_programs.iter().map(ToString::to_string));
        remarks.extend(self.server.active_settings.start_memory().remarks());
        remarks.extend(accepted.remarks.iter().map(ToString::to_string));
        self.report_remarks(&remarks);
        let mut adapted = apply_accepted(&settings, &accepted);
        keep_protections(&mut adapted, &settings, &written);
        if accepted.major >= FIRST_MAJOR_WITH_WAL_SUMMARIES
            && settings.tries_delta_copy(accepted.major)
            && !adapted.parameters.contains_key("summarize_wal")
            && self.has_reliable_summarizer(&settings, accepted.major).await
        {
            // A delta copy needs the summaries.
            adapted.parameters.insert("summarize_wal".into(), "on".into());
        }
        if accepted.major >= 14 && !has_mounts && is_syncfs_reliable() {
            // The default flushes the disk once for each file, and each database has three hundred.
            adapted.parameters.entry(RECOVERY_SYNC.into()).or_insert_with(|| "syncfs".into());
        }
        let adapted = Arc::new(adapted);
        let write = adapted.clone();
        let written = run_blocking(move || write_files(&write, &accepted)).await;
        if let Some(Err(why)) = written {
            tracing::warn!("leaving out what PostgreSQL refuses: {why}");
        }
        adapted
    }

    /// Runs the check, and notes its failure. A check that was slow to fail is not repeated at once, because the
    /// files are locked meanwhile, and a change of the synchronous standbys would wait.
    async fn check_before_write(
        &self,
        trial_key: Option<TrialKey>,
    ) -> Option<Arc<AcceptedParameters>> {
        let started_at = Instant::now();
        if self.memory.failure.lock().as_ref().is_some_and(|(_, again_at)| started_at < *again_at) {
            self.server.mark_settings_due();
            return self.memory.dry_runs.lock().find(&trial_key?);
        }
        let result = match trial_key {
            Some(key) => {
                run_trial(&self.memory.dry_runs, key, Deadline::in_ms(CHECK_LIMIT_MS)).await
            }
            None => Err(NO_PROGRAM.into()),
        };
        if let Some(why) = result.as_ref().ok().and_then(|accepted| accepted.unchecked.as_ref()) {
            self.server.warn_once(describe_unchecked(why));
        }
        let again_at = Instant::now() + 4 * started_at.elapsed();
        *self.memory.failure.lock() =
            result.as_ref().err().map(|why| (describe_unchecked(why), again_at));
        result.ok()
    }

    /// Returns one sentence if the last check before a write could not run.
    pub fn failure(&self) -> Option<String> {
        self.memory.failure.lock().as_ref().map(|(sentence, _)| sentence.clone())
    }

    /// Returns what this PostgreSQL refuses, in whatever role, and what this machine lacks. Changes nothing.
    pub async fn objections(&self, settings: PostgresSettings, by: Deadline) -> Objections {
        let running = self.postmaster_id();
        let mut objections = Objections::default();
        for settings in settings.in_each_role() {
            let trial_key = run_blocking(move || {
                let trial_key = TrialKey::new(&settings, running)?;
                Some((
                    [settings.missing_programs(), trial_key.missing_resources(&settings.data_dir)]
                        .concat(),
                    trial_key,
                ))
            });
            let (missing, trial_key) = trial_key.await.flatten().unzip();
            objections.add_refusals(&missing.unwrap_or_default());
            objections.add_trial(&self.memory.dry_runs, trial_key, by).await;
        }
        objections
    }

    fn postmaster_id(&self) -> Option<ProcessId> {
        self.supervisor.postmaster().map(|postmaster| postmaster.id)
    }

    /// Returns one sentence for each configured value that is not in force, because this PostgreSQL refuses it.
    pub fn refused_settings(&self) -> Vec<String> {
        self.memory.logged_remarks.lock().clone()
    }

    /// Logs the remarks that are new since the last call, and reports all of them.
    fn report_remarks(&self, remarks: &[String]) {
        let before = std::mem::replace(&mut *self.memory.logged_remarks.lock(), remarks.to_vec());
        (self.hooks.on_refusals)(remarks);
        for remark in remarks.iter().filter(|remark| !before.contains(remark)) {
            tracing::warn!("{remark}");
        }
    }

    /// Makes the next check look again for the libraries that were missing.
    pub fn forget_missing_libraries(&self) {
        self.memory.dry_runs.lock().forget_missing();
    }

    /// Makes the next check log all of its remarks.
    pub fn forget_remarks(&self) {
        self.memory.logged_remarks.lock().clear();
    }
}

/// Like [`ParameterChecker::objections`], but without a managed server, for `validate-config`.
pub async fn objections(settings: PostgresSettings, by: Deadline) -> Objections {
    let (mut objections, dry_runs) = (Objections::default(), Mutex::default());
    for settings in settings.in_each_role() {
        let trial_key = run_blocking(move || TrialKey::new(&settings, None)).await;
        objections.add_trial(&dry_runs, trial_key.flatten(), by).await;
    }
    objections
}

/// The result of a check of the settings. They have passed only if both fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objections {
    /// One issue for each setting that is not used as configured.
    pub refusals: Vec<ConfigIssue>,
    /// One sentence if the check, or a part of it, could not run.
    pub unchecked: Option<String>,
}

impl Objections {
    /// Adds the issues that are not there yet: most of them concern every role.
    fn add_refusals(&mut self, refusals: &[ConfigIssue]) {
        for refusal in refusals {
            if !self.refusals.contains(refusal) {
                self.refusals.push(refusal.clone());
            }
        }
    }

    async fn add_trial(&mut self, known: &Mutex<TrialCache>, key: Option<TrialKey>, by: Deadline) {
        let unchecked = match key {
            None => Some(NO_PROGRAM.into()),
            Some(key) => run_trial(known, key, by).await.map_or_else(Some, |accepted| {
                self.add_refusals(&accepted.remarks);
                accepted.unchecked.clone()
            }),
        };
        self.unchecked = self.unchecked.take().or(unchecked.as_deref().map(describe_unchecked));
    }
}

fn describe_unchecked(why: &str) -> String {
    format!("PostgreSQL could not check all of its parameters: {why}")
}

async fn run_trial(
    known: &Mutex<TrialCache>,
    trial_key: TrialKey,
    by: Deadline,
) -> Result<Arc<AcceptedParameters>, String> {
    if let Some(known) = known.lock().find(&trial_key) {
        return Ok(known);
    }
    let accepted = Arc::new(trial_key.run_trial(by).await?);
    known.lock().remember(trial_key, accepted.clone());
    Ok(accepted)
}

/// Returns the settings with the values of this postgresql.conf, and without the parameters that it lacks.
fn with_written_values(settings: &PostgresSettings, written: &str) -> PostgresSettings {
    let names = settings.parameters.keys().chain(settings.recovery_conf.keys());
    // PostgreSQL accepts any text there, and a command that was withheld has to come back.
    let names = names.filter(|name| name.as_str() != "restore_command");
    let kept = AcceptedParameters {
        changed: names.map(|name| (name.clone(), written_value(written, name))).collect(),
        included: written.contains(&settings.accepted_file()).then(Vec::new),
        ..AcceptedParameters::default()
    };
    let mut settings = apply_accepted(settings, &kept);
    // The agent adds these itself, and a gap in the summaries would prevent a delta copy.
    for name in ["summarize_wal", RECOVERY_SYNC] {
        settings.parameters.extend(written_value(written, name).map(|it| (name.into(), it)));
    }
    settings
}

/// True if the WAL or the tables are on a file system that no link leads to, which PostgreSQL's `syncfs` would miss.
fn has_mounts(data_dir: &Path) -> bool {
    let parts = ["pg_wal", "base"].map(|name| data_dir.join(name));
    parts.iter().any(|it| is_mount_point(it) && !(it.ends_with("pg_wal") && it.is_symlink()))
}

/// Gives each protection that was left out the value of this postgresql.conf, so that a typing error does not turn it
/// off. A missing library would keep every session out.
fn keep_protections(adapted: &mut PostgresSettings, configured: &PostgresSettings, written: &str) {
    for (name, refused) in &configured.parameters {
        if is_protection(name)
            && !name.ends_with("_libraries")
            && !adapted.parameters.contains_key(name)
            && is_generated(written)
            && let Some(earlier) = written_value(written, name).filter(|it| it != refused)
        {
            adapted.parameters.insert(name.clone(), earlier);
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
        let title = b"# Your own file, without the lines that this PostgreSQL refuses.\n";
        let text = [HEADER.as_bytes(), title, lines].concat();
        replace_if_changed(&path, &text, mode_for(&settings.data_dir, &path))?;
    }
    if let Some(text) = &accepted.auto_conf {
        auto_conf::write_marked(&settings.data_dir, text)?;
    }
    Ok(())
}
