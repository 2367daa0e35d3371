//! The `PATRONI_*` variables: their names, the keys that they set, and the types of their values.

use super::document::{Document, value_of};
use super::secret_files::secret_of;
use super::{BaseUnit, ConfigIssue, Origin, integer, yaml};
use crate::Environment;
use crate::keys::USER_KEYS;
use hathi_model::numbers::switch;
use serde_json::Value;

const PREFIX: &str = "PATRONI_";

/// The variable with a whole configuration document, which replaces all other sources.
pub(super) const CONFIGURATION_VARIABLE: &str = "PATRONI_CONFIGURATION";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    Text,
    Boolean,
    Integer,
    /// A YAML list; the brackets may be left out.
    List,
    /// A YAML mapping; the braces may be left out.
    Map,
    /// Text if it holds `%(name)`, else a list.
    Format,
}

/// The variables without their prefix, the paths that they set, and the types of their values.
const VARIABLES: &[(&str, &str, ValueKind)] = &[
    ("NAME", "name", ValueKind::Text),
    ("NAMESPACE", "namespace", ValueKind::Text),
    ("SCOPE", "scope", ValueKind::Text),
    ("SITE", "site", ValueKind::Text),
    ("THREAD_POOL_SIZE", "thread_pool_size", ValueKind::Integer),
    ("THREAD_STACK_SIZE", "thread_stack_size", ValueKind::Text),
    ("LOGLEVEL", "log.level", ValueKind::Text),
    ("LOGFORMAT", "log.format", ValueKind::Format),
    ("LOG_DATEFMT", "log.dateformat", ValueKind::Text),
    ("LOG_TYPE", "log.type", ValueKind::Text),
    ("LOG_LEVEL", "log.level", ValueKind::Text),
    ("LOG_TRACEBACK_LEVEL", "log.traceback_level", ValueKind::Text),
    ("LOG_FORMAT", "log.format", ValueKind::Format),
    ("LOG_DATEFORMAT", "log.dateformat", ValueKind::Text),
    ("LOG_DIR", "log.dir", ValueKind::Text),
    ("LOG_STATIC_FIELDS", "log.static_fields", ValueKind::Map),
    ("LOG_LOGGERS", "log.loggers", ValueKind::Map),
    ("LOG_MAX_QUEUE_SIZE", "log.max_queue_size", ValueKind::Integer),
    ("LOG_FILE_SIZE", "log.file_size", ValueKind::Integer),
    ("LOG_FILE_NUM", "log.file_num", ValueKind::Integer),
    ("LOG_MODE", "log.mode", ValueKind::Integer),
    ("LOG_DEDUPLICATE_HEARTBEAT_LOGS", "log.deduplicate_heartbeat_logs", ValueKind::Boolean),
    ("RESTAPI_LISTEN", "restapi.listen", ValueKind::Text),
    ("RESTAPI_CONNECT_ADDRESS", "restapi.connect_address", ValueKind::Text),
    ("RESTAPI_CERTFILE", "restapi.certfile", ValueKind::Text),
    ("RESTAPI_KEYFILE", "restapi.keyfile", ValueKind::Text),
    ("RESTAPI_KEYFILE_PASSWORD", "restapi.keyfile_password", ValueKind::Text),
    ("RESTAPI_CAFILE", "restapi.cafile", ValueKind::Text),
    ("RESTAPI_CIPHERS", "restapi.ciphers", ValueKind::Text),
    ("RESTAPI_VERIFY_CLIENT", "restapi.verify_client", ValueKind::Text),
    ("RESTAPI_SERVER_TOKENS", "restapi.server_tokens", ValueKind::Text),
    ("RESTAPI_ALLOWLIST", "restapi.allowlist", ValueKind::List),
    ("RESTAPI_ALLOWLIST_INCLUDE_MEMBERS", "restapi.allowlist_include_members", ValueKind::Boolean),
    ("RESTAPI_HTTP_EXTRA_HEADERS", "restapi.http_extra_headers", ValueKind::Map),
    ("RESTAPI_HTTPS_EXTRA_HEADERS", "restapi.https_extra_headers", ValueKind::Map),
    ("RESTAPI_REQUEST_QUEUE_SIZE", "restapi.request_queue_size", ValueKind::Integer),
    ("RESTAPI_THREAD_POOL_SIZE", "restapi.thread_pool_size", ValueKind::Integer),
    ("RESTAPI_USERNAME", "restapi.authentication.username", ValueKind::Text),
    ("RESTAPI_PASSWORD", "restapi.authentication.password", ValueKind::Text),
    ("CTL_CACERT", "ctl.cacert", ValueKind::Text),
    ("CTL_CERTFILE", "ctl.certfile", ValueKind::Text),
    ("CTL_KEYFILE", "ctl.keyfile", ValueKind::Text),
    ("CTL_KEYFILE_PASSWORD", "ctl.keyfile_password", ValueKind::Text),
    ("CTL_INSECURE", "ctl.insecure", ValueKind::Boolean),
    ("CTL_USERNAME", "ctl.authentication.username", ValueKind::Text),
    ("CTL_PASSWORD", "ctl.authentication.password", ValueKind::Text),
    ("POSTGRESQL_LISTEN", "postgresql.listen", ValueKind::Text),
    ("POSTGRESQL_CONNECT_ADDRESS", "postgresql.connect_address", ValueKind::Text),
    ("POSTGRESQL_PROXY_ADDRESS", "postgresql.proxy_address", ValueKind::Text),
    ("POSTGRESQL_CONFIG_DIR", "postgresql.config_dir", ValueKind::Text),
    ("POSTGRESQL_DATA_DIR", "postgresql.data_dir", ValueKind::Text),
    ("POSTGRESQL_PGPASS", "postgresql.pgpass", ValueKind::Text),
    ("POSTGRESQL_BIN_DIR", "postgresql.bin_dir", ValueKind::Text),
    ("POSTGRESQL_BIN_PG_CTL", "postgresql.bin_name.pg_ctl", ValueKind::Text),
    ("POSTGRESQL_BIN_INITDB", "postgresql.bin_name.initdb", ValueKind::Text),
    ("POSTGRESQL_BIN_PG_CONTROLDATA", "postgresql.bin_name.pg_controldata", ValueKind::Text),
    ("POSTGRESQL_BIN_PG_BASEBACKUP", "postgresql.bin_name.pg_basebackup", ValueKind::Text),
    ("POSTGRESQL_BIN_POSTGRES", "postgresql.bin_name.postgres", ValueKind::Text),
    ("POSTGRESQL_BIN_IS_READY", "postgresql.bin_name.pg_isready", ValueKind::Text),
    ("POSTGRESQL_BIN_PG_ISREADY", "postgresql.bin_name.pg_isready", ValueKind::Text),
    ("POSTGRESQL_BIN_PG_REWIND", "postgresql.bin_name.pg_rewind", ValueKind::Text),
    ("RAFT_DATA_DIR", "raft.data_dir", ValueKind::Text),
    ("RAFT_SELF_ADDR", "raft.self_addr", ValueKind::Text),
    ("RAFT_BIND_ADDR", "raft.bind_addr", ValueKind::Text),
    ("RAFT_PASSWORD", "raft.password", ValueKind::Text),
    ("RAFT_PARTNER_ADDRS", "raft.partner_addrs", ValueKind::List),
    ("CITUS_GROUP", "citus.group", ValueKind::Integer),
    ("CITUS_DATABASE", "citus.database", ValueKind::Text),
    ("CONSUL_SCHEME", "consul.scheme", ValueKind::Text),
    ("REDIS_DB", "redis.db", ValueKind::Integer),
    ("REDIS_REPLICAS", "redis.replicas", ValueKind::Integer),
    ("REDIS_SENTINELS", "redis.sentinels", ValueKind::List),
    ("REDIS_SENTINEL_MASTER", "redis.sentinel_master", ValueKind::Text),
    ("RETRIABLE_HTTP_CODES", "kubernetes.retriable_http_codes", ValueKind::List),
    ("WATCHDOG_MODE", "watchdog.mode", ValueKind::Text),
    ("WATCHDOG_DEVICE", "watchdog.device", ValueKind::Text),
    ("WATCHDOG_SAFETY_MARGIN", "watchdog.safety_margin", ValueKind::Integer),
    ("GUARD_MODE", "guard.mode", ValueKind::Text),
    ("TAGS_NOFAILOVER", "tags.nofailover", ValueKind::Boolean),
    ("TAGS_FAILOVER_PRIORITY", "tags.failover_priority", ValueKind::Integer),
    ("TAGS_NOSYNC", "tags.nosync", ValueKind::Boolean),
    ("TAGS_SYNC_PRIORITY", "tags.sync_priority", ValueKind::Integer),
    ("TAGS_CLONEFROM", "tags.clonefrom", ValueKind::Boolean),
    ("TAGS_NOLOADBALANCE", "tags.noloadbalance", ValueKind::Boolean),
    ("TAGS_NOSTREAM", "tags.nostream", ValueKind::Boolean),
    ("TAGS_REPLICATEFROM", "tags.replicatefrom", ValueKind::Text),
];

/// The three database users, their options, and the keys that exist in every section, with their
/// types.
const DATABASE_USERS: [&str; 3] = ["SUPERUSER", "REPLICATION", "REWIND"];
const SECTION_KEYS: &[(&str, ValueKind)] = &[
    ("HOST", ValueKind::Text),
    ("HOSTS", ValueKind::List),
    ("PORT", ValueKind::Integer),
    ("USE_PROXIES", ValueKind::Boolean),
    ("PROTOCOL", ValueKind::Text),
    ("SRV", ValueKind::Text),
    ("SRV_SUFFIX", ValueKind::Text),
    ("URL", ValueKind::Text),
    ("PROXY", ValueKind::Text),
    ("CACERT", ValueKind::Text),
    ("CERT", ValueKind::Text),
    ("KEY", ValueKind::Text),
    ("VERIFY", ValueKind::Boolean),
    ("TOKEN", ValueKind::Text),
    ("CHECKS", ValueKind::List),
    ("DC", ValueKind::Text),
    ("CONSISTENCY", ValueKind::Text),
    ("REGISTER_SERVICE", ValueKind::Boolean),
    ("SERVICE_CHECK_INTERVAL", ValueKind::Text),
    ("SERVICE_CHECK_TLS_SERVER_NAME", ValueKind::Text),
    ("SERVICE_TAGS", ValueKind::List),
    ("NAMESPACE", ValueKind::Text),
    ("CONTEXT", ValueKind::Text),
    ("USE_ENDPOINTS", ValueKind::Boolean),
    ("SCOPE_LABEL", ValueKind::Text),
    ("ROLE_LABEL", ValueKind::Text),
    ("POD_IP", ValueKind::Text),
    ("PORTS", ValueKind::List),
    ("LABELS", ValueKind::Map),
    ("BOOTSTRAP_LABELS", ValueKind::Map),
    ("BYPASS_API_SERVICE", ValueKind::Boolean),
    ("RETRIABLE_HTTP_CODES", ValueKind::List),
    ("KEY_PASSWORD", ValueKind::Text),
    ("USE_SSL", ValueKind::Boolean),
    ("SET_ACLS", ValueKind::Map),
    ("AUTH_DATA", ValueKind::Map),
    ("LEADER_LABEL_VALUE", ValueKind::Text),
    ("FOLLOWER_LABEL_VALUE", ValueKind::Text),
    ("STANDBY_LEADER_LABEL_VALUE", ValueKind::Text),
    ("TMP_ROLE_LABEL", ValueKind::Text),
];

/// Merges the variables over the document.
pub(super) fn apply(document: &mut Document, environment: &Environment) -> Vec<ConfigIssue> {
    let mut warnings = Vec::new();
    let mut later = Vec::new();
    for (name, text) in environment {
        let Some(short) = name.strip_prefix(PREFIX).filter(|_| name != CONFIGURATION_VARIABLE)
        else {
            continue;
        };
        if text.is_empty() {
            continue;
        }
        let Some((path, read)) = target(short) else {
            if !is_store_login(short) {
                let text = "is not a variable this version reads; ignored".to_owned();
                warnings.push(ConfigIssue::warning(
                    Some(Origin::Environment(name.clone())),
                    "",
                    text,
                ));
            } else {
                later.push((name, short, text));
            }
            continue;
        };
        // The newer names of four variables take precedence over the older ones.
        let newer = match short {
            "LOGLEVEL" => "PATRONI_LOG_LEVEL",
            "LOGFORMAT" => "PATRONI_LOG_FORMAT",
            "LOG_DATEFMT" => "PATRONI_LOG_DATEFORMAT",
            "POSTGRESQL_BIN_IS_READY" => "PATRONI_POSTGRESQL_BIN_PG_ISREADY",
            _ => "",
        };
        if environment.get(newer).is_some_and(|text| !text.is_empty()) {
            continue;
        }
        match value(text, read) {
            Some(value) => document.set(&path, value, Origin::Environment(name.clone())),
            None => {
                let origin = Origin::Environment(name.clone());
                // Without its list, the API would admit more.
                if path == "restapi.allowlist" {
                    document.set(&path, text.as_str().into(), origin.clone());
                }
                let text = format!("cannot be read as {}", expected_value_text(read));
                warnings.push(ConfigIssue::refusal(Some(origin), &path, text));
            }
        }
    }
    // A password alone does not create a section, which would select another store.
    for (name, short, text) in later {
        let (section, key) = short.split_once('_').unwrap_or_default();
        let section = section.to_lowercase();
        if document.values.contains_key(&section) {
            let path = format!("{section}.{}", key.to_lowercase());
            let origin = Origin::Environment(name.clone());
            document.set(&path, Value::String(text.clone()), origin);
        }
    }
    warnings
}

/// Completes a section `consul` from Consul's own variables, which Patroni's library obeys.
pub(super) fn apply_consul_variables(document: &mut Document, environment: &Environment) {
    let Some(Value::Object(section)) = document.values.get("consul").cloned() else { return };
    let mut complete = |name: &str, key: &str, unless: &[&str], read: fn(&str) -> Value| {
        let is_set = |key: &&str| section.get(*key).is_some_and(|value| !value.is_null());
        let text = environment.get(name).filter(|text| !text.is_empty());
        if let Some(text) = text.filter(|_| !is_set(&key) && !unless.iter().any(is_set)) {
            document.set(
                &format!("consul.{key}"),
                read(text),
                Origin::Environment(name.to_owned()),
            );
        }
    };
    complete("CONSUL_HTTP_ADDR", "host", &["hosts", "port", "url"], |text| text.into());
    complete("CONSUL_HTTP_SSL_VERIFY", "verify", &[], |text| text.into());
    complete("CONSUL_HTTP_SSL", "scheme", &["url"], |text| {
        if text.eq_ignore_ascii_case("true") { "https" } else { "http" }.into()
    });
}

fn is_store_login(short: &str) -> bool {
    let names = [
        "ETCD_USERNAME",
        "ETCD_PASSWORD",
        "ETCD3_USERNAME",
        "ETCD3_PASSWORD",
        "REDIS_USERNAME",
        "REDIS_PASSWORD",
        "REDIS_SENTINEL_USERNAME",
        "REDIS_SENTINEL_PASSWORD",
    ];
    names.contains(&short)
}

fn target(short: &str) -> Option<(String, ValueKind)> {
    // A file that holds the secret: `PATRONI_SUPERUSER_PASSWORD_FILE`.
    if let Some((path, _)) = short.strip_suffix("_FILE").and_then(target) {
        let path = format!("{path}_file");
        let key = path.rsplit('.').next().unwrap_or_default();
        return secret_of(key).is_some().then_some((path, ValueKind::Text));
    }
    if let Some((_, path, read)) = VARIABLES.iter().find(|(name, _, _)| *name == short) {
        return Some(((*path).to_owned(), *read));
    }
    let (section, key) = short.split_once('_')?;
    let is_user_key = USER_KEYS.split_whitespace().any(|known| known.to_uppercase() == key);
    if DATABASE_USERS.contains(&section) && is_user_key {
        let (user, key) = (section.to_lowercase(), key.to_lowercase());
        return Some((format!("postgresql.authentication.{user}.{key}"), ValueKind::Text));
    }
    let (_, read) = SECTION_KEYS.iter().find(|(name, _)| *name == key)?;
    let path = format!("{}.{}", section.to_lowercase(), key.to_lowercase());
    (!section.is_empty()).then_some((path, *read))
}

fn value(text: &str, read: ValueKind) -> Option<Value> {
    let as_text = || Value::String(text.to_owned());
    match read {
        ValueKind::Text => Some(as_text()),
        ValueKind::Boolean => switch(&as_text()).map(Value::Bool),
        ValueKind::Integer => integer(&as_text(), BaseUnit::None).map(Value::from),
        ValueKind::Format if text.contains("%(") => Some(as_text()),
        ValueKind::Format | ValueKind::List => {
            let bare = !text.trim_start().starts_with('-') && !text.contains('[');
            let text = if bare { format!("[{text}]") } else { text.to_owned() };
            yaml::parse(&text).ok().map(|node| value_of(&node)).filter(Value::is_array)
        }
        ValueKind::Map => {
            let bare = !text.trim_start().starts_with('{');
            let text = if bare { format!("{{{text}}}") } else { text.to_owned() };
            yaml::parse(&text).ok().map(|node| value_of(&node)).filter(Value::is_object)
        }
    }
}

fn expected_value_text(read: ValueKind) -> &'static str {
    match read {
        ValueKind::Text => "text",
        ValueKind::Boolean => "a boolean (on or off)",
        ValueKind::Integer => "a whole number without a unit",
        ValueKind::List | ValueKind::Format => "a YAML list",
        ValueKind::Map => "a YAML mapping",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn applied(variables: &[(&str, &str)]) -> (Value, Vec<String>) {
        let environment =
            variables.iter().map(|(name, text)| (name.to_string(), text.to_string())).collect();
        let mut document = Document::default();
        let warnings = apply(&mut document, &environment);
        (Value::Object(document.values), warnings.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn variables_reach_their_keys() {
        for (variables, expected) in [
            (&[("PATRONI_NAME", "a")][..], json!({"name": "a"})),
            (&[("PATRONI_NAME", "")], json!({})),
            (&[("PATRONI_LOGLEVEL", "DEBUG")], json!({"log": {"level": "DEBUG"}})),
            (
                &[("PATRONI_LOGLEVEL", "DEBUG"), ("PATRONI_LOG_LEVEL", "INFO")],
                json!({"log": {"level": "INFO"}}),
            ),
            (&[("PATRONI_LOG_MODE", "0644")], json!({"log": {"mode": 420}})),
            (
                &[("PATRONI_LOG_LOGGERS", "urllib3: WARNING")],
                json!({"log": {"loggers": {"urllib3": "WARNING"}}}),
            ),
            (
                &[("PATRONI_RESTAPI_USERNAME", "u")],
                json!({"restapi": {"authentication": {"username": "u"}}}),
            ),
            (
                &[("PATRONI_RESTAPI_ALLOWLIST", "a,b")],
                json!({"restapi": {"allowlist": ["a", "b"]}}),
            ),
            (
                &[("PATRONI_RESTAPI_HTTP_EXTRA_HEADERS", "X-A: b, X-C: d")],
                json!({"restapi": {"http_extra_headers": {"X-A": "b", "X-C": "d"}}}),
            ),
            (
                &[("PATRONI_RESTAPI_HTTPS_EXTRA_HEADERS", "{X-A: b}")],
                json!({"restapi": {"https_extra_headers": {"X-A": "b"}}}),
            ),
            (
                &[
                    ("PATRONI_RESTAPI_LISTEN", "*:8008"),
                    ("PATRONI_RESTAPI_CONNECT_ADDRESS", "10.0.0.1:8008"),
                    ("PATRONI_RESTAPI_CERTFILE", "/c"),
                    ("PATRONI_RESTAPI_VERIFY_CLIENT", "required"),
                    ("PATRONI_RESTAPI_ALLOWLIST_INCLUDE_MEMBERS", "on"),
                    ("PATRONI_RESTAPI_REQUEST_QUEUE_SIZE", "9"),
                    ("PATRONI_RESTAPI_SERVER_TOKENS", "Minimal"),
                    ("PATRONI_RESTAPI_PASSWORD", "dummy"),
                ],
                json!({"restapi": {
                    "listen": "*:8008", "connect_address": "10.0.0.1:8008", "certfile": "/c",
                    "verify_client": "required", "allowlist_include_members": true,
                    "request_queue_size": 9, "server_tokens": "Minimal",
                    "authentication": {"password": "dummy"},
                }}),
            ),
            (
                &[("PATRONI_RESTAPI_THREAD_POOL_SIZE", "7")],
                json!({"restapi": {"thread_pool_size": 7}}),
            ),
            (&[("PATRONI_CTL_INSECURE", "on")], json!({"ctl": {"insecure": true}})),
            (
                &[("PATRONI_POSTGRESQL_BIN_PG_CTL", "pgctl")],
                json!({"postgresql": {"bin_name": {"pg_ctl": "pgctl"}}}),
            ),
            (
                &[("PATRONI_REPLICATION_SSLMODE", "require")],
                json!({"postgresql": {"authentication": {"replication": {"sslmode": "require"}}}}),
            ),
            (
                &[("PATRONI_ETCD3_HOSTS", "'a:1','b:2'")],
                json!({"etcd3": {"hosts": ["a:1", "b:2"]}}),
            ),
            (&[("PATRONI_FOO_HOST", "h")], json!({"foo": {"host": "h"}})),
            (&[("PATRONI_ZOOKEEPER_USE_SSL", "false")], json!({"zookeeper": {"use_ssl": false}})),
            (&[("PATRONI_ETCD3_PASSWORD", "x")], json!({})),
            (
                &[("PATRONI_ETCD3_PASSWORD", "x"), ("PATRONI_ETCD3_HOST", "h")],
                json!({"etcd3": {"host": "h", "password": "x"}}),
            ),
            (
                &[("PATRONI_RAFT_PARTNER_ADDRS", "\"a:1\", 'b:2'")],
                json!({"raft": {"partner_addrs": ["a:1", "b:2"]}}),
            ),
            (&[("PATRONI_CITUS_GROUP", "1")], json!({"citus": {"group": 1}})),
            (&[("PATRONI_TAGS_NOFAILOVER", "no")], json!({"tags": {"nofailover": false}})),
            (&[("PATRONI_WATCHDOG_MODE", "off")], json!({"watchdog": {"mode": "off"}})),
        ] {
            let (got, warnings) = applied(variables);
            assert_eq!(got, expected, "{variables:?}");
            assert!(warnings.is_empty(), "{warnings:?}");
        }
    }

    /// A number of threads is a number here, so that `validate-config` accepts what the agent accepts.
    #[test]
    fn sections_with_few_variables() {
        let (got, warnings) = applied(&[
            ("PATRONI_RAFT_DATA_DIR", "/raft"),
            ("PATRONI_RAFT_SELF_ADDR", "10.0.0.1:2222"),
            ("PATRONI_RAFT_BIND_ADDR", "0.0.0.0:2222"),
            ("PATRONI_RAFT_PASSWORD", "dummy"),
            ("PATRONI_RAFT_PARTNER_ADDRS", "'10.0.0.2:2222', '10.0.0.3:2222'"),
            ("PATRONI_CITUS_GROUP", "2"),
            ("PATRONI_CITUS_DATABASE", "app"),
            ("PATRONI_THREAD_POOL_SIZE", "7"),
            ("PATRONI_THREAD_STACK_SIZE", "1MB"),
            ("PATRONI_GUARD_MODE", "off"),
        ]);
        let expected = json!({
            "raft": {
                "data_dir": "/raft", "self_addr": "10.0.0.1:2222", "bind_addr": "0.0.0.0:2222",
                "password": "dummy", "partner_addrs": ["10.0.0.2:2222", "10.0.0.3:2222"],
            },
            "citus": {"group": 2, "database": "app"},
            "thread_pool_size": 7, "thread_stack_size": "1MB", "guard": {"mode": "off"},
        });
        assert_eq!((got, warnings), (expected, Vec::new()));
        let (got, warnings) = applied(&[("PATRONI_CITUS_OTHER", "1")]);
        assert_eq!((got, warnings.len()), (json!({}), 1));
    }

    /// An unreadable value is reported, without the value itself.
    #[test]
    fn bad_values_are_reported() {
        for (name, text) in [
            ("PATRONI_CTL_INSECURE", "perhaps"),
            ("PATRONI_LOG_FILE_SIZE", "10MB"),
            ("PATRONI_LOG_LOGGERS", "[perhaps"),
            ("PATRONI_UNKNOWN", "perhaps"),
        ] {
            let (got, warnings) = applied(&[(name, text)]);
            assert_eq!(got, json!({}), "{name}");
            assert_eq!(warnings.len(), 1, "{name}");
            assert!(warnings[0].starts_with(&format!("{name}: ")), "{warnings:?}");
            assert!(!warnings[0].contains("perhaps"), "{warnings:?}");
        }
    }
}
