//! Keeps the configuration of PostgreSQL's last start, and returns to it if PostgreSQL does not start with a
//! changed one.
//!
//! `postgres -C` reads a configuration, but applies none of it: only a real start checks certificates,
//! memory, directories and access files. By then the old server has been stopped, on every member.

use crate::auto_conf::AutoConfEntries;
use crate::postgresql_conf::{HEADER, is_generated, is_recovery, written_line};
use crate::{PostgresSettings, auto_conf, missing_resources};
use hathi_config::ServerRole;
use hathi_postgres_data_dir::agent_files::LAST_START_FILE;
use hathi_postgres_formats::file_bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const RESTORE_COMMAND: &str = "restore_command";
/// How a start after a crash, a copy or a rewind writes the data to disk. PostgreSQL has it from version 14 on.
pub const RECOVERY_SYNC: &str = "recovery_init_sync_method";

/// Parameters that always have the configured value: the agent manages them, or needs them to find the
/// server.
const NEVER_REVERTED: [&str; 5] =
    ["synchronous_standby_names", "listen_addresses", "port", "cluster_name", RECOVERY_SYNC];

/// Returns the path of this member's record.
pub fn record_file(settings: &PostgresSettings) -> PathBuf {
    settings.data_dir.join(LAST_START_FILE)
}

/// One of the files that control logins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessFile {
    PgHba,
    PgIdent,
    /// The certificates by host name, from PostgreSQL 19 on.
    PgHosts,
}

impl AccessFile {
    pub const ALL: [Self; 3] = [Self::PgHba, Self::PgIdent, Self::PgHosts];

    /// The key of the configuration, and the name of the file without `.conf`.
    pub fn key(self) -> &'static str {
        match self {
            Self::PgHba => "pg_hba",
            Self::PgIdent => "pg_ident",
            Self::PgHosts => "pg_hosts",
        }
    }

    /// The parameter that contains the path of the file.
    pub fn parameter(self) -> &'static str {
        match self {
            Self::PgHba => "hba_file",
            Self::PgIdent => "ident_file",
            Self::PgHosts => "hosts_file",
        }
    }

    /// Returns the key below `postgresql` that contains the lines: that of all roles, or of the present one.
    pub fn section(self, settings: &PostgresSettings) -> &'static str {
        match (self, settings.own_of_role()) {
            (Self::PgHba, Some((role, own))) if !own.pg_hba.is_empty() => role.pg_hba_key(),
            (Self::PgIdent, Some((role, own))) if !own.pg_ident.is_empty() => role.pg_ident_key(),
            (Self::PgHba | Self::PgIdent | Self::PgHosts, _) => self.key(),
        }
    }

    pub fn path(self, settings: &PostgresSettings) -> PathBuf {
        settings.config_dir.join(format!("{}.conf", self.key()))
    }

    pub fn configured(self, settings: &PostgresSettings) -> &Vec<String> {
        match self {
            Self::PgHba => &settings.pg_hba,
            Self::PgIdent => &settings.pg_ident,
            Self::PgHosts => &settings.pg_hosts,
        }
    }

    fn configure(self, settings: &mut PostgresSettings, lines: Vec<String>) {
        match self {
            Self::PgHba => settings.pg_hba = lines,
            Self::PgIdent => settings.pg_ident = lines,
            Self::PgHosts => settings.pg_hosts = lines,
        }
    }

    /// Returns the lines of the file on the disk, without the header of generated files. Blocks on the disk.
    pub fn read_lines(self, settings: &PostgresSettings) -> Vec<String> {
        let text = file_bytes::read_lossy(self.path(settings)).unwrap_or_default();
        let text = crate::client_lockout::without_lockout(&text);
        text.strip_prefix(HEADER).unwrap_or(text).lines().map(str::to_owned).collect()
    }
}

/// The configuration of one start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedConfiguration {
    pub parameters: BTreeMap<String, String>,
    pub access: BTreeMap<AccessFile, Vec<String>>,
    /// The entries of postgresql.auto.conf; `None`: not known.
    #[serde(default)]
    auto_conf: Option<AutoConfEntries>,
}

impl StartedConfiguration {
    /// Returns these settings with the access files as they were just written. Blocks on the disk.
    pub fn of(settings: &PostgresSettings) -> Self {
        let mut access = BTreeMap::from(AccessFile::ALL.map(|it| (it, it.read_lines(settings))));
        // An older agent could not read the record, and most servers have no such file.
        access.retain(|file, lines| *file != AccessFile::PgHosts || !lines.is_empty());
        let auto_conf = Some(auto_conf::entries(&settings.data_dir));
        Self { parameters: settings.parameters.clone(), access, auto_conf }
    }

    /// Returns the configuration in the files that an agent wrote earlier, on this member or on the one that
    /// this data directory was copied from. Blocks on the disk.
    pub(crate) fn of_files(settings: &PostgresSettings) -> Option<Self> {
        const SOCKET_DIRECTORIES: &str = "unix_socket_directories";
        let text = file_bytes::read_lossy(settings.config_file()).ok()?;
        if !is_generated(&text) {
            return None;
        }
        // Since then `ALTER SYSTEM` may have changed its file.
        let mut started = Self { auto_conf: None, ..Self::of(settings) };
        // A copy names the files of the other member. They are not used here.
        let is_default = |name: &str, value: &str| {
            let configured = settings.parameters.get(name).is_some_and(|path| path == value);
            let is_usual = |file: &AccessFile| {
                let usual = file.path(settings);
                file.parameter() == name && usual.file_name() == Path::new(value).file_name()
            };
            !configured && AccessFile::ALL.iter().any(is_usual)
        };
        started.parameters = text
            .lines()
            .filter_map(written_line)
            .filter(|(name, value)| !is_recovery(name) && !is_default(name, value))
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        // The other member may have written a value with which it never started.
        for (name, _) in missing_resources::memory(|name| started.parameters.get(name).cloned()) {
            started.parameters.remove(name);
        }
        // Another machine may have other directories.
        started.parameters.remove(SOCKET_DIRECTORIES);
        let directories = settings.parameters.get(SOCKET_DIRECTORIES);
        started.parameters.extend(
            directories.map(|directories| (SOCKET_DIRECTORIES.to_owned(), directories.clone())),
        );
        Some(started)
    }
}

/// A parameter that is configured and not in force; `None`: not set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertedParameter {
    pub configured: Option<String>,
    pub used: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertedLines {
    configured: Vec<String>,
    used: Vec<String>,
}

/// The configured values that are not in force, with the ones that are used instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertedValues {
    pub parameters: BTreeMap<String, RevertedParameter>,
    pub access: BTreeMap<AccessFile, RevertedLines>,
    /// The configured `restore_command`, if it is left out. The next agent tries it again.
    #[serde(skip)]
    restore_command: Option<String>,
}

impl RevertedValues {
    /// Leaves out the `restore_command` of these settings, too.
    pub fn and_restore_command(self, settings: &PostgresSettings) -> Self {
        Self { restore_command: settings.recovery_conf.get(RESTORE_COMMAND).cloned(), ..self }
    }

    /// Adds those of `other` that have one of these names, which are those of [`Self::names`].
    pub fn and_some_of(mut self, other: &Self, names: &BTreeSet<String>) -> Self {
        let parameters = other.parameters.clone().into_iter();
        self.parameters.extend(parameters.filter(|(name, _)| names.contains(name)));
        let access = other.access.clone().into_iter();
        self.access.extend(access.filter(|(file, _)| names.contains(file.key())));
        self
    }

    /// Returns the names of the parameters, and the keys of the access files.
    pub fn names(&self) -> (BTreeSet<String>, BTreeSet<String>) {
        let access = self.access.keys().map(|file| file.key().to_owned());
        (self.parameters.keys().cloned().collect(), access.collect())
    }

    /// Returns all differences between the configuration and that of the last start.
    pub fn between(configured: &PostgresSettings, started: &StartedConfiguration) -> Self {
        let names: BTreeSet<&String> =
            configured.parameters.keys().chain(started.parameters.keys()).collect();
        let mut reverted = Self::default();
        for name in names {
            let change = RevertedParameter {
                configured: configured.parameters.get(name).cloned(),
                used: started.parameters.get(name).cloned(),
            };
            if change.configured != change.used && !NEVER_REVERTED.contains(&name.as_str()) {
                reverted.parameters.insert(name.clone(), change);
            }
        }
        for (file, used) in &started.access {
            reverted.revert_lines(*file, configured, used.clone());
        }
        reverted
    }

    /// Uses other lines for this file, if it is one that the configuration writes.
    fn revert_lines(
        &mut self,
        file: AccessFile,
        configured: &PostgresSettings,
        mut used: Vec<String>,
    ) {
        let configured = file.configured(configured).clone();
        let is_same = configured.iter().flat_map(|text| text.lines()).eq(&used);
        if configured.is_empty() || is_same {
            return;
        }
        if used.is_empty() {
            // Without any line the agent would not write the file.
            used.push(String::new());
        }
        self.access.insert(file, RevertedLines { configured, used });
    }

    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.access.is_empty() && self.restore_command.is_none()
    }

    /// Releases values whose configuration has changed. One changed parameter releases all of them, because
    /// PostgreSQL refused them together and the cause is not known.
    fn release_changed(&mut self, configured: &PostgresSettings) {
        let is_same = |(name, parameter): (&String, &RevertedParameter)| {
            configured.parameters.get(name) == parameter.configured.as_ref()
        };
        if !self.parameters.iter().all(is_same) {
            self.parameters.clear();
        }
        self.access.retain(|file, reverted| *file.configured(configured) == reverted.configured);
        self.restore_command
            .take_if(|reverted| configured.recovery_conf.get(RESTORE_COMMAND) != Some(reverted));
    }

    fn apply(&self, settings: &mut PostgresSettings) {
        for (name, parameter) in &self.parameters {
            settings.parameters.remove(name);
            settings.parameters.extend(parameter.used.clone().map(|value| (name.clone(), value)));
        }
        for (file, reverted) in &self.access {
            file.configure(settings, reverted.used.clone());
        }
        if self.restore_command.is_some() {
            settings.recovery_conf.remove(RESTORE_COMMAND);
        }
    }

    /// `shared_buffers: "900GB" (in force: "16MB")`, for all of them.
    pub fn text(&self, configured: &PostgresSettings) -> String {
        let format_value = |value: &Option<String>| match value {
            Some(value) => format!("{value:?}"),
            None => "the default".to_owned(),
        };
        let describe = |(name, parameter): (&String, &RevertedParameter)| {
            format!(
                "{name}: {} (in force: {})",
                format_value(&parameter.configured),
                format_value(&parameter.used)
            )
        };
        let mut all: Vec<String> = self.parameters.iter().map(describe).collect();
        let section = |file: &AccessFile| format!("postgresql.{}", file.section(configured));
        all.extend(self.access.keys().map(section));
        // A command may contain a password.
        all.extend(self.restore_command.as_ref().map(|_| RESTORE_COMMAND.to_owned()));
        all.join(", ")
    }
}

/// The record on the disk.
#[derive(Serialize, Deserialize)]
pub struct StartRecord {
    /// Scope and member identify the owner: a copied data directory may contain another member's record.
    scope: String,
    member: String,
    started: Option<StartedConfiguration>,
    #[serde(rename = "held")]
    reverted: RevertedValues,
    #[serde(default)]
    has_served_tls: bool,
}

/// The configuration of the last start, and the settings that follow from it.
pub struct StartMemory {
    pub(crate) all_roles: Arc<PostgresSettings>,
    role: ServerRole,
    /// The configured settings in this role.
    pub configured: Arc<PostgresSettings>,
    pub started: Option<StartedConfiguration>,
    pub(crate) start_in_progress: Option<StartedConfiguration>,
    pub reverted: RevertedValues,
    /// True if this agent has asked the server about the access files.
    pub access_checked: bool,
    /// The running server has been seen to offer TLS.
    pub has_served_tls: bool,
}

impl StartMemory {
    /// Reads the record. A damaged one, or that of another member, is ignored. Blocks on the disk.
    pub fn load(all_roles: Arc<PostgresSettings>, role: ServerRole) -> Self {
        let configured = all_roles.in_role(role);
        let text = std::fs::read(record_file(&configured)).unwrap_or_default();
        let record = serde_json::from_slice::<StartRecord>(&text).ok().filter(|record| {
            record.scope == configured.scope && record.member == configured.name.as_str()
        });
        let has_served_tls = record.as_ref().is_some_and(|it| it.has_served_tls);
        let (started, mut reverted) =
            record.map(|it| (it.started, it.reverted)).unwrap_or_default();
        reverted.release_changed(&configured);
        if !reverted.is_empty() {
            tracing::warn!(
                "still not in force, because PostgreSQL refused it: {}",
                reverted.text(&configured)
            );
        }
        Self {
            all_roles,
            role,
            configured,
            started,
            start_in_progress: None,
            reverted,
            access_checked: false,
            has_served_tls,
        }
    }

    /// Returns the configured settings, with the last good values for those that are reverted.
    pub fn settings(&self) -> Arc<PostgresSettings> {
        if self.reverted.is_empty() {
            return self.configured.clone();
        }
        let mut settings = (*self.configured).clone();
        self.reverted.apply(&mut settings);
        Arc::new(settings)
    }

    pub fn configure(&mut self, all_roles: Arc<PostgresSettings>) {
        self.all_roles = all_roles;
        self.configure_role();
    }

    /// Uses the settings of this role from now on. Returns whether another one was used, and a role has its own.
    pub fn switch_role(&mut self, role: ServerRole) -> bool {
        if role == self.role {
            return false;
        }
        self.role = role;
        self.configure_role();
        !self.all_roles.by_role.is_empty()
    }

    fn configure_role(&mut self) {
        self.configured = self.all_roles.in_role(self.role);
        self.reverted.release_changed(&self.configured);
    }

    /// Uses the configured parameters again, because a restart was requested. Lines that the server refused
    /// stay reverted.
    pub fn use_configured_parameters(&mut self) {
        self.reverted.parameters.clear();
        self.reverted.restore_command = None;
    }

    /// Returns the values in use that differ from those of the last start.
    pub fn changes_since_start(&self) -> RevertedValues {
        let Some(started) = &self.started else { return RevertedValues::default() };
        let mut changes = RevertedValues::between(&self.configured, started);
        changes.parameters.retain(|name, _| !self.reverted.parameters.contains_key(name));
        changes.access.retain(|file, _| !self.reverted.access.contains_key(file));
        changes
    }

    /// True if clients may rely on TLS: the last start had it, or a reload has turned it on.
    pub fn has_served_tls(&self) -> bool {
        let ssl = self.started.as_ref().and_then(|started| started.parameters.get("ssl"));
        self.has_served_tls || ssl.is_some_and(|it| hathi_dcs::is_on(Some(&it.as_str().into())))
    }

    pub fn started_auto_conf(&self) -> Option<AutoConfEntries> {
        self.started.as_ref()?.auto_conf.clone()
    }

    /// Returns a sentence for operators for `restore_command`, if it is left out, and for each list of rules that is.
    pub fn remarks(&self) -> Vec<String> {
        let of_command = self.reverted.restore_command.iter().map(|_| {
            format!(
                "postgresql.recovery_conf.{RESTORE_COMMAND}: is left out: the shell cannot run it; correct it, or \
                 install its program and restart this member"
            )
        });
        let of_rules = self.reverted.access.keys().map(|file| {
            format!(
                "postgresql.{}: PostgreSQL refuses a line, so the earlier rules stay; the agent's log has the reason",
                file.section(&self.configured)
            )
        });
        of_command.chain(of_rules).collect()
    }

    pub fn reverted_parameters(&self) -> BTreeMap<String, RevertedParameter> {
        self.reverted.parameters.clone()
    }

    /// Returns the lines that the server accepted last.
    pub fn accepted_lines(&self, file: AccessFile) -> Option<Vec<String>> {
        self.started.as_ref()?.access.get(&file).cloned()
    }

    pub fn revert_lines(&mut self, file: AccessFile, used: Vec<String>) {
        let configured = self.configured.clone();
        self.reverted.revert_lines(file, &configured, used);
    }

    pub fn record(&self) -> StartRecord {
        StartRecord {
            scope: self.configured.scope.clone(),
            member: self.configured.name.to_string(),
            started: self.started.clone(),
            reverted: self.reverted.clone(),
            has_served_tls: self.has_served_tls,
        }
    }
}

/// True if a value that is in force after a reload cannot prevent the next start. Some values are used only
/// by a start, or a running server does without them; only a start proves those.
pub fn is_proved_by_reload(name: &str, context: Option<&str>) -> bool {
    match context {
        Some("postmaster" | "internal") => false,
        Some("sighup") => !name.starts_with("ssl") && !name.starts_with("log_"),
        Some(_) => true,
        // A parameter of an extension that is not loaded.
        None => name.contains('.'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(parameters: &[(&str, &str)], hba: &[&str]) -> PostgresSettings {
        let mut settings = PostgresSettings::new("m", "s", "/d", 5432);
        settings.parameters =
            parameters.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        settings.pg_hba = hba.iter().map(ToString::to_string).collect();
        settings
    }

    fn memory(configured: PostgresSettings, started: &PostgresSettings) -> StartMemory {
        let access = AccessFile::ALL.map(|file| (file, file.configured(started).clone()));
        let started = StartedConfiguration {
            parameters: started.parameters.clone(),
            access: access.into(),
            auto_conf: None,
        };
        let configured = Arc::new(configured);
        StartMemory {
            all_roles: configured.clone(),
            role: ServerRole::Primary,
            configured,
            started: Some(started),
            start_in_progress: None,
            reverted: RevertedValues::default(),
            access_checked: true,
            has_served_tls: false,
        }
    }

    /// Values that differ are reverted until one of them changes, or a restart is requested.
    #[test]
    fn changed_values_are_reverted_until_they_change() {
        let good = settings(&[("work_mem", "5MB"), ("jit", "off")], &["local all all peer"]);
        let wrong = [("work_mem", "5MB"), ("ssl", "on"), ("synchronous_standby_names", "x")];
        let wrong = settings(&wrong, &["local all all pear"]);
        let mut memory = memory(wrong.clone(), &good);
        let go_back = |memory: &mut StartMemory| {
            let changes = memory.changes_since_start();
            let (parameters, access) = changes.names();
            memory.reverted =
                memory.reverted.clone().and_some_of(&changes, &(&parameters | &access));
            !changes.is_empty()
        };
        assert!(go_back(&mut memory) && !go_back(&mut memory), "once");
        let used = memory.settings();
        assert_eq!(used.pg_hba, good.pg_hba);
        let names: Vec<&str> = used.parameters.keys().map(String::as_str).collect();
        assert_eq!(names, ["jit", "synchronous_standby_names", "work_mem"]);
        let mut other = wrong.clone();
        other.parameters.insert("work_mem".into(), "6MB".into());
        memory.configure(Arc::new(other.clone()));
        assert!(!memory.settings().parameters.contains_key("ssl"), "another one changed");
        assert_eq!(memory.settings().parameters["work_mem"], "6MB");
        other.parameters.insert("ssl".into(), "off".into());
        memory.configure(Arc::new(other));
        assert_eq!(memory.settings().parameters["ssl"], "off");
        assert!(!memory.settings().parameters.contains_key("jit"), "all are free");
        assert_eq!(memory.settings().pg_hba, good.pg_hba, "its lines did not change");
        memory.configure(Arc::new(wrong));
        assert!(go_back(&mut memory));
        memory.use_configured_parameters();
        assert_eq!(memory.settings().parameters["ssl"], "on");
        assert_eq!(memory.settings().pg_hba, good.pg_hba, "the server refused them");
    }

    /// Only the member that wrote the record reads it, and only if it is complete.
    #[test]
    fn a_record_is_trusted_only_if_it_is_whole_and_ours() {
        let dir = tempfile::tempdir().unwrap();
        let mut wrong = settings(&[("shared_buffers", "900GB")], &[]);
        wrong.data_dir = dir.path().to_owned();
        let mut memory = memory(wrong.clone(), &settings(&[("shared_buffers", "9MB")], &[]));
        memory.reverted = memory.changes_since_start();
        let text = serde_json::to_string(&memory.record()).unwrap();
        let path = record_file(&wrong);
        let used = |settings: &PostgresSettings| {
            let memory = StartMemory::load(Arc::new(settings.clone()), ServerRole::Primary);
            memory.settings().parameters["shared_buffers"].clone()
        };
        std::fs::write(&path, &text).unwrap();
        assert_eq!(used(&wrong), "9MB");
        let copied = PostgresSettings { name: "n".into(), ..wrong.clone() };
        assert_eq!(used(&copied), "900GB");
        std::fs::write(&path, &text[..text.len() / 2]).unwrap();
        assert_eq!(used(&wrong), "900GB");
    }

    /// The files of a copied data directory replace a missing record, except for the other member's paths.
    #[test]
    fn the_files_of_a_copy_replace_a_missing_record() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = ("unix_socket_directories", "/run/m");
        let mut settings = settings(&[("work_mem", "900TB"), sockets], &[]);
        (settings.data_dir, settings.config_dir) = (dir.path().into(), dir.path().into());
        let write = |text: &str| std::fs::write(settings.config_file(), text).unwrap();
        let lines = "port = '1'\nwork_mem = '8MB'\nhba_file = '/other/pg_hba.conf'\n\
                     ident_file = '/etc/map'\nunix_socket_directories = '/run/n'\nrestore_command = 'x'\n";
        write(lines);
        assert_eq!(StartedConfiguration::of_files(&settings), None, "no agent wrote it");
        write(&format!("{HEADER}{lines}"));
        let started = StartedConfiguration::of_files(&settings).unwrap();
        let found: Vec<_> = started.parameters.iter().map(|(k, v)| (&**k, &**v)).collect();
        let expected = [("ident_file", "/etc/map"), ("port", "1"), sockets, ("work_mem", "8MB")];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_reload_proves_only_some_values() {
        for (name, context, expected) in [
            ("shared_buffers", Some("postmaster"), false),
            ("ssl_cert_file", Some("sighup"), false),
            ("log_directory", Some("sighup"), false),
            ("archive_command", Some("sighup"), true),
            ("work_mem", Some("user"), true),
            ("my.own", None, true),
            ("gone", None, false),
        ] {
            assert_eq!(is_proved_by_reload(name, context), expected, "{name}");
        }
    }
}
