//! The part of the loop state that belongs to synchronous replication.

use crate::rules::backlog::ReplaySample;
use crate::rules::stall::Stall;
use hathi_dcs::{Lsn, MemberName, Millis, Version};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The part of the loop state about synchronous standbys, on a primary.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SyncTracking {
    /// The value of `synchronous_standby_names` that `mark` belongs to.
    pub names: Option<String>,
    /// The end of the WAL when that value was first seen in force. A standby that has this much has
    /// every commit that was confirmed under an earlier value.
    pub mark: Lsn,
    /// A change was requested, and has not been seen in force yet.
    pub is_change_pending: bool,
    /// This agent has put names in force. Until then the file may have others, which an earlier agent wrote and did not reload.
    pub has_applied_names: bool,
    /// Time at which this primary began to wait for a standby to catch up.
    pub waiting_since: Option<Millis>,
    /// The version of `/sync` by which this member was found eligible.
    pub race_version: Option<Version>,
    /// Time of this member's promotion, or of the loss of its record; the standbys then need time to connect, or
    /// to write theirs.
    pub promoted_at: Option<Millis>,
    /// The members for which that time is not meant, because they cannot connect in it.
    pub not_awaited: Vec<MemberName>,
    /// The last answers of the standbys with a backlog, in that time.
    pub replay_samples: BTreeMap<MemberName, ReplaySample>,
    /// The standbys that did not answer or confirm when the cycle began, each with the rounds that it had missed.
    pub missed_rounds: BTreeMap<MemberName, u64>,
    /// What the WAL senders of such standbys have shown.
    pub stalls: BTreeMap<MemberName, Stall>,
    /// The user's own `synchronous_standby_names` is in force again.
    pub is_user_value_restored: bool,
    /// Members with whose name another standby connected. They keep their alias as long as this
    /// server is the primary, because a change costs a connection.
    pub duplicate_names: Vec<MemberName>,
}

impl SyncTracking {
    /// Returns the standbys that went silent, and have not caught up since.
    pub fn silent_standbys(&self) -> Vec<MemberName> {
        let silent = self.stalls.iter().filter(|(_, stall)| matches!(stall, Stall::Silent { .. }));
        silent.map(|(name, _)| name.clone()).collect()
    }

    /// Notes the version of `/sync` by which this member won the election, if one bound it.
    pub fn on_lock_acquired(&mut self, version: Option<Version>) {
        self.race_version = version;
    }
}
