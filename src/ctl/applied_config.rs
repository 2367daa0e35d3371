//! Reads a cluster after its members have applied the last change of `/config`. (CTL-404)
//!
//! A script that changes a parameter asks for pending restarts milliseconds later, when no record shows one yet.

use crate::api::config_hash;
use crate::ctl::connection::{Cluster, Context};
use crate::ctl::member_metrics::Metrics;
use crate::ctl::outcome::CtlError;
use futures::future::join_all;
use hathi_dcs::{ClusterView, Deadline};
use std::time::Duration;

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
        let pages =
            join_all(view.members.iter().map(|member| Metrics::read(context, member))).await;
        let is_late =
            |page: &Metrics| page.sum(config_hash::NAME).is_some_and(|hash| hash != wanted);
        match view.members.iter().zip(&pages).find(|(_, page)| is_late(page)) {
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
