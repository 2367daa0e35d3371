//! Recognises values that may contain a secret, and hides them from documents that people read.

pub use hathi_dcs::MASK;
use serde_json::Value;

/// True if the value of a key or option with this name is a secret.
fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let ends = ["password", "passwd", "-pass", "_pass", "_key", "token"];
    let ends = ends.iter().any(|end| name.ends_with(end));
    ends || name == "auth" || ["secret", "passphrase"].iter().any(|part| name.contains(part))
}

/// True for a variable of the agent's configuration that has a secret in it.
pub fn is_secret_variable(name: &str, value: &str) -> bool {
    let is_login = ["_AUTH", "_AUTH_DATA", "_CONFIGURATION"].iter().any(|end| name.ends_with(end));
    name.starts_with("PATRONI_") && (is_login || is_secret(name) || masked_text(value) != value)
}

/// Returns the value of this path as it may be shown.
pub fn masked(path: &str, value: &Value) -> Value {
    let name = path.rsplit('.').next().unwrap_or(path);
    let is_credential = path.split('.').any(|part| part == "auth_data");
    match value {
        Value::Null => Value::Null,
        // The option `auth` of initdb names a method, and no option of initdb takes a password.
        _ if name == "initdb" => value.clone(),
        _ if is_credential || is_secret(name) => MASK.into(),
        Value::String(text) => masked_text(text).into(),
        Value::Array(items) => items.iter().map(|item| masked(path, item)).collect(),
        Value::Object(map) => {
            let inner = |(key, value): (&String, &Value)| (key.clone(), masked(key, value));
            Value::Object(map.iter().map(inner).collect())
        }
        Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

/// Hides the passwords in a command line, a connection string or a line of pg_hba.conf: what follows
/// `password=`, quoted or not.
fn masked_text(text: &str) -> String {
    let (mut output, mut rest) = (String::new(), text);
    while !rest.is_empty() {
        let word = rest.split(char::is_whitespace).next().unwrap_or_default();
        match word.split_once('=').filter(|(name, _)| is_secret(name)) {
            Some((name, _)) => {
                output.push_str(&format!("{name}={MASK}"));
                let value = &rest[name.len() + 1..];
                rest = &value[length_of_value(value)..];
            }
            // `--password VALUE`
            None if word.starts_with("--") && !word.starts_with("--no-") && is_secret(word) => {
                let value = rest[word.len()..].trim_start();
                output.push_str(&format!("{word} {MASK}"));
                rest = &value[length_of_value(value)..];
            }
            None => {
                output.push_str(&masked_url(word));
                rest = &rest[word.len()..];
            }
        }
        let blanks = rest.len() - rest.trim_start().len();
        output.push_str(&rest[..blanks]);
        rest = &rest[blanks..];
    }
    output
}

/// Returns the length of the value at the beginning of this text: up to the closing quote, or to the next blank.
fn length_of_value(text: &str) -> usize {
    let end = match text.chars().next() {
        Some(quote @ ('"' | '\'')) => text[1..].find(quote).map(|at| at + 2),
        _ => text.find(char::is_whitespace),
    };
    end.unwrap_or(text.len())
}

/// Hides the passwords of `scheme://user:password@host/path?password=…`.
fn masked_url(word: &str) -> String {
    if let Some((location, query)) =
        word.split_once('?').filter(|(location, _)| location.contains("://"))
    {
        let parts = query.split('&').map(|part| match part.split_once('=') {
            Some((name, _)) if is_secret(name) => format!("{name}={MASK}"),
            _ => part.to_owned(),
        });
        return format!("{}?{}", masked_url(location), parts.collect::<Vec<_>>().join("&"));
    }
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let location = rest.split('/').next().unwrap_or(rest);
    match location.rsplit_once('@').and_then(|(login, _)| login.split_once(':')) {
        Some((user, password)) => {
            let after = &rest[user.len() + 1 + password.len()..];
            format!("{scheme}://{user}:{MASK}{after}")
        }
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secrets_are_hidden() {
        for (path, value, output) in [
            ("postgresql.authentication.superuser.password", json!("geheim"), json!("***")),
            ("restapi.keyfile_password", json!(1234), json!("***")),
            ("consul.token", json!("geheim"), json!("***")),
            ("zookeeper.auth_data.digest", json!("bob:geheim"), json!("***")),
            ("postgresql.walg.aws_secret_access_key", json!("geheim"), json!("***")),
            ("postgresql.parameters.password_encryption", json!("md5"), json!("md5")),
            ("etcd3.url", json!("https://u:ge@heim@h:1/x"), json!("https://u:***@h:1/x")),
            ("bootstrap.initdb", json!([{"auth": "md5"}]), json!([{"auth": "md5"}])),
            ("etcd3.url", json!("https://h:1/x"), json!("https://h:1/x")),
            (
                "postgresql.pg_hba",
                json!(["host all all all ldap ldapbindpasswd=\"ge heim\" ldaptls=1"]),
                json!(["host all all all ldap ldapbindpasswd=*** ldaptls=1"]),
            ),
            (
                "postgresql.basebackup",
                json!([{"password": "geheim"}]),
                json!([{"password": "***"}]),
            ),
            (
                "postgresql.parameters.archive_command",
                json!("push --repo1-cipher-pass=x --password 'ge heim' --no-password %p"),
                json!("push --repo1-cipher-pass=*** --password *** --no-password %p"),
            ),
            (
                "standby_cluster.url",
                json!("postgresql://h/db?user=u&password=x&port=1"),
                json!("postgresql://h/db?user=u&password=***&port=1"),
            ),
            ("ttl", json!(30), json!(30)),
        ] {
            assert_eq!(masked(path, &value), output, "{path}");
        }
    }

    #[test]
    fn secret_variables_are_known() {
        for (name, value, expected) in [
            ("PATRONI_SUPERUSER_PASSWORD", "x", true),
            ("PATRONI_REWIND_SSLPASSWORD", "x", true),
            ("PATRONI_CONSUL_TOKEN", "x", true),
            ("PATRONI_ZOOKEEPER_AUTH_DATA", "x", true),
            ("PATRONI_CONFIGURATION", "x", true),
            ("PATRONI_ETCD3_URL", "http://u:p@h:1", true),
            ("PATRONI_ETCD3_URL", "http://h:1", false),
            ("PATRONI_NAME", "x", false),
            ("AWS_SECRET_ACCESS_KEY", "for a script", false),
        ] {
            assert_eq!(is_secret_variable(name, value), expected, "{name}={value}");
        }
    }
}
