//! Rules out, before a command acts, that it makes a second primary or stops writes in vain. The agents check a
//! demotion too, but a command may write to the DCS itself, or reach a member that runs Patroni.

use crate::connection::{Context, is_open};
use crate::model::dynamic_settings;
use crate::operations::selection;
use crate::outcome::CtlError;
use crate::reports::member_status::fetch_status;
use hathi_dcs::{ClusterView, Failover, Member, State, Unfit};
use hathi_ha::{UnmanagedPrimary, find_unmanaged_primary, is_in_site, recorded_primaries};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_rest::reply::RefusedSettings;
use http::Method;
use serde_json::{Map, Value};

/// Checks that no primary of a paused cluster runs without its agent.
///
/// # Errors
/// One does, or may do so. `way_out` ends the refusal, and says how the operator overrules it.
pub async fn check_no_unmanaged_primary(
    context: &Context<'_>,
    view: &ClusterView,
    way_out: &str,
) -> Result<(), CtlError> {
    let mut found = find_unmanaged_primary(view);
    // The embedded store lists an agent that has just returned as gone for a moment.
    for member in recorded_primaries(view) {
        if found.is_some() && fetch_status(context, member).await.is_ok() {
            found = None;
        }
    }
    // With `--api-url` the addresses of the members may be out of reach. No port of a cluster of Patroni alone is tried.
    let tries_ports =
        context.api_url.is_none() && view.members.iter().any(|it| it.data.agent.is_some());
    for member in recorded_primaries(view).filter(|_| tries_ports) {
        if is_open(member.data.api_url.as_deref()).await == Some(false)
            && is_open(member.data.conn_url.as_deref()).await == Some(true)
        {
            found = Some(UnmanagedPrimary { name: Some(member.name.clone()) });
        }
    }
    found.map_or(Ok(()), |primary| Err(CtlError::refused(primary.refusal() + way_out)))
}

/// Checks that the named candidate, or else one of the members that may be elected, would become a working primary.
///
/// # Errors
/// What speaks against it. A member that cannot lead at all is left to the agents, which refuse it.
pub fn check_successor(view: &ClusterView, request: &Failover) -> Result<(), String> {
    let record = view.sync.as_ref().filter(|_| dynamic_settings::is_synchronous(view));
    let may_lead = |member: &&Member| {
        let Member { name, data } = member;
        let is_allowed = match &request.candidate {
            Some(candidate) => name == candidate,
            None => {
                Some(name) != view.leader_name()
                    && data.state == Some(State::Running)
                    && !view.is_gone(name)
                    && is_in_site(member, request.site.as_deref())
                    && record.is_none_or(|record| record.value.names(name))
            }
        };
        let is_switchover = request.leader.is_some();
        let binding = if is_switchover { data.fitness() } else { data.fitness().overruled() };
        is_allowed && binding.to_lead().is_ok()
    };
    let doubt = |Member { name, data }: &Member| {
        let why = data.fitness().to_take_over().err()?;
        let effect = if data.fitness().has(Unfit::Collation) {
            "run REINDEX before clients write"
        } else {
            "it may not work as the primary"
        };
        Some(format!("{name} {}, so {effect}", why.describe()))
    };
    let doubts: Option<Vec<String>> = view.members.iter().filter(may_lead).map(doubt).collect();
    doubts.filter(|it| !it.is_empty()).map_or(Ok(()), |doubts| Err(doubts.join("; ")))
}

/// Checks a new dynamic configuration that ends a pause, or demotes the cluster. Only an agent has the logins for the
/// source of a demotion, so the first member that runs hathi and answers is asked.
///
/// # Errors
/// The change is dangerous.
pub async fn check_config(
    context: &Context<'_>,
    view: &ClusterView,
    after: &Map<String, Value>,
) -> Result<(), CtlError> {
    let (old, new) = (ClusterSettings::stored(view), ClusterSettings::of(after));
    if old.pause && !new.pause {
        let way_out = "; `hathi ctl resume --yes-i-am-aware` ends it all the same";
        check_no_unmanaged_primary(context, view, way_out).await?;
    }
    if old.standby_cluster.is_some() || new.standby_cluster.is_none() {
        return Ok(());
    }
    let document = Value::Object(after.clone());
    for member in selection::leader_first(view).into_iter().filter(|it| it.data.agent.is_some()) {
        let answer = context.members.send(member, Method::POST, "settings", Some(&document)).await;
        let Ok(answer) = answer else { continue };
        let Ok(checked) = serde_json::from_slice::<RefusedSettings>(&answer.body) else { continue };
        let Some(why) = checked.danger else { break };
        return Err(CtlError::refused(format!(
            "{why}; nothing is changed, and `hathi ctl demote-cluster --no-source-check` skips this check"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn a_switchover_needs_a_successor_that_would_work() {
        let unfit = |key, reason: &str| (key, Some(json!({"state": "running", "unfit": [reason]})));
        let p2 = || unfit("members/p2", "floating_address");
        let mode = ("config", Some(json!({"synchronous_mode": true})));
        let only_p2 = ("sync", Some(json!({"leader": "p1", "sync_standby": "p2"})));
        let (any, to_p2) = (r#"{"leader":"p1"}"#, r#"{"leader":"p1","member":"p2"}"#);
        for (request, changes, expected) in [
            (to_p2, vec![], None),
            (to_p2, vec![p2()], Some("p2 cannot hold the floating address")),
            (any, vec![p2()], None),
            (any, vec![p2(), unfit("members/p3", "disk_space")], Some("; p3 has a disk")),
            (any, vec![p2(), unfit("members/p3", "watchdog")], Some("p2 cannot")),
            (any, vec![p2(), ("members/p3", Some(json!({"state": "stopped"})))], Some("p2 cannot")),
            (any, vec![p2(), mode, only_p2], Some("p2 cannot")),
            (to_p2, vec![unfit("members/p2", "collation")], None),
            (r#"{"member":"p2"}"#, vec![unfit("members/p2", "collation")], Some("REINDEX")),
        ] {
            let doubt = check_successor(&cluster(&changes), &Failover::parse(request)).err();
            assert_eq!(doubt.is_some(), expected.is_some(), "{request} {changes:?}: {doubt:?}");
            assert!(doubt.iter().zip(expected).all(|(it, part)| it.contains(part)), "{doubt:?}");
        }
    }
}
