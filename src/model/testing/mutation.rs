//! Mutations: deliberate faults that the simulator must detect.
//!
//! A normal build has none: there `is_mutated` is the constant `false`. With the feature
//! `mutations` a test switches one on for its own thread.

/// One broken rule. Each is checked at the one place where the rule is implemented.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    /// Promotes although the DCS did not grant the leader lock. (INV-3)
    PromoteWithoutLock,
    /// Goes on as a primary after the lease ended, and never arms the guard.
    IgnoreLeaseDeadline,
    /// Counts the lease from the answer, and for longer than the ttl. (INV-28)
    LeaseTooLong,
    /// Releases the leader lock before PostgreSQL stopped. (INV-23)
    ReleaseBeforeStopped,
    /// A replica far behind may win.
    LagIsIgnored,
    /// The race does not check whether another member is still a primary or further ahead.
    RaceAsksNoMember,
    /// A primary whose timeline is older than the cluster's may take the leader lock.
    StalePrimaryRaces,
    /// A diverged former primary follows without a rewind.
    SkipRewind,
    /// Starts PostgreSQL where pg_rewind began to write and did not finish.
    StartsHalfWritten,
    /// Judges a copy by its files, and not by the end of its method. (INV-57)
    HalfCopyCounts,
    /// Removes the old data before a new copy, although there is room for both.
    RemovesDataFirst,
    /// Goes on as a primary although the DCS names another leader.
    KeepAfterLoss,
    /// Treats a DCS outage as a lost lock. (INV-31)
    UnreachableIsLost,
    /// A member tagged nofailover takes part in an election.
    NofailoverRaces,
    /// Works on a data directory of another cluster.
    IgnoreSystemId,
    /// Chooses synchronous standbys as if the primary had no site. (INV-43)
    StandbysOfAnySite,
    /// Uses a value that no port returned. (INV-32)
    HiddenInput,
    /// Keeps the watchdog alive although the DCS did not answer.
    KeepAliveWithoutLock,
    /// Disables the watchdog when a stop begins, not when nothing can be written any more.
    WatchdogOffTooEarly,
    /// Promotes without the watchdog that is required.
    PromoteUnwatched,
    /// Takes part in an election without the watchdog that is required.
    UnwatchedRaces,
    /// Carries out a scheduled command at once. (INV-24)
    ScheduleIgnoresTheClock,
    /// A scheduled restart is done although the server was restarted meanwhile.
    ScheduleOutlivesItsServer,
    /// A primary is started again although its lease ended during the restart. (INV-19)
    RestartOutlivesTheLease,
    /// A restart goes on although the lock is gone.
    RestartIgnoresTheLoss,
    /// An empty `initialize` is taken over without waiting. (INV-22)
    BootstrapIsTakenOver,
    /// The leader deletes its own data when asked to reinitialize. (INV-20)
    LeaderReinitializes,
    /// Goes on without the DCS although a member refused. (INV-16)
    OneRefusalIsEnough,
    /// Runs for leader despite a failsafe promise. (INV-15)
    RaceDespitePromise,
    /// Ends a failsafe promise on which the primary relies. (INV-15)
    EndsNeededPromise,
    /// Gives a failsafe promise while it asks for the leader lock itself. (INV-15)
    PromiseWhileRacing,
    /// Counts the members' failsafe promises from their answers, and for longer.
    FailsafeLeaseTooLong,
    /// A member that is not in `/failsafe` takes part in an election.
    RaceOutsideFailsafe,
    /// In pause a primary without the lock is demoted. (INV-27)
    PauseDemotes,
    /// In pause a stopped PostgreSQL is started. (INV-27)
    PauseStarts,
    /// Commits stop waiting for a standby before `/sync` stops naming it.
    NamesShrinkFirst,
    /// `/sync` names a standby before commits wait for it.
    RecordGrowsFirst,
    /// A standby counts before it has caught up.
    CountUnconfirmed,
    /// `/sync` asks for one vote less than necessary.
    QuorumOffByOne,
    /// An election in quorum mode does not count votes.
    VotesAreIgnored,
    /// A member that `/sync` does not name may lead without a proof.
    AnybodyIsSynchronous,
    /// A change of `/sync` passes through a record under which no standby can be elected. (INV-49)
    RecordPassesUnelectable,
    /// Promotes with the `/sync` of the former leader.
    PromoteUnprepared,
    /// Promotes the leader of a standby cluster.
    StandbyClusterPromotes,
    /// Takes irreversible steps, however old the observation is.
    ActsOnOldObservations,
    /// Keeps a leader lock that came back after its release.
    KeepsALateKey,
    /// Leaves a watchdog armed that a killed agent had armed.
    WatchdogIsLeft,
    /// Drops the slot of a member as soon as its record is gone. (INV-40)
    SlotGoesWithTheRecord,
    /// Consumers of failover slots wait for a standby that is gone. (INV-40)
    AbsentStandbyStaysListed,
    /// A standby advances its logical slots past what their consumers confirmed. (INV-40)
    SlotPassesItsConsumer,
    /// A new primary takes the position of a slot for that of its consumer. (INV-63)
    SlotSpeaksForConsumer,
    /// The consumers of slots that the agents copy wait for no standby. (INV-40)
    CopiedSlotsDoNotWait,
    /// A standby runs and votes with the position that it has replayed.
    PositionIsReplayed,
    /// A member that finds the leader lock in its name becomes the primary without any comparison.
    GateIsOpen,
    /// A record or a lock in my name is mine.
    NameIsIdentity,
    /// An agent takes the name of a namesake that is gone, although `/sync` names it.
    NamesakeInheritsVote,
    /// A leader that has passed the gate is not checked again after a crash.
    AdmissionOutlivesCrash,
    /// Takes any answer from a member's address for that member's.
    StrangerCounts,
    /// Follows only if the user for pg_rewind can log in.
    FollowingNeedsRewindLogin,
    /// Always recovers towards the highest timeline of the archive.
    ArchiveChoosesTimeline,
    /// A candidate is promoted although no blocking set has detached.
    PromotesUndetached,
    /// A standby counts as detached after a reload, which leaves its receiver running.
    ReloadDetaches,
    /// The votes from before the acquisition of the lock are not asked for again.
    DetachmentIsNotConfirmed,
    /// A detached standby follows its former primary without a new read.
    AttachesByOldView,
    /// Leaves a cluster of three members without strict mode.
    NeverStrict,
    /// Drops every idle slot that has no entry in `slots`.
    DropsSlotOfConsumer,
    /// Enters no slot of a consumer into `slots`.
    SlotStaysBehind,
    /// Takes a `/sync` that has vanished for one that was never written.
    MissesVanishedSync,
    /// Believes records that are older than those which the member has seen.
    BelievesOldRecords,
    /// The running primary stops for a leader lock from a backup.
    OldLockDemotes,
    /// Rewinds to a leader that old records have chosen.
    OldRecordsJustifyRewind,
    /// Leaves the number of a new timeline to PostgreSQL.
    ReusesTimeline,
    /// Takes every timeline for one of the cluster.
    TrustsAnyTimeline,
    /// Rewinds to a timeline that no leader has begun.
    RewindsToAnyTimeline,
    /// Creates a cluster whenever the DCS has none.
    CreatesSecondCluster,
    /// A primary takes over a `/sync` that its successor wrote.
    OverwritesSuccessor,
    /// A primary that is cut from its standbys does not write its lock.
    NeverRewritesLock,
    /// A primary whose commits have stopped keeps its lock.
    NeverGivesWay,
    /// A primary waits out no stall.
    GivesWayAtOnce,
    /// A primary that gives way creates its revoked lock again.
    TakesLockBack,
    /// A standby replaces a stalled primary without trying whether commits would pass here.
    RevokesUntried,
    /// A standby replaces a primary whose WAL still arrives.
    IgnoresArrivingWal,
    /// A leader that stops for the end of its lease lets the standbys wait until its lock expires.
    LockOutlivesLease,
    /// A winner keeps the lock, however long the DCS does not answer it.
    WinnerWaitsForDcs,
    /// A primary that hears nothing serves its clients until it stops.
    IsolatedPrimaryServes,
    /// A primary that hears nothing goes on until its lease ends.
    NeverStepsDown,
    /// A primary does not wait for an election of the DCS.
    StepsDownAtOnce,
    /// A primary takes the first ping of standbys that return for the announcement of a failover.
    StepsDownAtFirstPing,
    /// The primary of a Citus group stops as late as any other one.
    CitusPrimaryStopsLate,
    /// The successor in a Citus group does not wait for that stop.
    CitusSuccessorDoesNotWait,
    /// A standby revokes the lock although another one hears the primary.
    RevokesAlone,
    /// A primary that hears none of its standbys gives them all up at once.
    CutPrimaryGoesOnAlone,
    /// A primary that hangs keeps its lock.
    HungPrimaryStays,
    /// A silence that is shorter than the ttl counts as a hang.
    HangIgnoresTheTtl,
    /// An operator's failover waits for a clean stop.
    FailoverWaitsForServer,
    /// Relies on names that the checkpointer may not have read.
    NamesCountAtOnce,
    /// Publishes that all commits wait, whatever is in force on the primary. (INV-61)
    CommitsAlwaysWait,
    /// Publishes that all commits wait before the standbys have those that did not. (INV-61)
    RepairCountsAtOnce,
    /// Reports no wait, however long it lasts.
    WaitsInSilence,
    /// Takes the data from before a restore for the cluster's.
    OldDataReturn,
    /// Believes a DCS that has forgotten an operation.
    IgnoresOperationCopy,
}

#[cfg(feature = "mutations")]
mod switch {
    use super::Mutation;
    use std::cell::Cell;

    thread_local! {
        static MUTATION: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Switches one mutation on for this thread; `None`: switches it off.
    pub fn set_mutation(mutation: Option<Mutation>) {
        MUTATION.with(|cell| cell.set(mutation));
    }

    /// True if this mutation is switched on for this thread.
    pub fn is_mutated(mutation: Mutation) -> bool {
        MUTATION.with(|cell| cell.get() == Some(mutation))
    }

    /// Returns another number each time, which no port returned.
    pub fn hidden() -> u64 {
        static COUNTED: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        COUNTED.fetch_add(1, std::sync::atomic::Ordering::SeqCst)
    }
}

#[cfg(feature = "mutations")]
pub use switch::{hidden, is_mutated, set_mutation};

/// Always false in a normal build.
#[cfg(not(feature = "mutations"))]
pub const fn is_mutated(_: Mutation) -> bool {
    false
}

/// Always 0 in a normal build.
#[cfg(not(feature = "mutations"))]
pub const fn hidden() -> u64 {
    0
}
