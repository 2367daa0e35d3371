//! Finds the parameters that this PostgreSQL refuses, by means of its own program, before a file is written.
//!
//! `postgres -C` reads a file as a start does, and reports what it refuses. One refused line makes the
//! whole file invalid: no change takes effect, and the next start fails. So all lines are tried together,
//! in a directory of their own. Only if that fails, they are tried in ever smaller groups, until the
//! refused ones are known. That needs no table of names, and also finds values that are possible alone but
//! not together.

use hathi_config::{ConfigIssue, IssueSeverity, RECOVERY_PARAMETERS};
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::included_files::{self, REFUSED_LINE_PREFIX};
use hathi_postgres_programs::subprocess::{CancelSwitch, SubprocessOptions};
use hathi_postgres_settings::postgresql_conf::{is_generated, quote, written_value};
use hathi_postgres_settings::{FORCED_PARAMETERS, PostgresSettings, missing_resources};
use hathi_process::ProcessId;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::process::Command;

/// Options with which PostgreSQL prints its errors to the agent, in English, whatever the tested file
/// contains.
pub const READABLE_ERROR_OPTIONS: [&str; 5] = [
    "log_min_messages=warning",
    "log_destination=stderr",
    "log_line_prefix=",
    "log_error_verbosity=default",
    "lc_messages=C",
];
const CONTROL_FILE: &str = "global/pg_control";
const PRELOAD_PARAMETER: &str = "shared_preload_libraries";
/// Libraries that each session loads. `postgres -C` does not load them, and a missing one prevents all
/// logins, also the agent's.
const SESSION_LIBRARY_PARAMETERS: [&str; 3] =
    ["session_preload_libraries", "local_preload_libraries", "jit_provider"];
/// Beginning of PostgreSQL's error for a library that is not installed.
const MISSING_LIBRARY_ERROR: &str = "could not access file";
/// Beginnings of its errors for a library that is installed and unusable. No code of the library has run then.
const BROKEN_LIBRARY_ERRORS: [&str; 2] = ["could not load library", "incompatible library"];
/// The time limit of PostgreSQL 19 for its WAL senders when the server stops.
const SENDER_LIMIT_PARAMETER: &str = "wal_sender_shutdown_timeout";
/// The first major version that checks the limits of the whole server when it computes
/// `shared_memory_size`.
const FIRST_MAJOR_WITH_SHARED_MEMORY_SIZE: u32 = 15;

/// The parts of the configuration that this PostgreSQL accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptedParameters {
    /// Configured parameters that get another value, or none.
    pub changed: BTreeMap<String, Option<String>>,
    /// The text that replaces the user's own file, if that has refused lines.
    pub included: Option<Vec<u8>>,
    /// The new text of postgresql.auto.conf, if it has refused lines or had them.
    pub auto_conf: Option<Vec<u8>>,
    /// One issue for each parameter that is not used as configured.
    pub remarks: Vec<ConfigIssue>,
    /// A library is not installed, so the result may be different later.
    pub lacks_library: bool,
    /// The program's major version; 0 if unknown.
    pub major: u32,
    /// The check of the whole server got no answer, so another trial may refuse more.
    pub is_partial: bool,
    /// Why a part of the check could not run.
    pub unchecked: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SettingSource {
    /// The section of the configuration.
    Ours(&'static str),
    Included(included_files::IncludedSetting),
    /// The line of postgresql.auto.conf.
    Auto(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct TrialLine {
    source: SettingSource,
    name: String,
    value: String,
}

impl TrialLine {
    fn text(&self) -> String {
        match &self.source {
            // No file can contain this name, so write a line that the program refuses.
            SettingSource::Ours(_) if !is_plain(&self.name) => "=".to_owned(),
            SettingSource::Ours(_) => format!("{} = '{}'", self.name, quote(&self.value)),
            SettingSource::Included(_) | SettingSource::Auto(_) => self.value.clone(),
        }
    }

    /// Returns the value without quotes. `None`: a line of a file that has it in another form.
    fn plain_value(&self) -> Option<String> {
        match self.source {
            SettingSource::Ours(_) => Some(self.value.clone()),
            SettingSource::Included(_) | SettingSource::Auto(_) => {
                self.value.split('\'').nth(1).map(str::to_owned)
            }
        }
    }

    /// Lines with a lower rank are kept first: the parameters that all members share, then the files, then
    /// optional ones.
    fn rank(&self) -> u8 {
        match &self.source {
            _ if self.name == PRELOAD_PARAMETER => 4,
            SettingSource::Ours(_) if FORCED_PARAMETERS.contains(&self.name.as_str()) => 0,
            SettingSource::Included(_) => 1,
            SettingSource::Ours(_) => 2,
            SettingSource::Auto(_) => 3,
        }
    }

    /// Returns a warning with place, name and value, which `remark` continues. The log and `/patroni` show it, and
    /// they need no login: secrets are masked.
    fn warning(&self, remark: &str) -> ConfigIssue {
        let may_be_command = remark.contains("unrecognized configuration parameter")
            && self.plain_value().is_some_and(|value| value.contains(' '));
        // Extensions keep secrets under names that tell nothing, and PostgreSQL's reason may quote the value.
        let (value, remark) = if self.name.contains('.') || may_be_command {
            let quoted = format!("\"{}\"", self.plain_value().unwrap_or_default());
            (hathi_config::MASK.into(), remark.replace(&quoted, hathi_config::MASK))
        } else {
            (hathi_config::masked(&self.name, &self.value.as_str().into()), remark.to_owned())
        };
        let place = match &self.source {
            SettingSource::Ours(section) => format!("postgresql.{section}.{}", self.name),
            SettingSource::Included(line) => {
                format!("{} line {}", line.file.display(), line.number)
            }
            SettingSource::Auto(_) => "postgresql.auto.conf".to_owned(),
        };
        ConfigIssue::warning(
            None,
            &place,
            format!("{:?}{remark}", value.as_str().unwrap_or_default()),
        )
    }

    /// Like [`Self::warning`], for a value that is of no use.
    fn refusal(&self, remark: &str) -> ConfigIssue {
        ConfigIssue { severity: IssueSeverity::Refusal, ..self.warning(remark) }
    }
}

/// Everything on which the result depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrialKey {
    program: PathBuf,
    /// The path by which the program is called. It finds its libraries relative to that path.
    invocation_path: PathBuf,
    /// Device, inode, size and time of change.
    identity: (u64, u64, u64, i64),
    lines: Vec<TrialLine>,
    auto_conf: Vec<u8>,
    /// Why postgresql.auto.conf is not among the lines, although it exists.
    unread_file: Option<String>,
    /// The libraries of the last start: the data may need them.
    preloaded: Vec<String>,
    /// The data directory, if it has a control file and this version checks the limits of the whole server.
    data_dir: Option<PathBuf>,
    major: u32,
}

impl TrialKey {
    /// Reads the files that matter. Blocks on the disk. `running`: a reload concerns this process, whose
    /// program may be older than the one on the disk. `None`: there is no program to ask.
    pub fn new(settings: &PostgresSettings, running: Option<ProcessId>) -> Option<Self> {
        let invocation_path = find(&settings.binary("postgres"))?;
        let identity = |path: &Path| {
            let meta = std::fs::metadata(path).ok()?;
            Some((meta.dev(), meta.ino(), meta.len(), meta.mtime()))
        };
        let of_file = identity(&invocation_path)?;
        let running = running.map(|id| PathBuf::from(format!("/proc/{}/exe", id.pid)));
        let of_process = running.as_deref().and_then(identity).filter(|it| *it != of_file);
        let (program, identity) = match (running, of_process) {
            (Some(process), Some(it)) => (process, it),
            _ => (invocation_path.clone(), of_file),
        };
        let written = file_bytes::read_lossy(settings.config_file()).unwrap_or_default();
        let base = settings.base_config_file();
        let include = match &settings.custom_conf {
            Some(custom) => Some(settings.config_dir.join(custom)),
            None => [base, settings.config_file()].into_iter().find(|path| path.exists()),
        };
        // The agent's own file without a base file: the base file will be created, and is empty.
        let ours = settings.custom_conf.is_none() && include == Some(settings.config_file());
        let include = include.filter(|_| !ours || !is_generated(&written));
        let mut lines = Vec::new();
        for line in include.iter().flat_map(|path| included_files::lines(path)) {
            let (name, value) = (included_files::name(&line.text), line.text.clone());
            lines.push(TrialLine { source: SettingSource::Included(line), name, value });
        }
        for (section, parameters) in [
            ("parameters", &settings.effective_parameters()),
            ("recovery_conf", &settings.recovery_conf),
        ] {
            for (name, value) in parameters {
                let ours = name == "synchronous_standby_names" && settings.synchronous;
                let old = ["standby_mode", "trigger_file", "promote_trigger_file"];
                // The agent itself writes the recovery parameters, except for these.
                let target = name.starts_with("recovery_target") || name.starts_with("primary_");
                let moved = section == "parameters" && RECOVERY_PARAMETERS.contains(&name.as_str());
                let left = section == "recovery_conf" && (target || old.contains(&name.as_str()));
                if !ours && !moved && !left {
                    let source = match section {
                        "parameters" => settings.section_of(name),
                        other => other,
                    };
                    let (name, value) = (name.clone(), value.clone());
                    lines.push(TrialLine { source: SettingSource::Ours(source), name, value });
                }
            }
        }
        let auto_conf = file_bytes::read(&settings.data_dir.join("postgresql.auto.conf"));
        let unread_file =
            auto_conf.as_ref().err().map(|why| format!("postgresql.auto.conf: {why}"));
        let auto_conf = auto_conf.unwrap_or_default();
        for (at, text) in String::from_utf8_lossy(&auto_conf).lines().enumerate() {
            let text = text.strip_prefix(REFUSED_LINE_PREFIX).unwrap_or(text);
            let name = included_files::name(text);
            if !name.is_empty() {
                lines.push(TrialLine {
                    source: SettingSource::Auto(at),
                    name,
                    value: text.to_owned(),
                });
            }
        }
        let major = major_version(&settings.data_dir);
        // This check loads libraries, so it never runs as root.
        let whole =
            major >= FIRST_MAJOR_WITH_SHARED_MEMORY_SIZE && !rustix::process::geteuid().is_root();
        let mut preloaded =
            libraries(&written_value(&written, PRELOAD_PARAMETER).unwrap_or_default());
        for line in lines.iter().filter(|line| line.name == PRELOAD_PARAMETER) {
            if let SettingSource::Included(_) = line.source {
                preloaded.extend(libraries(line.value.split('\'').nth(1).unwrap_or_default()));
            }
        }
        let has_control_file = settings.data_dir.join(CONTROL_FILE).exists();
        let data_dir = (whole && has_control_file).then(|| settings.data_dir.clone());
        Some(Self {
            program,
            invocation_path,
            identity,
            lines,
            auto_conf,
            unread_file,
            preloaded,
            data_dir,
            major,
        })
    }

    /// Returns a refusal for each value for which this machine lacks a file or memory. Blocks on the disk.
    pub fn missing_resources(&self, data_dir: &Path) -> Vec<ConfigIssue> {
        let line = |name: &str| self.lines.iter().rfind(|line| line.name == name);
        // An empty text is neither a demand nor a missing file.
        let missing = missing_resources::find(data_dir, |name| {
            Some(line(name)?.plain_value().unwrap_or_default())
        });
        missing
            .iter()
            .filter_map(|(name, why)| {
                Some(line(name)?.refusal(&format!(" prevents a start: {why}")))
            })
            .collect()
    }

    /// Runs the check.
    ///
    /// # Errors
    /// Why the program gave no usable answer. The configuration is neither accepted nor refused then.
    pub async fn run_trial(&self, by: Deadline) -> Result<AcceptedParameters, String> {
        let data_dir = self.data_dir.clone();
        let major = self.major;
        let trial_dir = run_blocking(move || -> std::io::Result<_> {
            // Commands in the files may contain passwords, and PostgreSQL requires this mode.
            let ours = std::fs::Permissions::from_mode(0o700);
            let trial_dir =
                tempfile::Builder::new().prefix("hathi-dry-run-").permissions(ours).tempdir()?;
            std::fs::write(trial_dir.path().join("postgresql.auto.conf"), "")?;
            if let Some(data_dir) = data_dir {
                // A library may write into any of these while it is loaded. They are empty and no links, because
                // it may also remove what it finds there.
                for entry in std::fs::read_dir(&data_dir)?.flatten() {
                    if entry.path().is_dir() {
                        std::fs::create_dir(trial_dir.path().join(entry.file_name()))?;
                    }
                }
                std::fs::copy(data_dir.join(CONTROL_FILE), trial_dir.path().join(CONTROL_FILE))?;
                std::fs::write(trial_dir.path().join("PG_VERSION"), format!("{major}\n"))?;
            }
            Ok(trial_dir)
        });
        let trial_dir = trial_dir.await.ok_or("the agent is ending")?;
        let trial_dir = trial_dir.map_err(|why| format!("no temporary directory: {why}"))?;
        let mut trial = Trial {
            key: self,
            lines: self.lines.clone(),
            by,
            trial_dir: trial_dir.path().to_owned(),
            whole: self.data_dir.is_some(),
            failure: None,
            accepted: BTreeSet::new(),
            refused: BTreeMap::new(),
            found: AcceptedParameters { major, ..AcceptedParameters::default() },
        };
        let result = trial.run().await;
        let accepted = match result {
            Some(()) => Ok(trial.outcome()),
            None => Err(trial.failure.unwrap_or("postgres -C refuses even an empty file".into())),
        };
        // Remove the directory on a thread that may block.
        run_blocking(move || drop(trial_dir)).await;
        accepted
    }
}

/// True if this can be the name of a parameter in a file.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c == '=' || c.is_whitespace() || c.is_control())
}

/// Finds a program as the shell does.
fn find(program: &Path) -> Option<PathBuf> {
    if program.components().count() > 1 {
        return program.exists().then(|| program.to_owned());
    }
    let search = std::env::var_os("PATH")?;
    std::env::split_paths(&search).map(|dir| dir.join(program)).find(|path| path.is_file())
}

fn libraries(list: &str) -> Vec<String> {
    let each = list.split(',').map(|name| name.trim().trim_matches('"').to_owned());
    each.filter(|name| !name.is_empty()).collect()
}

/// Returns the directory of this program's libraries (PostgreSQL's `$libdir`). `None`: it is not certain.
fn library_dir(program: &Path) -> Option<PathBuf> {
    let program = std::fs::canonicalize(program).ok()?;
    let prefix = program.parent()?.parent()?;
    let usual = ["lib", "lib/postgresql", "lib/pgsql", "lib64/pgsql", "lib64/postgresql"];
    // Every installation has this library, which streaming replication needs.
    let mut directories = usual.iter().map(|directory| prefix.join(directory));
    directories.find(|directory| directory.join("libpqwalreceiver.so").exists())
}

struct LibrarySearchPath {
    libdir: PathBuf,
    /// `dynamic_library_path`.
    search: String,
}

impl LibrarySearchPath {
    /// True if a session would certainly not find this library. Blocks on the disk.
    fn is_missing(&self, parameter: &str, name: &str) -> bool {
        let expand_libdir = |text: &str| match text.strip_prefix("$libdir") {
            Some(rest) => self.libdir.join(rest.trim_start_matches('/')),
            None => PathBuf::from(text),
        };
        let candidates: Vec<PathBuf> = match (parameter, name.contains('/')) {
            ("jit_provider", _) => vec![self.libdir.join(name)],
            (_, true) => vec![expand_libdir(name)],
            ("local_preload_libraries", false) => vec![self.libdir.join("plugins").join(name)],
            (_, false) => self.search.split(':').map(|dir| expand_libdir(dir).join(name)).collect(),
        };
        let is_there = |path: &PathBuf| {
            let mut full = path.clone().into_os_string();
            full.push(".so");
            // Only the server knows the base of a relative path.
            !path.is_absolute() || path.exists() || Path::new(&full).exists()
        };
        !candidates.iter().any(is_there)
    }
}

enum TrialResult {
    Accepted,
    Refused(String),
    /// The time is up, the machine has failed, or the program cannot even read an empty file.
    NoAnswer,
}

struct Trial<'a> {
    key: &'a TrialKey,
    lines: Vec<TrialLine>,
    by: Deadline,
    trial_dir: PathBuf,
    /// True while the limits of the whole server are checked as well, not only names and values.
    whole: bool,
    /// Why the last step that had no answer had none.
    failure: Option<String>,
    accepted: BTreeSet<usize>,
    /// Refused lines, with the values that are used instead.
    refused: BTreeMap<usize, Option<String>>,
    /// The result so far, without what follows from `refused` and `failure`.
    found: AcceptedParameters,
}

impl Trial<'_> {
    async fn run(&mut self) -> Option<()> {
        self.try_lines().await?;
        self.failure.take_if(|_| !self.found.is_partial);
        self.leave_out_missing_libraries().await;
        self.leave_out_sender_limit();
        Some(())
    }

    /// Leaves out the time limit for WAL senders: with it, PostgreSQL would stop before the standbys have all rows, and
    /// a switchover would lose the rest. The agent itself ends the senders for which a stop need not wait.
    fn leave_out_sender_limit(&mut self) {
        for (at, line) in self.key.lines.iter().enumerate() {
            let is_limit = line.name.eq_ignore_ascii_case(SENDER_LIMIT_PARAMETER);
            if is_limit && !line.value.contains("-1") && !self.refused.contains_key(&at) {
                let reason = "a switchover could lose rows that no standby has received yet";
                self.found.remarks.push(line.refusal(&format!(" is left out: {reason}")));
                self.refused.insert(at, None);
            }
        }
    }

    /// Leaves out libraries that are not installed: those of sessions, and those of the server where PostgreSQL
    /// cannot be asked whether it would start: in 13 and 14, without a data directory, and if it did not answer.
    async fn leave_out_missing_libraries(&mut self) {
        let mut checked = SESSION_LIBRARY_PARAMETERS.to_vec();
        if self.key.data_dir.is_none() || self.found.is_partial {
            checked.push(PRELOAD_PARAMETER);
        }
        let valid = |at: &usize| !self.refused.contains_key(at);
        let lines = self.key.lines.iter().enumerate().filter(|(at, _)| valid(at));
        let (mut search, mut requested) = (Some("$libdir".to_owned()), Vec::new());
        for (at, line) in lines {
            if line.name == "dynamic_library_path" {
                search = line.plain_value();
            } else if checked.contains(&line.name.as_str())
                && let Some(value) = line.plain_value()
            {
                requested.push((at, line.clone(), libraries(&value)));
            }
        }
        if requested.iter().all(|(_, _, names)| names.is_empty()) {
            return;
        }
        let program = self.key.invocation_path.clone();
        let search_results = run_blocking(move || {
            let search_path = LibrarySearchPath { libdir: library_dir(&program)?, search: search? };
            let split = |(at, line, names): (usize, TrialLine, Vec<String>)| {
                let (missing, present): (Vec<_>, Vec<_>) =
                    names.into_iter().partition(|name| search_path.is_missing(&line.name, name));
                (at, line, missing, present)
            };
            Some(requested.into_iter().map(split).collect::<Vec<_>>())
        });
        let Some(search_results) = search_results.await.flatten() else {
            self.failure = Some("the directory of its libraries is not known".into());
            return;
        };
        for (at, line, missing, present) in search_results {
            if missing.is_empty() {
                continue;
            }
            self.found.lacks_library = true;
            if line.name == PRELOAD_PARAMETER && !self.may_go_without(&line, &missing) {
                self.warn_of_failing_start(&line, MISSING_LIBRARY_ERROR);
                continue;
            }
            let missing = missing.join(", ");
            let reason = match line.name.as_str() {
                "jit_provider" => "",
                PRELOAD_PARAMETER => ", and PostgreSQL would not start",
                _ => ", and every login would be refused",
            };
            self.found.remarks.push(line.refusal(&format!(
                ": {missing} is not installed here and left out: {MISSING_LIBRARY_ERROR}{reason}"
            )));
            self.refused.insert(at, Some(present.join(", ")).filter(|list| !list.is_empty()));
        }
    }

    async fn try_lines(&mut self) -> Option<()> {
        let mut all: Vec<usize> = (0..self.lines.len()).collect();
        all.sort_by_key(|at| self.lines.get(*at).map(TrialLine::rank));
        // Usually this is the only run.
        if let TrialResult::Accepted = self.run_with_lines(&all.iter().copied().collect()).await {
            return Some(());
        }
        let whole = std::mem::replace(&mut self.whole, false);
        self.accept_possible_lines(all).await?;
        if whole {
            self.whole = true;
            let mut rest: Vec<usize> = std::mem::take(&mut self.accepted).into_iter().collect();
            rest.sort_by_key(|at| self.lines.get(*at).map(TrialLine::rank));
            // Without a result of this check, the result of the first one remains valid.
            self.found.is_partial = self.accept_possible_lines(rest).await.is_none();
        }
        Some(())
    }

    /// Accepts as many of these lines as are possible together, the first ones rather than the last.
    async fn accept_possible_lines(&mut self, lines: Vec<usize>) -> Option<()> {
        let mut groups = vec![lines];
        let mut is_certain = false;
        while let Some(group) = groups.pop() {
            let attempt = self.accepted.iter().chain(&group).copied().collect();
            let why = match self.run_with_lines(&attempt).await {
                TrialResult::Accepted => {
                    self.accepted = attempt;
                    continue;
                }
                TrialResult::Refused(why) => why,
                TrialResult::NoAnswer => return None,
            };
            // If even an empty file is refused, the parameters are not the cause.
            if !std::mem::replace(&mut is_certain, true)
                && !matches!(self.run_with_lines(&BTreeSet::new()).await, TrialResult::Accepted)
            {
                return None;
            }
            if let [one] = *group {
                self.refuse_line(one, &why).await?;
                continue;
            }
            // Most answers name the parameter.
            let message = why.to_lowercase();
            let is_named = |at: &usize| {
                let line = self.lines.get(*at);
                line.is_some_and(|line| message.contains(&format!("\"{}\"", line.name)))
            };
            let (mentioned, mut others): (Vec<_>, Vec<_>) = group.into_iter().partition(is_named);
            if others.is_empty() || mentioned.is_empty() {
                others.extend(mentioned);
                let half = others.split_off(others.len() / 2);
                groups.extend([half, others]);
            } else {
                groups.extend(mentioned.into_iter().rev().map(|at| vec![at]));
                groups.push(others);
            }
        }
        Some(())
    }

    /// Handles one refused line: uses another value for it, if there is one.
    async fn refuse_line(&mut self, at: usize, why: &str) -> Option<()> {
        let line = self.lines.get(at)?.clone();
        let reason = error_reason(why);
        self.found.lacks_library |= reason.contains(MISSING_LIBRARY_ERROR);
        if line.name == PRELOAD_PARAMETER && self.whole {
            return self.refuse_libraries(at, &line, &reason).await;
        }
        let mut instead = Vec::new();
        if let SettingSource::Ours(section) = line.source {
            instead.extend(nearest_valid_value(why));
            if instead.is_empty() && why.contains("exceeds integer range") {
                let extreme = if line.value.starts_with('-') { i32::MIN } else { i32::MAX };
                instead.push(extreme.to_string());
                if let TrialResult::Refused(why) = self.try_value(at, &extreme.to_string()).await {
                    instead.extend(nearest_valid_value(&why));
                }
            }
            // A standby needs some value for these parameters.
            let default = || PostgresSettings::new("", "", "", 0).parameters.remove(&line.name);
            instead.extend(default().filter(|_| section == "parameters"));
        }
        for value in instead {
            match self.try_value(at, &value).await {
                TrialResult::Accepted => {
                    let remark = format!(" is not possible, {value:?} is used: {reason}");
                    self.found.remarks.push(line.warning(&remark));
                    self.refused.insert(at, Some(value));
                    self.accepted.insert(at);
                    return Some(());
                }
                TrialResult::Refused(_) => {}
                TrialResult::NoAnswer => return None,
            }
        }
        self.found.remarks.push(line.refusal(&format!(" is left out: {reason}")));
        self.refused.insert(at, None);
        Some(())
    }

    /// Leaves out libraries that are not installed, except those that the server had before. Data, or the
    /// rights to read it, may depend on them, so a failed start is better.
    ///
    /// Only an error of PostgreSQL's loader is certain. A library's own error may be about the trial, which has none
    /// of the data and no TLS, so it leaves the line unchecked.
    async fn refuse_libraries(&mut self, at: usize, line: &TrialLine, reason: &str) -> Option<()> {
        let list = line.plain_value().unwrap_or_else(|| included_files::argument(&line.value));
        let (mut present, mut missing, mut certain) = (Vec::new(), Vec::new(), None);
        for library in libraries(&list) {
            match self.try_value(at, &library).await {
                TrialResult::Refused(why) if is_missing_library(&why) => {
                    certain = Some(error_reason(&why));
                    missing.push(library);
                }
                TrialResult::Refused(why) if is_broken_library(&why) => {
                    certain = certain.or(Some(error_reason(&why)));
                    present.push(library);
                }
                TrialResult::Accepted | TrialResult::Refused(_) => present.push(library),
                TrialResult::NoAnswer => return None,
            }
        }
        self.lines.get_mut(at)?.clone_from(line);
        let Some(reason) = certain else {
            self.found.unchecked = Some(format!(
                "{PRELOAD_PARAMETER} failed in a trial without the data, which a start need not do: {reason}"
            ));
            return Some(());
        };
        // The library may be installed or repaired later.
        self.found.lacks_library = true;
        if missing.is_empty() || !self.may_go_without(line, &missing) {
            self.warn_of_failing_start(line, &reason);
            return Some(());
        }
        let remark =
            format!(": {} is not installed here and left out: {reason}", missing.join(", "));
        self.found.remarks.push(line.refusal(&remark));
        self.refused.insert(at, Some(present.join(", ")).filter(|list| !list.is_empty()));
        Some(())
    }

    /// True if the server had none of these libraries before. Data, or the rights to read it, may depend on
    /// the others.
    fn may_go_without(&self, line: &TrialLine, libraries: &[String]) -> bool {
        let ours = matches!(line.source, SettingSource::Ours(_));
        ours && !libraries.iter().any(|library| self.key.preloaded.contains(library))
    }

    fn warn_of_failing_start(&mut self, line: &TrialLine, reason: &str) {
        let advice = "the next start will fail: install what is missing, or take it out";
        self.found.remarks.push(line.warning(&format!(" cannot be loaded; {advice}: {reason}")));
    }

    /// Tries another value for this line, and keeps that value.
    async fn try_value(&mut self, at: usize, value: &str) -> TrialResult {
        if let Some(line) = self.lines.get_mut(at) {
            line.value = match line.source {
                SettingSource::Ours(_) => value.to_owned(),
                SettingSource::Included(_) | SettingSource::Auto(_) => {
                    format!("{} = '{}'", line.name, quote(value))
                }
            };
        }
        let attempt = self.accepted.iter().copied().chain([at]).collect();
        self.run_with_lines(&attempt).await
    }

    async fn run_with_lines(&mut self, lines: &BTreeSet<usize>) -> TrialResult {
        let text: String = lines
            .iter()
            .filter_map(|at| self.lines.get(*at))
            .map(|line| line.text() + "\n")
            .collect();
        let file = self.trial_dir.join("postgresql.conf");
        let write = file.clone();
        match run_blocking(move || std::fs::write(write, text)).await {
            Some(Ok(())) => {}
            Some(Err(why)) => return self.fail(format!("{}: {why}", file.display())),
            None => return self.fail("the agent is ending".into()),
        }
        let mut command = Command::new(&self.key.program);
        // PostgreSQL allows root to run it only if `-C` comes first.
        let what = if self.whole { "shared_memory_size" } else { "server_version" };
        command.arg0(&self.key.invocation_path).args(["-C", what]).arg("-D").arg(&self.trial_dir);
        for option in READABLE_ERROR_OPTIONS {
            command.args(["-c", option]);
        }
        // Debian's files name the real directory, where a running server holds the lock.
        let mut data_directory = std::ffi::OsString::from("data_directory=");
        data_directory.push(&self.trial_dir);
        command.arg("-c").arg(data_directory);
        if self.whole {
            // The certificates are in the real data directory.
            command.args(["-c", "ssl=off"]);
        }
        command.env("LC_ALL", "C").env_remove("PGDATA").current_dir(&self.trial_dir);
        let ended = SubprocessOptions::new("postgres -C").by(self.by).quiet().run(command).await;
        match ended {
            Ok(ended) if ended.status.success() => {
                if !self.whole {
                    let digits = ended.stdout.trim().chars().take_while(char::is_ascii_digit);
                    self.found.major =
                        digits.collect::<String>().parse().unwrap_or(self.found.major);
                }
                TrialResult::Accepted
            }
            Ok(ended) if is_machine_failure(&ended.last_lines) => {
                self.fail(error_reason(&ended.last_lines))
            }
            Ok(ended) if ended.status.code() == Some(1) => TrialResult::Refused(ended.last_lines),
            Ok(ended) => self.fail(format!("postgres -C has ended with {}", ended.status)),
            Err(why) => self.fail(why.to_string()),
        }
    }

    fn fail(&mut self, why: String) -> TrialResult {
        self.failure = Some(why);
        TrialResult::NoAnswer
    }

    fn outcome(self) -> AcceptedParameters {
        let unchecked = self.failure.or(self.found.unchecked.clone());
        let unchecked = unchecked.or(self.key.unread_file.clone());
        let mut outcome = AcceptedParameters { unchecked, ..self.found };
        let is_refused = |at: &usize| self.refused.contains_key(at);
        for (at, value) in &self.refused {
            if let Some(TrialLine { source: SettingSource::Ours(_), name, .. }) =
                self.key.lines.get(*at)
            {
                outcome.changed.insert(name.clone(), value.clone());
            }
        }
        let lines = self.key.lines.iter().enumerate();
        let of_files = lines.clone().filter_map(|(at, line)| match &line.source {
            SettingSource::Included(line) => Some((at, &line.bytes)),
            SettingSource::Ours(_) | SettingSource::Auto(_) => None,
        });
        if of_files.clone().any(|(at, _)| is_refused(&at)) {
            let accepted_lines = of_files.filter(|(at, _)| !is_refused(at));
            outcome.included = Some(file_bytes::join(accepted_lines.map(|(_, line)| line)));
        }
        let refused: BTreeSet<usize> = lines
            .filter(|(at, _)| is_refused(at))
            .filter_map(
                |(_, line)| if let SettingSource::Auto(at) = line.source { Some(at) } else { None },
            )
            .collect();
        let auto_conf = included_files::mark(&self.key.auto_conf, &refused);
        outcome.auto_conf = Some(auto_conf).filter(|text| *text != self.key.auto_conf);
        outcome
    }
}

/// True if the program did not find a library that a start would not find either. A relative path leads into the
/// data directory, whose files the trial lacks.
fn is_missing_library(output: &str) -> bool {
    let rest = output.split_once(MISSING_LIBRARY_ERROR).map(|(_, rest)| rest);
    let file = rest.and_then(|rest| rest.split('"').nth(1));
    file.is_some_and(|file| !file.contains('/') || file.starts_with(['/', '$']))
}

fn is_broken_library(output: &str) -> bool {
    BROKEN_LIBRARY_ERRORS.iter().any(|error| output.contains(error))
}

/// True if the program ended for a failure of the machine, which says nothing about the configuration. A lack
/// of memory is no such failure, because the configuration determines the demand.
pub fn is_machine_failure(output: &str) -> bool {
    const SIGNS: [&str; 9] = [
        // The lock file is the first that PostgreSQL writes, so every failure of that disk shows there.
        "lock file",
        "data directory",
        "pre-existing shared memory block",
        // The text must follow a file name: the kernel also reports a lack of semaphores with these words.
        "\": No space left on device",
        "Disk quota exceeded",
        "Read-only file system",
        "Input/output error",
        "Too many open files",
        "could not fork",
    ];
    let mut fatal = output.lines().filter(|line| line.starts_with("FATAL:"));
    fatal.any(|line| SIGNS.iter().any(|sign| line.contains(sign)))
}

/// Returns the program's message without the agent's own file names: `unrecognized configuration parameter
/// "wrok_mem"`.
pub fn error_reason(why: &str) -> String {
    let lines = why.lines().filter(|line| !line.ends_with("contains errors"));
    let plain = lines.map(|line| {
        let levels = ["LOG:", "FATAL:", "ERROR:", "HINT:", "DETAIL:", "WARNING:", "postgres:"];
        let line = levels.iter().find_map(|level| line.strip_prefix(level)).unwrap_or(line);
        line.split(" in file \"").next().unwrap_or(line).trim().trim_end_matches('.').to_owned()
    });
    plain.collect::<Vec<_>>().join("; ")
}

/// Returns the nearest possible value, if the message contains the range: `5 is outside the valid range for
/// parameter "x" (10 .. 100)`.
fn nearest_valid_value(why: &str) -> Option<String> {
    let line =
        why.lines().find(|line| line.contains(" is outside the valid range for parameter "))?;
    let (value_text, rest) = line.split_once(" is outside ")?;
    let (_, range) = rest.rsplit_once('(')?;
    let (low, high) = range.trim_end_matches([')', '.', ' ']).split_once(" .. ")?;
    let number = |text: &str| -> Option<f64> {
        let text = text.trim_start_matches("LOG:").trim();
        let unit = text.find(|c: char| !c.is_ascii_digit() && !"+-.e".contains(c));
        text.get(..unit.unwrap_or(text.len()))?.parse().ok()
    };
    let nearest = if number(value_text)? < number(low)? { low } else { high };
    Some(nearest.trim().to_owned())
}

/// Number of results that are kept: those of two configurations, in each role.
const MAX_KNOWN_RESULTS: usize = 6;

/// The last results, because most checks are repeated.
#[derive(Default)]
pub struct TrialCache(Vec<(Arc<TrialKey>, Arc<AcceptedParameters>)>);

impl TrialCache {
    pub fn find(&self, key: &TrialKey) -> Option<Arc<AcceptedParameters>> {
        let mut known = self.0.iter();
        known.find(|(cached_key, _)| **cached_key == *key).map(|(_, accepted)| accepted.clone())
    }

    /// Forgets results with missing libraries, which may have been installed since.
    pub fn forget_missing(&mut self) {
        self.0.retain(|(_, accepted)| !accepted.lacks_library);
    }

    /// Keeps a complete result. A partial one tells about the machine at that moment, not about the configuration.
    pub fn remember(&mut self, key: TrialKey, accepted: Arc<AcceptedParameters>) {
        if accepted.is_partial {
            return;
        }
        self.0.truncate(MAX_KNOWN_RESULTS - 1);
        self.0.insert(0, (Arc::new(key), accepted));
    }
}

/// Reads a parameter of the stopped server from its files. Fails if `postgres` cannot print it.
pub async fn read_parameter(
    cancel: &CancelSwitch,
    settings: &PostgresSettings,
    name: &str,
) -> Result<String, PgError> {
    let mut command = Command::new(settings.binary("postgres"));
    command.arg("-D").arg(&settings.data_dir).args(["-C", name]);
    let mut config_file = std::ffi::OsString::from("--config-file=");
    config_file.push(settings.config_file());
    command.arg(config_file);
    let by = Deadline::in_ms(10_000);
    let ended = SubprocessOptions::new("postgres -C")
        .cancel(cancel)
        .by(by)
        .quiet()
        .run_checked(command)
        .await?;
    Ok(ended.stdout.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_the_machine_is_no_refusal() {
        for (message, expected) in [
            (r#"could not write lock file "postmaster.pid": No space left on device"#, true),
            (r#"could not create lock file "postmaster.pid": Permission denied"#, true),
            (r#"data directory "/d" has invalid permissions"#, true),
            ("pre-existing shared memory block (key 1, ID 2) is still in use", true),
            (r#"could not open log file "/log/a": No space left on device"#, true),
            (r#"could not open log file "/log/a": Disk quota exceeded"#, true),
            (r#"could not access file "auto_explain": Input/output error"#, true),
            (r#"could not access file "auto_explian": No such file or directory"#, false),
            (r#"could not load server certificate file "a.crt": Permission denied"#, false),
            ("could not map anonymous shared memory: Cannot allocate memory", false),
            ("could not create semaphores: No space left on device", false),
        ] {
            assert_eq!(is_machine_failure(&format!("FATAL:  {message}")), expected, "{message}");
        }
        assert!(!is_machine_failure(r#"LOG:  invalid value for parameter "jit": "lock file""#));
    }

    #[test]
    fn only_an_error_of_the_loader_is_certain() {
        for (message, expected) in [
            (r#"could not access file "a": No such file or directory"#, (true, false)),
            (r#"could not access file "$libdir/a": No such file or directory"#, (true, false)),
            (r#"could not access file "/opt/a": No such file or directory"#, (true, false)),
            (r#"could not access file "own/a": No such file or directory"#, (false, false)),
            (r#"could not load library "/lib/a.so": undefined symbol: b"#, (false, true)),
            (r#"incompatible library "/lib/a.so": version mismatch"#, (false, true)),
            (r#"could not create directory "base/a": No such file or directory"#, (false, false)),
        ] {
            let found = (is_missing_library(message), is_broken_library(message));
            assert_eq!(found, expected, "{message}");
        }
    }

    /// The range is given in the words of 13 and of later majors.
    #[test]
    fn the_nearest_value_is_read() {
        for (why, expected) in [
            (
                "LOG:  1000000000 is outside the valid range for parameter \"max_connections\" (1 .. 262143)",
                "262143",
            ),
            (
                "LOG:  1 kB is outside the valid range for parameter \"maintenance_work_mem\" (64 kB .. 2147483647 kB)",
                "64 kB",
            ),
            (
                "LOG:  1kB is outside the valid range for parameter \"work_mem\" (64 .. 2147483647)\nFATAL:  x",
                "64",
            ),
            (
                "LOG:  -0.5 is outside the valid range for parameter \"seq_page_cost\" (0 .. 1.79769e+308)",
                "0",
            ),
        ] {
            assert_eq!(nearest_valid_value(why).as_deref(), Some(expected), "{why}");
        }
        assert_eq!(
            nearest_valid_value("LOG:  parameter \"autovacuum\" requires a Boolean value"),
            None
        );
    }

    #[test]
    fn a_missing_session_library_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for path in ["bin/postgres", "lib/libpqwalreceiver.so", "lib/plugins/a.so", "more/b.so"] {
            std::fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            std::fs::write(at(path), "").unwrap();
        }
        let libdir = library_dir(&at("bin/postgres")).unwrap();
        let search = format!("$libdir:{}", at("more").display());
        let places = LibrarySearchPath { libdir, search };
        let (session, local) = ("session_preload_libraries", "local_preload_libraries");
        for (parameter, name, expected) in [
            (session, "b", false),
            (session, "a", true),
            (session, "$libdir/plugins/a", false),
            (session, "$libdir/b.so", true),
            (session, "/no/such", true),
            (session, "here/or/there", false),
            (local, "a", false),
            (local, "b", true),
            ("jit_provider", "llvmjit", true),
        ] {
            assert_eq!(places.is_missing(parameter, name), expected, "{parameter} {name}");
        }
        std::fs::remove_file(at("lib/libpqwalreceiver.so")).unwrap();
        assert_eq!(library_dir(&at("bin/postgres")), None, "not sure");
    }

    #[test]
    fn a_reason_is_one_line_without_our_files() {
        let why = "LOG:  unrecognized configuration parameter \"a\" in file \"/tmp/x/postgresql.conf\" line 1\n\
                   FATAL:  configuration file \"/tmp/x/postgresql.conf\" contains errors";
        assert_eq!(error_reason(why), "unrecognized configuration parameter \"a\"");
        let why =
            "LOG:  invalid value for parameter \"b\": \"1 mb\"\nHINT:  Valid units are \"MB\".";
        assert_eq!(
            error_reason(why),
            "invalid value for parameter \"b\": \"1 mb\"; Valid units are \"MB\""
        );
    }
}
