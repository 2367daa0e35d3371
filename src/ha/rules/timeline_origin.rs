//! Detects two different timelines that have the same number.
//!
//! Two members may have been promoted to timelines of the same number without knowing of each
//! other. If both began at the same position, even the history files are equal. What was written
//! since differs, and neither streaming replication nor pg_rewind notices.
//!
//! Every promotion begins a new timeline, so a primary is always the one that began its timeline.
//! It is therefore enough to remember from which primary a timeline was received, and to compare
//! that with the next leader.

use crate::rules::timeline_history;
use hathi_dcs::{ClusterView, History, Member, MemberName, Role, Timeline};
use hathi_model::observation::{ControlData, ControlState, Observation, ServerStatus};
use hathi_model::upstream::{LocalEnd, SourceHistory, Upstream};
use serde::{Deserialize, Serialize};

/// The origin of this member's timeline, as far as the member knows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OriginState {
    /// The timeline of this server, and the primary that began it, as first observed.
    current: Option<(Timeline, MemberName)>,
    /// The timeline of the primary that this server was last found able to follow, if it is later than this server's.
    expected: Option<(Timeline, MemberName)>,
    /// The primary that began the timeline which this agent found at its start has been looked up.
    is_looked_up: bool,
    /// A promotion by this agent succeeded; the next observation of the primary shows its timeline.
    is_just_promoted: bool,
    /// The timeline of the last promotion by this agent.
    promoted_to: Option<Timeline>,
}

impl OriginState {
    /// Notes the end of a promotion by this agent.
    pub fn on_promotion_ended(&mut self, has_succeeded: bool) {
        self.is_just_promoted = has_succeeded;
    }

    /// Notes that this member began the timeline of its stopped server.
    pub fn set_own(&mut self, timeline: Timeline, me: &MemberName) {
        self.current = Some((timeline, me.clone()));
    }

    /// Forgets the origin after the data directory was copied or rewound. The next observation determines it again.
    pub fn reset(&mut self) {
        (self.current, self.expected, self.is_looked_up) = (None, None, true);
    }
}

/// Notes which member began the timeline of this server, when the timeline is first observed: this
/// member, or the only primary there is. While a member owns the leader lock, only that member can
/// be it.
pub fn record_origin(
    origin: &mut OriginState,
    view: &ClusterView,
    pg: &Observation,
    me: &MemberName,
) {
    record_own_timeline(origin, pg, me);
    let ServerStatus::Standby(standby) = &pg.server else { return };
    if !standby.streaming {
        return record_origin_from_history(origin, view, standby.timeline);
    }
    let leads = |member: &&Member| {
        member.data.role == Some(Role::Primary)
            && member.data.timeline == Some(standby.timeline)
            && view.leader_name().is_none_or(|leader| *leader == member.name)
    };
    let mut primaries = view.members.iter().filter(leads);
    let originator = match (primaries.next(), primaries.next()) {
        (Some(only), None) => Some(only.name.clone()),
        (_, _) => expected_origin(origin, standby.timeline),
    };
    let Some(originator) = originator.filter(|_| standby.timeline.0 > 1) else { return };
    origin.is_looked_up = true;
    if origin.current.as_ref().is_none_or(|(known, _)| *known != standby.timeline) {
        origin.current = Some((standby.timeline, originator));
    }
}

/// Notes that a primary began its own timeline. That needs no DCS.
pub fn record_own_timeline(origin: &mut OriginState, pg: &Observation, me: &MemberName) {
    let ServerStatus::Primary { timeline, .. } = &pg.server else { return };
    if std::mem::take(&mut origin.is_just_promoted) {
        origin.promoted_to = Some(*timeline);
    }
    if timeline.0 > 1 {
        origin.is_looked_up = true;
        origin.current = Some((*timeline, me.clone()));
    }
}

/// Like [`record_origin`], for a server that is down when this agent starts. Returns the timeline of a primary that
/// ended together with the previous agent; the caller finds out whether this server began it.
pub fn record_origin_when_stopped(
    origin: &mut OriginState,
    view: &ClusterView,
    control: &ControlData,
) -> Option<Timeline> {
    let timeline = control.checkpoint_timeline;
    match control.state {
        ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => {
            record_origin_from_history(
                origin,
                view,
                timeline.max_known(control.min_recovery_timeline),
            );
            None
        }
        ControlState::ShutDown
        | ControlState::ShuttingDown
        | ControlState::InCrashRecovery
        | ControlState::InProduction => {
            let copied = control.has_standby_signal || control.has_backup_label;
            let is_first_look =
                !copied && timeline.0 > 1 && !std::mem::replace(&mut origin.is_looked_up, true);
            is_first_look.then_some(timeline)
        }
        ControlState::StartingUp | ControlState::Unknown => None,
    }
}

/// Notes which primary began the timeline that this server will be on: it can follow this primary,
/// which is on a later timeline.
pub fn expect_timeline(
    origin: &mut OriginState,
    local: &LocalEnd,
    source: &Upstream,
    source_history: &SourceHistory,
) {
    if !source.remote && !source_history.in_recovery && local.timeline < source_history.timeline {
        origin.expected = Some((source_history.timeline, source.name.clone()));
    }
}

fn expected_origin(origin: &OriginState, timeline: Timeline) -> Option<MemberName> {
    let next = origin.expected.as_ref().filter(|(of, _)| *of == timeline);
    next.map(|(_, originator)| originator.clone())
}

/// Takes the origin of the timeline that this agent found at its start from `/history`. It does not
/// if there is a leader on that same timeline: then the leader may have begun it, and the row of
/// another member may not have been corrected yet.
fn record_origin_from_history(origin: &mut OriginState, view: &ClusterView, timeline: Timeline) {
    if timeline.0 <= 1 || std::mem::replace(&mut origin.is_looked_up, true) {
        return;
    }
    let has_leader_there = view.leader_name().is_some_and(|leader| {
        let leader_timeline = view.member(leader).and_then(|member| member.data.timeline);
        leader_timeline.is_none_or(|leader_timeline| leader_timeline >= timeline)
    });
    if !has_leader_there && let Some(originator) = origin_in_history(&view.history, timeline) {
        origin.current = Some((timeline, originator));
    }
}

/// The member that began this timeline, according to `/history`.
fn origin_in_history(history: &History, timeline: Timeline) -> Option<MemberName> {
    let row = history.entries.iter().find(|row| row.timeline.0 + 1 == timeline.0)?;
    row.new_leader.clone()
}

/// The timeline of this standby, if another member began one of the same number and the cluster
/// continued on that. It happens while there is no leader yet to copy the data from.
pub fn abandoned_timeline(
    origin: &OriginState,
    view: &ClusterView,
    pg: &Observation,
) -> Option<Timeline> {
    let ServerStatus::Standby(standby) = &pg.server else { return None };
    let (timeline, originator) = origin.current.as_ref()?;
    let history_origin = origin_in_history(&view.history, *timeline)
        .filter(|history_origin| view.member(history_origin).is_some())?;
    (*timeline == standby.timeline && *originator != history_origin).then_some(*timeline)
}

/// True if this server began `timeline` by a promotion of its own, while `/history` names another member for that
/// number.
pub fn is_own_twin(
    origin: &OriginState,
    view: &ClusterView,
    me: &MemberName,
    timeline: Timeline,
) -> bool {
    origin.current.as_ref().is_some_and(|(of, originator)| *of == timeline && originator == me)
        && origin_in_history(&view.history, timeline).is_some_and(|named| named != *me)
}

/// The last timeline that a server on `timeline` shares with the cluster. On an abandoned timeline
/// its position proves nothing about the cluster's data, and must neither win an election nor exclude
/// another member.
pub fn shared_timeline(timeline: Timeline, abandoned: Option<Timeline>) -> Timeline {
    if abandoned == Some(timeline) { Timeline(timeline.0.saturating_sub(1)) } else { timeline }
}

/// Returns the primary from which this server received its timeline, and another one that also began it. The
/// other one is the source itself, if it is a primary on that timeline now. For an older timeline
/// it is the member that `/history` names.
pub fn find_two_origins(
    origin: &OriginState,
    view: &ClusterView,
    me: &MemberName,
    local: &LocalEnd,
    source: &Upstream,
    source_history: &SourceHistory,
) -> Option<(MemberName, MemberName)> {
    let recorded = origin.current.as_ref().filter(|(of, _)| *of == local.timeline);
    let originator = match recorded {
        _ if local.was_primary => Some(me.clone()),
        Some((_, originator)) => Some(originator.clone()),
        None => expected_origin(origin, local.timeline),
    };
    // A promotion skips the numbers that the archive has, and the rows of `/history` do not show that.
    let has_number = source_history.timeline <= local.timeline
        || source_history.ends.iter().any(|end| end.timeline == local.timeline);
    let originator = originator.filter(|_| has_number)?;
    let source_is_primary =
        !source.remote && !source_history.in_recovery && source_history.timeline == local.timeline;
    let other = if source_is_primary {
        (local.timeline.0 > 1).then(|| source.name.clone())
    } else {
        origin_in_history(&view.history, local.timeline)
            .filter(|history_origin| view.member(history_origin).is_some())
    };
    let other = other.filter(|other| *other != originator)?;
    Some((originator, other))
}

/// Returns a corrected `/history` if it names another member for a promotion to this primary's
/// timeline. This primary was promoted to it as well, by its agent or by hand in a pause, and the
/// other members compare their origin with that row. `None`: nothing to correct.
pub fn corrected_history(
    origin: &OriginState,
    view: &ClusterView,
    me: &MemberName,
    timeline: Timeline,
) -> Option<History> {
    let named = origin_in_history(&view.history, timeline).filter(|name| name != me)?;
    let recorded = origin.current.as_ref();
    let is_mine = recorded.is_some_and(|(of, originator)| *of == timeline && originator == me);
    // A name that no member has is an earlier name of this member.
    let promoted = origin.promoted_to == Some(timeline) || is_mine && view.member(&named).is_some();
    promoted.then(|| timeline_history::without_row(&view.history, timeline))
}
