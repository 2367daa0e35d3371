//! Requests to the members with the cluster's secret, which the file of a node has.

use super::Context;
use crate::outcome::CtlError;
use hathi_dcs::{Deadline, Member};
use hathi_secret::NodeFile;
use hathi_secret::channel::{self, CallError, Request, Response};

impl Context<'_> {
    /// Reads the file of this node.
    ///
    /// # Errors
    /// It is not from `hathi init`; `otherwise` says what to do then.
    pub fn node_file(&self, otherwise: &str) -> Result<NodeFile, CtlError> {
        let advice = format!(
            "run this command on a node with PostgreSQL, with that node's file; {otherwise}"
        );
        let path = self.config_file.as_ref().filter(|_| self.api_url.is_none());
        let path = path.ok_or_else(|| CtlError::refused(&advice))?;
        NodeFile::read(path).map_err(|why| CtlError::refused(format!("{why}; {advice}")))
    }
}

/// Sends one request to a member.
///
/// # Errors
/// One line that begins with the member's name: it has refused, or the outcome is unknown.
pub async fn ask_member(
    member: &Member,
    credentials: &[String],
    request: &Request,
    by: Deadline,
) -> Result<Response, String> {
    let address = member.data.api_url.as_deref().and_then(hathi_rest::client::address_of);
    let address = address.ok_or_else(|| format!("{}: its record has no address", member.name))?;
    let why = match channel::call(&address, credentials, request, by).await {
        Ok(Response::Refused(why)) => why,
        Ok(response) => return Ok(response),
        Err(CallError::NotAccepted) => {
            "it runs Patroni, or its file has another secret than this node's".to_owned()
        }
        Err(CallError::Connection(why)) => format!("{address}: {why}"),
    };
    Err(format!("{}: {why}", member.name))
}
