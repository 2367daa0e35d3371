//! Puts the two parts of a handover together, as the members of both leaders published them. (REST-504)

use hathi_dcs::{ClusterView, HandoverPart, Member, MemberName, Role};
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
/// moment at which the next leader was seen to have the lock. (REST-505)
pub fn reply_wait_limit_ms(view: &ClusterView, old_leader: &MemberName) -> u64 {
    if view.member(old_leader).and_then(announced_part).is_none() {
        return 0;
    }
    match view.leader_member().and_then(|leader| leader.data.role) {
        // A member of Patroni publishes no more than its role.
        Some(Role::Primary | Role::StandbyLeader) => 500,
        Some(Role::Replica | Role::Promoted | Role::Demoted | Role::Uninitialized) | None => 3_000,
    }
}
