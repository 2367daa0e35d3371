//! What a member remembers of the time without a leader, and of its own races.

use crate::rules::leader_trace::find_leader_trace;
use crate::rules::race_backoff::{LeaderlessStatus, POSITION_INTERVAL_MS};
use hathi_dcs::{ClusterView, Lsn, Millis, Version};
use hathi_model::observation::StandbyStatus;
use hathi_model::peers::Standing;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A time without a leader, as a standby observes it, and whether WAL still arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LeaderlessSince {
    since: Millis,
    /// The last time the position was compared. Comparisons are at least a second apart.
    compared_at: Millis,
    lsn: Lsn,
    wal_arrives: bool,
}

/// The state of the races for the leader lock and for `initialize`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ElectionState {
    /// The cluster as it was when this member was found eligible, until it is a primary. Whatever was written since was
    /// written by another leader. (INV-8, INV-17)
    pub race_view: Option<Arc<ClusterView>>,
    /// That race followed a switchover, so the former leader connects in a moment.
    pub was_switchover: bool,
    /// The version of an empty `initialize`, and since when no member seems to be creating the cluster.
    pub idle_initialize: Option<(Version, Millis)>,
    /// The last races in a row that this member could have won, and left to a better one that is overdue.
    pub yielded_races: u32,
    /// The longest time between two views since the leader lock was last seen, in milliseconds.
    pub longest_gap_ms: u64,
    /// What follows from the last election for the members that run Patroni, until there is a leader.
    pub standing: Standing,
    /// Start of the time without a leader, and whether WAL still arrives.
    leaderless: Option<LeaderlessSince>,
    /// Last time at which this member released the leader lock because it should not lead, for example after a refused
    /// promotion.
    released_at: Option<Millis>,
}

impl ElectionState {
    /// Ends the waits that a new view makes needless. `before`: the view that was read last.
    pub fn on_view(&mut self, view: &ClusterView, before: Option<&ClusterView>) {
        // A leader that was never promoted may have written nothing but `/sync`.
        let was_led =
            before.is_some_and(|it| find_leader_trace(it, view).is_some() || it.sync != view.sync);
        self.leaderless.take_if(|_| view.leader.is_some() || was_led);
        if view.leader.is_some() || was_led {
            self.standing = Standing::Candidate;
        }
        self.idle_initialize.take_if(|_| view.leader.is_some() || !view.is_bootstrapping());
    }

    /// Keeps this member out of elections for a ttl from now.
    pub fn abstain_from(&mut self, now: Millis) {
        self.released_at = Some(now);
    }

    /// True while this member stays out of elections.
    pub fn is_abstaining(&self, now: Millis, ttl_ms: u64) -> bool {
        self.released_at.is_some_and(|at| now.since(at) < ttl_ms)
    }

    /// Notes that this standby sees no leader. Returns for how long that has lasted, and whether WAL still arrives.
    pub fn observe_leaderless(&mut self, standby: &StandbyStatus, now: Millis) -> LeaderlessStatus {
        let lsn = standby.lsn();
        let first =
            LeaderlessSince { since: now, compared_at: now, lsn, wal_arrives: standby.streaming };
        let last = self.leaderless.get_or_insert(first);
        if now.since(last.compared_at) >= POSITION_INTERVAL_MS {
            last.wal_arrives = standby.streaming && lsn > last.lsn;
            last.compared_at = now;
            last.lsn = lsn;
        }
        LeaderlessStatus { for_ms: now.since(last.since), wal_arrives: last.wal_arrives }
    }
}
