//! Keeps the drawing of the crates in docs/design.md true. The compiler holds each crate to its manifest, and these
//! tests hold the manifests to the design.

use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;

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

#[test]
fn each_crate_uses_only_the_rows_below_its_own() {
    let design =
        std::fs::read_to_string(crate::checkout().join("docs/design.md")).expect("the design");
    let drawing = design.split("```layers\n").nth(1).and_then(|rest| rest.split("```").next());
    let rows: Vec<&str> = drawing.expect("the drawing of the crates").lines().collect();
    let row_of = |package: &str| {
        let name = package.trim_start_matches("hathi-");
        rows.iter().position(|row| row.split_whitespace().any(|word| word == name))
    };
    let packages = dependencies();
    assert_eq!(rows.iter().flat_map(|row| row.split_whitespace()).count(), packages.len());
    for (package, used) in &packages {
        let own = row_of(package).unwrap_or_else(|| panic!("{package} is not in the drawing"));
        for other in used.iter().filter(|other| packages.contains_key(*other)) {
            assert!(row_of(other) > Some(own), "{package} uses {other}, which is not below it");
        }
    }
}

#[test]
fn no_crate_uses_what_it_promises_to_do_without() {
    let packages = dependencies();
    let outside = ["tokio", "rustix", "libc", "tracing"];
    let stores = [
        "hathi-consul",
        "hathi-etcd",
        "hathi-kubernetes",
        "hathi-raft",
        "hathi-redis",
        "hathi-zookeeper",
    ];
    let others = packages.keys().filter(|package| *package != "hathi-stores");
    let promises: [(&str, &[&str]); 8] = [
        ("hathi-ha", &outside),
        ("hathi-model", &outside),
        ("hathi-process", &["tokio"]),
        ("hathi-guard", &["tokio"]),
        ("hathi-rest", &["warp"]),
        ("hathi-postgres", &["hathi-ha"]),
        ("hathi-ctl", &["hathi-api"]),
        ("hathi-route", &["hathi-api", "hathi-ha", "hathi-postgres", "hathi-stores"]),
    ];
    for (package, banned) in others.map(|package| (package.as_str(), &stores[..])).chain(promises) {
        for used in &packages[package] {
            assert!(!banned.contains(&used.as_str()), "{package} uses {used}");
        }
    }
}

/// The README names the oldest Rust, and the packages for another architecture are built with an older one than the tests.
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
