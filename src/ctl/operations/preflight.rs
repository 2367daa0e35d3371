//! Rules out, before a command acts, that it makes a second primary or stops writes in vain. The agents check a
//! demotion too, but a command may write to the DCS itself, or reach a member that runs Patroni.

use crate::connection::{Context, is_open};
use crate::operations::selection;
use crate::outcome::CtlError;
use crate::reports::member_status::fetch_status;
use hathi_dcs::ClusterView;
use hathi_ha::{UnmanagedPrimary, find_unmanaged_primary, recorded_primaries};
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
        let way_out = "; `hathi ctl resume --force` ends it all the same";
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
