//! The status document of a member. It is newer than the member's record in the DCS, which may still describe the
//! server before a restart.

use crate::connection::Context;
use hathi_dcs::Member;
use hathi_rest::status::StatusDocument;
use http::Method;

/// Asks the member.
///
/// # Errors
/// Why there is no answer, with the address.
pub async fn fetch_status(
    context: &Context<'_>,
    member: &Member,
) -> Result<StatusDocument, String> {
    let answer = context.members.send(member, Method::GET, "patroni", None).await;
    let answer = answer.map_err(|error| error.why)?;
    serde_json::from_slice(&answer.body)
        .map_err(|_| "its answer is not a status document".to_owned())
}
