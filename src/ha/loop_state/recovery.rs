//! What a member remembers of the crashes and the starts of its PostgreSQL.

use hathi_dcs::Millis;
use serde::{Deserialize, Serialize};

/// Time for which PostgreSQL stays down after its member released the leader lock, so that another member gets it. A
/// crash recovery here would write WAL, with which this member could win the election again.
const YIELD_MS: u64 = 2_000;

/// The state of a member whose PostgreSQL is down or starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecoveryState {
    /// A start of PostgreSQL was requested, and its result is not judged yet.
    pub is_start_pending: bool,
    /// The time limit that a restart command set for the start, in milliseconds, until the server has started.
    pub start_timeout_ms: Option<u64>,
    /// Single-user recovery was tried in this outage.
    pub ran_single_user: bool,
    /// The leader lock must be released when the cancelled crash recovery has ended.
    pub must_release_lock: bool,
    /// Crashes of the primary that were answered by a start in place, not older than `primary_start_timeout`.
    crashes: Vec<Millis>,
    /// Time at which this member released the leader lock for another member to take, with PostgreSQL down here.
    yields_since: Option<Millis>,
}

impl RecoveryState {
    /// Notes a crash that is answered by a start in place.
    pub fn record_crash(&mut self, now: Millis) {
        self.crashes.push(now);
    }

    /// Returns the number of such crashes in the last `window_ms`, and forgets the older ones.
    pub fn count_crashes(&mut self, now: Millis, window_ms: u64) -> usize {
        self.crashes.retain(|at| now.since(*at) <= window_ms);
        self.crashes.len()
    }

    /// Ends the attempts to recover as the leader, because the lock is left to another member.
    pub fn on_lock_released(&mut self, now: Millis) {
        self.must_release_lock = false;
        self.crashes.clear();
        self.yields_since = Some(now);
    }

    /// Keeps PostgreSQL down for a moment if the demotion released the lock, so that another member is elected.
    pub fn on_demotion_ended(&mut self, has_released_lock: bool, now: Millis) {
        self.yields_since = has_released_lock.then_some(now);
    }

    /// Returns until when PostgreSQL stays down for the sake of another member; `None`: it may start.
    pub fn yield_until(&mut self, is_lock_free: bool, now: Millis) -> Option<Millis> {
        self.yields_since.take_if(|since| !is_lock_free || now >= since.plus(YIELD_MS));
        Some(self.yields_since?.plus(YIELD_MS))
    }
}
