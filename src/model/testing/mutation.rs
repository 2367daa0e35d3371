//! Mutations: deliberate faults that the simulator must detect.
//!
//! A normal build has none: there `is_mutated` is the constant `false`. With the feature
//! `mutations` a test switches one on for its own thread.

/// One broken rule. Each is checked at the one place where the rule is implemented.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    /// Promotes although the DCS did not grant the leader lock. (INV-3)
    PromoteWithoutLock,
    /// Goes on as a primary after the lease ended, and never arms the guard. (HA-304)
    IgnoreLeaseDeadline,
    /// Counts the lease from the answer, and for longer than the ttl. (INV-28)
    LeaseTooLong,
    /// Releases the leader lock before PostgreSQL stopped. (INV-23)
    ReleaseBeforeStopped,
    /// A replica far behind may win. (HA-095 a)
    LagIsIgnored,
    /// The race does not check whether another member is still a primary or further ahead. (HA-095 d, e)
    RaceAsksNoMember,
    /// A primary whose timeline is older than the cluster's may take the leader lock. (HA-087)
    StalePrimaryRaces,
    /// A diverged former primary follows without a rewind. (HA-047)
    SkipRewind,
    /// Starts PostgreSQL where pg_rewind began to write and did not finish. (HA-350)
    StartsHalfWritten,
    /// Judges a copy by its files, and not by the end of its method. (INV-57)
    HalfCopyCounts,
    /// Removes the old data before a new copy, although there is room for both.
    RemovesDataFirst,
    /// Goes on as a primary although the DCS names another leader. (HA-065)
    KeepAfterLoss,
    /// Treats a DCS outage as a lost lock. (INV-31)
    UnreachableIsLost,
    /// A member tagged nofailover takes part in an election. (HA-089)
    NofailoverRaces,
    /// Works on a data directory of another cluster. (HA-036)
    IgnoreSystemId,
    /// Chooses synchronous standbys as if the primary had no site. (INV-43)
    StandbysOfAnySite,
    /// Uses a value that no port returned. (INV-32)
    HiddenInput,
    /// Keeps the watchdog alive although the DCS did not answer. (HA-172)
    KeepAliveWithoutLock,
    /// Disables the watchdog when a stop begins, not when nothing can be written any more. (HA-104)
    WatchdogOffTooEarly,
    /// Promotes without the watchdog that is required. (HA-100)
    PromoteUnwatched,
    /// Takes part in an election without the watchdog that is required. (HA-091)
    UnwatchedRaces,
    /// Carries out a scheduled command at once. (HA-074, INV-24)
    ScheduleIgnoresTheClock,
    /// A scheduled restart is done although the server was restarted meanwhile. (HA-078)
    ScheduleOutlivesItsServer,
    /// A primary is started again although its lease ended during the restart. (INV-19)
    RestartOutlivesTheLease,
    /// A restart goes on although the lock is gone. (HA-163)
    RestartIgnoresTheLoss,
    /// An empty `initialize` is taken over without waiting. (HA-308, INV-22)
    BootstrapIsTakenOver,
    /// The leader deletes its own data when asked to reinitialize. (HA-055, INV-20)
    LeaderReinitializes,
    /// Goes on without the DCS although a member refused. (INV-16)
    OneRefusalIsEnough,
    /// Runs for leader despite a failsafe promise. (INV-15)
    RaceDespitePromise,
    /// Ends a failsafe promise on which the primary relies. (INV-15)
    EndsNeededPromise,
    /// Gives a failsafe promise while it asks for the leader lock itself. (INV-15)
    PromiseWhileRacing,
    /// Counts the members' failsafe promises from their answers, and for longer. (HA-154)
    FailsafeLeaseTooLong,
    /// A member that is not in `/failsafe` takes part in an election. (HA-092)
    RaceOutsideFailsafe,
    /// In pause a primary without the lock is demoted. (INV-27)
    PauseDemotes,
    /// In pause a stopped PostgreSQL is started. (INV-27)
    PauseStarts,
    /// Commits stop waiting for a standby before `/sync` stops naming it. (HA-098, HA-207)
    NamesShrinkFirst,
    /// `/sync` names a standby before commits wait for it. (HA-098, HA-208)
    RecordGrowsFirst,
    /// A standby counts before it has caught up. (HA-097, HA-211)
    CountUnconfirmed,
    /// `/sync` asks for one vote less than necessary. (HA-205)
    QuorumOffByOne,
    /// An election in quorum mode does not count votes. (HA-095 g)
    VotesAreIgnored,
    /// A member that `/sync` does not name may lead without a proof. (HA-094)
    AnybodyIsSynchronous,
    /// A change of `/sync` passes through a record under which no standby can be elected. (HA-463, INV-49)
    RecordPassesUnelectable,
    /// Promotes with the `/sync` of the former leader. (HA-099)
    PromoteUnprepared,
    /// Promotes the leader of a standby cluster. (HA-110)
    StandbyClusterPromotes,
    /// Takes irreversible steps, however old the observation is. (HA-325)
    ActsOnOldObservations,
    /// Keeps a leader lock that came back after its release. (HA-326)
    KeepsALateKey,
    /// Leaves a watchdog armed that a killed agent had armed. (HA-179)
    WatchdogIsLeft,
    /// Drops the slot of a member as soon as its record is gone. (PG-263, INV-40)
    SlotGoesWithTheRecord,
    /// Consumers of failover slots wait for a standby that is gone. (PG-570, INV-40)
    AbsentStandbyStaysListed,
    /// A standby advances its logical slots past what their consumers confirmed. (PG-273, INV-40)
    SlotPassesItsConsumer,
    /// A new primary takes the position of a slot for that of its consumer. (HA-590, INV-63)
    SlotSpeaksForConsumer,
    /// The consumers of slots that the agents copy wait for no standby. (PG-334, INV-40)
    CopiedSlotsDoNotWait,
    /// A standby runs and votes with the position that it has replayed. (HA-370)
    PositionIsReplayed,
    /// A member that finds the leader lock in its name becomes the primary without any comparison. (HA-372)
    GateIsOpen,
    /// A record or a lock in my name is mine. (HA-440)
    NameIsIdentity,
    /// An agent takes the name of a namesake that is gone, although `/sync` names it. (HA-443)
    NamesakeInheritsVote,
    /// A leader that has passed the gate is not checked again after a crash. (HA-445)
    AdmissionOutlivesCrash,
    /// Takes any answer from a member's address for that member's. (HA-376)
    StrangerCounts,
    /// Follows only if the user for pg_rewind can log in. (HA-375)
    FollowingNeedsRewindLogin,
    /// Always recovers towards the highest timeline of the archive. (HA-380)
    ArchiveChoosesTimeline,
    /// A candidate is promoted although no blocking set has detached. (HA-411)
    PromotesUndetached,
    /// A standby counts as detached after a reload, which leaves its receiver running. (PG-700)
    ReloadDetaches,
    /// The votes from before the acquisition of the lock are not asked for again. (HA-412)
    DetachmentIsNotConfirmed,
    /// A detached standby follows its former primary without a new read. (HA-413)
    AttachesByOldView,
    /// Leaves a cluster of three members without strict mode.
    NeverStrict,
    /// Drops every idle slot that has no entry in `slots`.
    DropsSlotOfConsumer,
    /// Enters no slot of a consumer into `slots`.
    SlotStaysBehind,
    /// Takes a `/sync` that has vanished for one that was never written.
    MissesVanishedSync,
    /// Believes records that are older than those which the member has seen. (HA-451)
    BelievesOldRecords,
    /// The running primary stops for a leader lock from a backup. (HA-452)
    OldLockDemotes,
    /// Rewinds to a leader that old records have chosen. (HA-455)
    OldRecordsJustifyRewind,
    /// Leaves the number of a new timeline to PostgreSQL. (HA-510)
    ReusesTimeline,
    /// Takes every timeline for one of the cluster. (HA-512)
    TrustsAnyTimeline,
    /// Rewinds to a timeline that no leader has begun. (HA-513)
    RewindsToAnyTimeline,
    /// Creates a cluster whenever the DCS has none. (HA-456)
    CreatesSecondCluster,
    /// A primary takes over a `/sync` that its successor wrote. (HA-414)
    OverwritesSuccessor,
    /// A primary that is cut from its standbys does not write its lock. (HA-422)
    NeverRewritesLock,
    /// A primary that hears nothing goes on until its lease ends. (HA-425)
    NeverStepsDown,
    /// A primary does not wait for an election of the DCS. (HA-425)
    StepsDownAtOnce,
    /// The primary of a Citus group stops as late as any other one. (HA-550)
    CitusPrimaryStopsLate,
    /// The successor in a Citus group does not wait for that stop. (HA-551)
    CitusSuccessorDoesNotWait,
    /// A standby revokes the lock although another one hears the primary. (HA-423)
    RevokesAlone,
    /// A primary that hears none of its standbys gives them all up at once. (HA-842)
    CutPrimaryGoesOnAlone,
    /// A primary that hangs keeps its lock. (HA-470)
    HungPrimaryStays,
    /// A silence that is shorter than the ttl counts as a hang. (HA-470)
    HangIgnoresTheTtl,
    /// An operator's failover waits for a clean stop. (HA-471, HA-472)
    FailoverWaitsForServer,
    /// Relies on names that the checkpointer may not have read. (HA-430, HA-431)
    NamesCountAtOnce,
    /// Publishes that all commits wait, whatever is in force on the primary. (HA-570, INV-61)
    CommitsAlwaysWait,
    /// Publishes that all commits wait before the standbys have those that did not. (HA-571, INV-61)
    RepairCountsAtOnce,
    /// Reports no wait, however long it lasts. (HA-385)
    WaitsInSilence,
    /// Takes the data from before a restore for the cluster's. (HA-399)
    OldDataReturn,
    /// Believes a DCS that has forgotten an operation. (HA-504)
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
