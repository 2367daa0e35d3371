//! The choice of the server from which this member streams or copies its data.

use crate::context::Cycle;
use crate::rules::cascade;
use hathi_dcs::{Member, MemberName, Role, State, Unfit};
use hathi_model::upstream::Upstream;

/// The member that `replicatefrom` names while WAL can come from it, else the leader. `None`: `nostream` is set, or the
/// address is unknown.
pub fn choose_upstream(cycle: &Cycle<'_>, leader: &MemberName) -> Option<Upstream> {
    if cycle.settings.nostream {
        return None;
    }
    cascade::upstream(&cycle.view, cycle.my_name(), cycle.settings.replicatefrom.as_ref())
        .and_then(|member| cycle.upstream(&member.name))
        .or_else(|| cycle.upstream(leader))
}

/// The remote primary that `standby_cluster` names.
pub fn remote_primary(cycle: &Cycle<'_>) -> Option<Upstream> {
    cycle.settings.standby_cluster.as_ref().map(hathi_model::settings::RemotePrimary::remote)
}

/// True if the owner of the leader lock is still a standby. PostgreSQL rejects a base backup of a server that was
/// promoted meanwhile, and only at its end.
pub fn is_promotion_pending(cycle: &Cycle<'_>) -> bool {
    let role = cycle.view.leader_member().and_then(|leader| leader.data.role);
    cycle.settings.standby_cluster.is_none()
        && matches!(
            role,
            Some(Role::Replica | Role::Promoted | Role::Demoted | Role::StandbyLeader)
        )
}

/// Bytes by which the source of a copy may lag. The leader may not have the WAL that an older copy needs.
const MAX_SOURCE_LAG: u64 = 1 << 30;

/// The member to copy the data from: a running one with the tag `clonefrom` that is close to the leader, else the
/// leader. One of these in this member's site goes before all others. A member with a damaged page offers no copy, and
/// every intact standby stands in for such a leader.
pub fn clone_source(cycle: &Cycle<'_>) -> Option<Upstream> {
    let leader = cycle.view.leader_name()?;
    let is_intact = |member: &&Member| !member.data.unfit.has(Unfit::DamagedPage);
    let is_leader_intact = cycle.view.leader_member().as_ref().is_none_or(is_intact);
    let mut sources: Vec<_> = cycle
        .view
        .members
        .iter()
        .filter(|member| {
            member.name != *leader
                && member.name != *cycle.my_name()
                && member.data.state == Some(State::Running)
                && is_intact(member)
                && (member.data.tag_is_truthy("clonefrom") || !is_leader_intact)
                && member.data.conn_url.is_some()
                && member.data.replay_lsn.or(member.data.lsn()).is_none_or(|lsn| {
                    cycle.view.status.optime.0.saturating_sub(lsn.0) <= MAX_SOURCE_LAG
                })
        })
        .collect();
    let is_local = |member: &&Member| member.data.site == cycle.settings.site;
    if cycle.settings.site.is_some()
        && sources.iter().chain(&cycle.view.leader_member().filter(is_intact)).any(is_local)
    {
        sources.retain(is_local);
    }
    let source_name = if sources.is_empty() {
        leader
    } else {
        let at = cycle.ports.clock.random(sources.len() as u64) as usize;
        sources.get(at).map_or(leader, |member| &member.name)
    };
    cycle.upstream(source_name)
}
