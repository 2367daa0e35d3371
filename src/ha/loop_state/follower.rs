//! What a standby remembers of its upstream and of its stream.

use crate::loop_state::rewind::RewindState;
use hathi_dcs::{Lsn, MemberName, Millis, Timeline};
use hathi_model::observation::{Observation, ServerStatus};
use serde::{Deserialize, Serialize};

/// Interval at which a standby that still does not stream checks again whether it can follow.
pub const FOLLOW_CHECK_MS: u64 = 5_000;

/// The state of a member that follows another server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FollowerState {
    /// The upstream does not have all WAL any more that this standby needs.
    pub wal_is_gone: bool,
    /// This cycle has named an upstream, and has not found PostgreSQL set to follow it.
    pub has_other_upstream: bool,
    /// This is a standby cluster, or it was promoted and has had no primary yet.
    pub may_follow_remote: bool,
    /// The timeline of the leader that this member followed last; a higher one requests a divergence check.
    leader_timeline: Option<Timeline>,
    /// Last time at which a standby that does not stream checked whether it can follow.
    checked_at: Millis,
    /// The position that this standby had replayed in the last cycle.
    last_replayed: Option<Lsn>,
    /// Time at which it was noticed that this standby does not stream, or last checked why.
    not_streaming_since: Option<Millis>,
    /// The upstream that the last reload set (`None`: no upstream), and when.
    last_reload: Option<(Option<MemberName>, Millis)>,
    /// The position of a standby that restores from an archive, and since when it has been there.
    restored_to: Option<(Lsn, Millis)>,
}

impl FollowerState {
    /// Requests a divergence check when a running standby is observed for the first time, or the leader
    /// is on a higher timeline than the last one. A standby that already streams on that timeline needs
    /// none. A start that makes no progress is checked now and then.
    pub fn request_divergence_check(
        &mut self,
        rewind: &mut RewindState,
        pg: &Observation,
        leader_timeline: Option<Timeline>,
        has_joined: bool,
        now: Millis,
    ) {
        let is_on_new_timeline = leader_timeline > self.leader_timeline;
        let is_due = now.since(self.checked_at) >= FOLLOW_CHECK_MS;
        let ServerStatus::Standby(standby) = &pg.server else {
            if pg.is_start_stuck() && is_due {
                self.checked_at = now;
                if is_on_new_timeline {
                    rewind.request_check();
                } else {
                    rewind.invalidate_good_result();
                }
                self.leader_timeline = leader_timeline.or(self.leader_timeline);
            }
            return;
        };
        // A stream begins at the start of a segment, so a standby that is ahead of its upstream may show as streaming.
        let sent = pg.details.as_ref().and_then(|details| details.latest_end_lsn);
        let replayed = std::mem::replace(&mut self.last_replayed, standby.replayed);
        let streams_there = standby.streaming
            && leader_timeline.is_none_or(|timeline| timeline <= standby.timeline)
            && (sent.is_none() || sent >= replayed);
        if standby.streaming {
            self.not_streaming_since = None;
            self.wal_is_gone = false;
        }
        if streams_there {
            if *rewind == RewindState::Check {
                *rewind = RewindState::NotNeeded;
            }
        } else if is_on_new_timeline || !has_joined || is_due {
            // An earlier answer is checked again, too: before this standby followed this leader it may
            // have received more WAL from another server, and then it would never stream.
            self.checked_at = now;
            rewind.request_check();
        }
        self.leader_timeline = leader_timeline.or(self.leader_timeline);
    }

    /// Notes that this standby does not stream. True once in each `interval_ms` for which that lasts.
    pub fn is_recheck_due(&mut self, now: Millis, interval_ms: u64) -> bool {
        let since = self.not_streaming_since.get_or_insert(now);
        let is_due = now.since(*since) >= interval_ms;
        if is_due {
            *since = now;
        }
        is_due
    }

    /// Notes a reload for this upstream. True if it repeats one that is less than `interval_ms` old.
    pub fn record_reload(
        &mut self,
        upstream: Option<&MemberName>,
        now: Millis,
        interval_ms: u64,
    ) -> bool {
        let last = self.last_reload.replace((upstream.cloned(), now));
        last.is_some_and(|(name, at)| name.as_ref() == upstream && now.since(at) < interval_ms)
    }

    /// Returns for how many milliseconds the replay from an archive has stood at `replayed` while the upstream lacks
    /// the next WAL.
    pub fn archive_stall_ms(&mut self, replayed: Lsn, is_paused: bool, now: Millis) -> u64 {
        self.restored_to.take_if(|(lsn, _)| *lsn != replayed || !self.wal_is_gone || is_paused);
        now.since(self.restored_to.get_or_insert((replayed, now)).1)
    }

    /// Makes every timeline of the leader count as a new one.
    pub fn forget_leader_timeline(&mut self) {
        self.leader_timeline = None;
    }

    /// Forgets that WAL was missing, because the data directory is replaced.
    pub fn forget_missing_wal(&mut self) {
        self.wal_is_gone = false;
    }
}
