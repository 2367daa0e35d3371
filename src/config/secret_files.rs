//! Reads secrets that are kept in files of their own: `password_file` in place of `password`.
//!
//! A relative path is below `$CREDENTIALS_DIRECTORY`, where systemd puts the credentials of a unit. The files are
//! read again with the configuration, so a changed password needs only a reload. Those of the store are also
//! read when they change.

use super::document::{Document, join, value_at};
use super::{ConfigError, ConfigIssue, Origin, Secret};
use crate::Environment;
use serde_json::{Map, Value};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The keys whose value may be kept in a file.
const SECRETS: [&str; 7] = [
    "password",
    "previous_password",
    "keyfile_password",
    "key_password",
    "sslpassword",
    "token",
    "sentinel_password",
];
const SUFFIX: &str = "_file";

/// Returns the key whose value this one names a file for.
pub(super) fn secret_of(key: &str) -> Option<&str> {
    key.strip_suffix(SUFFIX).filter(|secret| SECRETS.contains(secret))
}

/// Replaces each `<secret>_file` by the first line of its file. Files that can be read are used even if others
/// cannot.
///
/// # Errors
/// The files that cannot be read.
pub(super) fn resolve(
    document: &mut Document,
    environment: &Environment,
) -> Result<Vec<ConfigIssue>, ConfigError> {
    let directory = environment.get("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    let mut named = Vec::new();
    take_names("", &mut document.values, &mut named);
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    for (path, file) in named {
        let location = join_file(directory.as_deref(), &file);
        let origin = document.origins.of(&path);
        let secret = path.strip_suffix(SUFFIX).unwrap_or(&path).to_owned();
        let is_given = value_at(&document.values, &secret).is_some_and(|value| !value.is_null());
        if is_given {
            let text = format!("is not read, because {secret} is given as well");
            warnings.push(ConfigIssue::warning(origin, &path, text));
            continue;
        }
        match Secret::from_file(std::fs::read(&location)) {
            Ok(line) => {
                if directory.is_none() && is_readable_by_others(&location) {
                    let text = "other users can read this file; change its mode to 0600";
                    warnings.push(ConfigIssue::warning(origin, &path, text));
                }
                let origin = Origin::WholeFile(location.display().to_string());
                document.set(&secret, line.expose().into(), origin);
            }
            Err(why) => errors.push(ConfigIssue::error(
                origin,
                &path,
                format!("{}: {why}", location.display()),
            )),
        }
    }
    if errors.is_empty() { Ok(warnings) } else { Err(ConfigError { errors, warnings }) }
}

/// Lists the files that [`resolve`] would read.
pub(super) fn locations(mut values: Map<String, Value>, environment: &Environment) -> Vec<PathBuf> {
    let directory = environment.get("CREDENTIALS_DIRECTORY").map(Path::new);
    let mut named = Vec::new();
    take_names("", &mut values, &mut named);
    named.iter().map(|(_, file)| join_file(directory, file)).collect()
}

/// Sections below `postgresql` that hold logins. Other mappings there are methods that create replicas.
const LOGINS: [&str; 4] = ["authentication", "superuser", "replication", "pg_rewind"];

/// Removes the keys that name files, and returns them with the files.
fn take_names(at: &str, map: &mut Map<String, Value>, references: &mut Vec<(String, String)>) {
    let names: Vec<String> = map.keys().filter(|key| secret_of(key).is_some()).cloned().collect();
    for key in names {
        if let Some(Value::String(file)) = map.get(&key).cloned() {
            map.shift_remove(&key);
            references.push((join(at, &key), file));
        }
    }
    for (key, value) in map {
        // The options of a custom method are passed on as they are.
        if let Value::Object(inner) = value
            && !inner.contains_key("command")
            && (at != "postgresql" || LOGINS.contains(&key.as_str()))
        {
            take_names(&join(at, key), inner, references);
        }
    }
}

fn join_file(directory: Option<&Path>, file: &str) -> PathBuf {
    directory.unwrap_or(Path::new("")).join(file)
}

/// True if the group or others may read the file.
fn is_readable_by_others(file: &Path) -> bool {
    std::fs::metadata(file).is_ok_and(|meta| meta.permissions().mode() & 0o044 != 0)
}
