//! The releases of PostgreSQL on this machine: the system's own, and those of scripts/setup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Directory of the programs of each major version. scripts/setup takes the newest patch release, so its
/// directory precedes the system's own.
fn releases() -> BTreeMap<u32, PathBuf> {
    let places = std::fs::read_dir(crate::etcd::cache_dir()).into_iter().flatten().flatten();
    let complete = places.map(|place| place.path()).filter(|path| path.join(".complete").exists());
    let of_setup = complete.map(|path| path.join("usr/lib/postgresql"));
    let system = PathBuf::from("/usr/lib/postgresql");
    [system].into_iter().chain(of_setup).flat_map(|place| majors_in(&place)).collect()
}

fn majors_in(place: &Path) -> Vec<(u32, PathBuf)> {
    let entries = std::fs::read_dir(place).into_iter().flatten().flatten();
    let majors = entries.filter_map(|entry| {
        let major = entry.file_name().to_string_lossy().parse().ok()?;
        let programs = entry.path().join("bin");
        programs.join("postgres").exists().then_some((major, programs))
    });
    majors.collect()
}

/// Directory of the programs of this major version.
///
/// Panics if the machine lacks it. The name of a test that needs another version than 15 or 17 has that number (`_18`), so
/// that `scripts/test` can count the test as skipped.
pub fn programs(major: u32) -> PathBuf {
    let missing =
        || panic!("PostgreSQL {major} is missing: PG_MAJORS={major} scripts/setup fetches it");
    releases().remove(&major).unwrap_or_else(missing)
}
