//! What an agent adds to its member record, so that the failures that the cluster survives follow from the view alone.

use crate::peers::PeerFindings;
use hathi_dcs::{ClosedPorts, ExternalVoter, Fitness, MemberName};
use serde::{Deserialize, Serialize};

/// The results of the agent's checks. The HA loop publishes them, and decides only by `fitness` and `misses_clients`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthFindings {
    pub peers: PeerFindings,
    pub closed_ports: ClosedPorts,
    /// The hash of this member's profile; on a standby only after a comparison with the leader.
    pub profile: Option<u32>,
    /// The members that should stream from this one, and neither do nor answer.
    pub silent_members: Vec<MemberName>,
    /// On the leader: the voters of an external store.
    pub store_voters: Vec<ExternalVoter>,
    /// The effects of this member's problems.
    pub fitness: Fitness,
    /// An interface of this machine has the floating address. No forecast needs this.
    pub holds_floating_address: bool,
    /// This member accepts writes, and clients have long not reached it at the floating address.
    pub misses_clients: bool,
}
