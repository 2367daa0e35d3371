//! Values that `postgres -C` accepts, and with which a start on this machine would fail.
//!
//! Only certain causes count. A trial start cannot tell more: it would compete with the running server for memory.

use hathi_config::{BaseUnit, integer};
use hathi_dcs::is_on;
use hathi_postgres_programs::probes::missing_program;
use serde_json::Value;
use std::path::Path;

const PAGE_BYTES: u64 = 8192;

/// Returns the parameters that ask for something which this machine lacks, each with the reason. `value_of` gives
/// what a start would read. Blocks on the disk.
pub fn find(
    data_dir: &Path,
    value_of: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let mut missing = Vec::new();
    if is_on(value_of("ssl").map(Value::from).as_ref()) {
        let files = [("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key")];
        let paths =
            files.map(|(name, default)| data_dir.join(value_of(name).unwrap_or(default.into())));
        if let Some(path) = paths.iter().find(|path| matches!(path.try_exists(), Ok(false))) {
            let why = format!("{} does not exist", path.display());
            missing.extend(["ssl", files[0].0, files[1].0].map(|name| (name, why.clone())));
        }
    }
    if let Some(program) =
        value_of("restore_command").and_then(|text| missing_program(data_dir, &text))
    {
        missing.push(("restore_command", format!("the shell finds no program {program}")));
    }
    missing.extend(memory(value_of));
    missing
}

/// Like [`find`], for memory alone.
pub fn memory(value_of: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, String)> {
    let mut missing = Vec::new();
    let demands_huge_pages = value_of("huge_pages")
        .is_some_and(|value| ["on", "true"].contains(&value.to_lowercase().as_str()));
    if demands_huge_pages && has_huge_pages() == Some(false) {
        missing.push(("huge_pages", "the kernel has no huge pages (vm.nr_hugepages)".to_owned()));
    }
    let system = rustix::system::sysinfo();
    let memory =
        (u128::from(system.totalram) + u128::from(system.totalswap)) * u128::from(system.mem_unit);
    if value_of("shared_buffers")
        .and_then(buffer_bytes)
        .is_some_and(|bytes| u128::from(bytes) > memory)
    {
        missing.push((
            "shared_buffers",
            format!("this machine has {} MB of memory and swap", memory >> 20),
        ));
    }
    missing
}

/// Reads a value of `shared_buffers`. Without a unit it counts pages.
fn buffer_bytes(value: String) -> Option<u64> {
    match value.parse::<u64>() {
        Ok(pages) => pages.checked_mul(PAGE_BYTES),
        Err(_) => u64::try_from(integer(&value.into(), BaseUnit::Bytes)?).ok(),
    }
}

/// `None`: the kernel does not tell.
fn has_huge_pages() -> Option<bool> {
    let sizes = std::fs::read_dir("/sys/kernel/mm/hugepages").ok()?.flatten();
    let mut counts = sizes.flat_map(|size| {
        ["nr_hugepages", "nr_overcommit_hugepages"].map(|name| size.path().join(name))
    });
    Some(!counts.all(|file| std::fs::read_to_string(file).is_ok_and(|count| count.trim() == "0")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certainly_missing_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let first = |name: &str, value: &str| {
            let found = find(dir.path(), |asked| (asked == name).then(|| value.to_owned()));
            found.first().map(|(name, _)| *name)
        };
        for (name, value, is_missing) in [
            ("ssl", "on", true),
            ("ssl", "off", false),
            ("restore_command", "wal-gg wal-fetch %f %p", true),
            ("restore_command", "/opt/none/fetch %f %p", true),
            ("restore_command", "cp /archive/%f %p", false),
            ("restore_command", "if test -e %f; then :; fi", false),
            ("restore_command", "REGION=a fetch %f %p", false),
            ("restore_command", "", false),
            ("huge_pages", "try", false),
            ("huge_pages", "on", has_huge_pages() == Some(false)),
            ("shared_buffers", "64MB", false),
            ("shared_buffers", "4096", false),
            ("shared_buffers", "7TB", true),
            ("shared_buffers", "1000000000", true),
        ] {
            assert_eq!(first(name, value), is_missing.then_some(name), "{name} = {value}");
        }
        for file in ["server.crt", "server.key"] {
            std::fs::write(dir.path().join(file), "").unwrap();
        }
        assert_eq!(first("ssl", "on"), None);
    }
}
