//! The names of the reasons for which a cycle decides as it does.

use serde::{Deserialize, Serialize};

/// The name of a reason, such as `peer_is_ahead` in `/decisions`. The names are not stable.
///
/// The words of a reason stand where `src/ha` gives it. Cycles with equal status lines and equal names count as
/// repetitions, in the log and in the decision log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[rustfmt::skip]
pub enum Rule {
    // The leader lock and its lease.
    DcsUnreadable, LockLost, LockNotRenewed, LeaseDeadline, LockRechecked, OldObservation,
    StaleLock, PrimaryWithoutLock, LockLostInStart, TaskCancelled, TaskStopped, SlowStop, ShortTtl,
    Superseded,
    // The refusals of an election.
    Abstaining, Nofailover, IneligibleData, Unfit, NotRunning, OutsideFailsafe, Lags, OldTimeline,
    StalePrimary, PeerIsPrimary, PeerHasNewerTimeline, MayHavePromised, TooFewVotes, RemoteTimeline,
    NotSynchronous, PeerIsAhead, PeerIsFitter, PeerHasBetterSite, PeerHasPriority,
    PeerHasReplayedMore, PeerIsUpdated, NoElectionInPause, UnclearPause, OutdatedElection,
    // The race and the promotion.
    Healthiest, Race, RaceLost, PreferenceExpired, FetchingWal, RaceBackoff, Detachment,
    NotDetached, DetachmentEnded, ClaimRefused, KeptDown, WatchdogFailed, CannotFence,
    AwaitsFormerPrimary, TimelineNotReserved, PromotionTimedOut, UnreachableTimeline,
    PromotionCheckpoint, HungArchive,
    // The records in the DCS.
    MissingInitialize, MissingConfig, RecordNotWritten, HistoryWritten, ConfigRejected,
    UnknownConfig, AutomaticConfig, DcsOutdated, LockReclaimed, OldRecords, NameTaken, UnprovenLock,
    NameVacant,
    // An outage of the DCS, and failsafe mode.
    OutageInPause, StandbyAwaitsDcs, LeaseEnds, FailsafeAccepted, FailsafeRefused, NoFailsafeMap,
    Promised,
    // The creation of a cluster, and its identifier.
    NoData, Bootstrap, BootstrapAbandoned, NoPermit, UnreadableSystemId, OtherCluster, NoSystemId,
    // A server that has crashed, starts or hangs.
    Unresponsive, YieldsToOthers, Crashed, FailoverAfterCrash, CrashedTooOften, StartInPlace,
    CrashRecovery, RecoveryTimedOut, StartWithLock, StartAsStandby, StartFailed, StartTimedOut,
    StartSucceeded, StartStuck, DiskUnresponsive, Hung, StopHangs,
    // Following.
    Upstream, ApplyDelay, WrongTargetTimeline, WalIsGone, DeltaCopy, UnfinishedCopy, CopyMethod,
    UnusedCopy, NotStreaming,
    // Divergence and rewind.
    UnknownWalEnd, SourceNotReady, LaterTimeline, TimelineHistory, StandbyAtSwitch,
    CheckpointAfterSwitch, PrimaryAtSwitch, UnknownTimeline, UnreadableWalEnd, DisorderedHistory,
    DataKept, AwaitsHistory, Rewind, NoRewindLogin, AwaitsCheckpoint, NoRewind, DivergedDataRemoved,
    AwaitsLeader, UnfinishedRewind,
    // Synchronous replication.
    StandbyCatchesUp, SyncWritten, SyncForPromotion, SyncModeOff, AwaitsStandbys, TooManyMembers,
    SyncPostponed, DuplicateStandbyName, CommitsWait, LockNotRewritten, UnprovenNames, AwaitsProof,
    SilentStandby, BacklogEndsWait, StandbyBacklog, ReplayPaused, SyncNames,
    // Replication slots.
    SlotsNotUpdated, SlotConflict, SlotCopy, UnusableSlotCopy, UnsafeSlots, UnknownSlot,
    AwaitsSlotCopy, SynchronizedSlots, MissingSynchronizedSlot, AwaitsLeadersSlots, ConsumerIsAhead,
    SlotConditions,
    // Switchover and failback.
    Switchover, Schedule, RequestedCandidate, NoSuccessor, NoCleanStop, SwitchoverWaits,
    CatchUpTimedOut, BestSuccessor, ReplayAwaited, RequestNotRewritten, LacksSlots,
    LacksDeclaredSlots, FailbackNotDue, FailbackUnhealthy, FailbackObstacle, FailbackRequested,
    FailbackLimit, FailbackWithdrawn,
    // Commands of an operator.
    Reinitialize, ScheduledRestart, RestartRefused, RestartWaits, RestartCheckpoint,
    // A pause.
    DownInPause, PromotionInPause, StandbyInPause, Paused, PauseEnded,
    // A standby cluster.
    NoLeaderAddress, ClusterPromoted, RemotePromoted, ClusterDemoted, PrimaryRecords,
    // Restore and major upgrade.
    OperationNotWritten, OperationOutdated, Restore, Restored, RestoreUndone, DataBeforeRestore,
    StartAfterRestore, MissingPrograms, GroupsUnreadable, Upgrade, UpgradeEnded,
    // Only under a mutation of the simulator.
    HiddenInput,
}

impl std::fmt::Display for Rule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}
