//! Limits of memory on this node: whether the guard stays in memory, and how near PostgreSQL is to the limit of its
//! control group.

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
    let skipped = |what: String| Finding::skipped(Check::Memory, "this node", what);
    let Some(postmaster) = hathi_process::find(data_dir) else {
        return vec![skipped("memory is not checked: no running PostgreSQL was found".to_owned())];
    };
    let guard = check_guard(postmaster.pid).unwrap_or_else(|why| {
        Some(skipped(format!("the memory of the guard is not checked: {why}")))
    });
    let groups = read_file(Path::new(&format!("/proc/{}/cgroup", postmaster.pid)));
    let group = match groups.and_then(|text| tightest_limit(&text)) {
        Ok(tightest) => tightest.map(|(used, limit)| check_control_group(used, limit)),
        Err(why) => Some(skipped(format!("PostgreSQL's limit of memory is not checked: {why}"))),
    };
    guard.into_iter().chain(group).collect()
}

fn read_file(file: &Path) -> Result<String, String> {
    read_to_string(file).map_err(|why| format!("{}: {why}", file.display()))
}

/// Checks the parent of this postmaster, unless the machine has no swap space. The error tells what cannot be read.
fn check_guard(postmaster: i32) -> Result<Option<Finding>, String> {
    if read_field(&read_file(Path::new("/proc/meminfo"))?, "SwapTotal:") == Some(0) {
        return Ok(None);
    }
    let stat = hathi_process::stat(postmaster).ok_or("the parent of PostgreSQL is unknown")?;
    let status = read_file(Path::new(&format!("/proc/{}/status", stat.parent)))?;
    Ok(check_guard_memory(&status))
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
/// its own or one around it. `None`: there is no limit. The error tells what cannot be read.
fn tightest_limit(groups: &str) -> Result<Option<(u64, u64)>, String> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
    let own = own.filter(|_| !groups.contains(":memory:"));
    let own = own.ok_or("its control group is not of version 2")?;
    let own = Path::new(CONTROL_GROUPS).join(own.trim_start_matches('/'));
    let mut limits: Vec<(u64, u64)> = Vec::new();
    for group in own.ancestors().take_while(|group| group.starts_with(CONTROL_GROUPS)) {
        let file = group.join("memory.max");
        // The root has no such file, and neither has a group without the controller.
        if matches!(file.try_exists(), Ok(false)) && group.exists() {
            continue;
        }
        // A group without a limit has the word `max`.
        let Ok(limit) = read_file(&file)?.trim().parse::<u64>() else { continue };
        let used = in_use(&read_file(&group.join("memory.stat"))?);
        limits.push((used.ok_or("memory.stat does not tell what is in use")?, limit));
    }
    Ok(limits.into_iter().min_by_key(|(used, limit)| limit.saturating_sub(*used)))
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
    use super::super::finding::tests::assert_findings;
    use super::*;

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

    #[test]
    fn a_control_group_that_is_nearly_full_is_told() {
        let details = "anon 80\nfile 900\nkernel 5\nshmem 15\nanon_thp 7\n";
        assert_eq!(in_use(details), Some(95));
        for (used, limit, severity) in
            [(89, 100, Severity::Good), (95, 100, Severity::Warning), (1, 0, Severity::Warning)]
        {
            assert_eq!(check_control_group(used, limit).severity, severity, "{used} of {limit}");
        }
    }

    #[test]
    fn a_limit_that_cannot_be_read_is_a_skipped_check() {
        for groups in ["1:cpu:/x\n", "4:memory:/x\n0::/\n", "0::/no-such-group\n"] {
            assert!(tightest_limit(groups).is_err(), "{groups}");
        }
        let findings = check(Path::new("/no-such-directory"));
        assert_findings(&findings, &[(Severity::Skipped, "no running PostgreSQL")]);
    }
}
