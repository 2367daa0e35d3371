//! Merges the `PATRONI_*` variables into the document. The table of keys has their names and kinds.

use super::document::{Document, value_of};
use super::key_table::{Key, KeyKind};
use super::secret_files::secret_of;
use super::{BaseUnit, ConfigIssue, Origin, integer, yaml};
use crate::Environment;
use hathi_model::numbers::switch;
use serde_json::Value;

const PREFIX: &str = "PATRONI_";

/// The variable with a whole configuration document, which replaces all other sources.
pub(super) const CONFIGURATION_VARIABLE: &str = "PATRONI_CONFIGURATION";

/// Merges the variables over the document.
pub(super) fn apply(document: &mut Document, environment: &Environment) -> Vec<ConfigIssue> {
    let mut warnings = Vec::new();
    let mut logins = Vec::new();
    for (name, text) in environment {
        let Some(short) = name.strip_prefix(PREFIX).filter(|_| name != CONFIGURATION_VARIABLE)
        else {
            continue;
        };
        if text.is_empty() {
            continue;
        }
        let origin = Origin::Environment(name.clone());
        let Some((path, kind)) = target(short) else {
            let text = "is not a variable this version reads; ignored";
            warnings.push(ConfigIssue::warning(Some(origin), "", text));
            continue;
        };
        if has_newer_variable(short, environment) {
            continue;
        }
        match value(text, kind) {
            Ok(value) if kind == KeyKind::Login => logins.push((path, value, origin)),
            Ok(value) => document.set(&path, value, origin),
            Err(expected) => {
                // An allowlist that cannot be read is kept as text, because without one the API would admit more.
                if path == "restapi.allowlist" {
                    document.set(&path, text.as_str().into(), origin.clone());
                }
                let text = format!("cannot be read as {expected}");
                warnings.push(ConfigIssue::refusal(Some(origin), &path, text));
            }
        }
    }
    for (path, value, origin) in logins {
        if path.split_once('.').is_some_and(|(section, _)| document.values.contains_key(section)) {
            document.set(&path, value, origin);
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

fn key_of(variable: &str) -> Option<&'static Key> {
    Key::all().find(|key| key.variables.contains(&variable))
}

/// True if this is an older name, and a newer one is set too.
fn has_newer_variable(short: &str, environment: &Environment) -> bool {
    let names = key_of(short).into_iter().flat_map(|key| key.variables);
    let mut newer = names.take_while(|name| **name != short);
    newer.any(|name| environment.get(&format!("{PREFIX}{name}")).is_some_and(|it| !it.is_empty()))
}

/// Returns the path that a variable sets, and the kind of its value. `short` is the name without the prefix.
fn target(short: &str) -> Option<(String, KeyKind)> {
    // A file that holds the secret: `PATRONI_SUPERUSER_PASSWORD_FILE`.
    if let Some((path, kind)) = short.strip_suffix("_FILE").and_then(target) {
        let path = format!("{path}_file");
        let is_secret = path.rsplit('.').next().and_then(secret_of).is_some();
        return (is_secret && kind != KeyKind::Login).then_some((path, KeyKind::Text));
    }
    if let Some(key) = key_of(short) {
        return Some((key.path.to_owned(), key.kind));
    }
    let (section, name) = short.split_once('_').filter(|(section, _)| !section.is_empty())?;
    let path = format!("{}.{}", section.to_lowercase(), name.to_lowercase());
    if ["SUPERUSER", "REPLICATION", "REWIND"].contains(&section)
        && let Some(key) = key_of(&format!("<USER>_{name}"))
    {
        return Some((format!("postgresql.authentication.{path}"), key.kind));
    }
    Some((path, key_of(&format!("<SECTION>_{name}"))?.kind))
}

/// Reads the text of a variable. The error is what was expected.
fn value(text: &str, kind: KeyKind) -> Result<Value, &'static str> {
    let as_text = Value::from(text);
    let parse = |text: &str| yaml::parse(text).ok().map(|node| value_of(&node));
    match kind {
        KeyKind::Text | KeyKind::Login => Ok(as_text),
        KeyKind::Flag | KeyKind::Switch => {
            switch(&as_text).map(Value::Bool).ok_or("a boolean (on or off)")
        }
        KeyKind::Number(..) | KeyKind::Port => {
            let number = integer(&as_text, BaseUnit::None);
            number.map(Value::from).ok_or("a whole number without a unit")
        }
        KeyKind::Format if text.contains("%(") => Ok(as_text),
        KeyKind::Format | KeyKind::List | KeyKind::Options => {
            let bare = !text.trim_start().starts_with('-') && !text.contains('[');
            let list = if bare { parse(&format!("[{text}]")) } else { parse(text) };
            list.filter(Value::is_array).ok_or("a YAML list")
        }
        KeyKind::Mapping | KeyKind::User => {
            let bare = !text.trim_start().starts_with('{');
            let map = if bare { parse(&format!("{{{text}}}")) } else { parse(text) };
            map.filter(Value::is_object).ok_or("a YAML mapping")
        }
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
                &[
                    ("PATRONI_RESTAPI_HANDSHAKE_TIMEOUT", "3"),
                    ("PATRONI_RESTAPI_REQUEST_TIMEOUT", "8"),
                ],
                json!({"restapi": {"handshake_timeout": 3, "request_timeout": 8}}),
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
