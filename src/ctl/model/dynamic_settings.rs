//! What commands read from the dynamic configuration in the DCS.

use hathi_config::{BaseUnit, boolean, integer};
use hathi_dcs::{ClusterView, Timing, is_on};

/// Returns `loop_wait` in seconds.
pub fn loop_wait(view: &ClusterView) -> u64 {
    number(view, "loop_wait").unwrap_or_else(|| Timing::default().loop_wait.into())
}

/// Returns `ttl` in seconds.
pub fn ttl(view: &ClusterView) -> u64 {
    number(view, "ttl").unwrap_or_else(|| Timing::default().ttl.into())
}

/// Returns `retry_timeout` in seconds.
pub fn retry_timeout(view: &ClusterView) -> u64 {
    number(view, "retry_timeout").unwrap_or_else(|| Timing::default().retry_timeout.into())
}

/// Returns how many bytes of WAL a candidate may lack.
pub fn maximum_lag(view: &ClusterView) -> u64 {
    number(view, "maximum_lag_on_failover").unwrap_or(1_048_576)
}

/// Returns whether the management of the cluster is paused.
pub fn is_paused(view: &ClusterView) -> bool {
    view.config_value("pause").and_then(boolean).unwrap_or(false)
}

/// Returns whether the cluster follows another one.
pub fn is_standby_cluster(view: &ClusterView) -> bool {
    is_on(view.config_value("standby_cluster"))
}

/// Returns whether commits wait for synchronous standbys, which a standby cluster has none of.
pub fn is_synchronous(view: &ClusterView) -> bool {
    is_on(view.config_value("synchronous_mode")) && !is_standby_cluster(view)
}

fn number(view: &ClusterView, key: &str) -> Option<u64> {
    let value = integer(view.config_value(key)?, BaseUnit::None)?;
    u64::try_from(value).ok()
}
