//! Reads a cluster after its members have applied the last change of `/config`. (CTL-404)
//!
//! A script that changes a parameter asks for pending restarts milliseconds later, when no record shows one yet.

use crate::connection::{Cluster, Context};
use crate::outcome::CtlError;
use crate::reports::member_metrics::Metrics;
use futures::future::join_all;
use hathi_dcs::{ClusterView, Deadline, Member};
use hathi_rest::config_hash;
use http::Method;
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

/// Shortest time for the answers of one member.
const SHORTEST_ANSWER: Duration = Duration::from_millis(900);
/// Pause before the members are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// Returns a view whose member records show what `/config` leaves pending. Members that do not tell what they have applied
/// are not waited for: those of Patroni, and those that refuse the request.
///
/// # Errors
/// The DCS does not answer, or a member has not applied the configuration by `by`.
pub async fn view(
    context: &Context<'_>,
    cluster: &Cluster,
    by: Deadline,
) -> Result<ClusterView, CtlError> {
    loop {
        let view = cluster.view().await?;
        let Some(config) = &view.config else { return Ok(view) };
        let wanted = f64::from(config_hash::of(&config.value));
        let asked = view.members.iter().map(|member| is_late(context, member, wanted, by));
        match view.members.iter().zip(join_all(asked).await).find(|(_, is_late)| *is_late) {
            None => return cluster.view().await,
            Some((member, _)) if by.left().is_zero() => {
                return Err(CtlError::refused(format!(
                    "{} has not applied the dynamic configuration yet; hathi ctl doctor tells whether it reaches the DCS",
                    member.name
                )));
            }
            Some(_) => tokio::time::sleep(ASK_AGAIN).await,
        }
    }
}

/// True if the member has not applied the configuration with this hash, or if its record does not show the result yet.
async fn is_late(context: &Context<'_>, member: &Member, wanted: f64, by: Deadline) -> bool {
    let asked = async {
        match Metrics::read(context, member).await.sum(config_hash::NAME) {
            None => false,
            Some(hash) if hash != wanted => true,
            // The member behind `--api-url` learns of a new record some milliseconds after the DCS.
            Some(_) if context.api_url.is_some() => {
                let answer = context.members.quick(member, Method::GET, "patroni", None).await;
                let status = answer
                    .ok()
                    .and_then(|answer| serde_json::from_slice::<Value>(&answer.body).ok());
                status.is_some_and(|status| {
                    (status["pending_restart"] == true) != member.data.pending_restart
                })
            }
            Some(_) => false,
        }
    };
    timeout(by.left().max(SHORTEST_ANSWER), asked).await.unwrap_or_else(|_| {
        context
            .console
            .warn(format!("{} does not answer; its record may be out of date", member.name));
        false
    })
}
