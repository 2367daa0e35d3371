//! How long a standby has been without WAL, and which remedies it has had.

use crate::rules::repeat_backoff::RepeatBackoff;
use hathi_dcs::{Lsn, MemberName, Millis};
use hathi_model::observation::StandbyStatus;
use serde::{Deserialize, Serialize};

/// The end of the WAL of a standby while it streams, and the end of its replay.
type Position = (Option<Lsn>, Option<Lsn>);

/// The state of the remedies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RemedyState {
    /// The position of a standby that lacks WAL, and since when it has been there.
    stalled_at: Option<(Position, Millis)>,
    /// The end of its WAL when it last ended a stream that brought none.
    pub reconnected_at: Option<Lsn>,
    /// The upstream from which it has not streamed since a restart for that purpose, and the end of its replay then.
    restarted_for: Option<(MemberName, Option<Lsn>)>,
    /// The leader that has answered throughout a reported wait, the furthest replay, and the beginning of both.
    stuck_at: Option<(MemberName, Option<Lsn>, Millis)>,
    /// The data are a copy that has not streamed yet.
    pub has_new_copy: bool,
    /// The copies that no operator has asked for.
    pub copies: RepeatBackoff,
    /// The member from which the running task reads.
    pub source: Option<MemberName>,
}

impl RemedyState {
    /// Returns for how many milliseconds this standby has neither received nor replayed while it `lacks_wal`. `None`:
    /// that is not so, or a restart has not helped with this upstream.
    pub fn stall_ms(
        &mut self,
        standby: &StandbyStatus,
        upstream: &MemberName,
        lacks_wal: bool,
        now: Millis,
    ) -> Option<u64> {
        self.has_new_copy &= !standby.streaming;
        // A WAL receiver shows as streaming for a moment even if its request is refused.
        self.restarted_for.take_if(|(name, lsn)| {
            name != upstream || standby.streaming && standby.replayed > *lsn
        });
        let stalls = lacks_wal && self.restarted_for.is_none();
        let position = (standby.streaming.then(|| standby.lsn()), standby.replayed);
        self.stalled_at.take_if(|(before, _)| !stalls || *before != position);
        stalls.then(|| now.since(self.stalled_at.get_or_insert((position, now)).1))
    }

    pub fn on_restart_for(&mut self, upstream: &MemberName) {
        self.restarted_for = self.stalled_at.take().map(|((_, lsn), _)| (upstream.clone(), lsn));
    }

    /// Returns for how many milliseconds this member `is_stuck` at the same position under the same leader.
    pub fn stuck_ms(
        &mut self,
        leader: &MemberName,
        replayed: Option<Lsn>,
        is_stuck: bool,
        now: Millis,
    ) -> u64 {
        self.stuck_at.take_if(|(name, lsn, _)| !is_stuck || name != leader || *lsn != replayed);
        if is_stuck {
            now.since(self.stuck_at.get_or_insert((leader.clone(), replayed, now)).2)
        } else {
            0
        }
    }

    /// Lets the waits begin again, because the upstream has changed or has not answered.
    pub fn restart_waits(&mut self) {
        (self.stalled_at, self.stuck_at) = (None, None);
    }
}
