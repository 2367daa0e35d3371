//! Sends a switchover or a failover to the members, and finds out how it ended.
//!
//! ```text
//!  REST API of the leader ─► of each other member ─► /failover in the DCS     the next one if the last does not answer
//!          └─► the member's answer                        └─► the DCS shows the new leader
//! ```

use crate::connection::{Cluster, Context, MemberError};
use crate::model::{dynamic_settings, schedule};
use crate::operations::replies::{body, reasons, steps_ms};
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::CtlError;
use hathi_dcs::{ClusterView, Expect, Member, timestamp};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::event_log::EventKind;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::time::Duration;

/// Longest time that a member may work on the request while it answers others. It gives up much earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two reads of the leader's preparation.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the request and returns how it ended, with the status and the text of the REST API.
///
/// # Errors
/// No member and no DCS took the request.
pub async fn request_and_wait(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Result<OperatorReply, CtlError> {
    with_preparation_shown(context, cluster, send_and_wait(context, cluster, view, request)).await
}

/// Awaits the answer to a request that may stop the leader, and tells meanwhile what that waits for.
pub async fn with_preparation_shown<T>(
    context: &Context<'_>,
    cluster: &Cluster,
    request: impl Future<Output = T>,
) -> T {
    tokio::select! {
        reply = request => reply,
        never = show_preparation(context, cluster) => match never {},
    }
}

/// Tells what the leader waits for, whenever that changes. Continues until it is dropped.
async fn show_preparation(context: &Context<'_>, cluster: &Cluster) -> Infallible {
    let mut shown = String::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let Ok(view) = cluster.load_view().await else { continue };
        let Some(preparation) = hathi_ha::preparation_of_leader(&view) else { continue };
        let behind = preparation.behind.join("; ");
        if behind != shown {
            context.console.print_notice(format!("  the leader still serves, and waits: {behind}"));
            shown = behind;
        }
    }
}

async fn send_and_wait(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Result<OperatorReply, CtlError> {
    let reply = match send_to_members(context, cluster, view, request).await {
        Some(reply) => reply,
        None => write_to_dcs(context, cluster, request).await?,
    };
    // Patroni answers with success for any new leader.
    if reply.status == 200 && reply.times.is_none() && request.is_switchover() {
        let verdict = judge_new_leader(cluster, view, request).await;
        return Ok(verdict.filter(|it| it.status != 200).unwrap_or(reply));
    }
    if !is_unknown(&reply) {
        return Ok(reply);
    }
    context.console.print_notice(format!(
        "The {} is in progress; the store will show how it ends",
        request.action()
    ));
    Ok(wait_for_result(context, cluster, view, request).await.unwrap_or(reply))
}

/// Waits until the records show how the present leader got the lock. `None`: they show no other leader than `before`, or
/// cannot be read.
async fn judge_new_leader(
    cluster: &Cluster,
    before: &ClusterView,
    request: &SwitchoverRequest,
) -> Option<OperatorReply> {
    let old = before.leader_name();
    let look = async |wait: &mut Wait, now: ClusterView| {
        if now.leader_name().is_none_or(|leader| Some(leader) == old) {
            return Ok(Some(None));
        }
        // The verdict has its own time limit.
        let waited_ms = u64::try_from(wait.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(hathi_ha::judge_change(&now, request, old, waited_ms).map(Some))
    };
    let wait = Wait::every(Duration::from_millis(100));
    wait.until_view(cluster, StoreFailure::Ends, look).await.ok()?
}

/// True if the end of the request is not known yet.
pub fn is_unknown(reply: &OperatorReply) -> bool {
    reply.text.contains("status unknown")
}

/// Returns the reply to a request that the cluster has taken, and that no member has answered.
fn taken_reply(request: &SwitchoverRequest) -> OperatorReply {
    match request.failover.scheduled_at {
        Some(_) => OperatorReply::new(202, "Switchover scheduled"),
        None => OperatorReply::new(503, format!("{} status unknown", request.title())),
    }
}

/// Asks one member after the other until one answers: first the leader, and without a leader the candidate.
async fn send_to_members(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Option<OperatorReply> {
    let mut members: Vec<&Member> = view.members.iter().collect();
    let first = view.leader_name().or(request.failover.candidate.as_ref());
    members.sort_by_key(|member| first != Some(&member.name));
    for member in members {
        let error = match send_to_member(context, member, request).await {
            Ok(reply) => return Some(reply),
            Err(error) => error,
        };
        context.console.warn(error.to_string());
        // A second request would fail because of the first one.
        if error.may_have_acted
            && let Some(reply) = recover_lost_reply(cluster, view, request).await
        {
            return Some(reply);
        }
    }
    None
}

async fn send_to_member(
    context: &Context<'_>,
    member: &Member,
    request: &SwitchoverRequest,
) -> Result<OperatorReply, MemberError> {
    let document = request_body(request);
    let path = if request.switchover { "switchover" } else { "failover" };
    let answer =
        context.members.post_long_running(member, path, &document, REQUEST_TIMEOUT).await?;
    let reply =
        OperatorReply::new(answer.status.as_u16(), body(&answer)).with_reasons(reasons(&answer));
    Ok(OperatorReply { times: steps_ms(&answer), ..reply })
}

/// Returns the body of the request.
fn request_body(request: &SwitchoverRequest) -> Value {
    let failover = &request.failover;
    let mut document = json!({ "candidate": failover.candidate });
    if let Some(leader) = &failover.leader {
        document["leader"] = leader.as_str().into();
    }
    if let Some(site) = &failover.site {
        document["site"] = site.as_str().into();
    }
    if let Some(at) = &failover.scheduled_at {
        document["scheduled_at"] = timestamp::iso(at).into();
    }
    document
}

/// Returns the answer to a request whose own answer was lost, if the DCS shows that a member took it.
async fn recover_lost_reply(
    cluster: &Cluster,
    before: &ClusterView,
    request: &SwitchoverRequest,
) -> Option<OperatorReply> {
    let now = cluster.load_view().await.ok()?;
    let is_pending = now.pending_failover().is_some_and(|stored| stored.value == request.failover);
    let is_immediate = request.failover.scheduled_at.is_none();
    let has_moved = is_immediate && now.leader_name() != before.leader_name();
    (is_pending || has_moved).then(|| taken_reply(request))
}

/// Writes the request into the DCS, where the leader finds it.
async fn write_to_dcs(
    context: &Context<'_>,
    cluster: &Cluster,
    request: &SwitchoverRequest,
) -> Result<OperatorReply, CtlError> {
    let action = request.action();
    // Members refuse this themselves, and the leader would take it for a schedule that it missed.
    if request.failover.scheduled_at.is_some_and(|at| at < chrono::Utc::now()) {
        return Err(CtlError::refused(format!("Cannot schedule {action} in the past")));
    }
    let stamp = schedule::message_timestamp();
    context
        .console
        .print_line(format!("{stamp} Could not {action} using Patroni api, falling back to DCS"));
    cluster.dcs.write_failover(&request.failover, Expect::Anything, cluster.deadline()).await?;
    let is_switchover = request.is_switchover();
    cluster
        .note_request(if is_switchover { EventKind::Switchover } else { EventKind::Failover })
        .await;
    Ok(taken_reply(request))
}

/// Waits until the DCS shows how the request ended, as long as a member would wait. `None`: it does not show it.
async fn wait_for_result(
    context: &Context<'_>,
    cluster: &Cluster,
    before: &ClusterView,
    request: &SwitchoverRequest,
) -> Option<OperatorReply> {
    let limit =
        Duration::from_secs(2 * u64::from(dynamic_settings::timing(before).loop_wait).max(10));

    let longest_ms = hathi_ha::longest_preparation_ms(&ClusterSettings::stored(before));
    let mut refusal = None;

    // Between two steps of a new leader the request is gone and the leader not to be seen yet.
    let mut reads_without_request = 0;
    let look = async |wait: &mut Wait| {
        if let Ok(now) = cluster.load_view().await {
            if hathi_ha::preparation_of_leader(&now).is_some() {
                wait.limit = limit + wait.elapsed().min(Duration::from_millis(longest_ms));
            }
            let shown = now.leader_member().and_then(|leader| leader.data.preparation.as_ref());
            refusal = shown.and_then(|it| it.refusal.clone());
            match now.leader_name() {
                Some(leader) if Some(leader) != before.leader_name() => {
                    return Some(judge_new_leader(cluster, before, request).await);
                }
                // A REST API shows scheduled requests only.
                leader
                    if leader == before.leader_name()
                        && context.api_url.is_none()
                        && now.pending_failover().is_none() =>
                {
                    reads_without_request += 1
                }
                _ => reads_without_request = 0,
            }
        }
        if reads_without_request > 1 {
            let why = "the members dropped the request; the log of the leader shows why";
            let why = refusal.take().unwrap_or_else(|| why.to_owned());
            let text = format!("{} failed", request.title());
            return Some(Some(OperatorReply::new(503, text).with_reasons([why])));
        }
        wait.interval = Duration::from_millis(if reads_without_request > 0 { 300 } else { 1_000 });
        wait.is_over().then_some(None)
    };
    Wait::for_changes(cluster).at_most(limit).until_some(look).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::DateTime;
    use hathi_dcs::Failover;

    /// The bodies are those that patronictl 4.1.5 sends.
    #[test]
    fn the_body_names_what_is_wanted() {
        let at = DateTime::parse_from_rfc3339("2027-01-01T10:00:00+03:00").ok();
        for (leader, candidate, scheduled_at, expected) in [
            (Some("a"), None, None, r#"{"candidate":null,"leader":"a"}"#),
            (None, Some("b"), None, r#"{"candidate":"b"}"#),
            (
                Some("a"),
                Some("b"),
                at,
                r#"{"candidate":"b","leader":"a","scheduled_at":"2027-01-01T10:00:00+03:00"}"#,
            ),
        ] {
            let failover = Failover {
                leader: leader.map(Into::into),
                candidate: candidate.map(Into::into),
                scheduled_at,
                site: None,
            };
            let request = SwitchoverRequest { switchover: leader.is_some(), failover };
            assert_eq!(request_body(&request).to_string(), expected);
        }
    }
}
