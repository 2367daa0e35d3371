//! Keeps the drawing of the crates in docs/internals/design.md true. The compiler holds each crate to its manifest, and
//! these tests hold the manifests to the design. They also hold the modules of `ha` and `agent` to the drawings in
//! their lib.rs.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// The files and folders in `src` and `backends` that hold only tests.
const TEST_MODULES: [&str; 7] = [
    "tests",
    "testing",
    "conformance",
    "simulation",
    "exhaustive",
    "certificate_table",
    "openssl_handshakes",
];

/// Returns the packages in `src` and `backends`, each with the packages that its product code uses directly.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let output = cargo.current_dir(crate::checkout()).output().expect("cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("the workspace");
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let tests = crate::checkout().canonicalize().expect("the checkout").join("tests");
    let is_product =
        |package: &Value| !text(&package["manifest_path"]).starts_with(&*tests.to_string_lossy());
    let packages = list(&metadata["packages"]).into_iter().filter(is_product);
    packages
        .map(|package| {
            let used = list(&package["dependencies"]).into_iter().filter(|it| it["kind"].is_null());
            (text(&package["name"]), used.map(|it| text(&it["name"])).collect())
        })
        .collect()
}

/// Asserts that the drawing in `file` has these parts and no others, and that each part uses only the rows below its own.
fn assert_layers(file: &str, parts: &BTreeMap<String, Vec<String>>) {
    let text =
        std::fs::read_to_string(crate::checkout().join(file)).expect(file).replace("//!", "");
    let drawing = text.split("```layers\n").nth(1).and_then(|rest| rest.split("```").next());
    let rows: Vec<&str> = drawing.expect("a drawing").lines().collect();
    let row_of = |part: &str| {
        let name = part.trim_start_matches("hathi-");
        rows.iter().position(|row| row.split_whitespace().any(|word| word == name))
    };
    for (part, used) in parts {
        let own = row_of(part).unwrap_or_else(|| panic!("{part} is not in the drawing"));
        for other in used {
            assert!(row_of(other) > Some(own), "{part} uses {other}, which is not below it");
        }
    }
    assert_eq!(rows.iter().flat_map(|row| row.split_whitespace()).count(), parts.len());
}

#[test]
fn each_crate_uses_only_the_rows_below_its_own() {
    let mut packages = dependencies();
    let names: BTreeSet<String> = packages.keys().cloned().collect();
    for used in packages.values_mut() {
        used.retain(|other| names.contains(other));
    }
    assert_layers("docs/internals/design.md", &packages);
}

/// Returns the product code of a folder without comments, each file with the path of its module.
pub(crate) fn sources(folder: &str) -> Vec<(Vec<String>, String)> {
    fn read(folder: &Path, parent: &[String], found: &mut Vec<(Vec<String>, String)>) {
        for entry in std::fs::read_dir(folder).expect("a folder of sources") {
            let path = entry.expect("a directory entry").path();
            let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
            if TEST_MODULES.contains(&name.as_str()) || name.ends_with("_test") {
                continue;
            }
            let mut module = parent.to_vec();
            module.extend((name != "mod").then_some(name));
            if path.is_dir() {
                read(&path, &module, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).expect("a source file");
                let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
                let code = product.lines().filter_map(|line| line.split("//").next());
                found.push((module, code.collect::<Vec<_>>().join("\n")));
            }
        }
    }
    let mut found = Vec::new();
    read(&crate::checkout().join(folder), &[], &mut found);
    found
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|word| !word.is_empty())
}

/// Returns the names in the crate's root that this code uses. Its module lies `depth` levels below the root.
fn names_in_root(code: &str, depth: usize) -> Vec<&str> {
    let up = "super::".repeat(depth);
    let mut names = Vec::new();
    for path in code.split("crate::").skip(1).chain(code.split(up.as_str()).skip(1)) {
        names.extend(words(path).next());
        if !path.starts_with('{') {
            continue;
        }
        let mut level = 0;
        for (at, sign) in path.char_indices() {
            match sign {
                '{' => level += 1,
                '}' if level == 1 => break,
                '}' => level -= 1,
                ',' if level == 1 && !path[at + 1..].trim_start().starts_with('}') => {
                    names.extend(words(&path[at..]).next());
                }
                _ => {}
            }
        }
    }
    names
}

#[test]
fn each_form_of_a_path_is_seen() {
    for (code, depth, names) in [
        ("use crate::a::b; crate::c::d(e, f)", 2, "a c"),
        ("use crate::{a, b::{c, d}, e,\n}; use f::{g, h};", 2, "a b e"),
        ("use super::{a, b};", 1, "a b"),
        ("super::a::b(); super::super::c::d()", 2, "c"),
    ] {
        assert_eq!(names_in_root(code, depth).join(" "), names, "{code}");
    }
}

#[test]
fn each_module_uses_only_the_rows_below_its_own() {
    for folder in ["src/ha", "src/agent"] {
        let mut modules: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (module, code) in sources(folder).iter().filter(|(module, _)| module[0] != "lib") {
            let others =
                names_in_root(code, module.len()).into_iter().filter(|it| *it != module[0]);
            modules.entry(module[0].clone()).or_default().extend(others.map(str::to_owned));
        }
        assert_layers(&format!("{folder}/lib.rs"), &modules);
    }
}

#[test]
fn no_method_of_the_cycle_is_shared_from_above() {
    for (module, code) in sources("src/ha") {
        // A method is called without a path. So one that is added to `Cycle` higher up must stay in its module.
        if module[0] != "context" {
            for rest in code.split("\nimpl Cycle<").skip(1) {
                let methods = rest.split("\n}").next().unwrap_or_default();
                let is_shared = methods.contains(" pub ") || methods.contains(" pub(crate) ");
                assert!(!is_shared, "{module:?} gives the modules below it a method of Cycle");
            }
        }
    }
}

#[test]
fn the_rules_know_no_cycle_and_no_port_and_never_wait() {
    let banned = ["Cycle", "LoopState", "Ports", "ports", "async", "await"];
    for (module, code) in sources("src/ha").iter().filter(|(module, _)| module[0] == "rules") {
        assert_eq!(words(code).find(|word| banned.contains(word)), None, "in {module:?}");
    }
}

#[test]
fn no_crate_uses_what_it_promises_to_do_without() {
    let packages = dependencies();
    let outside = ["tokio", "hathi-tasks", "rustix", "libc", "tracing"];
    let stores = [
        "hathi-consul",
        "hathi-etcd",
        "hathi-kubernetes",
        "hathi-raft",
        "hathi-redis",
        "hathi-zookeeper",
    ];
    let others = packages.keys().filter(|package| *package != "hathi-stores");
    let promises: [(&str, &[&str]); 7] = [
        ("hathi-ha", &outside),
        ("hathi-model", &outside),
        ("hathi-process", &["tokio", "hathi-tasks"]),
        ("hathi-guard", &["tokio", "hathi-tasks"]),
        ("hathi-rest", &["warp"]),
        ("hathi-ctl", &["hathi-api"]),
        ("hathi-route", &["hathi-api", "hathi-ha", "hathi-postgres", "hathi-stores"]),
    ];
    let postgres = packages.keys().filter(|package| package.starts_with("hathi-postgres"));
    let promises = postgres.map(|package| (package.as_str(), &["hathi-ha"][..])).chain(promises);
    for (package, banned) in others.map(|package| (package.as_str(), &stores[..])).chain(promises) {
        for used in &packages[package] {
            assert!(
                !banned.iter().any(|it| used == it || used.starts_with(&format!("{it}-"))),
                "{package} uses {used}"
            );
        }
    }
}

/// The README names the oldest Rust.
#[test]
fn no_locked_crate_needs_a_newer_rust_than_hathi() {
    let minor = |version: &str| version.split('.').nth(1).and_then(|it| it.parse::<u32>().ok());
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--locked", "--format-version=1", "--filter-platform"]);
    cargo.arg(format!("{}-unknown-linux-gnu", std::env::consts::ARCH));
    let output = cargo.current_dir(crate::checkout()).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("the workspace");
    let oldest = minor(env!("CARGO_PKG_RUST_VERSION")).expect("rust-version in Cargo.toml");
    for package in metadata["packages"].as_array().expect("a list") {
        let needed = package["rust_version"].as_str().and_then(minor).unwrap_or(0);
        assert!(needed <= oldest, "{} needs Rust 1.{needed}", package["id"]);
    }
}
