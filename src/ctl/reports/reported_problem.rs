//! The problems that a member reports in its status document. (REST-521)

use crate::connection::Context;
use futures::future::join_all;
use hathi_dcs::{ClusterView, Member};
use http::Method;
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;

/// Time for which a command that shows the cluster waits for the problems of a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// One problem.
#[derive(Debug, Deserialize)]
pub struct ReportedProblem {
    /// A text, because a newer member may know more kinds.
    #[serde(default)]
    pub kind: String,
    pub what: String,
    pub advice: String,
}

/// Returns the problems in an answer to `GET /patroni`. Patroni's members report none.
pub fn of_status(status: &Value) -> Vec<ReportedProblem> {
    status.get("problems").and_then(|problems| Vec::deserialize(problems).ok()).unwrap_or_default()
}

/// Asks all members, and returns a line for each problem. A member that does not answer adds none. The records in the DCS
/// do not have them, because a DCS that refuses writes is one of the problems. (CTL-560)
pub async fn of_cluster(context: &Context<'_>, view: &ClusterView) -> Vec<String> {
    let ask = async |member: &Member| {
        let request = context.members.send(member, Method::GET, "health", None);
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()?;
        let status: Value = serde_json::from_slice(&answer.body).ok()?;
        // Another server may have got the address. (HA-376)
        let is_own = |at: &str, expected: Option<&str>| {
            status
                .pointer(at)
                .and_then(Value::as_str)
                .zip(expected)
                .is_none_or(|(reported, expected)| reported == expected)
        };
        let system_id = view.initialize.as_deref();
        let is_member = is_own("/patroni/name", Some(member.name.as_str()))
            && is_own("/database_system_identifier", system_id);
        let problems = of_status(&status).into_iter().filter(|_| is_member);
        let line = |it: ReportedProblem| {
            let line =
                format!("{} has a problem ({}): {}; {}", member.name, it.kind, it.what, it.advice);
            line.replace(char::is_control, " ")
        };
        Some(problems.map(line).collect::<Vec<_>>())
    };
    join_all(view.members.iter().map(ask)).await.into_iter().flatten().flatten().collect()
}

/// Returns the slots that belong to no member and are not declared, from the same answer. (REST-479)
pub fn unknown_slots(status: &Value) -> Vec<String> {
    status.get("unknown_slots").and_then(|slots| Vec::deserialize(slots).ok()).unwrap_or_default()
}
