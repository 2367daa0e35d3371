//! The tests on real servers. `scripts/test NAME` builds and runs those with NAME in their name.
//!
//! Each test is a process of its own (cargo-nextest), because some change their user or enter namespaces. A test never
//! looks whether it can run: it fails without what it needs, and `scripts/test` leaves it out by name.
//! The names of its modules say to which tier it belongs (`.config/nextest.toml`).

mod blackbox;
mod ctl;
mod interop;
mod neighbours;
mod network;
mod rest;
mod route;
mod scripts;
mod shared;
mod stores;

#[path = "."]
mod quick {
    mod as_root;
    mod book;
    mod demo;
    mod differences;
    mod guard_memory;
    mod journal;
    mod layers;
    mod local_postgres;
    mod program_exit;
    mod stored;
    mod validate_config;
}

use std::path::Path;
use std::sync::LazyLock;

/// The path of the program under test. Cargo does not build another package's program for this one, so a program that
/// merely lies in the build directory may be out of date.
fn hathi() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        std::env::var("HATHI_BINARY")
            .expect("run this test with `scripts/test NAME`, which sets HATHI_BINARY")
    });
    &PATH
}

/// The program of an earlier commit, which `scripts/setup earlier` builds.
fn earlier_hathi() -> std::path::PathBuf {
    hathi_test_support::etcd::cache_dir().join("earlier/hathi")
}

/// The root directory of the checkout.
fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("tests/e2e lies in the checkout")
}
