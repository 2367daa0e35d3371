//! The demo without a terminal: one line per event.

use super::EndSignals;
use super::watch::{ClusterWatch, POLL_INTERVAL};
use crate::cli::demo::supervisor::Supervisor;
use std::io::{Write, stdout};

/// Prints events until a signal ends the demo.
///
/// # Errors
/// The output cannot be written, as when its reader has ended.
pub async fn run(
    supervisor: &mut Supervisor,
    watch: &mut ClusterWatch,
    signals: &mut EndSignals,
) -> anyhow::Result<()> {
    let mut was_ready = false;
    loop {
        let known = watch.interruptions.clone();
        let steps = watch.observe(supervisor).await;
        let news = watch.interruptions.iter().rev().filter(|it| !known.contains(it));
        for event in steps.iter().chain(news) {
            writeln!(stdout(), "{} {}", event.at, event.what)?;
        }
        if !was_ready && watch.status.is_ready() {
            was_ready = true;
            writeln!(stdout(), "ready: {} members", watch.status.members.len())?;
        }
        tokio::select! {
            () = signals.received() => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
