//! Asks other members for their state, and checks who answers.
//!
//! Addresses outlive their members: that of a pod or of a DHCP lease goes to the next machine, which may run the
//! primary of another cluster.

use crate::context::{Cycle, PROBE_LIMIT_MS};
use crate::failsafe;
use crate::rules::sync;
use crate::rules::unmanaged_primary::{self, UnmanagedPrimary};
use futures::future::{Either, OptionFuture, select};
use futures::stream::{BoxStream, StreamExt};
use hathi_dcs::{ClusterView, Deadline, Member, MemberName};
use hathi_model::peers::{PeerIdentity, Probe};
use hathi_model::ports::Ports;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::BTreeMap;

/// Returns the deadline for a probe outside a cycle. A cycle has one of its own, which respects the lease.
pub fn probe_deadline(ports: &Ports) -> Deadline {
    Deadline(ports.clock.now().plus(PROBE_LIMIT_MS))
}

/// Asks a member's agent and its PostgreSQL at once. True as soon as either answers; false if neither has by `by`.
pub async fn has_sign_of_life(ports: &Ports, member: &Member, by: Deadline) -> bool {
    let agent = std::pin::pin!(async {
        let address = member.data.api_url.clone().map(|url| (member.name.clone(), url));
        let mut answers = ports.peers.heartbeats(Vec::from_iter(address), None, by);
        matches!(answers.next().await, Some((_, Some(_))))
    });
    let url = member.data.conn_url.as_deref();
    let postgres = OptionFuture::from(url.map(|url| ports.peers.accepts_connections(url, by)));
    // What cannot be asked is not known to be dead.
    match select(agent, postgres).await {
        Either::Left((answers, postgres)) => answers || postgres.await.unwrap_or(true),
        Either::Right((accepts, agent)) => accepts.unwrap_or(true) || agent.await,
    }
}

/// Returns the REST addresses of all other members that this one knows of.
pub fn known_members(cycle: &Cycle<'_>) -> BTreeMap<MemberName, String> {
    let mut members = failsafe::failsafe_members(cycle);
    for view in cycle.loop_state.last_leader_view.iter().chain([&cycle.view]) {
        for member in view.members.iter().filter(|member| member.name != *cycle.my_name()) {
            members.extend(member.data.api_url.clone().map(|url| (member.name.clone(), url)));
        }
    }
    members
}

/// Asks these members, each at its REST address, as [`Peers::probe`](hathi_model::ports::Peers::probe) does. The answer
/// of a stranger counts as none.
pub fn probe_members(
    ports: &Ports,
    view: &ClusterView,
    members: impl IntoIterator<Item = (MemberName, String)>,
    by: Deadline,
) -> BoxStream<'static, (MemberName, Probe)> {
    let (settings, system_id) = (ports.configuration.settings(), view.system_id());
    let min_lsn = view.status.optime.0.saturating_sub(settings.maximum_lag_on_failover);
    // A member of `/sync` may be elected however far it lags.
    let record = sync::active_record(&settings, view).map(|stored| stored.value.clone());
    let check = move |(name, mut probe): (MemberName, Probe)| {
        // A member that the leader has left far behind may not know that it has diverged, or may not say so.
        if let Probe::Answered(status) | Probe::Stopped(status) = &mut probe {
            let is_named = record.as_ref().is_some_and(|record| record.names(&name));
            status.is_diverged |= status.lsn.0 < min_lsn && !is_named;
        }
        let system_id = system_id.as_ref().map(|id| id.as_str());
        let mismatch = probe.status().and_then(|status| {
            identity_mismatch(&status.identity, &settings.scope, &name, system_id)
        });
        match mismatch.filter(|_| !is_mutated(Mutation::StrangerCounts)) {
            Some(why) => (name, Probe::Unreachable(why)),
            None => (name, probe),
        }
    };
    ports.peers.probe(members.into_iter().collect(), by).map(check).boxed()
}

/// Returns a primary of a paused cluster that runs without its agent, by the records or by the answers of the members
/// that these show as the primary. It takes up to two seconds.
pub async fn probe_unmanaged_primary(
    ports: &Ports,
    view: &ClusterView,
) -> Option<UnmanagedPrimary> {
    let settings = ports.configuration.settings();
    let by = probe_deadline(ports);
    let primaries: Vec<_> = unmanaged_primary::recorded_primaries(view).collect();
    // The embedded store lists an agent that has just returned as gone for a moment.
    let mut has_agent = view.leader_name() == Some(&settings.me)
        || primaries.iter().any(|member| member.name == settings.me);
    for Member { name, data } in primaries {
        let (Some(api), Some(server), false) =
            (&data.api_url, &data.conn_url, *name == settings.me)
        else {
            continue;
        };
        let mut answers = probe_members(ports, view, [(name.clone(), api.clone())], by);
        let is_open = ports.peers.accepts_connections(server, by);
        let (answer, is_open) = futures::future::join(answers.next(), is_open).await;
        if answer.is_some_and(|(_, probe)| probe.status().is_some()) {
            has_agent = true;
        } else if is_open {
            return Some(UnmanagedPrimary { name: Some(name.clone()) });
        }
    }
    unmanaged_primary::find(view).filter(|_| !has_agent)
}

/// Returns what shows that another server has answered than this member of this cluster.
fn identity_mismatch(
    reported: &PeerIdentity,
    scope: &str,
    name: &MemberName,
    system_id: Option<&str>,
) -> Option<String> {
    [
        ("scope", &reported.scope, Some(scope)),
        ("name", &reported.name, Some(name.as_str())),
        ("system identifier", &reported.system_id, system_id),
    ]
    .into_iter()
    .find_map(|(what, reported, expected)| {
        let (reported, expected) = (reported.as_deref()?, expected?);
        (reported != expected).then(|| {
            format!("the server at its address has the {what} {reported:.64}, not {expected}")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_the_identity_is_compared_if_it_is_there() {
        let judge = |parts: [Option<&str>; 3], system_id| {
            let [scope, name, said] = parts.map(|part| part.map(str::to_owned));
            identity_mismatch(
                &PeerIdentity { scope, name, system_id: said },
                "s",
                &"b".into(),
                system_id,
            )
        };
        assert_eq!(judge([Some("s"), Some("b"), Some("7")], Some("7")), None);
        assert_eq!(judge([None, None, None], Some("7")), None);
        assert_eq!(judge([Some("s"), Some("b"), Some("8")], None), None);
        for (parts, what) in [
            ([Some("t"), Some("b"), Some("7")], "scope t"),
            ([Some("s"), Some("c"), Some("7")], "name c"),
            ([Some("s"), Some("b"), Some("8")], "system identifier 8"),
        ] {
            assert!(judge(parts, Some("7")).is_some_and(|why| why.contains(what)), "{what}");
        }
    }
}
