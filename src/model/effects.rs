//! The parameters and results of effects on PostgreSQL.

use crate::serde_help::StaticStr;
use crate::upstream::Upstream;
use hathi_dcs::{Lsn, MemberName, Millis};
use serde::{Deserialize, Serialize};

/// PostgreSQL's shutdown modes that the agent uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopMode {
    Fast,
    Immediate,
}

/// The receivers that a stop has to wait for when they make no progress. It never waits long for
/// logical receivers, which continue later from where they were.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WalReceivers {
    /// All of them, for as long as PostgreSQL itself waits.
    #[default]
    All,
    /// All standbys, because the next leader needs their votes. Other receivers are ended as for `Successors`.
    AllStandbys,
    /// These members, until one of them has all WAL: one of them takes over.
    Successors(Vec<MemberName>),
    /// None of them: no other member takes over.
    None,
}

/// The receivers for which a running stop waits no longer, whatever its request has said.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedReceivers {
    /// Members whose machines are silent. Their WAL senders end if they stand still.
    pub silent: Vec<MemberName>,
    /// Every receiver, also one that makes progress: the successor has all WAL, and its commits wait for this server.
    pub all: bool,
}

/// A request to stop PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRequest {
    pub mode: StopMode,
    /// Runs a CHECKPOINT first, so that the shutdown itself is short.
    pub checkpoint: bool,
    /// The checkpoint and the script `before_stop` are done: [`Postgres::prepare_stop`] and the script ran with this
    /// request. Also set for a stop that must wait for neither.
    ///
    /// [`Postgres::prepare_stop`]: crate::ports::Postgres::prepare_stop
    pub prepared: bool,
    /// Time at which the stop becomes immediate; later it kills. `None`: it takes as long as it
    /// takes.
    pub immediate_at: Option<Millis>,
    pub wait_for: WalReceivers,
}

/// The progress of a stop, in this order; the last item is `Stopped` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopProgress {
    /// No client backend is left, so no commit can be acknowledged any more.
    SafePoint,
    /// The shutdown checkpoint is written, and the postmaster still lives; `previous` is the
    /// position to publish.
    ShutDown {
        checkpoint: Lsn,
        previous: Lsn,
    },
    /// Every process has got SIGKILL, so none runs its program again. The kernel still holds the postmaster, as on a
    /// disk that hangs.
    Killed,
    Stopped,
    Failed(String),
}

/// The method by which a data directory is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloneMethod {
    /// The configured replica methods, in their order.
    ConfiguredMethods,
    /// The same methods, and none of them may use the old data.
    FromScratch,
    /// A base backup, whatever is configured: an operator wants the leader's own files.
    BaseBackup,
    /// The methods that need no server to copy from; the source is ignored.
    WithoutLeader,
}

/// The role in which PostgreSQL starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartMode {
    /// Without standby configuration. (INV-19)
    AsPrimary,
    /// As a standby of this upstream, or without one.
    AsStandby(Option<Upstream>),
}

/// The result of a start that did not fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartOutcome {
    Ready,
    /// The server is ready, but did not start with the configured values of these settings.
    FellBack(String),
    /// The postmaster lives, but did not accept connections by the deadline.
    StillStarting,
}

/// A failed operation on PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PgError {
    /// [`Postgres::cancel`](crate::ports::Postgres::cancel) was called; the child process is gone.
    #[error("cancelled")]
    Cancelled,
    /// Not done by the deadline. The next observation shows the state.
    #[error("{what} was not done within {waited_ms} ms")]
    TimedOut {
        #[serde(deserialize_with = "crate::serde_help::word")]
        what: StaticStr,
        waited_ms: u64,
    },
    /// A process of the server that has to take part does not run at all, so only the end of the server helps.
    #[error("a process of PostgreSQL reacts to no signal")]
    Hung,
    /// It ran and failed; `why` has the last lines of its output.
    #[error("{what} failed: {why}")]
    Failed {
        #[serde(deserialize_with = "crate::serde_help::word")]
        what: StaticStr,
        why: String,
    },
}

impl PgError {
    /// Returns the error of an operation that failed for this reason.
    pub fn failed(what: &'static str, why: impl ToString) -> Self {
        Self::Failed { what, why: why.to_string() }
    }
}
