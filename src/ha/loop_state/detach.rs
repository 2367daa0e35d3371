//! What a standby remembers of its detachment from a former primary. (HA-410 … HA-414)

use hathi_dcs::{MemberName, Millis, Version};
use hathi_model::health::HealthFindings;
use hathi_model::heartbeat::Detachment;
use hathi_model::peers::PeerFindings;
use serde::{Deserialize, Serialize};

/// The part of the loop state about detachment and heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DetachState {
    /// The promise of this standby not to stream from the former primary. Other members see it from the end of the
    /// cycle that sets it to the end of the cycle that takes it back.
    pub detachment: Option<Detachment>,
    /// Time at which this standby last detached.
    pub detached_at: Option<Millis>,
    /// The primary that did not answer the last pings, when the cycle began. No cycle waits for it. (HA-424)
    pub silent_primary: Option<MemberName>,
    /// The heartbeats of this member have ended, so the cluster is not armed. (HA-433)
    pub has_no_heartbeats: bool,
    /// The primary does not count the pings of this member, so the cluster is not armed. (HA-700)
    #[serde(default)]
    pub is_ping_refused: bool,
    /// What the checks of the other members had found when the cycle began. It is only published. (HA-781, HA-783)
    #[serde(default)]
    pub peer_findings: PeerFindings,
    /// The same for the checks that the forecasts need. (HA-900, HA-902, HA-904)
    #[serde(default)]
    pub health: HealthFindings,
    /// The version of `/sync` under which the last election needed no detachment.
    pub waived_for: Option<Version>,
}

impl DetachState {
    /// True if this standby has promised not to stream from the member.
    pub fn is_detached_from(&self, member: &MemberName) -> bool {
        self.detachment.as_ref().is_some_and(|detachment| detachment.from == *member)
    }
}
