//! Thin HTTP client: sends one request to one agent, or to several agents under one deadline.

use crate::credentials::Credentials;
use bytes::Bytes;
use hathi_dcs::kv::{RetryBackoff, hedged};
use hathi_dcs::sections::{ConsulConsistency, ConsulSection};
use hathi_dcs::{ActiveCredentials, DcsError, Deadline, boottime, with_causes};
use hathi_tls::HttpsConnector;
use http::header::USER_AGENT;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Characters that are not escaped in a path or a query. [`key_path`] writes the slashes of a key.
const UNESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Size limit of an answer, in bytes. A cluster with hundreds of members needs far less.
const MAX_BODY_BYTES: usize = 16 << 20;
/// Shortest time limit of one attempt, unless the deadline is nearer. With much time left, the limit is a
/// third of that time, or half of it if there is only one agent.
const MIN_ATTEMPT_TIMEOUT_MS: u64 = 1_500;

/// One request, as it is sent to any of the agents.
#[derive(Clone, Debug)]
pub(crate) struct ConsulRequest {
    pub method: Method,
    /// Path with query, beginning with `/v1/`.
    pub path: String,
    pub body: Bytes,
}

impl ConsulRequest {
    pub fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: Bytes::new() }
    }

    pub fn put(path: String, body: impl Into<Bytes>) -> Self {
        Self { method: Method::PUT, path, body: body.into() }
    }
}

/// Returns `/v1/kv/` and the key, each part of which is escaped separately.
pub(crate) fn key_path(key: &str) -> String {
    let mut path = "/v1/kv".to_owned();
    for part in key.split('/') {
        path.push('/');
        path.extend(utf8_percent_encode(part, UNESCAPED));
    }
    path
}

/// An answer of a healthy Consul.
#[derive(Clone, Debug)]
pub(crate) struct ConsulResponse {
    pub status: StatusCode,
    /// `X-Consul-Index`: the index of the store at the time of the answer.
    pub index: u64,
    pub body: Bytes,
    /// An earlier attempt of this call had no answer, so it may have been carried out.
    pub was_retried: bool,
}

/// Result of one attempt.
enum Attempt {
    Answered(ConsulResponse),
    /// The request may have been carried out, or not.
    Unknown(String),
    /// The request was not carried out. The same agent may do so in a moment, or another agent.
    NotNow(String),
}

impl Attempt {
    /// The result of a call that makes only this attempt.
    fn into_response(self, host: &str) -> Result<ConsulResponse, DcsError> {
        match self {
            Self::Answered(response) => Ok(response),
            Self::Unknown(why) | Self::NotNow(why) => {
                Err(DcsError::unreachable(format!("consul {host}"), 0, why))
            }
        }
    }
}

pub(crate) struct Agents {
    config: ConsulSection,
    /// The agents of `config`, as `host:port`.
    hosts: Vec<String>,
    timeout_floor: Duration,
    pub credentials: ActiveCredentials<Credentials>,
    client: Client<HttpsConnector, Full<Bytes>>,
    current: AtomicUsize,
    /// Changes when the calls leave an agent.
    server_switched: watch::Sender<()>,
}

impl Agents {
    pub fn new(config: ConsulSection) -> Self {
        let first = config.clone();
        let credentials = ActiveCredentials::new(move || Credentials::read(&first));
        let (mut tcp, current) = (HttpConnector::new(), credentials.clone());
        tcp.set_connect_timeout(Some(Duration::from_secs(2)));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(10))
            // This module decides whether a request may be sent twice, not the library.
            .retry_canceled_requests(false)
            .build(HttpsConnector::with_current(tcp, move || Ok(current.get()?.tls.clone())));
        Self {
            hosts: config.hosts.iter().map(ToString::to_string).collect(),
            config,
            timeout_floor: Duration::from_millis(MIN_ATTEMPT_TIMEOUT_MS),
            credentials,
            client,
            current: AtomicUsize::new(0),
            server_switched: watch::Sender::new(()),
        }
    }

    pub fn server_switched(&self) -> watch::Receiver<()> {
        self.server_switched.subscribe()
    }

    pub fn config(&self) -> &ConsulSection {
        &self.config
    }

    /// The parameters `dc` and `consistency`, to be appended to a query.
    pub fn flags(&self, consistent: bool) -> String {
        let level =
            if consistent { ConsulConsistency::Consistent } else { self.config.consistency };
        let flag = match level {
            ConsulConsistency::Default => "",
            ConsulConsistency::Consistent => "&consistent",
            ConsulConsistency::Stale => "&stale",
        };
        format!("{flag}{}", self.dc())
    }

    pub fn dc(&self) -> String {
        match &self.config.dc {
            Some(dc) => format!("&dc={}", utf8_percent_encode(dc, UNESCAPED)),
            None => String::new(),
        }
    }

    /// The agent in use, and its index.
    fn host(&self) -> (usize, &str) {
        let index = self.current.load(Ordering::Relaxed);
        (index, self.host_at(index))
    }

    fn host_at(&self, index: usize) -> &str {
        let hosts = &self.hosts;
        hosts.get(index % hosts.len().max(1)).map_or("127.0.0.1:8500", String::as_str)
    }

    fn next_host(&self, from: usize) {
        self.move_to(from, from.wrapping_add(1));
    }

    fn move_to(&self, from: usize, to: usize) {
        // Another call may have moved on already.
        let result = self.current.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
        if result.is_ok() {
            self.server_switched.send_modify(|()| {});
        }
    }

    /// Sends a request until an agent answers or `by` has passed. A missing key or session is an answer
    /// (404), and so is a refused one (500 with its reason). Everything else is `Unreachable` or `Refused`.
    pub async fn call(
        &self,
        by: Deadline,
        call: &ConsulRequest,
    ) -> Result<ConsulResponse, DcsError> {
        let started_at = boottime();
        let mut backoff = RetryBackoff::default();
        let mut was_retried = false;
        let mut last_error = "no time to ask".to_owned();
        let mut attempts = 0_usize;
        let unreachable = |last_error: String| {
            let tried_ms = boottime().since(started_at);
            Err(DcsError::unreachable(format!("consul {}", self.host().1), tried_ms, last_error))
        };
        loop {
            let left = by.left();
            if left.is_zero() {
                return unreachable(last_error);
            }
            let (index, host) = self.host();
            // With one agent a slow answer is better than none: the second attempt gets all the remaining
            // time.
            let is_only_agent = self.hosts.len() <= 1;
            let share = if is_only_agent { left / 2 } else { left / 3 };
            let limit = left.min(share.max(self.timeout_floor));
            match self.attempt(host, limit, call).await? {
                Attempt::Answered(response) => {
                    return Ok(ConsulResponse { was_retried, ..response });
                }
                Attempt::Unknown(why) => {
                    was_retried = true;
                    last_error = why;
                }
                Attempt::NotNow(why) => last_error = why,
            }
            self.next_host(index);
            attempts += 1;
            // Pause after each round over all agents.
            if attempts.is_multiple_of(self.hosts.len().max(1)) {
                match backoff.next(by, None) {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => return unreachable(last_error),
                }
            }
        }
    }

    /// Like [`Agents::call`], for requests on which the leader lock depends, and which may run several times
    /// at once: see [`hedged`]. Later calls begin with the agent that answered.
    pub async fn hedged(
        &self,
        by: Deadline,
        call: &ConsulRequest,
    ) -> Result<ConsulResponse, DcsError> {
        let started_at = boottime();
        let (index, first) = self.host();
        let last_error = Mutex::new("no answer".to_owned());
        let outcome = hedged(by, |number| {
            let last_error = &last_error;
            async move {
                let host = self.host_at(index.wrapping_add(number));
                match self.attempt(host, by.left(), call).await {
                    Ok(Attempt::Answered(response)) => Some(Ok(response)),
                    Ok(Attempt::Unknown(why) | Attempt::NotNow(why)) => {
                        *last_error.lock() = why;
                        None
                    }
                    Err(error) => Some(Err(error)),
                }
            }
        });
        match outcome.await {
            Some((number, outcome)) => {
                if number > 0 {
                    self.move_to(index, index.wrapping_add(number));
                }
                Ok(ConsulResponse { was_retried: number > 0, ..outcome? })
            }
            None if by.left().is_zero() => {
                let (store, tried_ms) = (format!("consul {first}"), boottime().since(started_at));
                Err(DcsError::unreachable(store, tried_ms, last_error.into_inner()))
            }
            None => Ok(ConsulResponse { was_retried: true, ..self.call(by, call).await? }),
        }
    }

    /// Sends one request, and never sends it twice: for blocking queries.
    pub async fn call_once(
        &self,
        limit: Duration,
        call: &ConsulRequest,
    ) -> Result<ConsulResponse, DcsError> {
        let (index, host) = self.host();
        let attempt = self.attempt(host, limit, call).await?;
        attempt.into_response(host).inspect_err(|_| self.next_host(index))
    }

    /// Sends one request to the agent of this machine, for things that concern only this agent.
    pub async fn call_local(
        &self,
        limit: Duration,
        call: &ConsulRequest,
    ) -> Result<ConsulResponse, DcsError> {
        let host = self.host_at(0);
        self.attempt(host, limit, call).await?.into_response(host)
    }

    async fn attempt(
        &self,
        host: &str,
        limit: Duration,
        call: &ConsulRequest,
    ) -> Result<Attempt, DcsError> {
        let scheme = if self.config.https { "https" } else { "http" };
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(format!("{scheme}://{host}{}", call.path))
            .header(USER_AGENT, concat!("hathi/", env!("CARGO_PKG_VERSION")));
        let not_retriable = |why: String| DcsError::not_retriable(format!("consul {host}"), why);
        if let Some(token) = &self.credentials.get().map_err(not_retriable)?.token {
            request = request.header("X-Consul-Token", token.clone());
        }
        let request = request
            .body(Full::new(call.body.clone()))
            .map_err(|why| not_retriable(format!("the address cannot be used: {why}")))?;
        let exchange = async {
            let response = self.client.request(request).await.map_err(|why| {
                let text = with_causes(&why);
                if why.is_connect() { Attempt::NotNow(text) } else { Attempt::Unknown(text) }
            })?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
            let body = body.map_err(|why| Attempt::Unknown(why.to_string()))?.to_bytes();
            Ok((head, body))
        };
        let (head, body) = match timeout(limit, exchange).await {
            Ok(Ok(both)) => both,
            Ok(Err(attempt)) => return Ok(attempt),
            Err(_elapsed) => {
                return Ok(Attempt::Unknown(format!("no answer within {} ms", limit.as_millis())));
            }
        };
        let index = head.headers.get("X-Consul-Index").and_then(|value| value.to_str().ok());
        let index = index.and_then(|text| text.parse().ok()).unwrap_or(0);
        let response = ConsulResponse { status: head.status, index, body, was_retried: false };
        classify_response(host, response)
    }
}

/// Classifies an answer by status and text.
fn classify_response(host: &str, response: ConsulResponse) -> Result<Attempt, DcsError> {
    let text =
        || String::from_utf8_lossy(&response.body).trim().chars().take(200).collect::<String>();
    let store = || format!("consul {host}");
    match response.status.as_u16() {
        200 | 404 | 409 => Ok(Attempt::Answered(response)),
        401 | 403 => Err(DcsError::Refused { store: store(), why: text() }),
        // The caller handles a session that is unknown or too short.
        500 if is_session_error(&text()) => Ok(Attempt::Answered(response)),
        // "No cluster leader", "rpc error ...", or a leadership that was just lost: the request may have been
        // carried out.
        500..=599 => Ok(Attempt::Unknown(format!("{} {}", response.status.as_u16(), text()))),
        429 => Ok(Attempt::NotNow(text())),
        413 | 400 => Err(DcsError::NotRetriable { store: store(), why: text() }),
        _ => Ok(Attempt::NotNow(format!("{} {}", response.status.as_u16(), text()))),
    }
}

pub(crate) fn is_session_error(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.contains("invalid session") || text.contains("unknown session")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_part_by_part() {
        assert_eq!(key_path("service/a b?c/x%20y"), "/v1/kv/service/a%20b%3Fc/x%2520y");
        assert_eq!(key_path("service/batman/members/é"), "/v1/kv/service/batman/members/%C3%A9");
    }

    #[test]
    fn answers_are_sorted_by_what_the_caller_can_do() {
        let ask = |status: u16, text: &'static str| {
            let status = StatusCode::from_u16(status).unwrap();
            let body = Bytes::from_static(text.as_bytes());
            classify_response("h:1", ConsulResponse { status, index: 0, body, was_retried: false })
        };
        assert!(matches!(ask(200, "true"), Ok(Attempt::Answered(_))));
        assert!(matches!(ask(404, ""), Ok(Attempt::Answered(_))));
        assert!(matches!(ask(500, "No cluster leader"), Ok(Attempt::Unknown(_))));
        assert!(matches!(ask(500, "rpc error making call: EOF"), Ok(Attempt::Unknown(_))));
        assert!(matches!(ask(500, "invalid session \"x\""), Ok(Attempt::Answered(_))));
        assert!(matches!(ask(500, "Invalid Session TTL '5s'"), Ok(Attempt::Answered(_))));
        assert!(matches!(ask(403, "ACL not found"), Err(DcsError::Refused { .. })));
        assert!(matches!(ask(429, ""), Ok(Attempt::NotNow(_))));
    }
}
