//! Fits `postgresql.default_parameters` of a node's file to its machine. They lie below every value that an operator
//! sets, and each member has its own.

use super::report::WRITE;
use super::systemd::can_start;
use super::{InitArgs, adopt, converge, neighbours, questions};
use anyhow::Context;
use hathi_config::{Address, BaseUnit, integer, size_text};
use hathi_ctl::console::shell_word;
use hathi_ctl::node_files;
use hathi_postgres::data_dir::disk_space;
use hathi_process::owner;
use serde_json::Value;
use std::fs::read_to_string;
use std::path::Path;
use std::process::Command;

pub const KEY: &str = "default_parameters";
/// The control group in which systemd puts the instances of `hathi@.service`.
const SLICE: &str = "/system.slice/system-hathi.slice";

/// Returns the parameters in megabytes, for a server that has so many bytes to itself. `work_mem` is not among them,
/// because what it may be depends on the number of sessions.
fn choose(memory: u64, disk: u64) -> [(&'static str, u64); 4] {
    let (memory, disk) = (memory >> 20, disk >> 20);
    [
        ("shared_buffers", (memory / 4).max(16)),
        ("effective_cache_size", (memory / 4 * 3).max(48)),
        ("maintenance_work_mem", (memory / 20).clamp(16, 1024)),
        // More would make the recovery after a crash too long.
        ("max_wal_size", (disk / 10).clamp(256, 16 * 1024)),
    ]
}

/// Returns the lowest limit of memory of this control group and of those around it, in either version.
fn group_limit(root: &Path, group: &str) -> Option<u64> {
    let files = Path::new(group.trim_start_matches('/')).ancestors().flat_map(|it| {
        [
            root.join(it).join("memory.max"),
            root.join(it).join("memory.high"),
            root.join("memory").join(it).join("memory.limit_in_bytes"),
        ]
    });
    files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// Returns the bytes of memory that all servers of this machine have, and the limit of the cluster's own service.
fn memory(args: &InitArgs, cluster: &str) -> Option<(u64, Option<u64>)> {
    // Unlike the system call, this file tells the size of a container of LXC.
    let info = read_to_string("/proc/meminfo").ok()?;
    let kilobytes: u64 = info.split_once("MemTotal:")?.1.split_whitespace().next()?.parse().ok()?;
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = [":memory:", "0::"].iter().find_map(|it| groups.split_once(it)?.1.lines().next());
    // A service does not have the limits of the operator's session.
    let is_service = can_start(args);
    let group = if is_service { SLICE } else { own.unwrap_or_default() };
    let limit = group_limit(Path::new("/sys/fs/cgroup"), group).unwrap_or(u64::MAX);
    let mut show = Command::new("systemctl");
    show.args(["show", "--value", "-p", "MemoryMax,MemoryHigh", &format!("hathi@{cluster}")]);
    let shown = is_service.then(|| String::from_utf8(show.output().ok()?.stdout).ok()).flatten();
    Some((
        limit.min(kilobytes << 10),
        shown.and_then(|it| it.lines().filter_map(|it| it.parse().ok()).min()),
    ))
}

/// Returns the `text` of a node's `file` with the sizes for this machine, and the lines that tell them. `None`: the file
/// has no sizes, or unless it `is_new`, they are within an eighth of those, which is not worth a restart.
pub fn fit(args: &InitArgs, file: &Path, text: &str, is_new: bool) -> Option<(String, String)> {
    let document = adopt::parse(text).ok()?;
    let section = &document["postgresql"];
    neighbours::with_local_file(&document, file)["postgresql"][KEY].as_object()?;
    let mut others = neighbours::others(&document, file);
    others.retain(|_, it| it["postgresql"].is_object());
    // Members with loopback addresses are all on this machine.
    let host = Address::parse(section["connect_address"].as_str()?, None)?.host;
    let is_loopback = questions::resolve("", &host).is_ok_and(|it| it.is_loopback());
    let partners = document["raft"]["partner_addrs"].as_array().filter(|_| is_loopback);
    let servers = (1 + others.len() + partners.map_or(0, Vec::len)) as u64;
    let (memory, of_service) = memory(args, document["scope"].as_str()?)?;
    let data_dir = Path::new(section["data_dir"].as_str()?);
    let place = data_dir.join("pg_wal");
    let disk = place.ancestors().find_map(|it| disk_space::measure(it).ok())?.total;
    let share = of_service.map_or(memory / servers, |it| it.min(memory / servers));
    let mut sizes = Vec::from(choose(share, disk / servers));
    sizes.retain(|(name, _)| !section[KEY][name].is_null());
    let is_near = |(name, size): &(&str, u64)| {
        let present = integer(&section[KEY][name], BaseUnit::Megabytes);
        present.is_some_and(|it| it.unsigned_abs().abs_diff(*size) <= size / 8)
    };
    if !is_new && sizes.iter().all(is_near) {
        return None;
    }
    let text = sizes.iter().try_fold(text.to_owned(), |text, (name, size)| {
        hathi_config::with_value(
            &text,
            &["postgresql", KEY],
            name,
            Value::from(format!("{size}MB")),
        )
    })?;
    let values = Vec::from_iter(sizes.iter().map(|(name, size)| format!("{name} {size}MB")));
    let [share, disk] = [share, disk / servers].map(size_text);
    let part =
        if servers > 1 { format!(", as one of {servers} servers here") } else { String::new() };
    let mut told = format!(
        "Defaults for {share} of memory and {disk} of disk{part}: {}. A value in postgresql.parameters overrides them.",
        values.join(", ")
    );
    for (path, _) in others.iter().filter(|(_, it)| is_new && it["postgresql"][KEY].is_object()) {
        let name = node_files::cluster_of(path);
        let is_usual = *path == Path::new(node_files::DIRECTORY).join(format!("{name}.yml"));
        let (option, value) =
            if is_usual { ("--cluster", name) } else { ("--file", path.display().to_string()) };
        told += &format!(
            "\nThis gives another cluster its smaller share:\n  hathi init --yes {option} {}",
            shell_word(value)
        );
    }
    Some((text, told))
}

/// Fits the file of a node that exists. PostgreSQL is not restarted.
pub fn converge(args: &InitArgs, file: &Path, unit: &str) -> anyhow::Result<()> {
    let text = owner::read_to_string(file).with_context(|| file.display().to_string())?;
    let Some((text, told)) = fit(args, file, &text, false) else { return Ok(()) };
    let what = format!("{}. {told}", file.display());
    args.report.change(WRITE, what, || converge::replace(file, &text))?;
    let systemctl = |verb| super::systemd::systemctl(&[verb, unit]).is_ok();
    let is_told =
        !args.report.dry_run && can_start(args) && systemctl("is-active") && systemctl("reload");
    args.report.print_line(format!(
        "They count after {}a restart of PostgreSQL, as by `hathi ctl restart {} --rolling --pending`.",
        if is_told { "" } else { "a reload of the agent and " },
        shell_word(node_files::cluster_of(file))
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_machine_within_bounds() {
        for (memory, disk, expected) in [
            (32 << 20, 1 << 30, [16, 48, 16, 256]),
            (8 << 30, 50 << 30, [2048, 6144, 409, 5120]),
            (256 << 30, 4 << 40, [65_536, 196_608, 1024, 16_384]),
        ] {
            assert_eq!(choose(memory, disk).map(|it| it.1), expected);
        }
    }

    #[test]
    fn the_lowest_limit_around_a_group_counts() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(group_limit(root.path(), "/a/b"), None);
        for (file, text, expected) in [
            ("a/b/memory.max", "max\n", None),
            ("a/memory.max", "900\n", Some(900)),
            ("c/memory.max", "1\n", Some(900)),
            ("a/b/memory.high", "850\n", Some(850)),
            ("memory/memory.limit_in_bytes", "800\n", Some(800)),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
            assert_eq!(group_limit(root.path(), "/a/b"), expected);
        }
    }
}
