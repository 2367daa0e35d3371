//! The `ttl` in force: what the configuration asks for, within what the members and the DCS support.

use hathi_config::{self as config, Local};
use hathi_dcs::{Dcs, Timing};
use hathi_watchdog::WatchdogSettings;

/// Limits of the lease: whether the members agreed on a short one, and the shortest and the longest
/// that the DCS supports, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct LeaseLimits {
    pub short: bool,
    pub shortest: u32,
    pub longest: Option<u32>,
}

impl LeaseLimits {
    /// The limits before anything is known of the other members.
    pub fn of(dcs: &dyn Dcs) -> Self {
        Self { short: false, shortest: dcs.shortest_ttl(), longest: dcs.longest_ttl() }
    }

    /// True if the configuration asks for a `ttl` below Patroni's minimum and the watchdog allows
    /// it. A required watchdog without enough time would keep every member from leading.
    pub(super) fn is_short_ttl_possible(self, local: &Local, settings: &config::Settings) -> bool {
        let configured = settings.requested_timing.adjusted_for(self.shortest);
        configured.ttl < Timing::PATRONIS_SHORTEST_TTL
            && watchdog_settings(local, configured).allows(configured)
    }

    /// Returns the timing in force for these settings.
    pub(super) fn timing(self, settings: &config::Settings) -> Timing {
        let timing = if self.short {
            settings.requested_timing.adjusted_for(self.shortest)
        } else {
            settings.timing
        };
        match self.longest.filter(|longest| *longest < timing.ttl) {
            Some(ttl) => Timing { ttl, ..timing }.adjusted_for(Timing::SHORTEST_TTL),
            None => timing,
        }
    }
}

/// Returns the watchdog's settings for this configuration.
pub fn watchdog_settings(local: &Local, timing: Timing) -> WatchdogSettings {
    let section = &local.watchdog;
    WatchdogSettings {
        mode: section.mode,
        driver: section.driver,
        device: section.device.clone(),
        safety_margin: section.safety_margin,
        timing,
    }
}
