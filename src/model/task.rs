//! Long work that runs beside the cycles, as data: what to do, and how it ended.

use crate::cluster_history::ClusterHistory;
use crate::effects::{CloneMethod, StartMode};
use crate::restore::RestoreTarget;
use crate::upgrade::UpgradeWork;
use crate::upstream::Upstream;
use hathi_dcs::Millis;
use serde::{Deserialize, Serialize};

/// The work of a restore on the data directory, while PostgreSQL is down. Each can be repeated after an interruption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreWork {
    /// Sets the data aside, runs the method, recovers the backup without clients, and verifies it.
    Recover { id: String, target: RestoreTarget, history: Box<ClusterHistory> },
    /// Removes what `Recover` made, and puts the old data back.
    Undo { id: String },
    /// Keeps what `Recover` made.
    Finish,
    /// Sets the data of a standby aside, so that it copies the restored ones.
    SetAside { id: String },
}

/// The kind of a task, for the decisions while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskKind {
    Bootstrap,
    Clone,
    StartAsPrimary,
    Follow,
    Promote,
    Demote,
    Rewind,
    SingleUser,
    CopySlots,
    Restart {
        primary: bool,
    },
    Restore,
    /// `is_cancellable`: the work is long, and is of no use after the end of the upgrade.
    Upgrade {
        primary: bool,
        is_cancellable: bool,
    },
}

impl TaskKind {
    /// True if PostgreSQL may be a primary during the task or at its end.
    pub fn concerns_a_primary(self) -> bool {
        match self {
            Self::Bootstrap
            | Self::Restore
            | Self::StartAsPrimary
            | Self::Promote
            | Self::Demote
            | Self::Upgrade { primary: true, .. }
            | Self::Restart { primary: true } => true,
            Self::Clone
            | Self::Follow
            | Self::Rewind
            | Self::SingleUser
            | Self::CopySlots
            | Self::Upgrade { primary: false, .. }
            | Self::Restart { primary: false } => false,
        }
    }
}

/// The reason for a demotion. It determines how the primary is stopped, and when the leader lock is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Demotion {
    /// A switchover: no commit is lost, and the lock is released for the successor.
    Graceful,
    /// The primary must not go on, for example because its start takes too long; the lock is
    /// released.
    Immediate,
    /// This member does not own the lock any more.
    LostLock,
    /// The cluster follows another one from now on.
    Cluster,
    /// DCS outage. The lease ends at this moment, if it has not ended.
    Offline { until: Option<Millis> },
}

/// One task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Creates the cluster.
    Bootstrap,
    /// Creates a standby cluster: a copy of the remote primary.
    BootstrapStandbyLeader { remote: Upstream },
    /// Copies the data directory and starts following.
    Clone { source: Upstream, follow: Upstream },
    /// Restores the data directory from a backup while there is no leader, and starts it as a
    /// standby without an upstream.
    CloneWithoutLeader,
    /// Replaces the data directory by a new copy.
    Reinitialize { source: Upstream, follow: Upstream, why: ReinitReason },
    /// Brings the data directory up to date by a delta copy from the leader. If that is refused, a full copy of
    /// `fallback` may follow.
    DeltaCopy { leader: Upstream, fallback: Option<Upstream>, why: ReinitReason },
    /// Restarts a crashed primary in place.
    StartAsPrimary { by: Millis },
    /// Starts or restarts the server as a standby of this upstream, or without one.
    Follow { upstream: Option<Upstream>, restart: bool },
    /// Promotes the standby that owns the leader lock.
    Promote,
    /// Stops a primary.
    Demote(Demotion),
    /// Rewinds the data directory to `source`, and starts it as a standby of that. `delta_copy`: one follows if the
    /// WAL since the divergence is gone.
    Rewind { source: Upstream, stop_first: bool, delta_copy: bool },
    /// Runs crash recovery in single-user mode.
    SingleUser,
    /// Copies logical slots that only the leader has. The server is stopped and started for it.
    CopySlots { source: Upstream, names: Vec<String> },
    /// Restarts the server for an operator, and waits at most `timeout_ms` for the start.
    Restart { how: StartMode, timeout_ms: u64 },
    /// Stops the server for a restore of the cluster, and releases the leader lock.
    StopForRestore,
    /// Does this member's work in a restore of the cluster.
    Restore(RestoreWork),
    /// Does this member's work in a major upgrade. `primary`: it may run a primary meanwhile.
    Upgrade { work: UpgradeWork, primary: bool },
}

/// The reason to replace a data directory by a new copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReinitReason {
    /// Its history diverged from the leader's.
    Diverged,
    /// pg_rewind failed.
    RewindFailed,
    /// It gets no WAL, as when no server has that any more.
    WalIsGone,
    /// An operator asked for it. `from_leader`: copy from the leader only, by a base backup.
    /// `force`: the old data may be removed first if there is no room for both.
    Asked { from_leader: bool, force: bool },
}

impl ReinitReason {
    /// Returns the method of the copy. Only for an operator may a method use the existing data.
    pub fn method(self) -> CloneMethod {
        match self {
            Self::Asked { from_leader: false, .. } => CloneMethod::ConfiguredMethods,
            Self::Asked { from_leader: true, .. } => CloneMethod::BaseBackup,
            Self::Diverged | Self::RewindFailed | Self::WalIsGone => CloneMethod::FromScratch,
        }
    }
}

impl Task {
    /// The name in the log and in REST responses.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Bootstrap => "bootstrap",
            Self::BootstrapStandbyLeader { .. } => "bootstrap_standby_leader",
            Self::Clone { .. } => "bootstrap from leader",
            Self::CloneWithoutLeader => "bootstrap (without leader)",
            Self::Reinitialize { why: ReinitReason::Asked { .. }, .. }
            | Self::DeltaCopy { why: ReinitReason::Asked { .. }, .. } => "reinitialize",
            Self::DeltaCopy { .. } => "delta copy",
            Self::Reinitialize {
                why: ReinitReason::Diverged | ReinitReason::RewindFailed, ..
            } => "reinitializing due to diverged timelines",
            Self::Reinitialize { why: ReinitReason::WalIsGone, .. } => {
                "reinitializing because the WAL is gone"
            }
            Self::StartAsPrimary { .. } => "starting primary after failure",
            Self::Follow { restart: true, .. } => "changing primary_conninfo and restarting",
            Self::Follow { restart: false, .. } => "starting as a standby",
            Self::Promote => "promote",
            Self::Demote(Demotion::Graceful) => PLANNED_DEMOTION,
            Self::Demote(Demotion::Cluster) => "demoting to a standby cluster",
            Self::Demote(_) => "demote",
            Self::Rewind { .. } => "running pg_rewind",
            Self::CopySlots { .. } => "copy_logical_slots",
            Self::SingleUser => "doing crash recovery in a single user mode",
            Self::Restart { .. } => RESTART,
            Self::StopForRestore => "stopping for the restore",
            Self::Restore(_) => "restore",
            Self::Upgrade { .. } => "upgrade",
        }
    }

    /// True if an operator waits for it. Then an earlier failure of the same kind does not delay
    /// it.
    pub fn is_operator_request(&self) -> bool {
        match self {
            Self::DeltaCopy { why, .. } => matches!(why, ReinitReason::Asked { .. }),
            Self::Restart { .. } | Self::Reinitialize { why: ReinitReason::Asked { .. }, .. } => {
                true
            }
            Self::Reinitialize {
                why: ReinitReason::Diverged | ReinitReason::RewindFailed | ReinitReason::WalIsGone,
                ..
            }
            | Self::Bootstrap
            | Self::BootstrapStandbyLeader { .. }
            | Self::Clone { .. }
            | Self::CloneWithoutLeader
            | Self::StartAsPrimary { .. }
            | Self::Follow { .. }
            | Self::Promote
            | Self::Demote(_)
            | Self::Rewind { .. }
            | Self::CopySlots { .. }
            | Self::StopForRestore
            | Self::Restore(_)
            | Self::Upgrade { .. }
            | Self::SingleUser => false,
        }
    }

    /// The server from which a copy or a rewind reads.
    pub fn source(&self) -> Option<&Upstream> {
        if let Self::Clone { source, .. }
        | Self::Reinitialize { source, .. }
        | Self::DeltaCopy { leader: source, .. }
        | Self::Rewind { source, .. } = self
        {
            return Some(source);
        }
        None
    }

    pub fn kind(&self) -> TaskKind {
        match self {
            Self::Bootstrap | Self::BootstrapStandbyLeader { .. } => TaskKind::Bootstrap,
            Self::Clone { .. }
            | Self::CloneWithoutLeader
            | Self::Reinitialize { .. }
            | Self::DeltaCopy { .. } => TaskKind::Clone,
            Self::StartAsPrimary { .. } => TaskKind::StartAsPrimary,
            Self::Follow { .. } => TaskKind::Follow,
            Self::Promote => TaskKind::Promote,
            Self::Demote(_) | Self::StopForRestore => TaskKind::Demote,
            Self::Restore(_) => TaskKind::Restore,
            Self::Upgrade { primary, work } => TaskKind::Upgrade {
                primary: *primary,
                is_cancellable: *work == UpgradeWork::UpgradePrimary,
            },
            Self::Rewind { .. } => TaskKind::Rewind,
            Self::SingleUser => TaskKind::SingleUser,
            Self::CopySlots { .. } => TaskKind::CopySlots,
            Self::Restart { how, .. } => {
                TaskKind::Restart { primary: *how == StartMode::AsPrimary }
            }
        }
    }
}

/// The name of the planned demotion, by which clients of `/decisions` know it.
pub const PLANNED_DEMOTION: &str = "switchover: demote";
/// The name of a restart, likewise.
pub const RESTART: &str = "restart";

/// The report of a task to the next cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskReport {
    pub kind: TaskKind,
    pub outcome: TaskOutcome,
}

impl std::fmt::Display for TaskReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            TaskKind::StartAsPrimary => f.write_str("Start as primary: "),
            TaskKind::SingleUser => f.write_str("Crash recovery: "),
            TaskKind::CopySlots => f.write_str("Copy of slots: "),
            TaskKind::Restart { .. } => f.write_str("Restart: "),
            TaskKind::Upgrade { .. } => f.write_str("Upgrade: "),
            TaskKind::Bootstrap
            | TaskKind::Clone
            | TaskKind::Follow
            | TaskKind::Promote
            | TaskKind::Demote
            | TaskKind::Rewind
            | TaskKind::Restore => write!(f, "{:?}: ", self.kind),
        }?;
        match &self.outcome {
            TaskOutcome::StillStarting => f.write_str("is still starting"),
            TaskOutcome::Done => f.write_str("done"),
            TaskOutcome::FellBack(why) => write!(f, "fell back: {why}"),
            TaskOutcome::Failed(why) => write!(f, "failed: {why}"),
            TaskOutcome::DataKept(why) => write!(f, "data kept: {why}"),
            TaskOutcome::PromotionRefused(why) => write!(f, "refused: {why}"),
            TaskOutcome::Fatal(why) => write!(f, "fatal: {why}"),
        }
    }
}

/// The result of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskOutcome {
    Done,
    /// The server lives, but did not accept connections in the given time.
    StillStarting,
    /// The server runs after a restart, but not as configured, and why. Only the operator takes this for a failure.
    FellBack(String),
    /// It failed, and why. The next cycle observes and decides again.
    Failed(String),
    /// No copy or rewind was made, and why. The data directory is as before.
    DataKept(String),
    /// The user's script forbade the promotion.
    PromotionRefused(String),
    /// The agent cannot go on.
    Fatal(String),
}

impl TaskOutcome {
    /// The reason why the task did not reach its aim, if it did not.
    pub fn failure(&self) -> Option<&str> {
        match self {
            Self::Done | Self::StillStarting | Self::FellBack(_) => None,
            Self::Failed(why)
            | Self::DataKept(why)
            | Self::PromotionRefused(why)
            | Self::Fatal(why) => Some(why),
        }
    }
}
