//! Notifies systemd's watchdog, the outermost protection: it works even if the agent and all guards
//! are frozen.
//!
//! For a leader, systemd's timeout follows the lease: each renewal that the DCS confirms sets the
//! time until which the next notification is due. An agent that does not lead sends notifications
//! as long as its HA loop makes progress.

use hathi_dcs::{Millis, Timing, boottime};
use hathi_ha::Lease;
use hathi_model::ports::Fence;
use hathi_process::systemd::notify;
use sd_notify::NotifyState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A fence that also notifies systemd's watchdog.
pub struct SystemdFence {
    fence: Arc<dyn Fence>,
    /// `WatchdogSec` of the unit.
    timeout: Duration,
    /// True while systemd's timeout follows the lease.
    leads: AtomicBool,
}

impl SystemdFence {
    /// Returns `None` if the unit has no `WatchdogSec`, or there is no systemd.
    pub fn new(fence: Arc<dyn Fence>) -> Option<Arc<Self>> {
        let timeout = sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero())?;
        Some(Arc::new(Self { fence, timeout, leads: AtomicBool::new(false) }))
    }

    /// Returns to the unit's own timeout: PostgreSQL is down or cannot be written to, so no lease
    /// has to be enforced.
    pub fn restore_unit_timeout(&self) {
        if self.leads.swap(false, Ordering::SeqCst) {
            notify_watchdog(self.timeout);
        }
    }

    /// Sends the notifications of an agent that does not lead, until the future is dropped.
    pub async fn send_keepalives(self: Arc<Self>, lease: Arc<Lease>, timing: impl Fn() -> Timing) {
        loop {
            if !self.leads.load(Ordering::SeqCst) && !lease.is_stuck(boottime(), timing()) {
                notify_watchdog(self.timeout);
            }
            tokio::time::sleep(self.timeout / 3).await;
        }
    }
}

impl Fence for SystemdFence {
    fn protect_until(&self, until: Millis) {
        self.fence.protect_until(until);
        self.leads.store(true, Ordering::SeqCst);
        // A moment later than the guards, and before the DCS gives the lock to another member.
        let left = until.since(boottime());
        notify_watchdog(Duration::from_millis(left + left / 20));
    }

    fn disarm(&self) {
        self.fence.disarm();
        self.restore_unit_timeout();
    }

    fn failure_reason(&self) -> Option<String> {
        self.fence.failure_reason()
    }
}

/// Notifies the watchdog, and sets the time until the next notification is due.
fn notify_watchdog(timeout: Duration) {
    let usec = u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX).max(1);
    notify(&[NotifyState::Watchdog, NotifyState::WatchdogUsec(usec)]);
}
