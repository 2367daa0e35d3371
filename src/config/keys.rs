//! The known keys, and the warnings for unknown ones.

use super::document::join;
use super::key_table::{Key, KeyKind, LOCAL_KEYS, Place};
use super::python_text;
use super::reader::IssueCollector;
use hathi_model::cluster_settings;
use serde_json::{Map, Value};

/// A key that Patroni's files contain and that changes nothing here.
pub(super) struct IneffectiveKey {
    pub path: &'static str,
    /// The value that Patroni uses if there is none. It asks for nothing, so it causes no warning.
    default: &'static str,
    why: &'static str,
}

/// The keys without an effect, and the reasons.
pub(super) const INEFFECTIVE: [IneffectiveKey; 4] = [
    IneffectiveKey {
        path: "thread_pool_size",
        default: "5",
        why: "this agent asks the other members without threads",
    },
    IneffectiveKey {
        path: "thread_stack_size",
        default: "524288",
        why: "the few threads of this agent have a fixed stack size",
    },
    IneffectiveKey {
        path: "restapi.thread_pool_size",
        default: "5",
        why: "requests need no threads; restapi.max_connections limits their number",
    },
    IneffectiveKey {
        path: "log.traceback_level",
        default: "ERROR",
        why: "each message tells its cause in the same line, and there are no tracebacks",
    },
];

/// The keys of one document, each split at its dots; `**` is anything below.
pub(super) struct KnownKeys {
    here: Vec<Vec<&'static str>>,
    elsewhere: Vec<Vec<&'static str>>,
    misplaced: &'static str,
}

/// The keys of a node's file that have this place.
fn node_paths(place: Place) -> Vec<Vec<&'static str>> {
    let of_user = || Key::all().filter_map(|key| key.path.strip_prefix("USER."));
    let rows = LOCAL_KEYS.iter().filter(|row| row.place == place && row.book.is_some());
    let mut all = Vec::new();
    for key in rows.flat_map(|row| row.keys).filter(|key| !key.path.starts_with("USER.")) {
        let with =
            |below: Option<&'static str>| key.path.split('.').chain(below).collect::<Vec<_>>();
        match key.kind {
            KeyKind::User => all.extend(of_user().map(Some).map(with)),
            KeyKind::Mapping | KeyKind::Options => all.push(with(Some("**"))),
            _ => all.push(with(None)),
        }
    }
    all
}

/// The keys that only the dynamic document may contain. A mapping may have any entries.
fn cluster_paths() -> Vec<Vec<&'static str>> {
    let mut all = Vec::new();
    for key in cluster_settings::KEYS {
        let below = (key.default)().is_object().then_some("**");
        for &name in key.names {
            all.push(name.split('.').chain(below).collect());
        }
    }
    all
}

/// The known keys of files and environment.
pub(super) fn local() -> KnownKeys {
    KnownKeys {
        here: [node_paths(Place::Local), node_paths(Place::Both)].concat(),
        elsewhere: cluster_paths(),
        misplaced: "belongs to the dynamic configuration: put it under bootstrap.dcs for a new \
                    cluster, or PATCH /config for a running one; ignored here",
    }
}

/// The known keys of `/config` and `bootstrap.dcs`.
pub(super) fn dynamic() -> KnownKeys {
    KnownKeys {
        here: [cluster_paths(), node_paths(Place::Both)].concat(),
        elsewhere: node_paths(Place::Local),
        misplaced: "belongs in the local file of each node; ignored here",
    }
}

/// The known keys of another program's file: its own, and whole sections of the local file.
pub(super) fn of_program(own: &'static str, sections: &[&str]) -> KnownKeys {
    let mut here = node_paths(Place::Local);
    here.retain(|path| path.len() > 1 && sections.contains(&path[0]));
    here.extend(own.split_whitespace().map(|path| path.split('.').collect::<Vec<_>>()));
    KnownKeys { here, elsewhere: Vec::new(), misplaced: "" }
}

/// What is wrong with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyFault {
    /// It belongs into the other document.
    Misplaced,
    /// It differs from this one by a typing error.
    Misspelt(&'static str),
    /// It resembles no known key.
    Unknown,
    /// It is known and changes nothing, for this reason.
    Ineffective(&'static str),
}

impl KnownKeys {
    /// The keys as dotted paths, without what may stand below an open one.
    #[cfg(test)]
    pub fn paths(&self) -> Vec<String> {
        let each = self.here.iter();
        let named = |path: &Vec<&'static str>| {
            let parts: Vec<&str> = path.iter().copied().filter(|part| *part != "**").collect();
            parts.join(".")
        };
        each.map(named).collect()
    }

    /// Adds a warning for each unknown key. `base` is the path of the document in its file.
    pub fn check(&self, findings: &IssueCollector<'_>, base: &str, values: &Map<String, Value>) {
        for (path, fault) in self.faults(&[], values) {
            let text = match fault {
                KeyFault::Misplaced => self.misplaced.to_owned(),
                KeyFault::Misspelt(word) => format!("unknown key, ignored; did you mean {word}?"),
                KeyFault::Unknown => "unknown key, ignored".to_owned(),
                KeyFault::Ineffective(why) => format!("has no effect: {why}"),
            };
            findings.warn(&join(base, &path), text);
        }
    }

    /// Returns the paths of the keys that resemble no known one. Another program may know them.
    pub fn foreign_keys(&self, values: &Map<String, Value>) -> Vec<String> {
        let faults = self.faults(&[], values).into_iter();
        faults.filter(|(_, fault)| *fault == KeyFault::Unknown).map(|(path, _)| path).collect()
    }

    /// Returns the paths of the keys that change nothing in this document.
    pub fn unused(&self, values: &Map<String, Value>) -> Vec<String> {
        self.faults(&[], values).into_iter().map(|(path, _)| path).collect()
    }

    /// Lists what is wrong with the keys in and below the mapping that stands at `at`, each with its path.
    fn faults(&self, at: &[&str], map: &Map<String, Value>) -> Vec<(String, KeyFault)> {
        let mut faults = Vec::new();
        let here = next_words(&self.here, at);
        let elsewhere = next_words(&self.elsewhere, at);
        for (key, value) in map {
            let inner: Vec<&str> = at.iter().copied().chain([key.as_str()]).collect();
            let path = inner.join(".");
            if here.contains(&key.as_str()) {
                faults.extend(
                    ineffective(&path, value).map(|why| (path, KeyFault::Ineffective(why))),
                );
                let open = next_words(&self.here, &inner).contains(&"**");
                if let (Value::Object(map), false) = (value, open) {
                    faults.extend(self.faults(&inner, map));
                }
            } else if method_section(at, map, key) {
                // The section of a method may contain any key.
            } else if elsewhere.contains(&key.as_str()) {
                faults.push((path, KeyFault::Misplaced));
            } else {
                let near = nearest(key, &here).or_else(|| nearest(key, &elsewhere));
                faults.push((path, near.map_or(KeyFault::Unknown, KeyFault::Misspelt)));
            }
        }
        faults
    }
}

/// The reason why this key has no effect, if its value asks for one.
fn ineffective(path: &str, value: &Value) -> Option<&'static str> {
    let known = INEFFECTIVE.iter().find(|known| known.path == path)?;
    let asks = !value.is_null() && !python_text(value).eq_ignore_ascii_case(known.default);
    asks.then_some(known.why)
}

/// The words that are allowed directly below `at`.
fn next_words(paths: &[Vec<&'static str>], at: &[&str]) -> Vec<&'static str> {
    let below = paths.iter().filter(|path| path.len() > at.len() && path.starts_with(at));
    let mut words: Vec<&str> = below.map(|path| path[at.len()]).collect();
    words.sort_unstable();
    words.dedup();
    words
}

/// True if `key` is the section of a method: `bootstrap.<method>` or `postgresql.<method>`.
fn method_section(at: &[&str], map: &Map<String, Value>, key: &str) -> bool {
    let named = |list: &str| match map.get(list) {
        Some(Value::Array(list)) => list.iter().any(|name| name == key || name.get(key).is_some()),
        Some(Value::Object(map)) => map.contains_key(key),
        Some(Value::String(text)) => text.split(',').any(|name| name.trim() == key),
        _ => false,
    };
    let has_command = map.get(key).is_some_and(|value| value.get("command").is_some());
    match at {
        ["bootstrap"] => named("method") || has_command,
        ["postgresql"] => {
            named("create_replica_methods") || named("create_replica_method") || has_command
        }
        _ => false,
    }
}

/// The known word that differs from `key` by a typing error.
fn nearest<'w>(key: &str, words: &[&'w str]) -> Option<&'w str> {
    // A client chooses the key, and the work grows with its length.
    let key: String = key.chars().take(64).collect();
    let distance = |word: &str| strsim::osa_distance(&key, word);
    let near = |word: &&&str| distance(word) <= 1 + key.chars().count() / 5;
    let best = words.iter().filter(|w| **w != "**").filter(near).min_by_key(|w| distance(w));
    best.copied()
}

#[cfg(test)]
mod tests {
    use super::super::document::Origins;
    use super::*;
    use serde_json::json;

    fn warnings(known: &KnownKeys, values: &Value) -> Vec<String> {
        let origins = Origins::default();
        let findings = IssueCollector::new(&origins);
        known.check(&findings, "", values.as_object().unwrap());
        let ((), warnings) = findings.finish(Some(())).unwrap();
        warnings.iter().map(ToString::to_string).collect()
    }

    /// A value without an effect is reported, Patroni's
    /// default is not.
    #[test]
    fn keys_without_an_effect_are_named() {
        for (values, expected) in [
            (json!({"thread_pool_size": 9}), Some("thread_pool_size")),
            (json!({"thread_pool_size": "5", "thread_stack_size": 524288}), None),
            (
                json!({"restapi": {"thread_pool_size": 5}, "log": {"traceback_level": "error"}}),
                None,
            ),
            (json!({"restapi": {"thread_pool_size": 50}}), Some("restapi.thread_pool_size")),
            (json!({"log": {"traceback_level": "DEBUG"}}), Some("log.traceback_level")),
        ] {
            let got = warnings(&local(), &values);
            assert_eq!(got.len(), usize::from(expected.is_some()), "{values}: {got:?}");
            if let (Some(path), [warning]) = (expected, got.as_slice()) {
                assert!(warning.starts_with(&format!("{path}: has no effect: ")), "{warning}");
            }
        }
    }

    #[test]
    fn unknown_and_misplaced_keys_are_named() {
        for (known, values, expected) in [
            (local(), json!({"scop": "x"}), Some(("scop", "did you mean scope?"))),
            (local(), json!({"restapi": {"lsiten": 1}}), Some(("restapi.lsiten", "listen?"))),
            (local(), json!({"ttl": 30}), Some(("ttl", "belongs to the dynamic"))),
            (
                local(),
                json!({"postgresql": {"use_slots": true}}),
                Some(("postgresql.use_slots", "belongs to the dynamic")),
            ),
            (local(), json!({"unknown_top": 1}), Some(("unknown_top", "unknown key, ignored"))),
            (local(), json!({"tags": {"mine": 1}}), None),
            (local(), json!({"postgresql": {"parameters": {"x": 1}}}), None),
            (local(), json!({"bootstrap": {"method": "mine", "mine": {"command": "x"}}}), None),
            (
                local(),
                json!({"postgresql": {"create_replica_methods": ["wal_e"], "wal_e": {"no_leader": 1}}}),
                None,
            ),
            (
                local(),
                json!({"postgresql": {"authentication": {"superuser": {"usrname": "x"}}}}),
                Some(("postgresql.authentication.superuser.usrname", "username?")),
            ),
            (dynamic(), json!({"ttl": 30, "postgresql": {"use_slots": true}}), None),
            (
                dynamic(),
                json!({"maximum_lag_on_failver": 1}),
                Some(("maximum_lag_on_failver", "maximum_lag_on_failover?")),
            ),
            (dynamic(), json!({"watchdog": {"mode": "off"}}), Some(("watchdog", "local file"))),
            (
                dynamic(),
                json!({"postgresql": {"data_dir": "/x"}}),
                Some(("postgresql.data_dir", "local file")),
            ),
        ] {
            let got = warnings(&known, &values);
            match expected {
                None => assert!(got.is_empty(), "{values}: {got:?}"),
                Some((path, text)) => {
                    assert_eq!(got.len(), 1, "{values}: {got:?}");
                    assert!(got[0].starts_with(&format!("{path}: ")), "{got:?}");
                    assert!(got[0].contains(text), "{got:?}");
                }
            }
        }
    }
}
