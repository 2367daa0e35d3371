//! Makes the book's reference of keys, and fails if a page is stale; `scripts/book --update` writes the pages.
//!
//! The files of src/config/reference are Markdown, in which a line `@@ SECTION` stands for the rows of that section in
//! the tables of `key_table` and `hathi_model::cluster_settings`. The text of a row has these fields:
//!
//! ```text
//! type and unit | default | when a change takes effect | meaning [| in Patroni [| since]]
//! ```
//!
//! The field of the default is empty if the row has a value for it. A default of a store is checked against the reader;
//! the times of `raft` are checked by a test of src/stores.

use super::super::key_table::{Key, LOCAL_KEYS};
use super::super::{keys, parse_yaml};
use super::loaded;
use hathi_model::cluster_settings::KEYS;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

pub(super) const PAGES: [&str; 4] = ["cluster.md", "node.md", "postgresql.md", "stores.md"];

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

/// Replaces a line `@@ SECTION` by a line for each row of that section.
fn expanded(line: &str) -> Vec<String> {
    let Some(section) = line.strip_prefix("@@ ") else { return vec![line.to_owned()] };
    let of_cluster = KEYS.iter().map(|key| (key.names.to_vec(), (key.section, key.book)));
    let of_node = LOCAL_KEYS.iter().filter_map(|row| {
        Some((row.keys.iter().map(|key| key.path).collect::<Vec<_>>(), row.book?))
    });
    let rows = of_cluster.chain(of_node).filter(|(_, (of, _))| *of == section);
    rows.map(|(names, (_, book))| format!("@ {} | {book}", names.join(" "))).collect()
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

fn default_of(key: &str, written: &str) -> String {
    if let Some(value) = default_in_code(key) {
        assert_eq!(written, "", "the code has the default of {key}: leave the field empty");
        check_default_of_store(key, &value);
        return format!("`{value}`");
    }
    if written.is_empty() { "none" } else { written }.to_owned()
}

struct Reference {
    local: BTreeSet<String>,
    dynamic: BTreeSet<String>,
    described: BTreeSet<String>,
}

impl Reference {
    fn place(&self, key: &str) -> &'static str {
        match (self.local.contains(key), self.dynamic.contains(key)) {
            (true, true) => "local or dynamic",
            (true, false) => "local",
            (false, true) => "dynamic",
            (false, false) => panic!("src/config/reference describes {key}, which is no key"),
        }
    }

    fn entry(&mut self, line: &str) -> String {
        let fields: Vec<&str> = line.split('|').map(str::trim).collect();
        let [names, kind, default, effect, meaning, ref optional @ ..] = fields[..] else {
            panic!("fewer than five fields: {line}")
        };
        let names: Vec<&str> = names.split_whitespace().collect();
        let (place, default) = (self.place(names[0]), default_of(names[0], default));
        for name in &names {
            assert_eq!(self.place(name), place, "{name} needs an entry of its own");
            assert!(self.described.insert((*name).to_owned()), "{name} is described twice");
        }
        let mut text = format!("### `{}`\n\n", names.join("`, `"));
        text += &format!("*{kind} · default: {default} · {place} · {effect}*\n\n");
        text += &format!("{}\n", meaning.replace(". ", ".\n"));
        for (label, note) in ["Patroni", "Since"].iter().zip(optional) {
            if !note.is_empty() {
                text += &format!("**{label}:** {note}\n");
            }
        }
        text
    }
}

#[test]
fn the_book_describes_every_key() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (local, dynamic) = (keys_of(&keys::local()), keys_of(&keys::dynamic()));
    let mut reference = Reference { local, dynamic, described: BTreeSet::new() };
    for name in PAGES {
        let source = format!("src/config/reference/{name}.in");
        let mut page = format!("<!-- Written by scripts/book --update from {source}. -->\n");
        let descriptions = fs::read_to_string(root.join(source)).expect("the descriptions");
        for line in descriptions.lines().flat_map(expanded) {
            page += &line.strip_prefix("@ ").map_or(line.clone(), |line| reference.entry(line));
            page.push('\n');
        }
        let page = format!("{}\n", page.replace("\n\n\n", "\n\n").trim_end());
        let file = root.join("docs/reference").join(name);
        if std::env::var_os("UPDATE_BOOK").is_some() {
            fs::write(&file, &page).expect("the page can be written");
        }
        let is_current = fs::read_to_string(&file).is_ok_and(|text| text == page);
        assert!(is_current, "docs/reference/{name} is stale: scripts/book --update");
    }
    let missing = &(&reference.local | &reference.dynamic) - &reference.described;
    assert!(missing.is_empty(), "{missing:?}: no page of src/config/reference has their section");
}
