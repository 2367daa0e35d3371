//! A delta copy as the core sees it: the request, and why it may not be carried out.

use crate::upstream::Upstream;
use serde::{Deserialize, Serialize};

/// The request to bring the data directory up to date by the pages that changed on another member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaRequest {
    pub source: Upstream,
    /// The REST API of the source's agent, which takes part in the audit.
    pub api_url: Option<String>,
    pub reason: DeltaReason,
    /// A full copy follows a refusal. Otherwise a delta copy is made even if it saves little.
    pub has_alternative: bool,
}

/// The occasion for a delta copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaReason {
    /// An operator asked for a new copy, perhaps because the data are damaged.
    Asked,
    /// A standby waits for WAL.
    WalIsGone,
    /// pg_rewind has just ended, and the source may have removed the WAL since the divergence.
    Rewound,
}

/// The reason why no delta copy is made. The texts are single lines for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaRefusal {
    /// The WAL that this member needs can still be had. The data directory is unchanged.
    NotNeeded,
    /// The data directory is unchanged, and a full copy may replace it.
    UseFullCopy(String),
    /// The data directory is unchanged and must stay: a full copy is forbidden, or would fail too.
    KeepData(String),
    /// The proved copy is half applied. The data directory counts as empty, and the next clone continues.
    Interrupted(String),
}

/// A step that the data directory needs before a server may start in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingStep {
    /// It was rewound. Without the WAL since the divergence, PostgreSQL would replay its own lost WAL again
    /// (tests/upstream/rewind-replays-lost-wal.sh).
    CheckWal,
    /// A proved delta copy is half applied. The rest needs no other server.
    ApplyDelta,
}
