//! What the owner of the leader lock remembers.

use hathi_dcs::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// The state of the checkpoint after a promotion. Until it is done, no member may rewind to this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromotionCheckpoint {
    #[default]
    Done,
    Due,
    Running,
}

/// The state of the leader, or of the leader of a standby cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LeaderState {
    /// A cycle requests the checkpoint, and the HA loop runs it.
    pub checkpoint: PromotionCheckpoint,
    /// The reason for the next row of `/history`; `None` unless this member acquired the lock as a standby.
    pub election_cause: Option<String>,
    /// The timeline for which it was checked whether this primary has made the checkpoint after its promotion.
    pub checked_timeline: Option<Timeline>,
    /// The position of this primary since which all its commits wait for standbys.
    pub commits_wait_from: Option<(Timeline, Lsn)>,
    /// A cycle has begun to end the hung server, which still exists.
    pub is_killing_server: bool,
    /// This member owned the lock as a standby leader, and no guard is armed for it.
    pub is_standby_leader: bool,
    /// This member released the leader lock because it cannot follow the remote primary.
    pub has_handed_over_lock: bool,
}
