//! Detects two different timelines that have the same number. (PG-147)
//!
//! Two members may have been promoted to timelines of the same number without knowing of each
//! other. If both began at the same position, even the history files are equal. What was written
//! since differs, and neither streaming replication nor pg_rewind notices.
//!
//! Every promotion begins a new timeline, so a primary is always the one that began its timeline.
//! It is therefore enough to remember from which primary a timeline was received, and to compare
//! that with the next leader.

use crate::cycle::context::Cycle;
use crate::loop_state::LoopState;
use crate::rules::timeline_history;
use hathi_dcs::{ClusterView, Deadline, History, Member, MemberName, Role, Timeline};
use hathi_model::observation::{ControlData, ControlState, Observation, ServerStatus};
use hathi_model::upstream::{LocalEnd, SourceHistory, Upstream};

/// Notes which member began the timeline of this server, when the timeline is first observed: this
/// member, or the only primary there is. While a member owns the leader lock, only that member can
/// be it.
pub fn record_origin(
    loop_state: &mut LoopState,
    view: &ClusterView,
    pg: &Observation,
    me: &MemberName,
) {
    record_own_timeline(loop_state, pg, me);
    let ServerStatus::Standby(standby) = &pg.server else { return };
    if !standby.streaming {
        return record_origin_from_history(loop_state, view, standby.timeline);
    }
    let leads = |member: &&Member| {
        member.data.role == Some(Role::Primary)
            && member.data.timeline == Some(standby.timeline)
            && view.leader_name().is_none_or(|leader| *leader == member.name)
    };
    let mut primaries = view.members.iter().filter(leads);
    let whose = match (primaries.next(), primaries.next()) {
        (Some(only), None) => Some(only.name.clone()),
        (_, _) => expected_origin(loop_state, standby.timeline),
    };
    let Some(whose) = whose.filter(|_| standby.timeline.0 > 1) else { return };
    loop_state.origin_checked = true;
    if loop_state.timeline_origin.as_ref().is_none_or(|(known, _)| *known != standby.timeline) {
        loop_state.timeline_origin = Some((standby.timeline, whose));
    }
}

/// Notes that a primary began its own timeline. That needs no DCS.
pub fn record_own_timeline(loop_state: &mut LoopState, pg: &Observation, me: &MemberName) {
    let ServerStatus::Primary { timeline, .. } = &pg.server else { return };
    if std::mem::take(&mut loop_state.promoted) {
        loop_state.promoted_to = Some(*timeline);
    }
    if timeline.0 > 1 {
        loop_state.origin_checked = true;
        loop_state.timeline_origin = Some((*timeline, me.clone()));
    }
}

/// Like [`record_origin`], for a server that is down when this agent starts.
pub async fn record_origin_when_stopped(cycle: &mut Cycle<'_>, control: &ControlData) {
    let timeline = control.checkpoint_timeline.max(control.min_recovery_timeline);
    match control.state {
        ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => {
            record_origin_from_history(cycle.loop_state, &cycle.view, timeline);
        }
        ControlState::ShutDown
        | ControlState::ShuttingDown
        | ControlState::InCrashRecovery
        | ControlState::InProduction => record_crashed_primary(cycle, control).await,
        ControlState::StartingUp | ControlState::Unknown => {}
    }
}

/// Notes the timeline of a primary that ended together with the previous agent. A promotion first
/// writes the next history file. If there is none, the server began the timeline of its last
/// checkpoint.
async fn record_crashed_primary(cycle: &mut Cycle<'_>, control: &ControlData) {
    let timeline = control.checkpoint_timeline;
    let copied = control.has_standby_signal || control.has_backup_label;
    if copied || timeline.0 <= 1 || std::mem::replace(&mut cycle.loop_state.origin_checked, true) {
        return;
    }
    let by = Deadline(cycle.now().plus(1_000));
    let next = Timeline(timeline.0 + 1);
    if cycle.ports.postgres.local_history(next, by).await.is_none() {
        cycle.loop_state.timeline_origin = Some((timeline, cycle.my_name().clone()));
    }
}

/// Notes which primary began the timeline that this server will be on: it can follow this primary,
/// which is on a later timeline.
pub fn expect_timeline(
    loop_state: &mut LoopState,
    local: &LocalEnd,
    source: &Upstream,
    there: &SourceHistory,
) {
    if !source.remote && !there.in_recovery && local.timeline < there.timeline {
        loop_state.expected_timeline_origin = Some((there.timeline, source.name.clone()));
    }
}

fn expected_origin(loop_state: &LoopState, timeline: Timeline) -> Option<MemberName> {
    let next = loop_state.expected_timeline_origin.as_ref().filter(|(of, _)| *of == timeline);
    next.map(|(_, whose)| whose.clone())
}

/// Takes the origin of the timeline that this agent found at its start from `/history`. It does not
/// if there is a leader on that same timeline: then the leader may have begun it, and the row of
/// another member may not have been corrected yet.
fn record_origin_from_history(loop_state: &mut LoopState, view: &ClusterView, timeline: Timeline) {
    if timeline.0 <= 1 || std::mem::replace(&mut loop_state.origin_checked, true) {
        return;
    }
    let led_there = view.leader_name().is_some_and(|leader| {
        let leads_on = view.member(leader).and_then(|member| member.data.timeline);
        leads_on.is_none_or(|leads_on| leads_on >= timeline)
    });
    if !led_there && let Some(whose) = origin_in_history(&view.history, timeline) {
        loop_state.timeline_origin = Some((timeline, whose));
    }
}

/// Forgets the origin after the data directory was copied or rewound. The next observation
/// determines it anew.
pub fn forget(loop_state: &mut LoopState) {
    loop_state.timeline_origin = None;
    loop_state.expected_timeline_origin = None;
    loop_state.origin_checked = true;
}

/// The member that began this timeline, according to `/history`.
fn origin_in_history(history: &History, timeline: Timeline) -> Option<MemberName> {
    let row = history.entries.iter().find(|row| row.timeline.0 + 1 == timeline.0)?;
    row.new_leader.clone()
}

/// The timeline of this standby, if another member began one of the same number and the cluster
/// continued on that. It happens while there is no leader yet to copy the data from. (PG-147; the
/// simulator, seed 9602)
pub fn abandoned_timeline(
    loop_state: &LoopState,
    view: &ClusterView,
    pg: &Observation,
) -> Option<Timeline> {
    let ServerStatus::Standby(standby) = &pg.server else { return None };
    let (timeline, whose) = loop_state.timeline_origin.as_ref()?;
    let began =
        origin_in_history(&view.history, *timeline).filter(|began| view.member(began).is_some())?;
    (*timeline == standby.timeline && *whose != began).then_some(*timeline)
}

/// The last timeline that a server on `timeline` shares with the cluster. On an abandoned timeline
/// its position proves nothing about the cluster's data, and must neither win an election nor exclude
/// another member.
pub fn shared_timeline(timeline: Timeline, abandoned: Option<Timeline>) -> Timeline {
    if abandoned == Some(timeline) { Timeline(timeline.0.saturating_sub(1)) } else { timeline }
}

/// True if the timeline that this server received from one primary was also begun by another. The
/// other one is the source itself, if it is a primary on that timeline now. For an older timeline
/// it is the member that `/history` names.
pub fn has_foreign_origin(
    cycle: &mut Cycle<'_>,
    local: &LocalEnd,
    source: &Upstream,
    there: &SourceHistory,
) -> bool {
    let noted = cycle.loop_state.timeline_origin.as_ref().filter(|(of, _)| *of == local.timeline);
    let whose = match noted {
        _ if local.was_primary => Some(cycle.my_name().clone()),
        Some((_, whose)) => Some(whose.clone()),
        None => expected_origin(cycle.loop_state, local.timeline),
    };
    // A promotion skips the numbers that the archive has, and the rows of `/history` do not show that.
    let has_number = there.timeline <= local.timeline
        || there.ends.iter().any(|end| end.timeline == local.timeline);
    let Some(whose) = whose.filter(|_| has_number) else { return false };
    let leads_there = !source.remote && !there.in_recovery && there.timeline == local.timeline;
    let other = if leads_there {
        (local.timeline.0 > 1).then(|| source.name.clone())
    } else {
        origin_in_history(&cycle.view.history, local.timeline)
            .filter(|began| cycle.view.member(began).is_some())
    };
    let Some(other) = other.filter(|other| *other != whose) else { return false };
    cycle.add_reason("PG-147", format!("{other} began the timeline that I got from {whose}"));
    true
}

/// Returns a corrected `/history` if it names another member for a promotion to this primary's
/// timeline. This primary was promoted to it as well, by its agent or by hand in a pause, and the
/// other members compare their origin with that row. `None`: nothing to correct. (HA-120; the
/// simulator, seed 2249)
pub fn corrected_history(cycle: &Cycle<'_>, timeline: Timeline) -> Option<History> {
    let named =
        origin_in_history(&cycle.view.history, timeline).filter(|name| name != cycle.my_name())?;
    let noted = cycle.loop_state.timeline_origin.as_ref();
    let is_mine = noted.is_some_and(|(of, whose)| *of == timeline && whose == cycle.my_name());
    // A name that no member has is an earlier name of this member.
    let promoted = cycle.loop_state.promoted_to == Some(timeline)
        || is_mine && cycle.view.member(&named).is_some();
    promoted.then(|| timeline_history::without_row(&cycle.view.history, timeline))
}
