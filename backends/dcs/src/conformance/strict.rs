//! Checks every call of every test: it must return by its deadline, whatever else the backend asks.

use crate::middleware::DcsMiddleware;
use crate::{DcsError, Deadline, boottime};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The allowance for the scheduler of a busy machine, not for the store.
const SCHEDULER_SLACK_MS: u64 = 500;
/// The number of times that a task wakes between a deadline and the answer, one after the other.
const WAKES_PER_ANSWER: u64 = 10;

/// Returns for each thread of this process the milliseconds for which it has been ready, but without a processor.
/// The map is empty if the kernel does not count them.
fn read_run_queue_waits() -> BTreeMap<PathBuf, u64> {
    let read = |thread: PathBuf| {
        let line = std::fs::read_to_string(thread.join("schedstat")).ok()?;
        let nanoseconds: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
        Some((thread, nanoseconds / 1_000_000))
    };
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    threads.filter_map(|thread| read(thread.path())).collect()
}

pub struct Strict;

impl DcsMiddleware for Strict {
    async fn call<T: Send>(
        &self,
        what: &'static str,
        by: Deadline,
        work: impl Future<Output = Result<T, DcsError>> + Send,
    ) -> Result<T, DcsError> {
        let began = boottime();
        // Measures how late this machine wakes a task that only waits for the same moment.
        let woken = tokio::spawn(async move {
            tokio::time::sleep(by.left()).await;
            (read_run_queue_waits(), boottime())
        });
        let answer = work.await;
        let late = boottime().since(by.0.max(began));
        if late > SCHEDULER_SLACK_MS {
            let (before, woken_at) = woken.await.unwrap_or_default();
            // That task may have been on time, and the thread of this call may have lost its processor afterwards.
            let waits = read_run_queue_waits().into_iter();
            let waits = waits.filter_map(|(thread, ms)| ms.checked_sub(*before.get(&thread)?));
            let machine = WAKES_PER_ANSWER * woken_at.since(by.0.max(began));
            let slack = SCHEDULER_SLACK_MS + machine.max(waits.max().unwrap_or(0));
            assert!(late <= slack, "{what} came back {late} ms after its deadline, not {slack}");
        } else {
            woken.abort();
        }
        answer
    }
}
