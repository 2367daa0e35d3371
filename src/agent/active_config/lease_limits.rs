//! The `ttl` in force: what the configuration asks for, within what the members and the DCS support.

use super::conversions::for_watchdog;
use hathi_config::{self as config, Local};
use hathi_dcs::{Dcs, Timing};

/// Limits of the lease: whether the members agreed on a short one, and the shortest and the longest
/// that the DCS supports, in seconds. (HA-324, DCS-313)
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
    pub(super) fn short_is_possible(self, local: &Local, now: &config::Settings) -> bool {
        let wished = now.wished_timing.adjusted_for(self.shortest);
        wished.ttl < Timing::PATRONIS_SHORTEST_TTL && for_watchdog(local, wished).allows(wished)
    }

    /// Returns the timing in force for these settings.
    pub(super) fn timing(self, now: &config::Settings) -> Timing {
        let timing =
            if self.short { now.wished_timing.adjusted_for(self.shortest) } else { now.timing };
        match self.longest.filter(|longest| *longest < timing.ttl) {
            Some(ttl) => Timing { ttl, ..timing }.adjusted_for(Timing::SHORTEST_TTL),
            None => timing,
        }
    }
}
