//! The options of PostgreSQL's tools and of custom methods.

use super::document::join;
use super::reader::Reader;
use super::{CustomBootstrap, Parameters, ReplicaMethod, ToolOption, python_text};
use hathi_model::entry::kind;
use serde_json::Value;

/// Options of `initdb` that the operator must not set: hathi sets them itself, or they would break
/// the bootstrap.
pub(super) const INITDB_FORBIDDEN: [&str; 5] =
    ["pgdata", "nosync", "pwfile", "sync-only", "version"];

/// Options of pg_rewind that the agent sets itself, or that would change what it does.
pub(super) const REWIND_FORBIDDEN: [&str; 12] = [
    "target-pgdata",
    "source-pgdata",
    "source-server",
    "write-recovery-conf",
    "dry-run",
    "restore-target-wal",
    "config-file",
    "no-ensure-shutdown",
    "version",
    "help",
    // A login, which belongs to `authentication.rewind`.
    "username",
    "password",
];

/// Names that PostgreSQL accepts in its file, and that are no parameters: directives, and the names that two parameters
/// had before version 8. Patroni leaves them out, so they must not wake up with the move.
const NO_PARAMETERS: [&str; 5] =
    ["include", "include_if_exists", "include_dir", "sort_mem", "vacuum_mem"];

/// The tool to which the options belong. For unreadable options of pg_basebackup, Patroni continues
/// without them; for those of initdb it gives up the bootstrap.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tool {
    Initdb,
    Basebackup,
}

/// Reads the options of a tool: a list of words and one-pair mappings, or a mapping (empty values
/// are left out). For initdb, other forms are read by their probable intention. For pg_basebackup
/// they are left out, as Patroni does.
pub(super) fn tool_options(reader: &Reader<'_>, tool: Tool) -> Vec<ToolOption> {
    match reader.raw() {
        Some(Value::Object(_)) => {
            reader.entries().iter().filter_map(|(key, value)| pair(key, value, tool)).collect()
        }
        Some(Value::Array(_)) | None => {
            reader.items().iter().flat_map(|one| item(one, tool)).collect()
        }
        Some(_) => {
            if reader.text().is_some() {
                reader.refuse("is a single value, a list of options is expected; ignored");
            }
            Vec::new()
        }
    }
}

fn item(item: &Reader<'_>, tool: Tool) -> Vec<ToolOption> {
    match item.raw() {
        Some(Value::Object(map)) if map.len() > 1 && tool == Tool::Basebackup => {
            item.refuse("holds several options and is left out; write each as its own list item");
            Vec::new()
        }
        Some(Value::Object(map)) => {
            if map.len() > 1 {
                item.warn("holds several options; write each as its own list item");
            }
            item.entries().iter().filter_map(|(key, value)| pair(key, value, tool)).collect()
        }
        Some(Value::String(_)) => item.text().map(|name| (name, None)).into_iter().collect(),
        _ => {
            item.refuse("is not an option and is left out; write its name as text");
            Vec::new()
        }
    }
}

fn pair(key: &str, value: &Reader<'_>, tool: Tool) -> Option<ToolOption> {
    match value.raw()? {
        Value::Bool(true) if tool == Tool::Initdb => {
            value.warn(format!("is a boolean; write the option alone: - {key}"));
            Some((key.to_owned(), None))
        }
        Value::Bool(_) => {
            value.refuse(format!(
                "is a boolean, and the option is left out; put a value in quotes, or write the option \
                 alone: - {key}"
            ));
            None
        }
        Value::Array(_) | Value::Object(_) => {
            value.refuse("is not a single value, and the option is left out");
            None
        }
        _ => Some((key.to_owned(), Some(unquoted(&value.text()?)))),
    }
}

/// Removes one level of shell quoting if the text is a single word.
fn unquoted(text: &str) -> String {
    match shell_words::split(text) {
        Ok(words) if words.len() == 1 => words.concat(),
        Ok(_) | Err(_) => text.to_owned(),
    }
}

/// Leaves out options that the operator must not set, with a warning.
pub(super) fn remove_forbidden(
    reader: &Reader<'_>,
    options: &mut Vec<ToolOption>,
    forbidden: &[&str],
) {
    options.retain(|(name, _)| {
        let word = name.split('=').next().unwrap_or(name);
        let refused = forbidden.contains(&word);
        if refused {
            reader
                .warn(format!("the option {word} is set by hathi itself and left out; remove it"));
        }
        !refused
    });
}

/// Reads parameters: the names in lower case, the values in Python's spelling; nulls are left out.
pub(super) fn parameters(reader: &Reader<'_>) -> Parameters {
    let mut parameters = Parameters::new();
    for (name, value) in reader.entries() {
        match value.raw() {
            Some(_) if NO_PARAMETERS.contains(&name.to_lowercase().as_str()) => {
                value.warn("is not a parameter, and is left out; such a line belongs in postgresql.base.conf");
            }
            Some(Value::Array(list)) if list.iter().all(is_single) => {
                let text = list.iter().map(python_text).collect::<Vec<_>>().join(", ");
                value.warn("is a list, a single value is expected; its items are joined by commas");
                parameters.insert(name.to_lowercase(), text);
            }
            Some(raw_value @ (Value::Array(_) | Value::Object(_))) => {
                value.refuse(format!(
                    "is {}, a single value is expected; left out",
                    kind(raw_value)
                ));
            }
            Some(raw_value) => {
                parameters.insert(name.to_lowercase(), python_text(raw_value));
            }
            None => {}
        }
    }
    parameters
}

fn is_single(value: &Value) -> bool {
    !matches!(value, Value::Null | Value::Array(_) | Value::Object(_))
}

/// Reads `bootstrap.<name>`. Without a command it returns `None` with a warning, and initdb makes
/// the cluster.
pub(super) fn custom_bootstrap(name: &str, section: &Reader<'_>) -> Option<CustomBootstrap> {
    let own = [
        "command",
        "no_params",
        "keep_existing_recovery_conf",
        "recovery_conf",
        "scope",
        "datadir",
    ];
    let recovery_conf = section.get("recovery_conf");
    if !section.get("command").is_present() {
        section.warn(format!(
            "bootstrap.method is {name} but {} is not defined: a new cluster would be made by initdb, empty; \
             add it, or use method: initdb",
            join(section.path(), "command")
        ));
        return None;
    }
    Some(CustomBootstrap {
        name: name.to_owned(),
        command: section.get("command").command()?,
        no_params: section.get("no_params").switch(),
        keep_existing_recovery_conf: section.get("keep_existing_recovery_conf").switch(),
        recovery_conf: recovery_conf.is_present().then(|| parameters(&recovery_conf)),
        arguments: arguments(section, &own),
    })
}

/// Reads one method of making a replica. The command of a custom method defaults to its name. As in Patroni, the
/// switches are passed to the command too, unless `no_params` is on.
pub(super) fn replica_method(name: &str, section: &Reader<'_>) -> ReplicaMethod {
    let no_params = section.get("no_params").switch();
    let mut own = vec!["command"];
    if no_params {
        own.extend(["no_params", "no_leader", "no_master", "keep_data"]);
    }
    ReplicaMethod {
        command: section.get("command").command().unwrap_or_else(|| name.to_owned()),
        keep_data: section.get("keep_data").switch(),
        no_params,
        // Files for Patroni before 4.0 have the older name.
        no_leader: section.first(&["no_leader", "no_master"]).switch(),
        arguments: arguments(section, &own),
    }
}

fn arguments(section: &Reader<'_>, own: &[&str]) -> Vec<(String, String)> {
    let entries = section.entries().into_iter().filter(|(key, _)| !own.contains(&key.as_str()));
    entries.filter_map(|(key, value)| value.raw().map(|raw| (key, python_text(raw)))).collect()
}
