//! The settings of a member of a Citus group, and the time limits of its connections to other groups.

use crate::{PostgresSettings, auto_conf};
use hathi_config::{Address, CitusSection, Local, Settings};
use hathi_model::settings::FastFailoverMode;
use hathi_pgclient::conninfo::Conninfo;
use hathi_postgres_formats::included_files;
use std::collections::BTreeMap;

const NODE_CONNINFO: &str = "citus.node_conninfo";
/// Citus's own default, which any value replaces. With another mode `CREATE EXTENSION` would not turn TLS on.
const DEFAULT_CONNINFO: &str = "sslmode=require";
/// The time limit in milliseconds without fast failover. A failover takes longer then, so a shorter limit would gain
/// little, and would end connections that lose a few packets, or whose worker reads nothing for a moment.
const TCP_TIMEOUT_MS: u64 = 10_000;

/// The method of the line of `pg_hba_members` by which the groups admit each other in every role.
pub const CERTIFICATE_METHOD: &str = "trust clientcert=verify-ca";

/// What the server of a Citus group needs to know.
#[derive(Clone, Debug)]
pub struct CitusSettings {
    pub section: CitusSection,
    /// The address at which the other groups reach this server.
    pub address: Address,
    /// Milliseconds without an answer of TCP after which Citus gives up a connection.
    pub tcp_timeout_ms: u64,
    /// The groups admit each other by the superuser's certificate, and so need no password of any role.
    pub admits_by_certificate: bool,
}

impl CitusSettings {
    /// Returns the settings of this member; `None` if it belongs to no group.
    pub(crate) fn from_config(local: &Local, settings: &Settings) -> Option<Self> {
        // Only then does a primary count as dead after so short a silence.
        let is_fast =
            settings.fast_failover == FastFailoverMode::On && settings.is_synchronous_mode_set;
        Some(Self {
            section: local.citus.clone()?,
            address: local.postgresql.connect_address.clone(),
            admits_by_certificate: (settings.postgresql.pg_hba_members.iter())
                .any(|line| line.contains(CERTIFICATE_METHOD)),
            tcp_timeout_ms: if is_fast {
                settings.fast_failover_timeout_ms
            } else {
                TCP_TIMEOUT_MS
            },
        })
    }
}

/// Adds the certificate and TCP timeouts to `citus.node_conninfo`. Without the timeouts, a session that waits for a dead machine keeps its locks
/// for minutes, and the row of that group in `pg_dist_node` cannot change. Blocks on the disk.
///
/// Returns a warning if the user's value is in force, has no timeouts, and cannot get them.
pub fn complete_node_conninfo(
    settings: &PostgresSettings,
    parameters: &mut BTreeMap<String, String>,
) -> Option<String> {
    let CitusSettings { tcp_timeout_ms: timeout_ms, admits_by_certificate, .. } =
        *settings.citus.as_ref()?;
    let warning = |value: &str, place: &str| {
        (!has_timeouts(value)).then(|| {
            format!(
                "{NODE_CONNINFO} in {place} has no TCP timeouts, and the agent cannot add them there: after the \
                 death of a worker's machine, writes can wait for minutes; add tcp_user_timeout to it"
            )
        })
    };
    let of_alter_system = auto_conf::entries(&settings.data_dir).remove(NODE_CONNINFO);
    let overridden = of_alter_system.and_then(|line| warning(&line, auto_conf::AUTO_CONF_FILE));
    // The agent's line overrides the user's own files, so it has to repeat their `sslmode`.
    let own_file = match &settings.custom_conf {
        Some(custom) => settings.config_dir.join(custom),
        None => settings.base_config_file(),
    };
    let mut lines = included_files::lines(&own_file).into_iter();
    let included = lines.rfind(|line| included_files::name(&line.text) == NODE_CONNINFO);
    let mut given = match (parameters.get(NODE_CONNINFO), included) {
        (Some(value), _) => value.clone(),
        // Only the beginning of a value with escapes would be read.
        (None, Some(line)) if line.text.contains("''") || line.text.contains('\\') => {
            return overridden.or(warning(&line.text, &line.file.display().to_string()));
        }
        (None, Some(line)) => included_files::argument(&line.text),
        (None, None) if admits_by_certificate => String::new(),
        (None, None) => DEFAULT_CONNINFO.to_owned(),
    };
    if given.contains("://") {
        return overridden.or(warning(&given, "the form of a URL"));
    }
    if admits_by_certificate {
        let mut tls = Conninfo::default();
        for key in ["sslmode", "sslrootcert", "sslcert", "sslkey"] {
            tls.set(key, settings.superuser.options.get(key).map_or("", String::as_str));
        }
        given = format!("{} {given}", tls.to_text(u32::MAX)).trim_end().to_owned();
        parameters.insert(NODE_CONNINFO.into(), given.clone());
    }
    if !has_timeouts(&given) {
        // The keepalives end the wait for an answer to a query that has arrived. The user's text comes last, because
        // an empty value at its end would take the next word.
        let idle = (timeout_ms / 2000).max(1);
        let value = format!(
            "tcp_user_timeout={timeout_ms} keepalives_idle={idle} keepalives_interval=1 {given}"
        );
        parameters.insert(NODE_CONNINFO.into(), value);
    }
    overridden
}

/// True if Citus logs in with stored passwords, so that no group may change a role without the others.
pub fn needs_passwords(settings: &PostgresSettings) -> bool {
    settings.citus.as_ref().is_some_and(|it| !it.admits_by_certificate)
}

/// True if the user has set any of the timeouts. They depend on each other, so the agent adds all or none.
fn has_timeouts(conninfo: &str) -> bool {
    ["tcp_user_timeout", "keepalives"].iter().any(|key| conninfo.contains(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config::{ALL_STORES, effective, load};
    use serde_json::{Value, json};
    use std::path::Path;

    fn member(data_dir: &Path, dynamic: &Value) -> PostgresSettings {
        let file = json!({
            "scope": "s", "name": "a", "restapi": {"listen": "10.0.0.1:8008"}, "etcd3": {"host": "h:2379"},
            "citus": {"group": 1, "database": "app"},
            "postgresql": {"listen": "10.0.0.1:5432", "data_dir": data_dir},
        });
        let environment = [("PATRONI_CONFIGURATION".to_owned(), file.to_string())].into();
        let (local, _) = load(None, &environment, ALL_STORES).unwrap();
        let (settings, _) = effective(&local, dynamic.as_object().unwrap());
        PostgresSettings::with_members(&local, &settings, &Default::default())
    }

    /// Returns the value that the agent writes, and whether it warns.
    fn written(settings: &PostgresSettings) -> (Option<String>, bool) {
        let mut parameters = settings.effective_parameters();
        let warning = complete_node_conninfo(settings, &mut parameters);
        (parameters.remove(NODE_CONNINFO), warning.is_some())
    }

    #[test]
    fn only_fast_failover_makes_the_timeouts_short() {
        let dir = tempfile::tempdir().unwrap();
        for (mode, synchronous, timeouts) in [
            ("off", "quorum", "tcp_user_timeout=10000 keepalives_idle=5"),
            ("observe", "quorum", "tcp_user_timeout=10000 keepalives_idle=5"),
            ("on", "off", "tcp_user_timeout=10000 keepalives_idle=5"),
            ("on", "quorum", "tcp_user_timeout=1000 keepalives_idle=1"),
        ] {
            let dynamic = json!({"synchronous_mode": synchronous, "fast_failover": mode});
            let settings = member(dir.path(), &dynamic);
            let expected = format!("{timeouts} keepalives_interval=1 sslmode=require");
            assert_eq!(written(&settings), (Some(expected), false), "{mode}");
            assert_eq!(settings.effective_parameters()["citus.local_hostname"], "10.0.0.1");
            assert_eq!(settings.effective_parameters()["citus.recover_2pc_interval"], "-1");
        }
        let plain = PostgresSettings::new("a", "s", dir.path(), 5432);
        assert_eq!(written(&plain), (None, false));
        assert!(!plain.effective_parameters().contains_key("citus.local_hostname"));
    }

    #[test]
    fn the_certificate_is_added_to_any_value() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = member(
            dir.path(),
            &json!({"postgresql": {"parameters": {NODE_CONNINFO: "tcp_user_timeout=5"}}}),
        );
        settings.superuser.options.insert("sslcert".into(), "/node.pem".into());
        assert_eq!(written(&settings).0.unwrap(), "tcp_user_timeout=5");
        settings.citus.as_mut().unwrap().admits_by_certificate = true;
        assert_eq!(written(&settings).0.unwrap(), "sslcert=/node.pem tcp_user_timeout=5");
    }

    #[test]
    fn the_users_value_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let added = |given: &str| {
            Some(format!("tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=1 {given}"))
        };
        let (strict, own) = ("sslmode=verify-full", "keepalives_idle=60");
        for (parameter, base, altered, expected) in [
            (Some(strict), Some(own), None, (added(strict), false)),
            (Some(own), None, None, (Some(own.to_owned()), false)),
            (None, Some(strict), None, (added(strict), false)),
            (None, Some(own), None, (None, false)),
            (None, Some("sslrootcert=''/a b''"), None, (None, true)),
            (None, None, Some(strict), (added(DEFAULT_CONNINFO), true)),
            (None, None, Some(own), (added(DEFAULT_CONNINFO), false)),
        ] {
            for (file, value) in [("postgresql.base.conf", base), ("postgresql.auto.conf", altered)]
            {
                let line = value.map(|value| format!("{NODE_CONNINFO} = '{value}'\n"));
                std::fs::write(dir.path().join(file), line.unwrap_or_default()).unwrap();
            }
            let dynamic = json!({"postgresql": {"parameters": {NODE_CONNINFO: parameter}}});
            let found = written(&member(dir.path(), &dynamic));
            assert_eq!(found, expected, "{parameter:?} {base:?} {altered:?}");
        }
    }
}
