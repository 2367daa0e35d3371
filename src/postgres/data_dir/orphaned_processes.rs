//! Ends a tool that has outlived its agent, and would write into the next data directory.

use crate::blocking::run_blocking;
use hathi_dcs::Deadline;
use rustix::process::Signal;
use std::ffi::OsString;
use std::time::Duration;

/// Time limit in milliseconds for the end of a killed process, which may wait for its disk.
const END_LIMIT_MS: u64 = 10_000;

/// Kills all processes that have each of these words on their command line, and waits for their end.
///
/// # Errors
/// A line that names the `tool` and the process that still runs. The data directory must not be used then.
pub async fn end(tool: &str, words: Vec<OsString>) -> Result<(), String> {
    end_all(tool, "cmdline", words).await
}

/// As [`end`], for the processes that have this `NAME=value` in their environment.
///
/// # Errors
/// As for [`end`].
pub async fn end_by_variable(tool: &str, variable: OsString) -> Result<(), String> {
    end_all(tool, "environ", vec![variable]).await
}

async fn end_all(tool: &str, list: &'static str, words: Vec<OsString>) -> Result<(), String> {
    let by = Deadline::in_ms(END_LIMIT_MS);
    loop {
        let words = words.clone();
        let running = run_blocking(move || {
            let processes = hathi_process::find_by_words(list, &words);
            processes.iter().for_each(|left| hathi_process::kill(*left, Signal::KILL));
            processes.first().copied()
        });
        let Some(left) = running.await.flatten() else { return Ok(()) };
        if by.left().is_zero() {
            return Err(format!("an earlier {tool} does not end (process {})", left.pid));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
