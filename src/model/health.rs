//! What an agent adds to its member record, so that the failures that the cluster survives follow from the view alone.
//! (HA-900 … HA-904)

use crate::problem::ProblemKind;
use crate::wraparound::are_writes_refused;
use hathi_dcs::{ExternalVoter, MemberName};
use serde::{Deserialize, Serialize};

/// The results of the agent's checks. The HA loop publishes them, and decides nothing by them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthFindings {
    /// The members that should stream from this one, and neither do nor answer. (HA-900)
    pub silent_members: Vec<MemberName>,
    /// On the leader: the voters of an external store. (HA-902)
    pub store_voters: Vec<ExternalVoter>,
    /// The kind of a problem for which [`stops_writes`] holds. (HA-904)
    pub refuses_writes: Option<String>,
    /// An interface of this machine has the floating address. No forecast needs this. (HA-930)
    #[serde(default)]
    pub holds_floating_address: bool,
}

/// True if no client can commit on a member that has the problem of this kind and text. (HA-904, CTL-788)
pub fn stops_writes(kind: &str, what: &str) -> bool {
    kind == ProblemKind::ReadOnlyDisk.as_str()
        || (kind == ProblemKind::Wraparound.as_str() && are_writes_refused(what))
}
