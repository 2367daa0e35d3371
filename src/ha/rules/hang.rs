//! How long a primary's PostgreSQL may hang where fast failover does not apply.

use hathi_model::ha_settings::HaSettings;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The silence after which a server counts as crashed, in milliseconds. A machine that stands still as a whole keeps
/// its lock for a ttl, so its server alone gets no less.
pub fn limit_ms(settings: &HaSettings) -> u64 {
    let configured = u64::from(settings.primary_start_timeout) * 1000;
    if is_mutated(Mutation::HangIgnoresTheTtl) {
        return configured.max(1);
    }
    configured.max(settings.timing.ttl_ms())
}
