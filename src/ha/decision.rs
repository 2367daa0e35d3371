//! What a situation asks for: a status line and one action.
//!
//! A decision has no effect by itself. `cycle::perform` checks what the action needs, and carries it out.

use hathi_dcs::{Millis, Version};
use hathi_model::event::LoopExit;
use hathi_model::task::Task;
use hathi_model::testing::branch_coverage;

/// The last step of a situation.
#[derive(Debug)]
pub enum Action {
    /// Does nothing more in this cycle.
    Wait,
    /// Releases the leader lock of a member that accepts no writes.
    Release(ReleaseCause),
    /// Stops PostgreSQL, which must not go on. The cause decides how, and what becomes of the leader lock.
    Demote(DemotionCause),
    /// Starts other long work, such as a promotion.
    Start(Task),
    /// Ends the HA loop, and with it the agent.
    Exit(LoopExit),
}

/// Every cause for which a cycle releases the leader lock without a demotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseCause {
    /// PostgreSQL has crashed, and the configuration prefers a failover to a start in place.
    Crashed,
    /// PostgreSQL does not run after it was started.
    StartFailed,
    /// The own data, or the answer of another member, show that this member must not be the primary.
    FailedGate,
    /// The disk of the WAL or of a tablespace does not answer, and another member can take over.
    DiskUnresponsive,
    /// The data directory is empty, cannot be read, or belongs to another cluster.
    NoData,
    /// pg_rewind did not finish, and the owner of the lock removes no data. (INV-20)
    UnfinishedRewind,
    /// The standby leader cannot follow the remote primary, and another member can.
    Diverged,
    /// The guard or a required watchdog does not work.
    CannotFence,
    /// This standby does not know the configuration of the cluster.
    UnknownConfiguration,
    /// This standby has promised a primary in failsafe mode not to lead.
    Promised,
    /// Another member has led since this standby was found eligible.
    Superseded,
    /// The synchronous standbys are no longer those on which the election relied.
    VotersChanged,
    /// The lock has come back with the old records of the DCS.
    OutdatedLock,
    /// PostgreSQL was stopped for a restore of the cluster.
    Restore,
    /// In a pause, the operator has stopped PostgreSQL or has made it a standby.
    Paused,
}

/// Every cause for which a cycle demotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemotionCause {
    /// An operator asked for a switchover or a failover, in this version of `/failover`.
    Requested(Version),
    /// The cluster follows another one from now on.
    StandbyCluster,
    /// The start takes too long, and another member can take over.
    StartTimedOut,
    /// The promotion makes no progress, and another member can take over.
    PromotionTimedOut,
    /// PostgreSQL hangs, and another member can take over.
    Hung,
    /// A running primary has found the lock in its name, and fails the gate.
    FailedGate,
    /// PostgreSQL runs, and its data directory is gone or cannot be read.
    NoData { holds_lock: bool },
    /// A primary without the lock must not run during a restore of the cluster.
    Restore,
    /// This primary owns the lock, but another member has led meanwhile.
    Superseded,
    /// A required watchdog does not work.
    CannotFence,
    /// A write to the data directory does not end, and another member can take over.
    DiskUnresponsive,
    /// This member does not own the lock, or does not have its name.
    NoLock,
    /// The DCS does not answer, and the lease ends at this moment, if it has not ended.
    LeaseEnds { until: Option<Millis> },
}

/// The conclusion of a situation.
#[derive(Debug)]
pub struct Decision {
    /// The status line, in Patroni's words where Patroni has one.
    pub line: String,
    /// The status line says no more than that nothing was to be done.
    pub is_idle: bool,
    pub action: Action,
    /// Start of the next cycle, if `loop_wait` would start it later.
    pub again_at: Option<Millis>,
}

impl Decision {
    #[cfg_attr(feature = "mutations", track_caller)]
    fn new(line: impl Into<String>, action: Action) -> Self {
        branch_coverage::mark_reached();
        Self { line: line.into(), is_idle: false, action, again_at: None }
    }

    /// Nothing but a status line.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn line(line: impl Into<String>) -> Self {
        Self::new(line, Action::Wait)
    }

    /// Asks for the release of the leader lock.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn release(line: impl Into<String>, cause: ReleaseCause) -> Self {
        Self::new(line, Action::Release(cause))
    }

    /// Asks for a demotion.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn demote(line: impl Into<String>, cause: DemotionCause) -> Self {
        Self::new(line, Action::Demote(cause))
    }

    /// Asks for a task that is no demotion.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn task(line: impl Into<String>, task: Task) -> Self {
        Self::new(line, Action::Start(task))
    }

    /// Asks for the end of the agent.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn exit(line: impl Into<String>, exit: LoopExit) -> Self {
        Self::new(line, Action::Exit(exit))
    }

    /// Sets [`Self::is_idle`].
    pub fn idle(self, is_idle: bool) -> Self {
        Self { is_idle, ..self }
    }

    /// Starts the next cycle at this moment at the latest.
    pub fn again_at(mut self, at: Millis) -> Self {
        self.again_at = Some(self.again_at.map_or(at, |other| other.min(at)));
        self
    }
}
