//! The dynamic configuration for a client that fails the access checks. A name does not always tell a secret, so a
//! value is shown only where none is expected.

use hathi_config::{BaseUnit, MASK, boolean, integer, masked};
use hathi_model::cluster_settings::KEYS;
use serde_json::{Map, Value};

/// Returns the configuration with all its keys, and the mask in place of each value that may be a secret.
pub fn masked_config(config: &Map<String, Value>) -> Map<String, Value> {
    masked_entries(&[], config)
}

/// Returns the old or the new value of a parameter that waits for a restart, as every client may see it.
pub fn masked_change(name: &str, value: &str) -> String {
    let shown = Value::from(value);
    // These are real parameters of the server, whose numbers are sizes and limits.
    let is_shown = integer(&shown, BaseUnit::Bytes).is_some()
        || is_public(&["postgresql", "parameters", name], &shown);
    if is_shown { value } else { MASK }.to_owned()
}

fn masked_entries(path: &[&str], map: &Map<String, Value>) -> Map<String, Value> {
    let entry = |(key, value): (&String, &Value)| {
        (key.clone(), masked_value(&[path, &[key.as_str()]].concat(), value))
    };
    map.iter().map(entry).collect()
}

fn masked_value(path: &[&str], value: &Value) -> Value {
    match value {
        Value::Object(map) => masked_entries(path, map).into(),
        Value::Array(items) => items.iter().map(|item| masked_value(path, item)).collect(),
        _ if is_public(path, value) => value.clone(),
        _ => MASK.into(),
    }
}

fn is_public(path: &[&str], value: &Value) -> bool {
    if value.is_null() || value == "" || boolean(value).is_some() {
        return true;
    }
    let is_plain = match *path {
        // Extensions and applications have a dot in their names.
        ["postgresql", section, name]
            if section.starts_with("parameters") || section == "recovery_conf" =>
        {
            // More words than a number and its unit may be a command under a misspelt name.
            let mut items = value.as_str().unwrap_or_default().split(',');
            let is_text = items.any(|item| item.split_whitespace().count() > 2);
            !name.contains('.') && !name.to_lowercase().contains("conninfo") && !is_text
        }
        // The options of a rule include the passwords for LDAP and RADIUS.
        ["postgresql", key] if key.starts_with("pg_hba") || key.starts_with("pg_ident") => {
            value.as_str().is_some_and(|line| !line.contains(['=', '#']))
        }
        ["postgresql", key] => {
            key.ends_with("_timeout")
                || key.starts_with("delta_copy")
                || key.starts_with("create_replica_method")
        }
        _ => KEYS
            .iter()
            .flat_map(|key| key.names)
            .any(|name| path.starts_with(&name.split('.').collect::<Vec<_>>())),
    };
    let name = path.last().copied().unwrap_or_default();
    is_plain && !name.to_lowercase().contains("command") && masked(name, value) == *value
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_values_without_a_secret_are_shown() {
        let config = |secret: &Value| {
            json!({
                "ttl": 30, "synchronous_mode": "quorum", "pause": true, "notes": {"ops": [secret]},
                "slots": {"cdc": {"type": "logical", "plugin": "pgoutput"}},
                "standby_cluster": {"host": "far", "restore_command": secret, "login": secret},
                "postgresql": {
                    "use_pg_rewind": "on", "create_replica_methods": ["walg"], "pre_promote": secret,
                    "callbacks": {"on_start": secret}, "walg": {"command": secret, "s3": secret},
                    "basebackup": [{"dbname": secret}], "recovery_conf": {"restore_command": secret},
                    "parameters": {
                        "work_mem": "4MB", "app.salt": secret, "Archive_Command": secret,
                        "primary_conninfo": secret, "auto_explain.log_analyze": true,
                    },
                    "parameters_replica": {"app.salt": secret},
                },
            })
        };
        let shown = |config: Value| Value::from(masked_config(config.as_object().unwrap()));
        for secret in [json!("dummy"), json!(123_456)] {
            assert_eq!(shown(config(&secret)), config(&MASK.into()));
        }
        let rules = |rule: &str| json!({"postgresql": {"pg_hba": ["local all all peer", rule]}});
        for rule in ["host all all all radius radiussecrets=x", "host all all all md5 # was x"] {
            assert_eq!(shown(rules(rule)), rules(MASK));
        }
        assert_eq!(masked_change("pg_stat_statements.max", "5000"), "5000");
        assert_eq!(masked_change("wal_level", "logical"), "logical");
        assert_eq!(masked_change("vault.unseal", "dummy"), MASK);
        assert_eq!(masked_change("archive_comand", "push -k dummy"), MASK);
        assert_eq!(masked_change("shared_preload_libraries", "a, b, c"), "a, b, c");
    }
}
