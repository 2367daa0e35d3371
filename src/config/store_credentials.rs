//! The keys of a store's section that are credentials, and can change while the agent runs.

use super::{DcsSection, Secret};
use std::path::Path;

/// Copies these fields from the second value to the first.
macro_rules! copy {
    ($to:ident <- $from:ident: $($field:ident),+) => {{ $($to.$field.clone_from(&$from.$field);)+ }};
}

impl DcsSection {
    /// Returns this section with the certificates, tokens and logins of `new`. A section of another store gives none.
    /// Neither are the files taken if `new` switches TLS on or off, because that needs a restart.
    pub fn with_credentials_of(&self, new: &Self) -> Self {
        let mut section = self.clone();
        match (&mut section, new) {
            (Self::Raft(raft), Self::Raft(new)) => {
                copy!(raft <- new: password, previous_password, cacert, cert, key);
            }
            (Self::Etcd(etcd), Self::Etcd(new)) | (Self::Etcd3(etcd), Self::Etcd3(new)) => {
                copy!(etcd <- new: username, password);
                if etcd.https == new.https {
                    copy!(etcd <- new: cacert, cert, key);
                }
            }
            (Self::Consul(consul), Self::Consul(new)) => {
                copy!(consul <- new: token);
                if consul.https == new.https {
                    copy!(consul <- new: cacert, cert, key);
                }
            }
            (Self::ZooKeeper(zookeeper), Self::ZooKeeper(new)) => {
                copy!(zookeeper <- new: auth_data);
                if let (Some(tls), Some(new)) = (&mut zookeeper.tls, &new.tls) {
                    copy!(tls <- new: cacert, cert, key, key_password);
                }
            }
            (Self::Redis(redis), Self::Redis(new)) => {
                copy!(redis <- new: username, password);
                if let (Some(tls), Some(new)) = (&mut redis.tls, &new.tls) {
                    copy!(tls <- new: cacert, cert, key);
                }
                if let (Some(sentinels), Some(new)) = (&mut redis.sentinels, &new.sentinels) {
                    copy!(sentinels <- new: username, password);
                }
            }
            (Self::Kubernetes(kubernetes), Self::Kubernetes(new)) => {
                copy!(kubernetes <- new: cacert)
            }
            _ => {}
        }
        section
    }

    /// Reads each secret again that a `*_file` key has named. Blocks on the files.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read_secret_files(&mut self) -> Result<(), String> {
        let secrets = match self {
            Self::Raft(raft) => [raft.password.as_mut(), raft.previous_password.as_mut()],
            Self::Etcd(etcd) | Self::Etcd3(etcd) => [etcd.password.as_mut(), None],
            Self::Consul(consul) => [consul.token.as_mut(), None],
            Self::ZooKeeper(zookeeper) => {
                [zookeeper.tls.as_mut().and_then(|tls| tls.key_password.as_mut()), None]
            }
            Self::Redis(redis) => {
                let sentinels = redis.sentinels.as_mut();
                [redis.password.as_mut(), sentinels.and_then(|all| all.password.as_mut())]
            }
            Self::Kubernetes(_) => [None, None],
        };
        secrets.into_iter().flatten().try_for_each(Secret::read_again)
    }

    /// The file with the key of this node's certificate, if the key has a file of its own.
    pub fn key_file(&self) -> Option<&Path> {
        match self {
            Self::Raft(raft) => raft.key.as_deref(),
            Self::Etcd(etcd) | Self::Etcd3(etcd) => etcd.key.as_deref(),
            Self::Consul(consul) => consul.key.as_deref(),
            Self::ZooKeeper(zookeeper) => zookeeper.tls.as_ref()?.key.as_deref(),
            Self::Redis(redis) => redis.tls.as_ref()?.key.as_deref(),
            Self::Kubernetes(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{ALL_STORES, DcsSection, Environment, load};
    use serde_json::{Value, json};
    use std::path::Path;

    /// Loads the file of a node with this section of a store.
    fn section(name: &str, keys: &Value) -> Result<DcsSection, String> {
        let login = json!({"username": "u", "password": "dummy"});
        let file = json!({
            "scope": "demo", "name": "a", "restapi": {"listen": "127.0.0.1:8008"}, name: keys,
            "postgresql": {
                "listen": "127.0.0.1:5432", "connect_address": "127.0.0.1:5432", "data_dir": "/data",
                "authentication": {"superuser": login, "replication": login},
            },
        });
        let environment: Environment =
            [("PATRONI_CONFIGURATION".to_owned(), file.to_string())].into_iter().collect();
        let loaded = load(None, &environment, ALL_STORES);
        loaded.map(|(local, _)| local.dcs).map_err(|why| why.to_string())
    }

    /// Returns a section of each store whose credentials all contain `mark`, with its secrets in `file`.
    fn sections(host: &str, mark: &str, file: &Path) -> Vec<Result<DcsSection, String>> {
        let (hosts, path) = ([format!("{host}:1")], format!("/{mark}"));
        let etcd =
            json!({"hosts": hosts, "protocol": "https", "username": mark, "password_file": file});
        let all = [
            (
                "raft",
                json!({"self_addr": hosts[0], "password_file": file, "previous_password_file": file}),
            ),
            ("etcd", etcd.clone()),
            ("etcd3", etcd),
            ("consul", json!({"hosts": hosts, "scheme": "https", "token_file": file})),
            (
                "zookeeper",
                json!({"hosts": hosts, "use_ssl": true, "key_password_file": file, "auth_data": {"digest": mark}}),
            ),
            (
                "redis",
                json!({
                    "sentinels": hosts, "use_ssl": true, "username": mark, "password_file": file,
                    "sentinel_username": mark, "sentinel_password_file": file,
                }),
            ),
        ];
        let with_files = |(name, mut keys): (&str, Value)| {
            ["cacert", "cert", "key"].into_iter().for_each(|key| keys[key] = json!(path));
            section(name, &keys)
        };
        all.into_iter().map(with_files).collect()
    }

    #[test]
    fn the_credentials_of_each_store_are_taken_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        let with = |host, mark, secret: &str| -> Vec<DcsSection> {
            std::fs::write(&file, secret).unwrap();
            sections(host, mark, &file).into_iter().map(Result::unwrap).collect()
        };
        let (old, moved) = (with("a", "old", "one\n"), with("b", "new", "two\n"));
        let (new, rewritten) = (with("a", "new", "two\n"), with("a", "old", "three\n"));
        for (n, section) in old.iter().enumerate() {
            assert_eq!(section.with_credentials_of(&moved[n]), new[n]);
            let of_another_store = &new[(n + 1) % new.len()];
            assert_eq!(section.with_credentials_of(of_another_store), *section);
            let mut reread = section.clone();
            reread.read_secret_files().unwrap();
            assert!(reread == rewritten[n] && reread != *section, "{}", section.name());
        }
        let plain = section("consul", &json!({"hosts": ["a:1"]})).unwrap();
        assert_eq!(old[3].with_credentials_of(&plain).key_file(), Some(Path::new("/old")));

        std::fs::write(&file, "").unwrap();
        for (mut section, loaded) in old.into_iter().zip(sections("a", "old", &file)) {
            for why in [section.read_secret_files().unwrap_err(), loaded.unwrap_err()] {
                assert!(why.contains("secret") && why.contains("the first line is empty"), "{why}");
            }
        }
    }
}
