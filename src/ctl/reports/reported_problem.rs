//! The problems that a member reports in its status document. (REST-521)

use crate::connection::Context;
use futures::future::join_all;
use hathi_dcs::{ClusterView, Member};
use hathi_model::problem::ProblemKind;
use hathi_rest::status::{ProblemDocument, StatusDocument};
use http::Method;
use std::time::Duration;

/// The subject of a problem that is no single member's.
const CLUSTER: &str = "the cluster";
/// Time for which a command that shows the cluster waits for the problems of a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks all members, and returns a line for each problem. A member that does not answer adds none. The records in the DCS
/// do not have them, because a DCS that refuses writes is one of the problems. (CTL-560)
pub async fn of_cluster(context: &Context<'_>, view: &ClusterView) -> Vec<String> {
    let ask = async |member: &Member| {
        let request = context.members.send(member, Method::GET, "health", None);
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()?;
        let status: StatusDocument = serde_json::from_slice(&answer.body).ok()?;
        // Another server may have got the address. (HA-376)
        let is_own = |reported: Option<String>, expected: Option<&str>| {
            reported.zip(expected).is_none_or(|(reported, expected)| reported == expected)
        };
        let is_member = is_own(status.patroni.unwrap_or_default().name, Some(member.name.as_str()))
            && is_own(status.database_system_identifier, view.initialize.as_deref());
        let problems = status.problems.into_iter().filter(|_| is_member);
        let line = |it: ProblemDocument| {
            let is_of_cluster = ProblemKind::is_of_cluster(&it.kind);
            let subject = if is_of_cluster { CLUSTER } else { member.name.as_str() };
            let line = format!("{subject} has a problem ({}): {}; {}", it.kind, it.what, it.advice);
            (is_of_cluster.then_some(it.kind), line.replace(char::is_control, " "))
        };
        Some(problems.map(line).collect::<Vec<_>>())
    };
    let lines = join_all(view.members.iter().map(ask)).await.into_iter().flatten().flatten();
    // Every member reports the problems of the cluster.
    let mut kinds = std::collections::HashSet::new();
    lines
        .filter(|(kind, _)| kind.is_none() || kinds.insert(kind.clone()))
        .map(|(_, line)| line)
        .collect()
}

/// True if this line of [`of_cluster`] names the members that are gone.
pub fn is_about_gone_members(line: &str) -> bool {
    line.strip_prefix(CLUSTER).is_some_and(|rest| rest.starts_with(" has a problem"))
}
