//! The status document of a member. It is newer than the member's record in the DCS, which may still describe the
//! server before a restart.

use super::clock_reading::ClockReading;
use crate::connection::{Context, MemberClient, MemberError};
use chrono::Utc;
use hathi_dcs::{Member, MemberData, MemberName};
use hathi_model::peers::Probe;
use hathi_model::profile::Profile;
use hathi_rest::client::endpoint;
use hathi_rest::status::{StatusDocument, parse_probe};
use http::Method;

/// The path of the status document with the agent's diagnostics.
pub(super) const DIAGNOSTICS_PATH: &str = "patroni?diagnostics=true";
/// The reason for which the answer of another server does not count.
pub(super) const OTHER_SERVER: &str =
    "the server at its address has another name or system identifier";
/// The reason for which a member that runs hathi has no diagnostics.
pub const NO_DIAGNOSTICS: &str = "its version of hathi sends no diagnostics";

/// Reads the status document at `path`, and checks who answered: another server may have got the member's address.
/// Returns it also as a leader race reads it, and the time of the answer.
pub(super) async fn request_status(
    client: &MemberClient,
    member: &Member,
    path: &str,
) -> Result<(StatusDocument, Probe, Option<ClockReading>), MemberError> {
    let failure = |why| MemberError { member: member.name.clone(), why, may_have_acted: false };
    let sent = Utc::now();
    let answer = client.send(member, Method::GET, path, None).await?;
    let clock = ClockReading::of(&answer.headers, sent, Utc::now());
    let document: StatusDocument = serde_json::from_slice(&answer.body)
        .map_err(|_| failure(format!("GET /{path}: {}, and no status document", answer.status)))?;
    let name = document.patroni.as_ref().and_then(|agent| agent.name.as_deref());
    if name.is_some_and(|name| name != member.name.as_str()) {
        return Err(failure(OTHER_SERVER.to_owned()));
    }
    Ok((document, parse_probe(&answer.body), clock))
}

/// Asks one member.
///
/// # Errors
/// Why the member itself has not answered.
pub async fn fetch_status(
    context: &Context<'_>,
    member: &Member,
) -> Result<StatusDocument, MemberError> {
    Ok(request_status(&context.members, member, "patroni").await?.0)
}

/// Asks a member for its profile.
///
/// # Errors
/// Why it is unknown.
pub async fn fetch_profile(context: &Context<'_>, member: &Member) -> Result<Profile, String> {
    member.data.agent.as_ref().ok_or("Patroni does not tell")?;
    let answer = context.members.send(member, Method::GET, "profile", None).await;
    let answer = answer.map_err(|error| error.why)?;
    serde_json::from_slice(&answer.body).map_err(|_| match String::from_utf8_lossy(&answer.body) {
        // An agent answers a path that it does not know as a health check.
        text if text.starts_with('{') => "its version of hathi does not tell".to_owned(),
        text => format!("{}: {text:.200}", answer.status),
    })
}

/// As [`fetch_status`], with the diagnostics. Patroni and hathi 0.2.0 send none.
pub async fn fetch_diagnostics(
    context: &Context<'_>,
    member: &Member,
) -> Result<StatusDocument, MemberError> {
    Ok(request_status(&context.members, member, DIAGNOSTICS_PATH).await?.0)
}

/// Returns the members that the agent at this address last knew, and at least its own. `None`: it does not answer, or
/// belongs to another cluster. An empty name stands for every cluster.
pub async fn fetch_known_members(
    client: &MemberClient,
    url: &str,
    cluster: &str,
) -> Option<Vec<Member>> {
    let answer =
        client.send_to_url(Method::GET, &endpoint(url, DIAGNOSTICS_PATH)?, None).await.ok()?;
    let status: StatusDocument = serde_json::from_slice(&answer.body).ok()?;
    let agent =
        status.patroni.filter(|it| cluster.is_empty() || it.scope.as_deref() == Some(cluster))?;
    let mut members = status.diagnostics.unwrap_or_default().members;
    members.insert(agent.name?, url.to_owned());
    let member = |(name, url)| Member {
        name: MemberName::new(name),
        data: MemberData { api_url: Some(url), ..MemberData::default() },
    };
    Some(members.into_iter().map(member).collect())
}
