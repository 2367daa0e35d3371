//! Finds what lets a stranger or another user of the machine in. `validate-config`, the log and `doctor` show the same
//! list.

use super::document::{Origins, join};
use super::masking::masked;
use super::{
    Address, ConfigIssue, DcsSection, Local, Origin, RaftSection, RestConfig, VerifyClient,
};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;

/// The path of a key, and the warning about it.
type Finding = (String, String);

const CONSEQUENCE: &str = "can run commands on every node";

impl RestConfig {
    /// True if the operator has not said who may change something. Then only this machine and the members may.
    pub fn has_default_access(&self) -> bool {
        !self.identifies_clients() && self.allowlist.is_empty() && !self.allowlist_include_members
    }

    /// True if other machines may be able to connect.
    pub fn listens_on_network(&self) -> bool {
        !self.listen.hosts.iter().all(|host| is_this_machine(host))
    }

    fn identifies_clients(&self) -> bool {
        self.authentication.is_some() || self.verify_client != VerifyClient::None
    }
}

/// Returns a warning for each insecure setting of this node. Blocks while it looks at the modes of files.
pub fn insecure_settings(local: &Local) -> Vec<ConfigIssue> {
    let (api, document) = (&local.restapi, &local.document);
    let mut findings = Vec::from_iter(store_without_login(&local.dcs));
    let admits_all = api.allowlist.iter().any(|network| network.ends_with("/0"));
    if admits_all && !api.identifies_clients() && api.listens_on_network() {
        let text = format!(
            "admits all addresses without a login, and each client {CONSEQUENCE}; add restapi.authentication"
        );
        findings.push(("restapi.allowlist".to_owned(), text));
    }
    let has_network = !local.postgresql.listen.hosts.iter().all(|host| is_this_machine(host));
    findings.extend(trusting_rules(&document.values).filter(|_| has_network));
    warnings(findings, &document.values, &document.origins)
}

/// As [`insecure_settings`], for a witness.
pub(super) fn of_witness(
    raft: &RaftSection,
    values: &Value,
    origins: &Origins,
) -> Vec<ConfigIssue> {
    warnings(Vec::from_iter(store_without_login(&DcsSection::Raft(raft.clone()))), values, origins)
}

/// Adds the findings that any document may have.
fn warnings(mut findings: Vec<Finding>, values: &Value, origins: &Origins) -> Vec<ConfigIssue> {
    // One warning for a file, at its first secret.
    let mut files = BTreeMap::new();
    visit("", values, &mut |path, value| {
        let is_key_file =
            path.ends_with(".key") || path.ends_with("keyfile") || path.ends_with(".sslkey");
        if value == "" {
            if path.starts_with("postgresql.") && path.ends_with(".password") {
                findings.push((
                    path.to_owned(),
                    "is empty; give it a value, or remove the key".to_owned(),
                ));
            }
        } else if let Some(file) = value.as_str().filter(|_| is_key_file) {
            files.entry(file.to_owned()).or_insert_with(|| path.to_owned());
        } else if let Some(Origin::File { file, .. }) = origins.of(path)
            && masked(path, value) != *value
        {
            files.entry(file).or_insert_with(|| path.to_owned());
        }
    });
    for (file, path) in files {
        if std::fs::metadata(&file).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            findings.push((
                path,
                format!("is a secret, and every user may read {file}; run chmod o= {file}"),
            ));
        }
    }
    findings
        .into_iter()
        .map(|(path, text)| ConfigIssue::warning(origins.of(&path), &path, text))
        .collect()
}

fn visit(path: &str, value: &Value, leaf: &mut impl FnMut(&str, &Value)) {
    match value.as_object() {
        Some(map) => map.iter().for_each(|(key, value)| visit(&join(path, key), value, leaf)),
        None => leaf(path, value),
    }
}

/// `Address::is_loopback` counts `0.0.0.0` too, which as an address to listen on is the opposite.
fn is_this_machine(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Returns a warning if this node needs no login for its store, because then no client does.
fn store_without_login(dcs: &DcsSection) -> Option<Finding> {
    let has_empty_password = matches!(dcs, DcsSection::Raft(raft)
        if raft.previous_password.as_ref().is_some_and(|password| password.expose().is_empty()));
    let (servers, has_login, advice): (&[Address], _, _) = match dcs {
        DcsSection::Raft(raft) if has_empty_password => (
            std::slice::from_ref(&raft.bind_addr),
            false,
            "remove raft.previous_password when all nodes have the new one",
        ),
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) => {
            (&etcd.hosts, etcd.username.is_some(), "require a user or a certificate there")
        }
        DcsSection::Consul(consul) => {
            (&consul.hosts, consul.token.is_some(), "require a token or a certificate there")
        }
        DcsSection::Redis(redis) => {
            (&redis.hosts, redis.password.is_some(), "require a password or a certificate there")
        }
        DcsSection::ZooKeeper(zookeeper) => {
            (&zookeeper.hosts, !zookeeper.set_acls.is_empty(), "add zookeeper.set_acls")
        }
        // The embedded store does not start on a network without a login.
        DcsSection::Raft(_) | DcsSection::Kubernetes(_) => return None,
    };
    let has_certificate = dcs.certificate_files().1.is_some() && !has_empty_password;
    // Without addresses, the servers are found through the network.
    let is_local =
        !servers.is_empty() && servers.iter().all(|server| is_this_machine(&server.host));
    let text =
        format!("has no login, and each client that reaches the store {CONSEQUENCE}; {advice}");
    (!has_login && !has_certificate && !is_local).then(|| (dcs.name().to_owned(), text))
}

/// Finds the lines of `pg_hba` that trust other machines without a certificate. The groups of Citus show one.
fn trusting_rules(values: &Value) -> impl Iterator<Item = Finding> {
    let mut findings = Vec::new();
    visit("", values, &mut |path, value| {
        let is_list = path.rsplit('.').next().is_some_and(|key| key.starts_with("pg_hba"));
        for line in
            value.as_array().filter(|_| is_list).into_iter().flatten().filter_map(Value::as_str)
        {
            let words: Vec<&str> =
                line.split('#').next().unwrap_or_default().split_whitespace().collect();
            if let [kind, _, _, network, rest @ ..] = words.as_slice()
                && kind.starts_with("host")
                && rest.contains(&"trust")
                && !rest.iter().any(|word| word.starts_with("clientcert=verify-"))
                && *network != "samehost"
                && (network.ends_with("/0")
                    || !is_this_machine(network.split('/').next().unwrap_or_default()))
            {
                let text = format!(
                    "trusts the clients of {network} without a password; use scram-sha-256"
                );
                findings.push((path.to_owned(), text));
            }
        }
    });
    findings.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn with_file<T>(change: Value, mode: u32, look: impl FnOnce(Result<Local, String>) -> T) -> T {
        let document = json!({
            "scope": "s", "name": "n",
            "restapi": {"listen": "10.0.0.1:8008", "authentication": {"username": "u", "password": "p"}},
            "raft": {"self_addr": "10.0.0.1:2222", "data_dir": "/r", "password": "p"},
            "postgresql": {"listen": "10.0.0.1:5432", "data_dir": "/d"},
        });
        let (Value::Object(mut document), Value::Object(change)) = (document, change) else {
            panic!()
        };
        crate::merge(&mut document, change);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), Value::Object(document).to_string()).unwrap();
        std::fs::set_permissions(file.path(), PermissionsExt::from_mode(mode)).unwrap();
        let loaded = crate::load(Some(file.path()), &Default::default(), crate::ALL_STORES);
        look(loaded.map(|(local, _)| local).map_err(|why| why.to_string()))
    }

    #[test]
    fn each_insecure_setting_is_named() {
        for (change, mode, expected) in [
            (json!({}), 0o640, ""),
            (json!({}), 0o644, "restapi.authentication.password"),
            (json!({"restapi": {"authentication": null}}), 0o600, ""),
            (json!({"restapi": {"allowlist": ["0.0.0.0/0"]}}), 0o600, ""),
            (json!({"restapi": {"authentication": null, "allowlist": ["10.0.0.0/24"]}}), 0o600, ""),
            (
                json!({"restapi": {"authentication": null, "allowlist": ["0.0.0.0/0"]}}),
                0o600,
                "restapi.allowlist",
            ),
            (json!({"ctl": {"certfile": "/c", "keyfile": "/etc/passwd"}}), 0o600, "ctl.keyfile"),
            (json!({"raft": {"previous_password": ""}}), 0o600, "raft"),
            (json!({"raft": {"password": null, "cacert": "/a", "cert": "/c"}}), 0o600, ""),
            (
                json!({"raft": {"previous_password": "", "cacert": "/a", "cert": "/c"}}),
                0o600,
                "raft",
            ),
            (json!({"raft": null, "etcd3": {"host": "db:1"}}), 0o600, "etcd3"),
            (json!({"raft": null, "consul": {}}), 0o600, ""),
            (json!({"raft": null, "redis": {"host": "db:1", "password": "p"}}), 0o600, ""),
            (
                json!({"postgresql": {"superuser": {"password": ""}}}),
                0o600,
                "postgresql.superuser.password",
            ),
            (
                json!({"postgresql": {"pg_hba": ["host all all 0.0.0.0/0 trust"]}}),
                0o600,
                "postgresql.pg_hba",
            ),
            (
                json!({"postgresql": {"pg_hba": ["hostssl all all 10.0.0.0/8 trust clientcert=0"]}}),
                0o600,
                "postgresql.pg_hba",
            ),
            (
                json!({"postgresql": {"pg_hba": ["hostssl citus all 10.0.0.1/32 trust clientcert=verify-ca"]}}),
                0o600,
                "",
            ),
            (
                json!({"postgresql": {"pg_hba": ["local all all trust", "host all all ::1/128 trust"]}}),
                0o600,
                "",
            ),
        ] {
            let paths = with_file(change.clone(), mode, |local| {
                let findings = insecure_settings(&local.unwrap());
                findings.into_iter().map(|finding| finding.path).collect::<String>()
            });
            assert_eq!(paths, expected, "{change}");
        }
    }

    #[test]
    fn an_option_for_safety_that_cannot_work_is_an_error() {
        for (change, key) in [
            (json!({"restapi": {"keyfile": "/k"}}), "restapi.keyfile"),
            (json!({"raft": {"cert": "/c"}}), "raft.cacert"),
            (json!({"raft": {"cacert": "/a"}}), "raft.cert"),
            (json!({"raft": null, "etcd3": {"host": "h", "cacert": "/a"}}), "etcd3.cacert"),
            (json!({"raft": null, "consul": {"cert": "/c"}}), "consul.cert"),
            (json!({"raft": null, "redis": {"host": "h", "cacert": "/a"}}), "redis.cacert"),
            (
                json!({"raft": null, "zookeeper": {"hosts": "h", "cacert": "/a"}}),
                "zookeeper.cacert",
            ),
            (json!({"postgresql": {"superuser": {"gssencmode": "require"}}}), "gssencmode"),
        ] {
            let why = with_file(change, 0o600, |local| local.unwrap_err());
            assert!(why.contains(&format!("{key}: ")), "{why}");
        }
    }
}
