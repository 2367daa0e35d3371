//! Tests that each accepted key has an effect, or is listed as one without.
//!
//! A key gets its effect in two steps: it is read into a field of the configuration's types, and a
//! module outside of `config` uses that field. Each test checks one step.

use super::keys::INEFFECTIVE;
use super::tests::{load_text, with};
use super::{keys, reader::requested_keys};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Files that together make the reader ask for every key: some keys are read only if another one is
/// there or absent.
fn files() -> Vec<Value> {
    let login = json!({"username": "u", "password": "dummy"});
    let older = json!({"postgresql": {
        "name": "old", "authentication": null,
        "superuser": login, "replication": login, "pg_rewind": login, "callbacks": {},
    }});
    let only_rewind = json!({"postgresql": {"authentication": null, "pg_rewind": login}});
    let newer = json!({
        "restapi": {"authentication": login}, "ctl": {"authentication": login},
        "citus": {"group": 0, "database": 1},
        "postgresql": {"authentication": {"rewind": login}},
        "bootstrap": {"dcs": {"standby_cluster": {"host": "far"}}},
    });
    let stores = json!({
        "raft": {"self_addr": "10.0.0.1:2222", "data_dir": "/tmp/r"},
        "etcd": {"srv": "example.org"},
        "etcd3": {"srv": "example.org"},
        "consul": {"register_service": true},
        "zookeeper": {"hosts": "z:2181", "use_ssl": true},
        "redis": {"host": "r", "use_ssl": true},
        "kubernetes": {"labels": {"a": "b"}},
    });
    let stores = stores.as_object().expect("a mapping").clone().into_iter();
    let each = stores.map(|(name, section)| json!({"raft": null, name: section}));
    each.chain([older, only_rewind, newer]).map(with).collect()
}

/// A key that is accepted without a warning is read.
#[test]
fn every_known_key_is_read_or_listed() {
    requested_keys::take();
    for file in files() {
        load_text(&file.to_string()).unwrap_or_else(|error| panic!("{file}: {error}"));
    }
    let requested_keys = requested_keys::take();
    for (known, base) in [(keys::local(), ""), (keys::dynamic(), "bootstrap.dcs.")] {
        for path in known.paths() {
            let listed = INEFFECTIVE.iter().any(|ineffective| ineffective.path == path);
            assert!(
                requested_keys.contains(&format!("{base}{path}")) != listed,
                "{base}{path} is accepted: read it into the configuration, or give the reason why it has no effect \
                 in keys::INEFFECTIVE (not both)"
            );
        }
    }
}

/// A struct of the configuration.
struct Section {
    name: String,
    /// Each field with its type.
    fields: Vec<(String, String)>,
}

fn sections(source: &str) -> Vec<Section> {
    let mut found: Vec<Section> = Vec::new();
    for line in source.lines() {
        if let Some(name) =
            line.strip_prefix("pub struct ").and_then(|rest| rest.strip_suffix(" {"))
        {
            found.push(Section { name: name.to_owned(), fields: Vec::new() });
        }
        let field = line.strip_prefix("    pub ").and_then(|rest| rest.split_once(": "));
        let field = field.filter(|(name, _)| !name.contains(' '));
        if let (Some((name, of)), Some(section)) = (field, found.last_mut()) {
            section.fields.push((name.to_owned(), of.to_owned()));
        }
    }
    found
}

fn is_in_name(char: Option<char>) -> bool {
    char.is_some_and(|char| char.is_alphanumeric() || char == '_')
}

/// True if the text contains this name as a whole word.
fn names(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + word.len()..]);
        !is_in_name(before.chars().next_back()) && !is_in_name(after.chars().next())
    })
}

/// True if the code reads a field of this name: `.field`, but not the method `.field()`.
fn reads(code: &str, field: &str) -> bool {
    let access = format!(".{field}");
    code.match_indices(&access).any(|(at, _)| {
        let next = code[at + access.len()..].chars().next();
        !is_in_name(next) && next != Some('(')
    })
}

/// Collects the code below `dir`, one text for each file, without comments, tests and the
/// configuration itself.
fn code(dir: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).expect("the sources are there").flatten() {
        let path = entry.path();
        let name = entry.file_name().into_string().expect("UTF-8");
        if path.is_dir() {
            let is_config = path == Path::new(env!("CARGO_MANIFEST_DIR"));
            if !is_config && name != "tests" {
                code(&path, found);
            }
        } else if name.ends_with(".rs")
            && !name.ends_with("tests.rs")
            && !name.ends_with("_test.rs")
        {
            let text = std::fs::read_to_string(&path).expect("a source file");
            let lines = text.lines().take_while(|line| *line != "mod tests {");
            let lines = lines.filter(|line| !line.trim_start().starts_with("//"));
            found.push(lines.collect::<Vec<_>>().join("\n"));
        }
    }
}

/// What is read into the configuration is used. A module uses a field if it names
/// the field, and either its struct or a field with that struct.
#[test]
fn every_field_of_the_configuration_is_used() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let local = std::fs::read_dir(root.join("local")).expect("the sources are there").flatten();
    let sections: Vec<Section> = local
        .map(|entry| entry.path())
        .chain(["../../backends/dcs/src/sections.rs", "settings.rs"].map(|file| root.join(file)))
        .flat_map(|path| sections(&std::fs::read_to_string(path).expect("a source file")))
        .collect();
    let mut files = Vec::new();
    code(Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("src"), &mut files);
    code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../backends"), &mut files);
    let mut unused = BTreeSet::new();
    for Section { name, fields } in &sections {
        let all = sections.iter().flat_map(|section| &section.fields);
        let holders: Vec<&String> =
            all.filter(|(_, of)| names(of, name)).map(|(holder, _)| holder).collect();
        // These two are read through a variable `settings`; `PostgresSettings` dereferences to `Postgresql`.
        let aliases: &[&str] = match name.as_str() {
            "Postgresql" => &["settings", "PostgresSettings"],
            "Settings" => &["settings"],
            // The backend keeps this section in its `Agents`.
            "ConsulSection" => &["Agents"],
            _ => &[],
        };
        let users: Vec<&String> = files
            .iter()
            .filter(|code| {
                names(code, name)
                    || aliases.iter().any(|alias| names(code, alias))
                    || holders.iter().any(|holder| reads(code, holder))
            })
            .collect();
        for (field, _) in fields {
            if !users.iter().any(|code| reads(code, field)) {
                unused.insert(format!("{name}::{field}"));
            }
        }
    }
    // The others get it from `Local::first_dynamic`.
    unused.remove("BootstrapSection::dcs");
    assert!(sections.len() > 20 && files.len() > 100, "the sources are not found");
    assert!(
        unused.is_empty(),
        "{unused:?}: no module uses what the configuration says there; give it an effect, or list its key in \
         keys::INEFFECTIVE and remove the field"
    );
}
