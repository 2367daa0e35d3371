//! The address of a DCS as one argument: `etcd3://host:2379/namespace`.

use hathi_dcs::UrlParts;
use serde_json::{Map, Value, json};

/// A parsed DCS URL. It replaces the DCS sections of a configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct DcsUrl {
    /// The section of the configuration: `etcd3`, `raft`.
    pub section: &'static str,
    /// The keys of that section which say where the servers are and who logs in.
    pub keys: Map<String, Value>,
    /// Where the clusters are below the root of the DCS; `None`: as in the configuration.
    pub namespace: Option<String>,
}

/// Each scheme, its section, and its port. The embedded store has no usual port.
const SCHEMES: [(&str, &str, Option<u16>); 9] = [
    ("zookeeper", "zookeeper", Some(2181)),
    ("exhibitor", "exhibitor", Some(8181)),
    ("consul", "consul", Some(8500)),
    ("etcd3", "etcd3", Some(2379)),
    // This row follows `etcd3`, so that the port alone means the API that every etcd has.
    ("etcd", "etcd", Some(2379)),
    ("redis", "redis", Some(6379)),
    ("rediss", "redis", Some(6379)),
    ("raft", "raft", None),
    ("kubernetes", "kubernetes", None),
];

/// The keys that say where the servers of a DCS are. A URL replaces them all; certificates and other
/// options of the same section stay.
pub(super) const ADDRESS_KEYS: [&str; 14] = [
    "host",
    "hosts",
    "port",
    "url",
    "proxy",
    "srv",
    "srv_domain",
    "srv_suffix",
    "discovery_srv",
    "self_addr",
    "bind_addr",
    "partner_addrs",
    "sentinels",
    "scheme",
];

impl DcsUrl {
    /// Parses `[scheme://][user:password@][host[:port][,host[:port]...]][/namespace]`. Without a scheme the port
    /// names the DCS, and without a host it is `localhost`.
    ///
    /// # Errors
    /// One line for the operator.
    pub fn parse(text: &str) -> Result<Self, String> {
        let UrlParts { scheme, login, hosts: servers, tail } =
            UrlParts::with_raw_password(text.trim());
        let (scheme, path) =
            (scheme.map(str::to_ascii_lowercase), tail.strip_prefix('/').unwrap_or(tail));
        if login.is_some_and(|login| login.contains('/')) {
            return Err("the URL of the store has a / in its password; write it as %2F".into());
        }
        let first_port = servers
            .split(',')
            .next()
            .and_then(|server| server.rsplit_once(':'))
            .map(|(_, port)| port);
        let entry = match &scheme {
            Some(scheme) => SCHEMES.iter().find(|(name, ..)| name == scheme),
            None => {
                let by_port = first_port.and_then(|port| port.parse::<u16>().ok());
                let by_port = SCHEMES.iter().find(|(.., port)| port.is_some() && *port == by_port);
                by_port.or_else(|| SCHEMES.iter().find(|(name, ..)| *name == "etcd3"))
            }
        };
        let Some(&(name, section, port)) = entry else {
            return Err(format!("Unknown dcs scheme: {}", scheme.unwrap_or_default()));
        };
        let hosts: Vec<String> = servers
            .split(',')
            .map(|server| {
                let server = server.trim();
                let (host, own) = match server.rsplit_once(':') {
                    // An IPv6 address in brackets without a port.
                    Some(_) if server.ends_with(']') => (server, None),
                    Some((host, port)) => (host, Some(port.to_owned())),
                    None => (server, None),
                };
                let host = if host.is_empty() { "localhost" } else { host };
                match own.or_else(|| port.map(|port| port.to_string())) {
                    Some(port) => format!("{host}:{port}"),
                    None => host.to_owned(),
                }
            })
            .collect();
        let login = login.unwrap_or_default();
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let mut keys = Map::new();
        match section {
            "raft" => {
                if let Some(bare) = hosts.iter().find(|host| !host.contains(':')) {
                    return Err(format!(
                        "{bare}: the embedded store has no usual port; write raft://host:port, the self_addr \
                         of a member"
                    ));
                }
                keys.insert("self_addr".into(), hosts[0].as_str().into());
                keys.insert("partner_addrs".into(), json!(hosts[1..]));
            }
            "kubernetes" => {}
            _ => {
                keys.insert("hosts".into(), json!(hosts));
            }
        }
        if name == "rediss" {
            keys.insert("use_ssl".into(), true.into());
        }
        for (key, value) in [("username", decoded(user)), ("password", decoded(password))] {
            // Consul knows tokens only, and the embedded store one password for all.
            let key = match (section, key) {
                ("consul", "password") => "token",
                ("consul" | "raft", "username") => continue,
                (_, key) => key,
            };
            if !value.is_empty() {
                keys.insert(key.into(), value.into());
            }
        }
        let namespace = path.trim_matches('/');
        if section == "redis" && namespace.parse::<u32>().is_ok() {
            return Err(format!(
                "/{namespace} in the URL of the store would be a namespace, not a database of Redis; leave it out"
            ));
        }
        let namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
        Ok(Self { section, keys, namespace })
    }
}

fn decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(url: &str) -> (String, Value, Option<String>) {
        let url = DcsUrl::parse(url).unwrap();
        (url.section.to_owned(), Value::Object(url.keys), url.namespace)
    }

    #[test]
    fn urls_name_store_servers_and_namespace() {
        for (url, section, keys, namespace) in [
            ("", "etcd3", json!({"hosts": ["localhost:2379"]}), None),
            ("h", "etcd3", json!({"hosts": ["h:2379"]}), None),
            ("h:2181", "zookeeper", json!({"hosts": ["h:2181"]}), None),
            ("h:8500/ns", "consul", json!({"hosts": ["h:8500"]}), Some("ns")),
            ("h:1234", "etcd3", json!({"hosts": ["h:1234"]}), None),
            ("h:2379", "etcd3", json!({"hosts": ["h:2379"]}), None),
            ("etcd://h", "etcd", json!({"hosts": ["h:2379"]}), None),
            ("etcd3://a,b:1/x/y/", "etcd3", json!({"hosts": ["a:2379", "b:1"]}), Some("x/y")),
            ("consul://", "consul", json!({"hosts": ["localhost:8500"]}), None),
            ("consul://:t0ken@h", "consul", json!({"hosts": ["h:8500"], "token": "t0ken"}), None),
            (
                "redis://u:p%40w@h",
                "redis",
                json!({"hosts": ["h:6379"], "username": "u", "password": "p@w"}),
                None,
            ),
            (
                "raft://:secret@a:2222,b:2222",
                "raft",
                json!({"self_addr": "a:2222", "partner_addrs": ["b:2222"], "password": "secret"}),
                None,
            ),
            ("zookeeper://[::1]", "zookeeper", json!({"hosts": ["[::1]:2181"]}), None),
            ("kubernetes://", "kubernetes", json!({}), None),
        ] {
            let expected = (section.to_owned(), keys, namespace.map(str::to_owned));
            assert_eq!(parsed(url), expected, "{url}");
        }
    }

    #[test]
    fn wrong_urls_are_named() {
        assert_eq!(DcsUrl::parse("mysql://h"), Err("Unknown dcs scheme: mysql".to_owned()));
        assert!(DcsUrl::parse("raft://h").unwrap_err().contains("raft://host:port"));
        assert!(DcsUrl::parse("redis://h/0").unwrap_err().contains("namespace"));
        assert!(
            DcsUrl::parse("redis://:du/mmy@h").unwrap_err().ends_with("password; write it as %2F")
        );
    }
}
