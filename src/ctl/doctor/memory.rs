//! Limits of memory on this node: whether the guard stays in memory, and how near PostgreSQL is to the limit of its
//! control group. (CTL-378)

use super::finding::{Check, Finding};
use hathi_config::size_text;
use std::fs::read_to_string;
use std::path::Path;

/// Where the kernel shows control groups (version 2).
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";
/// Percent of the limit from which on there is a finding.
const NEARLY_FULL: u64 = 90;
/// Name of the guard process that is the parent of a postmaster.
const GUARD: &str = "lease-parent";

/// Checks the running PostgreSQL of this data directory. Blocks on the disk.
pub fn check(data_dir: &Path) -> Vec<Finding> {
    let Some(postmaster) = hathi_process::find(data_dir) else { return Vec::new() };
    let of_process = |pid: i32, file: &str| read_to_string(format!("/proc/{pid}/{file}")).ok();
    let guard =
        hathi_process::stat(postmaster.pid).and_then(|stat| of_process(stat.parent, "status"));
    let swap =
        read_to_string("/proc/meminfo").ok().and_then(|text| read_field(&text, "SwapTotal:"));
    let guard = guard.filter(|_| swap > Some(0)).and_then(|status| check_guard_memory(&status));
    let group = of_process(postmaster.pid, "cgroup").and_then(|text| tightest_limit(&text));
    let group = group.map(|(used, limit)| check_control_group(used, limit));
    guard.into_iter().chain(group).collect()
}

/// Judges the guard of a machine that swaps, by its `/proc/<pid>/status`.
fn check_guard_memory(status: &str) -> Option<Finding> {
    let name = status.lines().next()?.strip_prefix("Name:")?.trim();
    let (locked, resident) = (read_field(status, "VmLck:")?, read_field(status, "VmRSS:")?);
    (name == GUARD && locked < resident / 2).then(|| {
        let what = format!(
            "{locked} of {resident} kB of the guard are locked in memory: this machine swaps, and a guard that was \
             swapped out acts late"
        );
        let advice = "raise RLIMIT_MEMLOCK of the agent (systemd: LimitMEMLOCK=64M)";
        Finding::warning(Check::Memory, "this node", what, advice)
    })
}

/// Returns the number after this word at the beginning of a line.
fn read_field(text: &str, word: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(word))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns the bytes in use, and the limit, of the control group of this `/proc/<pid>/cgroup` that has the least left:
/// its own or one around it. `None`: there is no limit.
fn tightest_limit(groups: &str) -> Option<(u64, u64)> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let own = Path::new(CONTROL_GROUPS).join(own.trim_start_matches('/'));
    let all = own.ancestors().take_while(|group| group.starts_with(CONTROL_GROUPS));
    let limits = all.filter_map(|group| {
        let limit = read_to_string(group.join("memory.max")).ok()?.trim().parse().ok()?;
        let details = read_to_string(group.join("memory.stat")).ok()?;
        Some((in_use(&details)?, limit))
    });
    limits.min_by_key(|(used, limit): &(u64, u64)| limit.saturating_sub(*used))
}

/// Returns the memory that the kernel cannot free without ending a process. The cache of files is not part of it.
fn in_use(details: &str) -> Option<u64> {
    Some(read_field(details, "anon ")?.saturating_add(read_field(details, "shmem ")?))
}

fn check_control_group(used: u64, limit: u64) -> Finding {
    let percent = used.saturating_mul(100).checked_div(limit).unwrap_or(100);
    let what = format!(
        "PostgreSQL's control group uses {percent} % of the memory that it may have ({})",
        size_text(limit)
    );
    match percent {
        0..NEARLY_FULL => Finding::good(Check::Memory, "this node", what),
        _ => {
            let advice = "the kernel ends PostgreSQL's processes at the limit: raise it (systemd: MemoryMax), or lower \
                          shared_buffers, work_mem and max_connections";
            Finding::warning(Check::Memory, "this node", what, advice)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    /// Proves CTL-378 (the guard).
    #[test]
    fn a_guard_that_may_be_swapped_out_is_told() {
        let status = |name: &str, locked: u64| {
            format!(
                "Name:\t{name}\nVmPeak:\t    9000 kB\nVmLck:\t    {locked} kB\nVmRSS:\t    3000 kB\n"
            )
        };
        let actual = check_guard_memory(&status(GUARD, 64)).expect("a finding");
        assert_eq!(actual.severity, Severity::Warning);
        assert!(actual.to_string().contains("64 of 3000 kB"), "{actual}");
        assert_eq!(check_guard_memory(&status(GUARD, 2900)), None);
        assert_eq!(
            check_guard_memory(&status("systemd", 0)),
            None,
            "PostgreSQL has no guard in pause"
        );
        assert_eq!(check_guard_memory(""), None);
    }

    /// Proves CTL-378 (the control group).
    #[test]
    fn a_control_group_that_is_nearly_full_is_told() {
        let details = "anon 80\nfile 900\nkernel 5\nshmem 15\nanon_thp 7\n";
        assert_eq!(in_use(details), Some(95));
        for (used, limit, severity) in
            [(89, 100, Severity::Good), (95, 100, Severity::Warning), (1, 0, Severity::Warning)]
        {
            assert_eq!(check_control_group(used, limit).severity, severity, "{used} of {limit}");
        }
        assert_eq!(tightest_limit("1:cpu:/x\n"), None, "version 1");
        assert!(check(Path::new("/no-such-directory")).is_empty());
    }
}
