//! The defaults of a new cluster, however it is made. Each fills a gap of `bootstrap`, and is then stored with the cluster, so
//! an existing cluster keeps what it has.

use super::{Local, ToolOption};
use serde_json::{Map, Value};

/// A key of `bootstrap.dcs` whose default is safer than Patroni's.
pub struct ClusterDefault {
    pub key: &'static str,
    pub value: fn() -> Value,
    /// What it does, as a clause.
    pub effect: &'static str,
    /// The setting for Patroni's behaviour.
    pub as_in_patroni: &'static str,
}

pub const CLUSTER_DEFAULTS: [ClusterDefault; 4] = [
    ClusterDefault {
        key: "synchronous_mode",
        value: || "quorum".into(),
        effect: "each commit waits for a standby, as soon as one has joined",
        as_in_patroni: "synchronous_mode: false",
    },
    ClusterDefault {
        key: "automatic_node_count",
        value: || 1.into(),
        effect: "the leader fits synchronous_node_count and synchronous_mode_strict to the number of members",
        as_in_patroni: "synchronous_node_count: 1 and synchronous_mode_strict: false",
    },
    ClusterDefault {
        key: "check_timeline",
        value: || true.into(),
        effect: "a standby on an older timeline is not promoted",
        as_in_patroni: "check_timeline: false",
    },
    ClusterDefault {
        key: "fast_failover",
        value: || "on".into(),
        effect: "the standbys replace a dead or hung primary without waiting for the ttl",
        as_in_patroni: "fast_failover: off",
    },
];

/// The option with which a file declines data checksums. initdb knows it from PostgreSQL 18 on.
pub const NO_CHECKSUMS: &str = "no-data-checksums";

/// Returns the defaults that fill the gaps of `first`, the document of `bootstrap.dcs`.
fn missing<'a>(
    local: &Local,
    first: &'a Map<String, Value>,
) -> impl Iterator<Item = &'static ClusterDefault> + use<'a> {
    // The synchronous modes would replace a list that the user has written.
    let has_own_standbys =
        [local.document.postgresql(), first.get("postgresql").unwrap_or_default()].iter().any(
            |it| {
                it["parameters"]["synchronous_standby_names"]
                    .as_str()
                    .is_some_and(|it| !it.is_empty())
            },
        );
    CLUSTER_DEFAULTS.iter().filter(move |row| {
        first.get(row.key).is_none_or(Value::is_null)
            && !(has_own_standbys && row.key == "synchronous_mode")
    })
}

fn written(local: &Local) -> Map<String, Value> {
    local.bootstrap.as_ref().map(|it| it.dcs.clone()).unwrap_or_default()
}

/// True if the value of this key of a new cluster is from the table, and not from the file.
pub(super) fn is_default(local: &Local, key: &str) -> bool {
    missing(local, &written(local)).any(|row| row.key == key)
}

impl Local {
    /// The dynamic document until the DCS has one: that of `bootstrap.dcs`, with the defaults of a new cluster.
    pub fn first_dynamic(&self) -> Map<String, Value> {
        let mut first = written(self);
        let defaults: Vec<_> = missing(self, &first).collect();
        first.extend(defaults.iter().map(|row| (row.key.to_owned(), (row.value)())));
        first
    }
}

/// Returns the options that initdb gets besides the `given` ones: data checksums, and a method in place of `trust` for logins
/// by a socket and by TCP.
pub fn initdb_defaults(given: &[ToolOption], by_socket: &str, by_tcp: &str) -> Vec<ToolOption> {
    let is_given = |name: &str| given.iter().any(|(it, _)| it.split('=').next() == Some(name));
    [
        ("data-checksums", None, NO_CHECKSUMS),
        ("auth-local", Some(by_socket), "auth"),
        ("auth-host", Some(by_tcp), "auth"),
    ]
    .into_iter()
    .filter(|(name, _, other)| !is_given(name) && !is_given(other))
    .map(|(name, value, _)| (name.to_owned(), value.map(str::to_owned)))
    .collect()
}

/// Returns a line for each default with which hathi treats this file otherwise than Patroni does. A file that names all keys
/// of the table was written for hathi, and gets none.
pub fn differences_from_patroni(local: &Local) -> Vec<String> {
    let first = written(local);
    let of_new_cluster = |effect: &str, setting: &str| {
        format!("in a new cluster {effect}; for Patroni's behaviour, set {setting}")
    };
    let mut lines: Vec<_> = missing(local, &first)
        .map(|row| of_new_cluster(row.effect, &format!("{} in bootstrap.dcs", row.as_in_patroni)))
        .collect();
    if lines.is_empty() {
        return lines;
    }
    let given = local.bootstrap.as_ref().map_or(&[][..], |it| &it.initdb);
    let added = initdb_defaults(given, "", "");
    if added.iter().any(|(_, value)| value.is_none()) {
        let setting = format!("{NO_CHECKSUMS} in bootstrap.initdb");
        lines.push(of_new_cluster("the data have checksums", &setting));
    }
    if added.iter().any(|(_, value)| value.is_some()) {
        let effect = "the lines of initdb in pg_hba.conf trust no user";
        lines.push(of_new_cluster(effect, "auth: trust in bootstrap.initdb"));
    }
    if !first.contains_key("unknown_slots_ttl") {
        lines.push(
            "in any cluster a slot that a consumer has created stays, and follows the leader; for Patroni's behaviour, set \
             unknown_slots_ttl to 0 in the dynamic configuration"
                .to_owned(),
        );
    }
    lines.push(
        "in any synchronous cluster the leader turns synchronous_commit on for each subscription that has it off; set it \
         to local for one that shall not wait"
            .to_owned(),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initdb_gets_only_what_the_file_leaves_open() {
        for (given, expected) in [
            ("", "data-checksums auth-local auth-host"),
            ("data-checksums auth=md5", ""),
            ("no-data-checksums auth-host", "auth-local"),
        ] {
            let given: Vec<_> = given.split(' ').map(|name| (name.to_owned(), None)).collect();
            let added = initdb_defaults(&given, "peer", "md5");
            let names: Vec<_> = added.iter().map(|(name, _)| name.as_str()).collect();
            assert_eq!(names.join(" "), expected, "{given:?}");
        }
    }
}
