//! Reads a cluster after its members have applied the last change of `/config`.
//!
//! A script that changes a parameter asks for pending restarts milliseconds later, when no record shows one yet.

use crate::connection::{Cluster, Context};
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::CtlError;
use crate::reports::cluster_report::within;
use crate::reports::member_status::{
    NO_DIAGNOSTICS, fetch_diagnostics, fetch_profile, fetch_status,
};
use crate::reports::reported_problem::LONG_TIMEOUT;
use hathi_dcs::{ClusterView, Deadline, Member, masked_paths};
use hathi_rest::config_hash;
use hathi_tasks::join_all;
use http::Method;
use serde_json::{Map, Value};
use std::time::Duration;

/// Shortest time for the answers of one member.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
/// Pause before the members are asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a member of hathi that does not tell what it has applied. A change of `/config` wakes it at once, and its
/// record follows after one reload of PostgreSQL.
const UNTOLD_GRACE: Duration = Duration::from_secs(3);

/// Asks for the hash of a configuration that `--api-url` has shown with masks.
async fn hash_of_masked(context: &Context<'_>, config: &Map<String, Value>) -> Option<u32> {
    let url = context.api_url.as_ref().filter(|_| !masked_paths(config).is_empty())?;
    let answer = context.members.send_to_url(Method::GET, &format!("{url}/config"), None).await;
    answer.ok()?.headers.get(config_hash::HEADER_NAME)?.to_str().ok()?.parse().ok()
}

/// Returns a view whose member records show what `/config` leaves pending. Members that do not tell what they have applied
/// are not waited for: those of Patroni, and those that do not answer, which a warning names. A member of hathi without
/// diagnostics gets a fixed time, and a warning too.
///
/// # Errors
/// The DCS does not answer, or a member has not applied the configuration by `by`.
pub async fn load_view_when_applied(
    context: &Context<'_>,
    cluster: &Cluster,
    by: Deadline,
) -> Result<ClusterView, CtlError> {
    let look = async |wait: &mut Wait, view: ClusterView| {
        let Some(config) = &view.config else { return Ok(Some(view)) };
        let hash = hash_of_masked(context, &config.value).await;
        let hash = hash.unwrap_or_else(|| config_hash::compute(&config.value));
        let probes = view.members.iter().map(|member| is_config_pending(context, member, hash, by));
        let answers: Vec<_> =
            view.members.iter().map(|it| &it.name).zip(join_all(probes).await).collect();
        match answers.iter().find(|(_, is_pending)| matches!(is_pending, Ok(true))) {
            Some(_) if !wait.is_over() => Ok(None),
            Some((name, _)) => Err(CtlError::refused(format!(
                "{name} has not applied the dynamic configuration yet; hathi ctl doctor shows whether it reaches the store"
            ))),
            None if answers.iter().any(|(_, answer)| has_grace(answer, wait)) => Ok(None),
            None => {
                for (name, answer) in &answers {
                    if let Err(why) = answer {
                        let what = if is_untold(answer) {
                            "does not tell what it has applied"
                        } else {
                            "does not answer"
                        };
                        context
                            .console
                            .warn(format!("{name} {what}; its record may be out of date: {why}"));
                    }
                }
                cluster.load_view().await.map(Some)
            }
        }
    };
    Wait::every(POLL_INTERVAL)
        .at_most(by.left())
        .until_view(cluster, StoreFailure::Ends, look)
        .await
}

/// Waits until the leader has applied this configuration, and warns of the values that it refuses, and of the changed
/// ones that `ALTER SYSTEM` overrides. True if it refuses a changed one. The change is stored, so a late answer is not awaited.
pub async fn warn_unless_in_force(
    context: &Context<'_>,
    leader: &Member,
    config: &Map<String, Value>,
    is_changed: impl Fn(&str) -> bool,
) -> bool {
    let ask = async {
        let hash = hash_of_masked(context, config).await;
        let (hash, by) = (hash.unwrap_or_else(|| config_hash::compute(config)), Deadline::in_ms(0));
        let look = async |_: &mut Wait| {
            is_config_pending(context, leader, hash, by).await.map(|it| (!it).then_some(()))
        };
        Wait::every(POLL_INTERVAL).until(look).await.ok()?;
        let (profile, status) =
            tokio::join!(fetch_profile(context, leader), fetch_status(context, leader));
        Some((profile.ok()?, status.ok()?.refused_settings))
    };
    let Ok(Some((profile, refusals))) = tokio::time::timeout(LONG_TIMEOUT, ask).await else {
        return false;
    };
    let (console, leader) = (context.console, &leader.name);
    for name in profile.altered.iter().filter(|name| is_changed(name)) {
        console.warn(format!(
            "ALTER SYSTEM overrides {name} on {leader}; run ALTER SYSTEM RESET {name} there, and reload"
        ));
    }
    for name in &profile.refused {
        console.warn(format!("not in force on {leader}: PostgreSQL refuses the value of {name}"));
    }
    for refusal in &refusals {
        console.warn(format!("not in force on {leader}: {refusal}"));
    }
    let keys = refusals.iter().filter_map(|it| it.strip_prefix("postgresql.")?.split(':').next());
    keys.chain(profile.refused.iter().map(String::as_str)).any(is_changed)
}

/// True if the member has answered, but without diagnostics.
fn is_untold(answer: &Result<bool, String>) -> bool {
    answer.as_ref().is_err_and(|why| why.as_str() == NO_DIAGNOSTICS)
}

/// True while such a member may still be applying a change that was made just before the wait began.
fn has_grace(answer: &Result<bool, String>, wait: &Wait) -> bool {
    is_untold(answer) && wait.elapsed() < UNTOLD_GRACE && !wait.is_over()
}

/// True if the member has not applied the configuration with this hash, or if its record does not show the result yet.
/// The error tells why that is unknown.
async fn is_config_pending(
    context: &Context<'_>,
    member: &Member,
    hash: u32,
    by: Deadline,
) -> Result<bool, String> {
    let limit = by.left().max(MIN_REQUEST_TIMEOUT);
    let status = within(Some(limit), fetch_diagnostics(context, member)).await?;
    match status.diagnostics {
        None if member.data.agent.is_some() => Err(NO_DIAGNOSTICS.to_owned()),
        None => Ok(false),
        Some(diagnostics) if diagnostics.config_hash != hash => Ok(true),
        // The member behind `--api-url` learns of a new record some milliseconds after the DCS.
        Some(_) => {
            Ok(context.api_url.is_some() && status.pending_restart != member.data.pending_restart)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_without_diagnostics_gets_time_and_only_within_the_limit() {
        let (untold, wait) = (Err(NO_DIAGNOSTICS.to_owned()), Wait::every(POLL_INTERVAL));
        assert!(has_grace(&untold, &wait));
        assert!(!has_grace(&Err("refused".to_owned()), &wait));
        assert!(!has_grace(&Ok(false), &wait));
        assert!(!has_grace(&untold, &wait.at_most(Duration::ZERO)));
    }
}
