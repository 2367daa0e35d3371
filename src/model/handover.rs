//! A planned change of the leader, as routers and operators see it.

use hathi_dcs::MemberName;

/// A planned change of the leader that the old leader has announced. PostgreSQL still serves its clients then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedHandover {
    /// Unique among the changes of this cluster. Routers name it when they have paused their clients.
    pub id: String,
    /// When the old leader began to prepare it: its wall clock, in ISO 8601.
    pub at: String,
    /// `switchover`, `failover`, `shutdown` or `upgrade`.
    pub reason: String,
    pub from: MemberName,
    /// The next leader, if an operator named it or only one member can take over.
    pub to: Option<MemberName>,
}

/// The steps of a planned change of the leader, in their order. Each ends where the next one begins; the first
/// one begins with the announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverStep {
    /// The routers that pause their clients have done so, or the time for it is over.
    RoutersPaused,
    /// No client is left that could commit.
    WritesStopped,
    /// A member that may take over has the shutdown checkpoint, or PostgreSQL is stopped.
    CheckpointReceived,
    LockReleased,
    /// The next leader's PostgreSQL is a primary.
    Promoted,
    /// The next leader answers on `/primary`, and has the standbys for which a commit waits.
    WritesAccepted,
}

impl HandoverStep {
    pub const ALL: [Self; 6] = [
        Self::RoutersPaused,
        Self::WritesStopped,
        Self::CheckpointReceived,
        Self::LockReleased,
        Self::Promoted,
        Self::WritesAccepted,
    ];

    /// The spelling in the member record, the REST API and the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RoutersPaused => "routers_paused",
            Self::WritesStopped => "writes_stopped",
            Self::CheckpointReceived => "checkpoint_received",
            Self::LockReleased => "lock_released",
            Self::Promoted => "promoted",
            Self::WritesAccepted => "writes_accepted",
        }
    }
}

/// The duration of each step in milliseconds, in the order of [`HandoverStep::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandoverTimes(pub [u64; HandoverStep::ALL.len()]);

impl HandoverTimes {
    /// Each step with its duration.
    pub fn steps(self) -> impl Iterator<Item = (HandoverStep, u64)> {
        HandoverStep::ALL.into_iter().zip(self.0)
    }

    /// The time from the signal that stops PostgreSQL until the next leader accepts writes.
    pub fn without_writes_ms(self) -> u64 {
        self.0[1..].iter().sum()
    }
}
