//! The timeline towards which a standby recovers: the leader's, never just the highest of an archive.
//!
//! `recovery_target_timeline = latest` lets a standby follow each new leader without a restart, so it is the rule. But an
//! archive also has the history files of standbys that were promoted by mistake, and of leaders that died at once. Then the
//! standby is started with the number of the timeline instead.

use hathi_dcs::{ClusterView, Role, Timeline};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{LaterTimeline, Observation, ServerStatus, WalEnd};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde::{Deserialize, Serialize};

/// What a member remembers for that choice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetTimeline {
    /// The target of the next start; `None`: `latest`.
    pub wanted: Option<Timeline>,
    /// The highest timeline that was seen here. A rewind removes its history file, and the archive brings it back.
    highest: Option<Timeline>,
}

/// The leadership of the cluster, as far as it decides the target.
#[derive(Clone, Copy, Debug)]
enum Leadership {
    /// Another member is the primary, on this timeline.
    Primary(Timeline),
    /// This member is about to be promoted.
    Mine,
    None,
}

/// Returns the target for data that end at `end`. `highest`: the timeline that `latest` would mean.
fn choose(
    leadership: Leadership,
    end: Option<WalEnd>,
    later: Option<LaterTimeline>,
    highest: Option<Timeline>,
) -> Option<Timeline> {
    let own = |is_needed: fn(WalEnd, LaterTimeline) -> bool| {
        is_needed(end?, later?).then_some(end?.timeline)
    };
    match leadership {
        Leadership::Primary(timeline) => (highest > Some(timeline)).then_some(timeline),
        // Before the fork, PostgreSQL would name a timeline that it has never reached as the parent of the new one.
        Leadership::Mine => own(|end, later| later.fork != Some(end.lsn)),
        // PostgreSQL refuses to start with a target that it cannot reach any more.
        Leadership::None => own(|end, later| later.fork.is_none_or(|fork| fork < end.lsn)),
    }
}

/// Chooses the target of the next start. The leader of a standby cluster follows an archive, so there the archive is right.
pub fn next(
    before: TargetTimeline,
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    holds_lock: bool,
) -> TargetTimeline {
    let (end, later) = (pg.wal_end(), pg.storage.later_timeline);
    let observed = later.map(|later| later.timeline).max(end.map(|end| end.timeline));
    let remembered = before.highest.filter(|_| pg.storage.has_archive);
    let highest = observed.max(remembered);
    let leader = view.leader_member().map(|leader| &leader.data);
    let leadership = match (holds_lock, view.leader_name()) {
        (true, _) => Some(Leadership::Mine),
        (false, None) => Some(Leadership::None),
        (false, Some(_)) => leader
            .filter(|leader| leader.role == Some(Role::Primary))
            .and_then(|leader| leader.timeline.map(Leadership::Primary)),
    };
    let is_exempt =
        settings.standby_cluster.is_some() || is_mutated(Mutation::ArchiveChoosesTimeline);
    let wanted = match leadership {
        _ if is_exempt => None,
        Some(leadership) => choose(leadership, end, later, highest),
        // The next leader is not promoted yet.
        None => before.wanted,
    };
    TargetTimeline { wanted, highest }
}

/// True if this follower gets no WAL until it is restarted with the wanted target.
pub fn blocks_streaming(wanted: Option<Timeline>, pg: &Observation) -> bool {
    let own = pg.wal_end().map(|end| end.timeline);
    let streams = matches!(&pg.server, ServerStatus::Standby(standby) if standby.streaming);
    let is_needed = match (wanted, pg.storage.target_timeline) {
        // With `latest` it is on the right way until it finds the history file.
        (Some(wanted), None) => {
            pg.storage.later_timeline.is_some_and(|later| later.timeline > wanted)
        }
        (wanted, in_force) => wanted != in_force,
    };
    is_needed && !streams && wanted.is_none_or(|wanted| own <= Some(wanted))
}

/// True if the promotion of this standby would write a history that names a timeline which it has never reached.
pub fn blocks_promotion(wanted: Option<Timeline>, pg: &Observation) -> bool {
    let (Some(end), Some(later)) = (pg.wal_end(), pg.storage.later_timeline) else {
        return false;
    };
    // A running server does not change to a timeline whose fork it has passed.
    let is_before_fork = later.fork.is_some_and(|fork| end.lsn < fork);
    wanted.is_some() && wanted != pg.storage.target_timeline && is_before_fork
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;

    #[test]
    fn the_target_is_named_only_where_latest_is_wrong() {
        let end = Some(WalEnd { timeline: Timeline(4), lsn: Lsn(500), max_sent_lsn: Lsn(500) });
        let forks =
            |at: Option<u64>| Some(LaterTimeline { timeline: Timeline(6), fork: at.map(Lsn) });
        for (leadership, later, highest, expected) in [
            (Leadership::Primary(Timeline(4)), None, 4, None),
            (Leadership::Primary(Timeline(6)), forks(Some(500)), 6, None),
            (Leadership::Primary(Timeline(7)), forks(Some(100)), 6, None),
            (Leadership::Primary(Timeline(5)), forks(Some(100)), 6, Some(5)),
            (Leadership::Primary(Timeline(4)), None, 6, Some(4)),
            (Leadership::Mine, None, 6, None),
            (Leadership::Mine, forks(Some(900)), 6, Some(4)),
            (Leadership::Mine, forks(Some(500)), 6, None),
            (Leadership::None, forks(Some(900)), 6, None),
            (Leadership::None, forks(Some(100)), 6, Some(4)),
            (Leadership::None, forks(None), 6, Some(4)),
        ] {
            let chosen = choose(leadership, end, later, Some(Timeline(highest)));
            assert_eq!(chosen, expected.map(Timeline), "{leadership:?}, {later:?}, {highest}");
        }
    }
}
