//! What a standby remembers of its detachment from a former primary.

use hathi_dcs::{MemberName, Millis, Version};
use hathi_model::health::HealthFindings;
use hathi_model::heartbeat::Detachment;
use serde::{Deserialize, Serialize};

/// Number of detachments in a series from which fast failover rests, and the number of ttls without one that ends a
/// series.
const REST_AFTER: u32 = 3;
const SERIES_GAP_TTLS: u64 = 3;

/// The part of the loop state about detachment and heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DetachState {
    /// The promise of this standby not to stream from the former primary. Other members see it from the end of the
    /// cycle that sets it to the end of the cycle that takes it back.
    pub detachment: Option<Detachment>,
    /// Time at which this standby last detached.
    pub detached_at: Option<Millis>,
    /// Number of detachments in the series that ended then.
    pub series_length: u32,
    /// The primary that did not answer the last pings, when the cycle began. No cycle waits for it.
    pub silent_primary: Option<MemberName>,
    /// The other members that had fallen silent with it. An election waits for them only if it needs them.
    pub silent_members: Vec<MemberName>,
    /// The commits of this primary had stopped when the cycle began, and it left its lock to the standbys.
    pub gives_way: bool,
    /// The heartbeats of this member have ended, so the cluster is not armed.
    pub has_no_heartbeats: bool,
    /// The primary does not count the pings of this member, so the cluster is not armed.
    pub is_ping_refused: bool,
    /// What the agent's checks had found when the cycle began.
    pub health: HealthFindings,
    /// The version of `/sync` under which the last election needed no detachment.
    pub waived_for: Option<Version>,
    /// Since when the winner of the last election has waited for its former primary to stop.
    pub awaits_stop_since: Option<Millis>,
}

impl DetachState {
    /// Notes that this standby has detached.
    pub fn on_detached(&mut self, detachment: Detachment, now: Millis, ttl_ms: u64) {
        let goes_on = self.detached_at.is_some_and(|at| now.since(at) < SERIES_GAP_TTLS * ttl_ms);
        self.series_length = if goes_on { self.series_length.saturating_add(1) } else { 1 };
        (self.detachment, self.detached_at) = (Some(detachment), Some(now));
    }

    /// True if fast failover rests, because primaries were lost one after the other. That spares an unreliable network
    /// further failovers. Safety needs no rest: each election is fenced by its own detachments, and no standby returns to a
    /// primary that `/sync` shows as replaced.
    pub fn is_resting(&self, now: Millis, ttl_ms: u64) -> bool {
        self.series_length >= REST_AFTER
            && self.detached_at.is_some_and(|at| now.since(at) < ttl_ms)
    }

    /// True if this standby has promised not to stream from the member.
    pub fn is_detached_from(&self, member: &MemberName) -> bool {
        self.detachment.as_ref().is_some_and(|detachment| detachment.from == *member)
    }
}
