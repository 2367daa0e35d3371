//! Notifications to the service manager.

use sd_notify::NotifyState;

/// Sends a notification to systemd. Without systemd it does nothing.
pub fn notify(states: &[NotifyState<'_>]) {
    let _ = sd_notify::notify(states);
}
