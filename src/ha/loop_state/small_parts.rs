//! The parts of the loop state that are only a few plain fields.

use crate::rules::lasting_slots::FirstSeen;
use crate::rules::preparation::Backlogs;
use crate::rules::slot_consumers::ConsumerWatch;
use crate::rules::slot_copies::AwaitedMember;
use crate::rules::slot_loss::MissingSlots;
use hathi_dcs::{Millis, Preparation, Version};
use hathi_model::command::RestartConditions;
use serde::{Deserialize, Serialize};

/// The values that a cycle acts on, or reports, only when they change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The version of `/config` that was applied or refused last.
    pub config_version: Option<Version>,
    /// Every member of the last view supports a short ttl, and one is in force.
    pub short_ttl: bool,
    /// The choice between delta and full copy that a decision has shown last.
    pub copy_choice: Option<String>,
    /// The duration of the fast stop for which a warning was given, in milliseconds.
    pub slow_stop_ms: Option<u64>,
}

/// The state of a pause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PauseState {
    /// The last cycle ran in a pause.
    pub was_paused: bool,
    /// A failover requested in a pause stopped this primary; it is started again as a replica.
    pub owes_restart: bool,
}

/// A restart that is due, and has not begun.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestartWait {
    pub conditions: RestartConditions,
    pub since: Millis,
    pub backlogs: Backlogs,
    /// What the member record shows.
    pub shown: Preparation,
}

impl RestartWait {
    pub fn new(conditions: RestartConditions, since: Millis) -> Self {
        Self { conditions, since, backlogs: Backlogs::default(), shown: Preparation::default() }
    }
}

/// The state of the last step of a cycle, which brings the replication slots up to date.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SlotMaintenance {
    /// The member record says that this standby is about to copy logical slots.
    pub announces_copy: bool,
    /// The member that copies first, and since when this standby waits for it.
    pub awaited_member: AwaitedMember,
    /// The start time of the postmaster whose unknown slots were judged last.
    pub judged_postmaster: Option<String>,
    /// The slots of this leader that get an entry in `slots` if they last.
    pub first_seen: FirstSeen,
    /// The declared logical slots that this server lacks.
    pub missing: MissingSlots,
    /// Whether the consumers of those that it has can continue here.
    pub consumers: ConsumerWatch,
}

/// The part of this member in a restore of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreState {
    /// The restore decided the last cycle, and keeps PostgreSQL down.
    pub has_part: bool,
    /// Why the backup was not recovered, until the record of the restore has this reason.
    pub failure: Option<String>,
    /// Set from the stop for a restore until that is decided, or a primary runs again.
    pub undo: Option<UndoState>,
}

/// The return of the former leader after a restore that was not decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoState {
    /// This member has taken the leader lock back.
    pub has_had_lock: bool,
    /// Time at which this member first postponed an election for the former leader.
    pub waits_since: Option<Millis>,
}
