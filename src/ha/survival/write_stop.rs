//! For how long a failure of the primary stops writes.

use super::cluster::{Cluster, stored_settings};
use super::outcome::Forecast;
use crate::rules::hang;
use hathi_dcs::{ClusterView, Timing};
use hathi_model::fast_failover::{ROUNDS, STALL_ROUNDS, check_armed, stall_limit_ms};

/// The milliseconds until the cluster acts; a promotion or a restart follows. `None`: writes may need an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct WriteStop {
    /// The primary's machine dies.
    pub dead_primary_ms: Option<u64>,
    /// Its PostgreSQL answers nothing, and its agent runs.
    pub hung_primary_ms: Option<u64>,
    /// A standby is promoted in the second case.
    #[serde(skip)]
    pub has_successor: bool,
}

/// Returns the times under this timing, which is the one in force. `None`: the cluster has no primary, or is paused.
pub fn write_stop(view: &ClusterView, timing: Timing) -> Option<WriteStop> {
    let cluster = Cluster::of(view);
    cluster.check_election_is_held(&[]).ok()?;
    let primary = cluster.leader.filter(|_| !cluster.is_standby_cluster())?;
    let mut settings = stored_settings(view);
    settings.timing = timing;
    let short_ms = stall_limit_ms(&settings, view).filter(|_| check_armed(view).is_ok());
    let lost = std::slice::from_ref(&primary.name);
    let dead_primary_ms = match cluster.forecast(lost) {
        Forecast::Failover { at_once: true, .. } => short_ms.map(|ms| ms / STALL_ROUNDS * ROUNDS),
        Forecast::Failover { at_once: false, .. } => Some(timing.ttl_ms()),
        Forecast::LeaderStays { .. } | Forecast::Outage(_) => None,
    };
    // Patroni keeps a server that hangs.
    let long_ms = primary.data.agent.is_some().then(|| hang::limit_ms(&settings));
    let has_successor =
        matches!(cluster.with_whole_store().forecast(lost), Forecast::Failover { .. });
    let hung_primary_ms = short_ms.filter(|_| has_successor).or(long_ms);
    Some(WriteStop { dead_primary_ms, hung_primary_ms, has_successor })
}
