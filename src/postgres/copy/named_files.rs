//! Finds the files that the configuration of a member names. All of it blocks on the disk.

use hathi_postgres_data_dir::CLUSTER_ENTRIES;
use hathi_postgres_formats::included_files::{argument, name};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::AccessFile;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// The ends of the names of parameters whose values have paths.
const PATH_PARAMETERS: [&str; 3] = ["file", "_command", "_conninfo"];
/// The parameters that name a file of the server or of the agent, and such files that a command may name.
const OTHER_PARAMETERS: [&str; 3] = ["config_file", "external_pid_file", "promote_trigger_file"];
const SERVER_FILES: [&str; 5] =
    ["backup_label", "postmaster.pid", "promote", "recovery.signal", "standby.signal"];

/// The paths, which need not exist, and may be anywhere.
#[derive(Debug, Default)]
pub(crate) struct NamedFiles {
    /// Files with parameters or with rules for logins.
    pub included: BTreeSet<PathBuf>,
    /// Certificates, keys and scripts.
    pub others: BTreeSet<PathBuf>,
    /// Directories of which the server reads each file.
    pub directories: BTreeSet<PathBuf>,
}

impl NamedFiles {
    pub fn find(settings: &PostgresSettings) -> Self {
        let (mut found, data_dir) = (Self::default(), &settings.data_dir);
        found.others.extend(["server.crt", "server.key"].map(|name| data_dir.join(name)));
        found.others.extend(settings.named_paths.iter().cloned());
        let base = match &settings.custom_conf {
            Some(file) => settings.config_dir.join(file),
            None => settings.base_config_file(),
        };
        let auto = data_dir.join("postgresql.auto.conf");
        let access = AccessFile::ALL.map(|file| file.path(settings));
        for file in [settings.config_file(), auto.clone(), base].into_iter().chain(access) {
            found.include(data_dir, &file);
        }
        // The agent writes the one, and ALTER SYSTEM the other.
        found.included.retain(|file| *file != settings.config_file() && *file != auto);
        let of_roles = settings.by_role.values().flat_map(|it| [&it.parameters, &it.recovery_conf]);
        for (name, value) in
            of_roles.chain([&settings.parameters, &settings.recovery_conf]).flatten()
        {
            found.add_parameter(data_dir, name, value);
        }
        for login in [&settings.superuser, &settings.replication, settings.rewind_login()] {
            found.others.extend(login.options.values().map(|value| resolve(data_dir, value)));
        }
        found
    }

    fn include(&mut self, data_dir: &Path, file: &Path) {
        let Some(directory) = file.parent().filter(|_| self.included.insert(file.into())) else {
            return;
        };
        let text = std::fs::read(file).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).lines() {
            let (name, value) = (name(line), argument(line));
            let path = resolve(directory, value.trim_matches('"'));
            match name.as_str() {
                "" => {}
                "include" | "include_if_exists" => self.include(data_dir, &path),
                "include_dir" => {
                    let is_read = |file: &PathBuf| file.extension().is_some_and(|it| it == "conf");
                    list(&path).filter(is_read).for_each(|file| self.include(data_dir, &file));
                    self.directories.insert(path);
                }
                _ => self.add_parameter(data_dir, &name, &value),
            }
            // A rule for logins may take its names from a file.
            for file in line.split([' ', '\t', ',']).filter_map(|word| word.strip_prefix('@')) {
                self.include(data_dir, &resolve(directory, file));
            }
        }
    }

    fn add_parameter(&mut self, data_dir: &Path, name: &str, value: &str) {
        if value.is_empty() || OTHER_PARAMETERS.contains(&name) {
            return;
        }
        if name == "hba_file" || name == "ident_file" {
            self.include(data_dir, &resolve(data_dir, value));
        } else if name == "ssl_crl_dir" {
            self.others.extend(list(&resolve(data_dir, value)));
        } else if PATH_PARAMETERS.iter().any(|end| name.ends_with(end)) {
            let words = value.split(|c: char| c.is_whitespace() || "=:;<'\"".contains(c));
            self.others.extend(words.chain([value]).map(|word| resolve(data_dir, word)));
        }
    }
}

pub(crate) fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Joins the paths, and resolves `..` as PostgreSQL does: by the text alone.
pub(crate) fn resolve(directory: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut resolved = PathBuf::new();
    for part in directory.join(path).components() {
        if part != Component::ParentDir || resolved.ends_with("..") || !resolved.pop() {
            resolved.push(part);
        }
    }
    resolved
}

/// True for a path in the data directory that is not the server's.
pub(crate) fn is_users(data_dir: &Path, path: &Path) -> bool {
    path.strip_prefix(resolve(data_dir, "")).is_ok_and(|inner| {
        let mut reserved = CLUSTER_ENTRIES.iter().chain(&SERVER_FILES);
        inner != Path::new("") && !reserved.any(|entry| inner.starts_with(entry))
    })
}
