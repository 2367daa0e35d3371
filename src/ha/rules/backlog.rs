//! The backlog of a standby: WAL that it has received and not replayed. A standby is promoted, and connects to another
//! primary, only after the replay of all of it.

use hathi_dcs::{Lsn, MemberData, Millis};
use serde::{Deserialize, Serialize};

/// Bytes that count as nothing. The last record of a dead primary may be cut off, and is then never replayed.
const MARGIN: u64 = 1 << 20;
/// Time in milliseconds within which a replay has to end for commits to wait for it.
const REPLAY_LIMIT_MS: u64 = 1_000;
/// Shortest time between two samples, in milliseconds. The answer of a member may be 50 ms old.
pub const SAMPLE_INTERVAL_MS: u64 = 150;

/// Returns the bytes by which a replay is behind this position; `None`: few, or unknown.
pub fn behind(replayed: Option<Lsn>, position: Option<Lsn>) -> Option<u64> {
    Some(position?.0.saturating_sub(replayed?.0)).filter(|bytes| *bytes > MARGIN)
}

/// Returns the backlog that a member's record shows, in bytes; `None`: little, or unknown.
pub fn recorded_backlog(data: &MemberData) -> Option<u64> {
    behind(data.replay_lsn, data.lsn())
}

/// The position of another member's replay, and the time of that answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaySample {
    pub replayed: Lsn,
    pub at: Millis,
}

/// True if a backlog of this many bytes does not end in a moment, at the rate between the two samples.
pub fn is_late(bytes: u64, first: ReplaySample, second: ReplaySample) -> bool {
    let progress = second.replayed.0.saturating_sub(first.replayed.0);
    bytes.saturating_mul(second.at.since(first.at)) > progress.saturating_mul(REPLAY_LIMIT_MS)
}
