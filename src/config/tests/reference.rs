//! Makes docs/configuration.md, and fails if that page is stale; `scripts/book --update` writes it.
//!
//! Its source in src/config/reference is Markdown, in which a line `@@ SECTION` stands for a table with the rows of that
//! section in `key_table` and `hathi_model::cluster_settings`. The text of a row is its meaning. If the code has no value
//! for its default, the text may begin with the default in words and ` | `.
//!
//! A default of a store is checked against the reader; the times of `raft` are checked by a test of src/stores.

use super::super::key_table::{Key, LOCAL_KEYS};
use super::super::{keys, parse_yaml};
use super::loaded;
use hathi_model::cluster_settings::KEYS;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const SOURCE: &str = "src/config/reference/configuration.md.in";

/// The sections of users, which all have the same keys. They are described once, below `USER`.
const USERS: [&str; 6] = [
    "postgresql.authentication.superuser",
    "postgresql.authentication.replication",
    "postgresql.authentication.rewind",
    "postgresql.superuser",
    "postgresql.replication",
    "postgresql.pg_rewind",
];

/// The keys of one document that need an entry.
fn keys_of(known: &keys::KnownKeys) -> BTreeSet<String> {
    let entries = |path: String| match path.rsplit_once('.') {
        Some((user, key)) if USERS.contains(&user) => vec![user.to_owned(), format!("USER.{key}")],
        _ => vec![path],
    };
    known.paths().into_iter().flat_map(entries).collect()
}

fn default_in_code(key: &str) -> Option<String> {
    let Some(of_cluster) = KEYS.iter().find(|known| known.names[0] == key) else {
        return Key::at(key)?.default.map(str::to_owned);
    };
    match (of_cluster.default)() {
        Value::Null => None,
        // A word needs no quotes, unless YAML would make a boolean of it.
        Value::String(word) if parse_yaml(key, &word).is_ok_and(|it| it.is_string()) => Some(word),
        other => Some(other.to_string()),
    }
}

/// Returns the names and the text of each row of a section.
fn rows_of(section: &str) -> Vec<(Vec<&'static str>, &'static str)> {
    let of_cluster = KEYS.iter().map(|key| (key.names.to_vec(), (key.section, key.book)));
    let of_node = LOCAL_KEYS.iter().filter_map(|row| {
        Some((row.keys.iter().map(|key| key.path).collect::<Vec<_>>(), row.book?))
    });
    let rows = of_cluster.chain(of_node).filter(|(_, (of, _))| *of == section);
    rows.map(|(names, (_, text))| (names, text)).collect()
}

/// Checks that a store's key with this value changes nothing.
fn check_default_of_store(key: &str, value: &str) {
    let Some((store, name)) = key.split_once('.') else { return };
    let mut section = match (store, name) {
        ("consul", "service_tags" | "service_check_interval") => json!({"register_service": true}),
        ("zookeeper", "verify") => json!({"hosts": "h", "use_ssl": true}),
        ("redis", "sentinel_master") => json!({"sentinels": "h"}),
        ("etcd" | "etcd3" | "consul" | "zookeeper" | "redis", _) => json!({"hosts": "h"}),
        ("kubernetes", _) => json!({"labels": {"a": "b"}}),
        _ => return,
    };
    let without = loaded(json!({"raft": null, store: section})).0.dcs;
    section[name] = parse_yaml(key, value).expect("YAML");
    assert_eq!(loaded(json!({"raft": null, store: section})).0.dcs, without, "default of {key}");
}

/// Returns the cell of the defaults. Keys that have different ones show them in their order.
fn defaults_of(names: &[&str], in_words: Option<&str>) -> String {
    let mut values = Vec::new();
    for name in names {
        let Some(value) = default_in_code(name) else { continue };
        assert!(in_words.is_none() || *name != names[0], "the code has the default of {name}");
        check_default_of_store(name, &value);
        values.extend((value != "[]" && value != "{}").then(|| format!("`{value}`")));
    }
    values.dedup();
    in_words.map_or_else(|| values.join(", "), str::to_owned)
}

struct Reference {
    local: BTreeSet<String>,
    dynamic: BTreeSet<String>,
    described: BTreeSet<String>,
}

impl Reference {
    fn row(&mut self, names: &[&str], text: &str) -> String {
        let mut keys = Vec::new();
        for &name in names {
            let (is_local, is_dynamic) = (self.local.contains(name), self.dynamic.contains(name));
            assert!(is_local || is_dynamic, "{name} is described, and is no key");
            assert!(self.described.insert(name.to_owned()), "{name} is described twice");
            keys.push(format!("`{name}`{}", if is_local && is_dynamic { "†" } else { "" }));
        }
        let (default, meaning) = text.split_once(" | ").map_or((None, text), |(a, b)| (Some(a), b));
        format!("| {} | {} | {meaning} |\n", keys.join(", "), defaults_of(names, default))
    }
}

#[test]
fn the_book_describes_every_key() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (local, dynamic) = (keys_of(&keys::local()), keys_of(&keys::dynamic()));
    let mut reference = Reference { local, dynamic, described: BTreeSet::new() };
    let mut page = format!("<!-- Written by scripts/book --update from {SOURCE}. -->\n");
    for line in fs::read_to_string(root.join(SOURCE)).expect(SOURCE).lines() {
        if let Some(section) = line.strip_prefix("@@ ") {
            page += "| Key | Default | Meaning |\n|---|---|---|\n";
            page.extend(rows_of(section).iter().map(|(names, text)| reference.row(names, text)));
        } else {
            page += &format!("{line}\n");
        }
    }
    let missing = &(&reference.local | &reference.dynamic) - &reference.described;
    assert!(missing.is_empty(), "{missing:?}: {SOURCE} lacks their section");
    let file = root.join("docs/configuration.md");
    if std::env::var_os("UPDATE_BOOK").is_some() {
        fs::write(&file, &page).expect("the page can be written");
    }
    let is_current = fs::read_to_string(&file).is_ok_and(|text| text == page);
    assert!(is_current, "docs/configuration.md is stale: scripts/book --update");
}
