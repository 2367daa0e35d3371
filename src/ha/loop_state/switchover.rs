//! The part of the loop state that belongs to planned changes of the leader.

use hathi_dcs::{HandoverPart, Lsn, Millis, Version};
use serde::{Deserialize, Serialize};

/// What the old and the next leader remember of a switchover.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SwitchoverState {
    /// This member's part in the last planned change of the leader, for its member record. (REST-504)
    pub handover: Option<HandoverPart>,
    /// The version of the request for which this primary was demoted, so that no request demotes it twice. (INV-24)
    pub demoted_for: Option<Version>,
    /// The version of the request that waits for failover slots, and since when. (PG-572)
    pub slot_wait: Option<(Version, Millis)>,
    /// The position in `/status` when this member acquired the leader lock, and when it saw that the lock was free;
    /// until its promotion is done. (REST-504)
    pub takeover_start: Option<(Lsn, Millis)>,
}

impl SwitchoverState {
    /// Begins to measure the next leader's part of a handover; `None`: no promotion follows.
    pub fn on_lock_acquired(&mut self, start: Option<(Lsn, Millis)>) {
        self.takeover_start = start;
    }
}
