//! Requests to the members' REST APIs.

use hathi_config::Ctl;
use hathi_dcs::{Deadline, Member, MemberName};
use hathi_rest::client::{
    ClientSettings, HttpAnswer, HttpClient, HttpError, SettingsError, endpoint,
};
use http::Method;
use serde_json::Value;
use std::fmt;
use std::time::Duration;

/// How long a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two questions whether a member that works on a request is still there.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why a member did not answer: its name, its address, the cause, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberError {
    pub member: MemberName,
    /// With the address.
    pub why: String,
    /// The request may have reached the member, which may have acted on it.
    pub may_have_acted: bool,
}

impl fmt::Display for MemberError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self.may_have_acted {
            true => "it may still carry the request out: `list` shows it",
            false if self.why.contains("certificate") => {
                "name its authority in ctl.cacert; -k accepts every certificate"
            }
            false => "check that its agent runs, and that this machine can reach it",
        };
        write!(f, "member {}: {}; {advice}", self.member, self.why)
    }
}

/// Client for the REST APIs of all members. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MemberClient {
    http: HttpClient,
    /// Time limit of a request that is answered at once.
    limit: Duration,
    /// `--api-url`.
    api_url: Option<String>,
}

impl MemberClient {
    /// Builds the client. Certificates of members are verified unless `insecure` or `ctl.insecure`; with a client
    /// certificate those two only leave the host's name unchecked.
    ///
    /// # Errors
    /// The operator has to correct section `ctl`.
    pub fn new(
        ctl: &Ctl,
        insecure: bool,
        limit: Duration,
        api_url: Option<String>,
    ) -> Result<Self, SettingsError> {
        let http = HttpClient::new(&ClientSettings::for_tool(ctl, insecure, CONNECT_TIMEOUT))?;
        let http = http.sent_by(&hathi_process::owner::invoker());
        Ok(Self { http, limit, api_url })
    }

    /// Sends a request that a member answers at once. `path` has no leading slash.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn send(
        &self,
        member: &Member,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<HttpAnswer, MemberError> {
        let url = self.url_of(member, path)?;
        let answer = self.http.send(method, &url, body, deadline(self.limit)).await;
        answer.map_err(|error| member_error(member, &error))
    }

    /// Sends a request that may take long (restart, switchover), and waits as long as the member answers other
    /// requests meanwhile, but never longer than `longest`.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn post_long_running(
        &self,
        member: &Member,
        path: &str,
        body: &Value,
        timeout: Duration,
    ) -> Result<HttpAnswer, MemberError> {
        let url = self.url_of(member, path)?;
        let liveness = endpoint(&url, "liveness").unwrap_or_default();
        let request = self.http.send(Method::POST, &url, Some(body), deadline(timeout));
        let liveness_failure = async {
            loop {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
                if let Err(error) = self.send_to_url(Method::GET, &liveness, None).await {
                    return member_error(member, &error);
                }
            }
        };
        tokio::select! {
            answer = request => answer.map_err(|error| member_error(member, &error)),
            error = liveness_failure => Err(MemberError {
                why: format!("it no longer answers while it works on the request ({})", error.why),
                may_have_acted: true,
                ..error
            }),
        }
    }

    /// Returns where a request goes. One for the whole cluster goes to `--api-url`: behind a tunnel the members' own
    /// addresses may be out of reach.
    fn url_of(&self, member: &Member, path: &str) -> Result<String, MemberError> {
        match &self.api_url {
            Some(api_url)
                if ["config", FORCED_CONFIG, "switchover", "failover"].contains(&path) =>
            {
                Ok(format!("{api_url}/{path}"))
            }
            Some(_) | None => published_url(member, path),
        }
    }

    /// Sends a request to a URL of which no member is known. (`--api-url`)
    ///
    /// # Errors
    /// The URL and the cause.
    pub async fn send_to_url(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<HttpAnswer, HttpError> {
        self.http.send(method, url, body, deadline(self.limit)).await
    }
}

/// The path of a change of the configuration that the member stores without its checks.
pub const FORCED_CONFIG: &str = "config?force=true";

/// Returns the text of an answer, as `patronictl` shows it.
pub fn body_text(answer: &HttpAnswer) -> String {
    String::from_utf8_lossy(&answer.body).trim_end().to_owned()
}

/// Returns the moment at which this time limit ends, if it begins now.
pub fn deadline(limit: Duration) -> Deadline {
    Deadline::in_ms(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX))
}

fn published_url(member: &Member, path: &str) -> Result<String, MemberError> {
    let published = member.data.api_url.as_deref();
    published.and_then(|url| endpoint(url, path)).ok_or_else(|| MemberError {
        member: member.name.clone(),
        why: "its record in the store names no REST API".to_owned(),
        may_have_acted: false,
    })
}

fn member_error(member: &Member, error: &HttpError) -> MemberError {
    let may_have_acted = match error {
        HttpError::Url { .. } | HttpError::NotConnected { .. } => false,
        HttpError::Tls { is_sent, .. } => *is_sent,
        HttpError::Unreachable { .. } | HttpError::TooLate { .. } | HttpError::TooLarge { .. } => {
            true
        }
    };
    MemberError { member: member.name.clone(), why: error.to_string(), may_have_acted }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line about a member ends with the next step.
    #[test]
    fn an_error_names_the_next_step() {
        for (why, may_have_acted, advice) in [
            ("http://h:1/restart: Connection refused", false, "that its agent runs"),
            ("https://h:1/restart: invalid peer certificate", false, "ctl.cacert"),
            ("http://h:1/restart: no answer in time", true, "`list` shows it"),
        ] {
            let error = MemberError { member: "a".into(), why: why.to_owned(), may_have_acted };
            let line = error.to_string();
            assert!(
                line.starts_with(&format!("member a: {why}; ")) && line.contains(advice),
                "{line}"
            );
        }
    }
}
