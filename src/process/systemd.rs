//! Notifications to the service manager, and the priorities of its journal.

use sd_notify::NotifyState;

/// Sends a notification to systemd. Without systemd it does nothing.
pub fn notify(states: &[NotifyState<'_>]) {
    let _ = sd_notify::notify(states);
}

/// True if the standard error is connected to the journal, which then takes `<4>` at the start of a line as its priority.
/// The variable alone does not tell: a program that a service starts with another output inherits it.
pub fn is_stderr_journal() -> bool {
    let stream =
        std::env::var("JOURNAL_STREAM").ok().zip(rustix::fs::fstat(std::io::stderr()).ok());
    stream.is_some_and(|(named, own)| named == format!("{}:{}", own.st_dev, own.st_ino))
}

/// Returns what makes a line on the standard error an error in the journal; nothing for another destination.
pub fn error_prefix() -> &'static str {
    if is_stderr_journal() { "<3>" } else { "" }
}
