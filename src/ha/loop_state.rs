//! The loop state: what one cycle remembers for the next. (section 1.2 of docs/spec/ha-loop.md)

use crate::rules::progress::ProgressWatch;
use crate::rules::repeat_backoff::RepeatBackoff;
use crate::rules::target_timeline::TargetTimeline;
use hathi_dcs::Failsafe;
use hathi_dcs::Lsn;
use hathi_dcs::{ClusterView, HandoverPart, MemberData, MemberName, Millis, Timeline, Version};
use hathi_model::observation::{DivergedData, WalEnd};
use hathi_model::serde_help::StaticStr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The result of the divergence check, which decides whether this data directory must be rewound
/// before it can follow the leader. (PG-142)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewindState {
    /// There is no reason to check.
    #[default]
    NotAsked,
    /// Must be checked as soon as a leader answers. (PG-143)
    Check,
    /// Checked: it diverged.
    Needed,
    /// Checked: its timeline has the same number as the leader's, but began at another point or on
    /// another member. `pg_rewind` would find nothing to do; only a new copy helps. (PG-147)
    OtherHistory,
    /// Checked: it can follow.
    NotNeeded,
    Succeeded,
    Failed,
}

impl RewindState {
    /// Requests a new check, unless it is known that the data diverged. (PG-143)
    pub fn ask(&mut self) {
        match self {
            Self::Needed => {}
            Self::NotAsked
            | Self::Check
            | Self::OtherHistory
            | Self::NotNeeded
            | Self::Succeeded
            | Self::Failed => {
                *self = Self::Check;
            }
        }
    }

    /// Requests a new check of a good result, which may be outdated. A bad result stays.
    pub fn doubt(&mut self) {
        match self {
            Self::NotAsked | Self::NotNeeded | Self::Succeeded => *self = Self::Check,
            Self::Check | Self::Needed | Self::OtherHistory | Self::Failed => {}
        }
    }

    /// True if pg_rewind ran, with whatever result.
    pub fn was_executed(self) -> bool {
        match self {
            Self::Succeeded | Self::Failed => true,
            Self::NotAsked | Self::Check | Self::Needed | Self::OtherHistory | Self::NotNeeded => {
                false
            }
        }
    }
}

/// The state of the checkpoint after a promotion. Until it is done, no member may rewind to this
/// one. (PG-065)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromotionCheckpoint {
    #[default]
    Nothing,
    CheckpointDue,
    CheckpointRuns,
}

/// A time without a leader, as a standby observes it, and whether WAL still arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderlessSince {
    pub since: Millis,
    /// The last time the position was compared. Comparisons are at least a second apart.
    pub looked_at: Millis,
    pub lsn: hathi_dcs::Lsn,
    pub wal_arrives: bool,
}

/// The running task. (section 16 of docs/spec/ha-loop.md)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTask {
    #[serde(deserialize_with = "hathi_model::serde_help::word")]
    pub name: StaticStr,
    pub kind: hathi_model::task::TaskKind,
    pub since: Millis,
}

/// The state that one cycle leaves to the next.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoopState {
    /// The last view of the DCS, and when it was read.
    #[serde(with = "hathi_model::serde_help::stamped_view")]
    pub view: Option<(Arc<ClusterView>, Millis)>,
    /// The last view with a leader, or else the first view: members and leader for the next
    /// election. Never modified. (HA-001, HA-318)
    #[serde(with = "hathi_model::serde_help::shared_view")]
    pub old_view: Option<Arc<ClusterView>>,
    /// The cluster as it was when this member was found eligible, until it is a primary. Whatever
    /// was written since was written by another leader. (INV-8, INV-17)
    #[serde(with = "hathi_model::serde_help::shared_view")]
    pub raced: Option<Arc<ClusterView>>,
    /// The next cycle must read the DCS itself, not a cached copy, because the next step depends on
    /// something just written.
    pub want_latest: bool,
    /// A start of PostgreSQL was requested, and its result is not judged yet. (HA-054)
    pub recovering: bool,
    pub rewind: RewindState,
    /// Number of failed runs of pg_rewind in a row. (HA-315)
    pub rewinds_failed: u32,
    /// The rounds of such runs that were given up. (HA-386)
    pub rewind_rounds: RepeatBackoff,
    pub gate: GateMemory,
    pub progress: ProgressWatch,
    pub target_timeline: TargetTimeline,
    /// The position that this standby had replayed in the last cycle. (HA-382)
    pub last_replayed: Option<Lsn>,
    /// Last time at which a standby that does not stream checked whether it can follow. (PG-143)
    pub rewind_asked_at: Millis,
    /// Single-user recovery was tried in this outage. (HA-044)
    pub recovered_in_single_user_mode: bool,
    /// Crashes of the primary that were answered by a start in place, not older than
    /// `primary_start_timeout`. (HA-313)
    pub crashes: Vec<Millis>,
    /// Start of the time without a leader, and whether WAL still arrives. (CFG-420)
    pub leaderless: Option<LeaderlessSince>,
    /// The version of an empty `initialize`, and since when no member seems to be creating the
    /// cluster. (HA-308)
    pub abandoned: Option<(Version, Millis)>,
    /// Last time at which this member released the leader lock because it should not lead, for
    /// example after a refused promotion. (HA-083)
    pub released_at: Option<Millis>,
    /// This member released the leader lock because it cannot follow the remote primary. (PG-147)
    pub gave_way: bool,
    /// Time at which this member released the leader lock for another member to take, with
    /// PostgreSQL down here. (HA-026)
    pub left_to_others_at: Option<Millis>,
    pub after_promotion: PromotionCheckpoint,
    /// The timeline for which it was checked whether this primary has made that checkpoint.
    pub checkpoint_judged: Timeline,
    /// PostgreSQL was seen running under this agent as part of the cluster. (HA-038)
    pub joined: bool,
    /// This agent won the race to create the cluster and has not finished. (HA-031)
    pub bootstrapping: bool,
    pub task: Option<RunningTask>,
    /// The version of `/config` that was applied or refused last. (HA-019)
    pub config_seen: Option<Version>,
    /// The upstream does not have all WAL any more that this standby needs. (HA-316)
    pub wal_is_gone: bool,
    /// The position of a standby that restores from an archive, and since when it has been there. (HA-360)
    #[serde(default)]
    pub restored_to: Option<(hathi_dcs::Lsn, Millis)>,
    /// The choice between delta and full copy that a decision has shown last. (PG-636)
    #[serde(default)]
    pub copy_choice: Option<String>,
    /// The duration of the fast stop for which a warning was given, in milliseconds. (HA-321)
    pub slow_stop_said: Option<u64>,
    /// Every member of the last view supports a short ttl, and one is in force. (HA-324)
    pub short_ttl: bool,
    /// Last time at which an existing member needed each slot. (DCS-061)
    pub slots_seen: BTreeMap<String, Millis>,
    /// Position of each slot when this member first observed it as the leader. (PG-276)
    #[serde(default)]
    pub slots_inherited: BTreeMap<String, Lsn>,
    /// The slots that this agent keeps here because a member needed them or an operator declared
    /// them. (PG-267)
    pub slots_kept: BTreeSet<String>,
    /// For each slot that the agent does not know, since when it has had no reader. (PG-456)
    pub slots_unknown: BTreeMap<String, Millis>,
    /// The logical slots that the running task copies.
    pub slots_to_copy: Vec<String>,
    /// The member record says that this standby is about to copy logical slots. (PG-458)
    pub announces_copy: bool,
    /// The member that copies first, and since when this standby waits for it. (PG-458)
    pub copy_awaits: crate::rules::slot_copies::AwaitedMember,
    /// Restarts of the server to copy each logical slot. (PG-273)
    pub slots_copied: BTreeMap<String, RepeatBackoff>,
    /// The start time of the postmaster whose unknown slots were judged last. (PG-267)
    pub slots_judged: Option<String>,
    /// The version of the request for a switchover that waits for failover slots, and since when.
    /// (PG-572)
    pub failover_slots_awaited: Option<(Version, Millis)>,
    /// The timeline of this server, and the primary that began it, as first observed. (PG-147)
    pub timeline_origin: Option<(Timeline, MemberName)>,
    /// The timeline of the primary that this server was last found able to follow, if it is later
    /// than this server's.
    pub expected_timeline_origin: Option<(Timeline, MemberName)>,
    /// The primary that began the timeline which this agent found at its start has been looked up.
    /// (PG-147)
    pub origin_checked: bool,
    /// A promotion by this agent succeeded; the next observation of the primary shows its timeline.
    pub promoted: bool,
    /// The timeline of the last promotion by this agent.
    pub promoted_to: Option<Timeline>,
    /// The timeline of the leader that this member followed last; a higher one requests a
    /// divergence check. (HA-125)
    pub leader_timeline: Timeline,
    /// Time at which it was noticed that this standby does not stream, or last checked why.
    pub not_streaming_since: Option<Millis>,
    /// The upstream that the last reload set (`None`: no upstream), and when. (HA-125)
    pub last_follow_reload: Option<(Option<MemberName>, Millis)>,
    /// The member record that was written last, and when.
    pub published: Option<(MemberData, Millis)>,
    pub was_paused: bool,
    /// This member owned the lock as a standby leader, and no guard is armed for it. (HA-110)
    pub standby_leader: bool,
    /// A failover requested in a pause stopped this primary; it is started again as a replica.
    /// (HA-040)
    pub owes_restart: bool,
    /// The version of the request for which this primary was demoted, so that no request demotes it
    /// twice. (INV-24)
    pub demoted_for: Option<Version>,
    pub failsafe: crate::loop_state::FailsafeState,
    /// The running demotion releases the leader lock, so the lock must not be requested again.
    pub giving_up: bool,
    /// The running task was cancelled, and has not ended yet. (HA-160, HA-162, HA-163)
    pub task_cancelled: bool,
    /// The leader lock must be released when the cancelled task has ended. (HA-160)
    pub release_after_task: bool,
    /// The time limit that a restart command set for the start, in milliseconds, until the server
    /// has started. (HA-058)
    pub start_timeout: Option<u64>,
    /// The operator's command for the cycle that begins, which takes it.
    pub command: Option<hathi_model::command::MemberCommand>,
    /// A restart that an operator scheduled. (HA-078)
    pub scheduled_restart: Option<hathi_model::command::ScheduledRestart>,
    /// Synchronous standbys. (section 12)
    pub sync: crate::loop_state::SyncMemory,
    /// This standby is stopping or restarting: commits must not wait for it. (HA-197)
    pub withdrawn_from_sync: bool,
    /// This member's part in the last planned change of the leader, for its member record. (REST-504)
    pub handover: Option<HandoverPart>,
    /// The position in `/status` when this member acquired the leader lock, and when it saw that the lock was free;
    /// until its promotion is done. (REST-504)
    pub lock_taken: Option<(Lsn, Millis)>,
}

/// What a member remembers of its own right to lead. (HA-371 … HA-373)
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GateMemory {
    /// This member has passed the gate since its lease began, so no other member can have led meanwhile.
    pub is_admitted: bool,
    /// Why the data here keep this member from leading, as of the last cycle.
    pub ineligible: Option<String>,
    /// The stopped primary whose WAL has this end has lost WAL, and the evidence. The witness may go away.
    pub lost_wal: Option<(WalEnd, String)>,
    pub diverged: Option<DivergedData>,
    /// The note of an earlier agent process about kept data has been read.
    pub has_read_note: bool,
    /// The newest timeline that this agent has known to have a leader.
    pub cluster_timeline: Timeline,
}

/// The state of `/failsafe` that a member remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailsafeState {
    /// The value in the last view; kept when later reads fail.
    pub read: Option<Failsafe>,
    /// Entries that were written since, but not yet seen in a view: they may be in force.
    pub sent: BTreeMap<String, String>,
    /// Last time at which the mode was on.
    pub on_at: Option<Millis>,
    /// Start of this agent's first cycle.
    pub began: Option<Millis>,
}

/// The part of the loop state about synchronous standbys, on a primary.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct SyncMemory {
    /// The value of `synchronous_standby_names` that `mark` belongs to.
    pub names: Option<String>,
    /// The end of the WAL when that value was first seen in force. A standby that has this much has
    /// every commit that was confirmed under an earlier value. (HA-097)
    pub mark: Lsn,
    /// A change was requested, and has not been seen in force yet.
    pub unsettled: bool,
    /// Time at which this primary began to wait for a standby to catch up.
    pub waiting_since: Option<Millis>,
    /// The version of `/sync` by which this member was found eligible.
    pub raced: Option<Version>,
    /// Time of this member's promotion; in quorum mode the standbys then need time to connect.
    /// (HA-200)
    pub promoted_at: Option<Millis>,
    /// The user's own `synchronous_standby_names` is in force again. (HA-196)
    pub handed_back: bool,
    /// Members with whose name another standby connected. They keep their alias as long as this
    /// server is the primary, because a change costs a connection. (HA-341)
    #[serde(default)]
    pub namesakes: Vec<MemberName>,
}
