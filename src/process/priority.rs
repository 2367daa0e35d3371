//! Lets the agent's threads run before the clients' queries on a busy machine.
//!
//! `Nice=` in the unit would pass to PostgreSQL, and so change nothing between the two.

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// The nice value that the units allow. It weighs as much as nine ordinary processes.
const NICE: i32 = -10;

/// Raises the priority of the present threads, but for those of this name. Their children and new threads do not
/// inherit it. Nothing changes without the kernel's permission, or if the operator has chosen a priority.
pub fn raise_threads_except(name: &str) {
    for task in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let id = task.file_name().to_str().and_then(|id| id.parse().ok());
        let own_name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
        if let Some(id) = id.filter(|_| own_name.trim_end() != name) {
            raise(id);
        }
    }
}

fn raise(id: i32) {
    let (thread, policy) = (Pid::from_raw(id), libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK);
    // SAFETY: the kernel only reads its `sched_param`, which is one integer. musl does not wrap these two calls.
    let is_prepared = getpriority_process(thread) == Ok(0)
        && unsafe {
            libc::syscall(libc::SYS_sched_getscheduler, id) == libc::c_long::from(libc::SCHED_OTHER)
                && libc::syscall(libc::SYS_sched_setscheduler, id, policy, &0_i32) == 0
        };
    if is_prepared {
        let _ = setpriority_process(thread, NICE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks as much as the kernel lets this test raise a priority.
    #[test]
    fn a_child_does_not_inherit_the_priority() {
        let own = || getpriority_process(None).unwrap();
        let before = own();
        let may_raise = std::thread::spawn(|| setpriority_process(None, NICE)).join().unwrap();
        raise(rustix::thread::gettid().as_raw_pid());
        assert_eq!(own(), if before == 0 && may_raise.is_ok() { NICE } else { before });
        let child = std::process::Command::new("nice").output().unwrap();
        assert_eq!(child.stdout, format!("{before}\n").as_bytes());
    }
}
