//! When a standby that does not answer the primary counts as silent, and when that ends.
//!
//! The WAL sender of a dead machine shows `streaming` until `wal_sender_timeout`. Only its position tells it from a live one.

use hathi_dcs::{Lsn, Millis};
use hathi_model::fast_failover::ROUNDS;
use serde::{Deserialize, Serialize};

/// What a primary remembers of a WAL sender whose standby does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stall {
    /// The standby has lacked WAL at this position since then.
    Suspected { flushed: Lsn, since: Millis },
    /// The standby, last seen at `flushed`, is silent until it has the WAL up to `end`: the primary's position when the
    /// sender last stood still.
    Silent { flushed: Lsn, end: Lsn },
}

/// One observation of such a WAL sender.
#[derive(Clone, Copy, Debug)]
pub struct SenderFacts {
    pub at: Millis,
    /// The ends of the WAL of the standby and of the primary.
    pub flushed: Lsn,
    pub end: Lsn,
    /// Rounds in a row without a sign of the standby's machine; 0: too few to mean anything.
    pub missed_rounds: u64,
}

/// Returns the state after this observation; `None`: the standby lives, or holds no commit up. `timeout_ms`:
/// the time of five rounds.
pub fn next(before: Option<Stall>, facts: SenderFacts, timeout_ms: u64) -> Option<Stall> {
    let SenderFacts { at, flushed, end, missed_rounds } = facts;
    match before {
        // An agent that answers again says nothing about this connection.
        Some(Stall::Silent { flushed: then, end: wanted }) => {
            // A primary whose commits wait for no standby may stay ahead of a slow one for ever.
            let end = if flushed == then { end } else { wanted };
            (flushed < wanted).then_some(Stall::Silent { flushed, end })
        }
        Some(Stall::Suspected { .. }) | None if missed_rounds == 0 || flushed >= end => None,
        Some(Stall::Suspected { flushed: then, since }) if then == flushed => {
            // A live standby needs a round trip for the first WAL after an idle time.
            let is_silent = missed_rounds >= ROUNDS && at.since(since) >= timeout_ms / 3;
            if is_silent { Some(Stall::Silent { flushed, end }) } else { before }
        }
        Some(Stall::Suspected { .. }) | None => Some(Stall::Suspected { flushed, since: at }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The primary is at 100, and the time is 1000.
    #[test]
    fn silence_needs_missed_rounds_and_a_sender_that_does_not_move() {
        let suspected =
            |lsn, since| Some(Stall::Suspected { flushed: Lsn(lsn), since: Millis(since) });
        let silent = |lsn, end| Some(Stall::Silent { flushed: Lsn(lsn), end: Lsn(end) });
        for (what, before, flushed, missed_rounds, expected) in [
            ("the first look", None, 90, 9, suspected(90, 1000)),
            ("it lacks nothing", None, 100, 9, None),
            ("it has not moved", suspected(90, 600), 90, 5, silent(90, 100)),
            ("too few rounds", suspected(90, 0), 90, 4, suspected(90, 0)),
            ("the WAL may be on its way", suspected(90, 900), 90, 9, suspected(90, 900)),
            ("it streams without its agent", suspected(80, 0), 90, 9, suspected(90, 1000)),
            ("its machine answers", suspected(90, 0), 90, 0, None),
            ("it is back, beside its dead sender", silent(90, 95), 90, 0, silent(90, 100)),
            ("it catches up", silent(90, 95), 94, 0, silent(94, 95)),
            ("it has caught up", silent(94, 95), 95, 0, None),
        ] {
            let facts = SenderFacts {
                at: Millis(1000),
                flushed: Lsn(flushed),
                end: Lsn(100),
                missed_rounds,
            };
            assert_eq!(next(before, facts, 1000), expected, "{what}");
        }
    }
}
