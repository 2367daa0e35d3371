//! Requests that change something: first the access checks, then the body, then the handler. The
//! body of a refused request is drained, so that the client sees the answer.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::requests::Requests;
use crate::routes::read_request::{PAUSED_ENDPOINT, writes};
use crate::snapshot::Snapshot;
use crate::transport::access::{AccessDenied, RequestOrigin};
use crate::transport::connection_limit::ConnectionState;
use crate::transport::reloadable_config::ReloadableConfig;
use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use hathi_dcs::{MAX_CONFIG_BYTES, boottime};
use http::header::{CONTENT_LENGTH, FROM, HeaderMap, TRANSFER_ENCODING};
use http::{Method, StatusCode};
use serde_json::{Map, Value};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// The largest body that is read. It is well above the largest configuration.
pub const BODY_LIMIT: usize = 1024 * 1024;
/// Bodies up to this size are always read. Larger ones are read only a few at a time, so that
/// clients cannot fill the memory of a database server.
const SMALL_BODY_BYTES: usize = 64 * 1024;
/// Time limit for reading and discarding the rest of an unwanted body.
const DRAIN_LIMIT: Duration = Duration::from_millis(200);

/// The object that a client sent; empty if the route expects none.
pub type JsonObject = Map<String, Value>;

/// The body that a route expects.
#[derive(Clone, Copy, Debug)]
pub enum BodyPolicy {
    /// A JSON object with at least one key.
    Document,
    /// As `Document`, unless this function already returns a status to answer with.
    DocumentUnless(fn(&Snapshot) -> Option<StatusCode>),
    /// A missing body counts as an empty object; a bad one is refused all the same, and has no effect.
    Optional,
    /// Any body is read and discarded.
    Nothing,
}

/// Why a body is refused.
#[derive(Debug)]
pub struct BodyError {
    status: StatusCode,
    cause: Option<String>,
}

impl BodyError {
    fn bad(cause: impl std::fmt::Display) -> Self {
        let cause = format!("the body must be a JSON object in UTF-8: {cause}");
        Self { status: StatusCode::BAD_REQUEST, cause: Some(cause) }
    }

    fn too_large() -> Self {
        let cause = format!(
            "a body may have {BODY_LIMIT} bytes, and the dynamic configuration {MAX_CONFIG_BYTES}"
        );
        Self { status: StatusCode::PAYLOAD_TOO_LARGE, cause: Some(cause) }
    }
}

impl From<StatusCode> for BodyError {
    fn from(status: StatusCode) -> Self {
        Self { status, cause: None }
    }
}

/// Endpoints behind the access checks that only read, or that members and routers call by themselves.
const UNAUDITED_ENDPOINTS: [&str; 8] = [
    "settings",
    "failsafe",
    "namesake",
    "page_lsns",
    "upgrade_bundle",
    "citus",
    "mpp",
    PAUSED_ENDPOINT,
];

/// Logs a change when it is dropped, so that there is a line even if the client does not wait.
struct AuditLine {
    request: String,
    status: Option<StatusCode>,
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let result =
            self.status.map_or("the result is unknown".to_owned(), |status| status.to_string());
        tracing::info!("REST API: {}: {result}", self.request);
    }
}

/// Builds a route that changes something: `method` on `endpoint`, behind the access checks.
pub fn route<H, F>(
    context: &ApiContext,
    method: Method,
    endpoint: &'static str,
    body_policy: BodyPolicy,
    handler: H,
) -> BoxedFilter<(Response,)>
where
    H: Fn(ApiContext, JsonObject) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let context = context.clone();
    writes(method.clone(), endpoint)
        .and(warp::ext::optional::<RequestOrigin>())
        .and(warp::ext::optional::<Arc<ConnectionState>>())
        .and(warp::header::headers_cloned())
        .and(warp::body::stream())
        .then(
            move |peer: Option<RequestOrigin>,
                  state: Option<Arc<ConnectionState>>,
                  headers: HeaderMap,
                  body| {
                let (context, handler, method) = (context.clone(), handler.clone(), method.clone());
                async move {
                    let document = authorize_and_read_body(
                        &context,
                        endpoint,
                        body_policy,
                        peer.as_ref(),
                        &headers,
                        body,
                    );
                    let document = match document.await {
                        Ok(document) => document,
                        Err(refusal) => return refusal,
                    };
                    if let Some(state) = state {
                        state.begin_write();
                    }
                    let client = context.current.borrow().access.describe_client(peer.as_ref());
                    let mut audit = (!UNAUDITED_ENDPOINTS.contains(&endpoint)).then(|| AuditLine {
                        request: format!("{method} /{endpoint} from {client}"),
                        status: None,
                    });
                    let snapshot = context.responses.at(boottime()).snapshot.clone();
                    let (me, who) = (&snapshot.settings.me, describe_sender(&headers, &client));
                    let note = Requests::begin((&method, endpoint), &document, me, who);
                    let response = handler(context.clone(), document).await;
                    if let Some(note) = note.filter(|_| response.status().is_success()) {
                        snapshot.requests.end(note);
                    }
                    if let Some(audit) = &mut audit {
                        audit.status = Some(response.status());
                    }
                    response::negotiate_content(&headers, response)
                }
            },
        )
        .boxed()
}

/// Returns what a client has proved, after the name that it gives itself in the header `From`.
fn describe_sender(headers: &HeaderMap, client: &str) -> String {
    match headers.get(FROM).and_then(|name| name.to_str().ok()) {
        Some(name) => format!("{name:.64} from {client:.200}"),
        None => format!("{client:.200}"),
    }
}

/// Builds the usual [`route`]: a POST with a document.
pub fn post<F: Future<Output = Response> + Send + 'static>(
    context: &ApiContext,
    endpoint: &'static str,
    handler: impl Fn(ApiContext, JsonObject) -> F + Clone + Send + Sync + 'static,
) -> BoxedFilter<(Response,)> {
    route(context, Method::POST, endpoint, BodyPolicy::Document, handler)
}

async fn authorize_and_read_body<B: Buf>(
    context: &ApiContext,
    endpoint: &'static str,
    body_policy: BodyPolicy,
    peer: Option<&RequestOrigin>,
    headers: &HeaderMap,
    body: impl Stream<Item = Result<B, warp::Error>>,
) -> Result<JsonObject, Response> {
    let mut body = pin!(body);
    let snapshot = context.responses.at(boottime()).snapshot.clone();
    let ReloadableConfig { access, request_timeout, .. } = context.current.borrow().clone();
    if let Err(denial) = access.check(endpoint, peer, headers, &snapshot).await {
        drain_body(body).await;
        return Err(denial_response(denial));
    }
    let early_status = match body_policy {
        BodyPolicy::Document => None,
        BodyPolicy::DocumentUnless(answers) => answers(&snapshot),
        BodyPolicy::Optional if !has_no_body(headers) => None,
        BodyPolicy::Optional | BodyPolicy::Nothing => {
            drain_body(body).await;
            return Ok(JsonObject::new());
        }
    };
    let document = match early_status {
        Some(status) => Err(status.into()),
        None => match content_length(headers) {
            Ok(length) => {
                let read = async {
                    // The semaphore is never closed: a permit becomes free, or the request times
                    // out.
                    let _permit = if length > SMALL_BODY_BYTES {
                        context.limits.large_bodies.acquire().await.ok()
                    } else {
                        None
                    };
                    read_body(body.as_mut(), length).await
                };
                match tokio::time::timeout(request_timeout, read).await {
                    Ok(read) => read.and_then(|bytes| match body_policy {
                        BodyPolicy::Optional if bytes.is_empty() => Ok(JsonObject::new()),
                        BodyPolicy::Optional => parse_object(&bytes),
                        BodyPolicy::Document
                        | BodyPolicy::DocumentUnless(_)
                        | BodyPolicy::Nothing => parse(&bytes),
                    }),
                    Err(_) => return Err(response::error_page(StatusCode::REQUEST_TIMEOUT)),
                }
            }
            Err(error) => Err(error),
        },
    };
    match document {
        Ok(document) => Ok(document),
        Err(BodyError { status, cause }) => {
            drain_body(body).await;
            Err(response::error_page_with_cause(status, cause.as_deref()))
        }
    }
}

pub fn denial_response(denial: AccessDenied) -> Response {
    let mut response = response::text(denial.status(), denial.text());
    if denial.asks_for_credentials() {
        let realm = http::HeaderValue::from_static("Basic realm=\"Patroni\"");
        response.headers_mut().insert(http::header::WWW_AUTHENTICATE, realm);
    }
    response
}

/// Returns the length that the client announced, or the largest for a body in chunks.
fn content_length(headers: &HeaderMap) -> Result<usize, BodyError> {
    if headers.contains_key(TRANSFER_ENCODING) {
        return Ok(BODY_LIMIT);
    }
    let length = headers.get(CONTENT_LENGTH).ok_or(StatusCode::LENGTH_REQUIRED)?;
    let length = length.to_str().ok().and_then(|text| text.trim().parse::<u64>().ok());
    match length.map(usize::try_from) {
        None => Err(StatusCode::BAD_REQUEST.into()),
        Some(Ok(length)) if length <= BODY_LIMIT => Ok(length),
        Some(_) => Err(BodyError::too_large()),
    }
}

async fn read_body<B: Buf>(
    mut body: impl Stream<Item = Result<B, warp::Error>> + Unpin,
    length: usize,
) -> Result<Bytes, BodyError> {
    let mut bytes = BytesMut::with_capacity(length.min(SMALL_BODY_BYTES));
    while let Some(part) = body.next().await {
        let mut part = part.map_err(|_| StatusCode::BAD_REQUEST)?;
        if bytes.len() + part.remaining() > BODY_LIMIT {
            return Err(BodyError::too_large());
        }
        let part = part.copy_to_bytes(part.remaining());
        bytes.extend_from_slice(&part);
    }
    Ok(bytes.freeze())
}

/// True if the request has no body: it has no chunks, and its length is missing or zero.
fn has_no_body(headers: &HeaderMap) -> bool {
    !headers.contains_key(TRANSFER_ENCODING)
        && headers
            .get(CONTENT_LENGTH)
            .is_none_or(|length| length.to_str().is_ok_and(|text| matches!(text.trim(), "" | "0")))
}

fn parse_object(bytes: &[u8]) -> Result<JsonObject, BodyError> {
    // Editors on Windows begin a file with a byte order mark.
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    match serde_json::from_slice(bytes).map_err(BodyError::bad)? {
        Value::Object(document) => Ok(document),
        _ => Err(BodyError::bad("it does not begin with {")),
    }
}

/// Parses a JSON object with at least one key.
pub fn parse(bytes: &[u8]) -> Result<JsonObject, BodyError> {
    let document = parse_object(bytes)?;
    if document.is_empty() {
        Err(BodyError::bad("it needs at least one key"))
    } else {
        Ok(document)
    }
}

/// Reads what is already on its way. Otherwise closing the connection would reset it, and the
/// client would lose the answer.
async fn drain_body<B: Buf>(mut body: impl Stream<Item = Result<B, warp::Error>> + Unpin) {
    let _ = tokio::time::timeout(DRAIN_LIMIT, async {
        let mut left = 4 * BODY_LIMIT;
        while let Some(Ok(part)) = body.next().await {
            left = left.saturating_sub(part.remaining());
            if left == 0 {
                break;
            }
        }
    })
    .await;
}

/// Sends a command to the agent and waits for its outcome, `timeout_ms` at most.
///
/// # Errors
/// The response for the client. Either too many commands are in progress and nothing was done, or
/// the agent did not take or answer the command and the outcome is unknown.
pub async fn send_command<T>(
    context: &ApiContext,
    timeout_ms: u64,
    make_command: impl FnOnce(oneshot::Sender<T>) -> AgentCommand,
) -> Result<T, Response> {
    let Ok(_permit) = context.limits.commands.try_acquire() else {
        return Err(response::text(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many commands are in progress; nothing was done, try again",
        ));
    };
    let (reply, outcome) = oneshot::channel();
    let work = async {
        context.responses.commands().send(make_command(reply)).await.ok()?;
        outcome.await.ok()
    };
    let outcome = tokio::time::timeout(Duration::from_millis(timeout_ms), work).await;
    context.responses.record_command_done();
    match outcome {
        Ok(Some(outcome)) => Ok(outcome),
        Ok(None) => {
            Err(response::text(StatusCode::SERVICE_UNAVAILABLE, "the agent is shutting down"))
        }
        Err(_) => Err(response::text(
            StatusCode::SERVICE_UNAVAILABLE,
            "no answer from the agent in time; the operation may still be in progress",
        )),
    }
}
