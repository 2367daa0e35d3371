//! Builds the command line of pg_basebackup.

use hathi_pgclient::conninfo::Conninfo;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::preflight::release;
use hathi_postgres_settings::{PostgresSettings, ToolOption};
use std::ffi::OsString;
use std::time::Duration;
use tokio::process::Command;

/// Options of pg_basebackup that only the agent sets.
const RESERVED_BASEBACKUP_OPTIONS: [&str; 11] = [
    "pgdata",
    "format",
    "wal-method",
    "xlog-method",
    "gzip",
    "version",
    "dbname",
    "host",
    "port",
    "username",
    "password",
];

/// Returns the connection of a program to its source. Without keepalives the system waits for two hours for a source that
/// vanished without closing the connection.
pub(crate) fn source_argument(source: &Conninfo, major: u32) -> String {
    let source = source.to_argument(major);
    format!("{source} keepalives_idle=30 keepalives_interval=10 keepalives_count=6")
}

/// Returns pg_basebackup with its connection to the source.
pub(crate) fn basebackup_command(settings: &PostgresSettings, source: &Conninfo) -> Command {
    let major = 18; // An older client rejects unknown keys; only configured ones are set.
    let mut command = Command::new(settings.binary("pg_basebackup"));
    command.arg(format!("--dbname={}", source_argument(source, major)));
    // The agent cannot answer a prompt for a password.
    command.arg("--no-password").envs(source.environment());
    command.envs(settings.kerberos_service());
    if settings.replication.password.is_some() {
        // libpq would prefer the variable to the passfile.
        command.env("PGPASSFILE", &settings.pgpass).env_remove("PGPASSWORD");
    }
    command
}

/// Returns the words that name the target of pg_basebackup. They also identify a running one, whatever the program is called.
pub(crate) fn basebackup_target(settings: &PostgresSettings) -> Vec<OsString> {
    vec![format!("--pgdata={}", settings.data_dir.display()).into(), "-X".into(), "stream".into()]
}

/// Returns the time without progress after which a method is ended; zero: never.
pub(crate) fn idle_limit(settings: &PostgresSettings) -> Duration {
    Duration::from_secs(settings.replica_method_timeout.into())
}

/// Returns the major version of pg_basebackup, if its options depend on it; otherwise 0.
pub(crate) async fn program_version(settings: &PostgresSettings) -> u32 {
    if !settings.basebackup.iter().any(|(name, _)| name.starts_with("compress")) {
        return 0;
    }
    let settings = settings.clone();
    run_blocking(move || release(&settings)).await.and_then(Result::ok).unwrap_or_default()
}

/// Returns the words for pg_basebackup, and the options that are left out: those that the agent sets itself,
/// and a compression that pg_basebackup does not have for plain files.
pub(crate) fn basebackup_words(options: &[ToolOption], major: u32) -> (Vec<String>, Vec<&str>) {
    let (mut words, mut refused) = (Vec::new(), Vec::new());
    let mut has_checkpoint = false;
    for (name, value) in options {
        // For pg_basebackup `- compress: x` and `- compress=x` are the same option.
        let (word, inline) = match name.split_once('=') {
            Some((word, value)) => (word, Some(value)),
            None => (name.as_str(), None),
        };
        let is_by_server =
            value.as_deref().or(inline).is_some_and(|value| value.starts_with("server"));
        let is_possible = word != "compress" || major >= 15 && is_by_server;
        if RESERVED_BASEBACKUP_OPTIONS.contains(&word) || !is_possible {
            refused.push(name.as_str());
        } else {
            has_checkpoint |= word == "checkpoint";
            words.push(option_word(name, value.as_deref()));
        }
    }
    if !has_checkpoint {
        // A new member should not wait for the spread checkpoint of an idle source.
        words.push("--checkpoint=fast".to_owned());
    }
    (words, refused)
}

/// Formats an option as `--name` or `--name=value`.
pub(crate) fn option_word(name: &str, value: Option<&str>) -> String {
    match value {
        Some(value) => format!("--{name}={value}"),
        None => format!("--{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn option(name: &str, value: Option<&str>) -> ToolOption {
        (name.to_owned(), value.map(str::to_owned))
    }

    #[test]
    fn options_of_pg_basebackup() {
        assert_eq!(basebackup_words(&[], 15).0, ["--checkpoint=fast"]);
        let given = [
            option("max-rate", Some("32k")),
            option("verbose", None),
            option("checkpoint", Some("spread")),
        ];
        let expected = ["--max-rate=32k", "--verbose", "--checkpoint=spread"];
        assert_eq!(basebackup_words(&given, 15).0, expected);
        for name in RESERVED_BASEBACKUP_OPTIONS {
            let given = [option(name, Some("x")), option(&format!("{name}=x"), None)];
            let (words, refused) = basebackup_words(&given, 15);
            assert_eq!((words.len(), refused.len()), (1, 2), "{name}: {words:?}");
        }
    }

    /// Only the server can compress a copy in plain files.
    #[test]
    fn a_compression_that_is_not_possible_is_left_out() {
        for (value, major, expected) in [
            ("server-zstd", 15, true),
            ("server-zstd", 14, false),
            ("gzip", 17, false),
            ("5", 13, false),
        ] {
            for given in
                [option("compress", Some(value)), option(&format!("compress={value}"), None)]
            {
                let given = [given];
                let (words, refused) = basebackup_words(&given, major);
                let is_kept = words.contains(&format!("--compress={value}"));
                assert_eq!((is_kept, refused.is_empty()), (expected, expected), "{value} {major}");
            }
        }
    }
}
