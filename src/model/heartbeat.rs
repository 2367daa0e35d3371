//! Heartbeats: the small question by which members see that another one lives, and what it has done about a silent
//! primary.

use hathi_dcs::{Lsn, MemberName, Timeline};
use serde::{Deserialize, Serialize};

/// What a standby tells the primary when it asks for a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub from: MemberName,
    /// The answer to the last ping did not arrive, or the standby has detached.
    pub has_missed: bool,
}

/// The answer of a member, from its memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// It acts as the owner of the leader lock.
    pub has_lease: bool,
    /// It has released the leader lock, or it has a lease from the store and neither relies on a failsafe promise nor
    /// asks for one.
    #[serde(default)]
    pub needs_no_promise: bool,
    /// Its PostgreSQL is a primary, or may be one in a moment.
    pub may_write: bool,
    /// It runs Patroni, which never detaches.
    pub cannot_detach: bool,
    pub detachment: Option<Detachment>,
    /// The primary that has not answered it for more than half of `fast_failover_timeout`.
    pub silent_primary: Option<MemberName>,
    /// The ping has failed its access checks, and does not count.
    pub refuses_ping: bool,
    /// Its commits have stopped, and it leaves the leader lock to the standbys.
    pub gives_way: bool,
}

/// The positions of the local server, which cost it far less than an observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalSample {
    Primary {
        inserted: Lsn,
        flushed: Lsn,
        /// `synchronous_standby_names`, and the position that each connected one of them has flushed.
        names: String,
        confirmed: Vec<Lsn>,
    },
    Standby {
        /// The end of the WAL that it has received or replayed.
        received: Lsn,
    },
    /// It does not run, or is in a recovery that admits no session.
    Down,
    /// It reacts neither to a query nor to a new connection.
    Silent,
    /// It lives, but is too busy for the query, or refuses it.
    Unknown,
}

/// What is seen of a primary whose commits have stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallCause {
    Crash,
    Hang,
    Disk,
    Standbys,
}

impl StallCause {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Crash => "PostgreSQL has crashed",
            Self::Hang => "PostgreSQL does not answer",
            Self::Disk => "a disk does not answer",
            Self::Standbys => "the standbys do not confirm",
        }
    }
}

/// The promise of a standby that it confirms no more commits to a primary. It streams from that member again only if
/// the member owns the leader lock, according to a read that began after the promise was last shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detachment {
    pub from: MemberName,
    /// The end of the standby's WAL after its receiver had ended.
    pub timeline: Option<Timeline>,
    pub lsn: Lsn,
}

/// What happened beside the cycles, for the log, the metrics and the health checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatEvent {
    /// This standby deleted the leader lock of a primary that is silent, or confirms no commit.
    Revoked(MemberName),
    /// It would have done so, if `fast_failover` were `on`.
    WouldRevoke(MemberName),
    /// No commit passes on this primary, which gives way from now on.
    Stalled(StallCause),
    /// This primary hears neither its standbys nor the DCS: it turns its clients away.
    Isolated,
    /// That is over.
    Reconnected,
    /// It has lasted too long, and PostgreSQL is stopped.
    SteppedDown,
}
