//! Puts the two parts of a handover together, as the members of both leaders published them, and tells a handover from
//! a failover.

use hathi_dcs::{ClusterView, HandoverPart, Member, MemberName, Role, State};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::handover::{HandoverStep, HandoverTimes};

/// A planned change of the leader that has come to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedHandover {
    pub id: String,
    /// `switchover`, `failover` or `shutdown`.
    pub reason: String,
    /// The time of the announcement on the old leader's wall clock, in ISO 8601.
    pub at: String,
    pub from: HandoverMember,
    pub to: HandoverMember,
    pub times: HandoverTimes,
}

/// One of the two members of a handover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandoverMember {
    pub name: MemberName,
    /// `postgres://host:port/database`; `None`: its record does not tell it.
    pub conn_url: Option<String>,
}

impl HandoverMember {
    fn of(member: &Member) -> Self {
        Self { name: member.name.clone(), conn_url: member.data.conn_url.clone() }
    }
}

/// Returns the handover by which the present leader got the lock, once both members have published their parts.
///
/// Each part is measured by one clock. The time in which the DCS tells the next leader of the free lock is in none.
pub fn find_completed(view: &ClusterView) -> Option<CompletedHandover> {
    let to = view.leader_member()?;
    let second = to.data.handover.as_ref().filter(|part| part.announced.is_none())?;
    let parts = view.members.iter().filter_map(|member| Some((member, announced_part(member)?)));
    let (from, first) = parts
        .into_iter()
        .find(|(_, part)| part.optime.is_some() && part.optime == second.optime)?;
    let announced = first.announced.as_ref()?;
    let mut times = HandoverTimes::default();
    for (time, step) in times.0.iter_mut().zip(HandoverStep::ALL) {
        let steps = [first, second].into_iter().find_map(|part| part.steps_ms.get(step.as_str()));
        *time = *steps?;
    }
    Some(CompletedHandover {
        id: announced.id.clone(),
        reason: announced.reason.clone(),
        at: announced.at.clone(),
        from: HandoverMember::of(from),
        to: HandoverMember::of(to),
        times,
    })
}

fn announced_part(member: &Member) -> Option<&HandoverPart> {
    member.data.handover.as_ref().filter(|part| part.announced.is_some())
}

/// Returns for how long an answer to the operator may wait for the end of this handover, in milliseconds from the
/// moment at which the next leader was seen to have the lock.
pub fn reply_wait_limit_ms(view: &ClusterView, old_leader: &MemberName) -> u64 {
    if view.member(old_leader).and_then(announced_part).is_none() {
        return 0;
    }
    match view.leader_member().and_then(|leader| leader.data.role) {
        Some(Role::Primary) if awaits_first_commit(view) => HANDOVER_EVIDENCE_MS,
        // A member of Patroni publishes no more than its role.
        Some(Role::Primary | Role::StandbyLeader) => 500,
        Some(Role::Replica | Role::Promoted | Role::Demoted | Role::Uninitialized) | None => 3_000,
    }
}

/// Time in milliseconds that the old leader has to show its handover, from the moment at which the next leader was
/// seen.
pub const HANDOVER_EVIDENCE_MS: u64 = 10_000;

/// Returns the answer to a request after which another member than `old_leader` has had the lock for `waited_ms`. A
/// switchover promises that no commit is lost, so it succeeds only if the old leader shows that it has handed over.
/// `None`: that may still be shown.
pub fn judge_change(
    view: &ClusterView,
    request: &SwitchoverRequest,
    old_leader: Option<&MemberName>,
    waited_ms: u64,
) -> Option<OperatorReply> {
    let leader = view.leader_name()?;
    let unknown = |why: &str| {
        let reply = OperatorReply::new(503, format!("{} status unknown", request.title()));
        (waited_ms >= HANDOVER_EVIDENCE_MS).then(|| reply.with_reasons([format!("{leader} {why}")]))
    };
    let success = if awaits_promotion(view) {
        unknown("has the leader lock, and is not promoted yet")
    } else if request.is_switchover() && awaits_first_commit(view) {
        unknown("is the primary, and has not shown yet that a commit can end there")
    } else {
        Some(OperatorReply::new(200, request.success(leader)))
    };
    let Some(old) = old_leader.filter(|_| request.is_switchover()) else { return success };
    let why = match view.member(old).map_or(Some(false), |old| has_handed_over(view, old)) {
        Some(true) if !lacks_last_wal(view, old) => return success,
        Some(true) => format!("{leader} has not received the last WAL of {old}"),
        None if waited_ms < HANDOVER_EVIDENCE_MS => return None,
        Some(false) | None => format!("{old} has not shown an orderly handover"),
    };
    let text = format!(
        "A failover to \"{leader}\" has taken place instead of the switchover: {why}, so commits may be lost"
    );
    Some(OperatorReply::new(503, text))
}

/// True if the leader's record shows no promotion yet. Patroni may publish its role a whole cycle later.
fn awaits_promotion(view: &ClusterView) -> bool {
    let is_standby =
        |it: &Member| !matches!(it.data.role, Some(Role::Primary | Role::StandbyLeader));
    view.leader_member().is_some_and(|it| it.data.agent.is_some() && is_standby(it))
        && find_completed(view).is_none()
}

/// True if the new primary is a member of hathi, and has not shown that a commit can end on it.
fn awaits_first_commit(view: &ClusterView) -> bool {
    let primary = view.leader_member().filter(|it| it.data.role == Some(Role::Primary));
    primary.is_some_and(|it| it.data.agent.is_some() && it.data.handover.is_none())
}

/// Tells whether the record of the old leader shows that it has stopped PostgreSQL in order, and released the lock.
/// `None`: it shows neither that nor the opposite.
fn has_handed_over(view: &ClusterView, old: &Member) -> Option<bool> {
    let has_released =
        |part: &&HandoverPart| part.steps_ms.contains_key(HandoverStep::LockReleased.as_str());
    if let Some(part) = announced_part(old).filter(has_released) {
        // Only a clean shutdown leaves a position. A standby leader has no WAL of its own.
        let is_standby_cluster = ClusterSettings::stored(view).standby_cluster.is_some();
        return Some(part.optime.is_some() || is_standby_cluster);
    }
    if old.data.state == Some(State::Crashed) || view.is_gone(&old.name) {
        return Some(false);
    }
    // Patroni publishes no more than the role that it takes after the stop.
    let has_stepped_down = matches!(old.data.role, Some(Role::Demoted | Role::Replica));
    (old.data.agent.is_none() && has_stepped_down).then_some(true)
}

/// True if the timeline of the present leader begins before the position at which the old one has stopped.
pub fn lacks_last_wal(view: &ClusterView, old: &MemberName) -> bool {
    let end = view.member(old).and_then(announced_part).and_then(|part| part.optime);
    let timeline = view.leader_member().and_then(|leader| leader.data.timeline);
    view.history.entries.last().is_some_and(|row| {
        row.new_leader.as_ref() == view.leader_name()
            && view.history.cluster_timeline() == timeline
            && Some(row.switch_lsn) < end
    })
}
