//! `GET /events`: changes as server-sent events, so that clients need not poll.
//!
//! ```text
//!   event: cluster       data: the document of /cluster, or null while the DCS does not answer
//!   event: status        data: a summary of this node
//!   event: decision      data: one entry of /decisions, without its recording and other details
//!   event: switchover    data: a planned change of the leader that has ended, with its times
//! ```
//! `cluster` and `status` are sent at once and whenever they change. While nothing changes, a
//! comment is sent as a keep-alive. `?select=traffic` asks for the events of
//! [`traffic`] instead, and `?select=connections` for those of [`connections`].

use crate::context::ApiContext;
use crate::pausing_routers::Registration;
use crate::render::response::{self, ExemptFromEviction, KEEP_ALIVE_INTERVAL, event};
use crate::render::response_cache::{RenderedResponses, ResponseCache};
use crate::routes::caller::{Caller, caller};
use crate::routes::connections;
use crate::routes::read_request::{ReadRequest, read_requests_under};
use crate::routes::traffic::{self, TrafficCache, TrafficListener};
use crate::snapshot::Snapshot;
use crate::transport::access::AccessDenied;
use bytes::Bytes;
use futures::{Stream, stream};
use hathi_dcs::{Millis, Timeline, boottime};
use hathi_ha::CompletedHandover;
use hathi_model::decision::DecisionEntry;
use hathi_rest::python_json;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::{Method, StatusCode};
use serde_json::json;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};
use warp::filters::BoxedFilter;
use warp::reply::Response;
use warp::{Filter, Reply};

/// Minimum time between two messages; changes in between are sent together.
const MIN_MESSAGE_INTERVAL: Duration = Duration::from_millis(100);
/// Decisions that are sent at once, if so many came in between.
const MAX_DECISIONS: usize = 50;
/// Longest name of a router that pauses its clients, in bytes.
const MAX_ROUTER_NAME_BYTES: usize = 64;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let (context, traffic) = (context.clone(), Arc::<TrafficCache>::default());
    read_requests_under("events")
        .and(caller())
        .then(move |request: ReadRequest, caller: Caller| {
            let (context, traffic) = (context.clone(), traffic.clone());
            async move {
                let mut response = respond(&context, traffic, &request, &caller).await;
                // Only a GET holds its place, and so only the number of those is limited.
                if request.method != Method::GET {
                    response.extensions_mut().remove::<ExemptFromEviction>();
                }
                response::for_method(&request.method, response)
            }
        })
        .boxed()
}

async fn respond(
    context: &ApiContext,
    traffic: Arc<TrafficCache>,
    request: &ReadRequest,
    caller: &Caller,
) -> Response {
    match request.query.get("select") {
        None => respond_to_page(context, caller).await,
        Some("traffic") => {
            // Only a GET gets the events, and so may answer for its clients.
            let pauses_as = request.query.get("pauses").filter(|_| request.method == Method::GET);
            respond_to_router(context, traffic, pauses_as, caller).await
        }
        Some("connections") => respond_to_member(context, caller).await,
        Some(other) => {
            let text = format!(
                "select={other} is unknown: traffic or connections is expected, or no select"
            );
            response::text(StatusCode::BAD_REQUEST, text)
        }
    }
}

async fn respond_to_page(context: &ApiContext, caller: &Caller) -> Response {
    let is_trusted = caller.is_trusted(context, "events").await;
    let Some(place) = context.limits.listeners.take(is_trusted) else {
        return too_many_listeners();
    };
    let mut response = event_stream_response(events(Listener::new(context, place)));
    if is_trusted {
        response.extensions_mut().insert(ExemptFromEviction::Trusted);
    }
    response
}

/// The addresses of the clients are not for strangers.
async fn respond_to_member(context: &ApiContext, caller: &Caller) -> Response {
    if let Err(denial) = caller.authorize(context, "events").await {
        return response::text(StatusCode::FORBIDDEN, denial.text());
    }
    let Some(place) = context.limits.routers.take(true) else { return too_many_listeners() };
    let mut response = event_stream_response(connections::events(context, place));
    response.extensions_mut().insert(ExemptFromEviction::Trusted);
    response
}

/// `pauses_as`: the name under which switchovers are to wait for this router.
async fn respond_to_router(
    context: &ApiContext,
    traffic: Arc<TrafficCache>,
    pauses_as: Option<&str>,
    caller: &Caller,
) -> Response {
    let (is_trusted, application) = match pauses_as {
        Some(name) => {
            let access = caller.authorize_router(context).await;
            (access.is_ok(), Some((name, access)))
        }
        None => (caller.is_trusted(context, "events").await, None),
    };
    let Some(place) = context.limits.routers.take(is_trusted) else {
        return too_many_listeners();
    };
    let registration = application.map(|(name, access)| register_router(context, name, access));
    let (registration, warning) = match registration.transpose() {
        Ok(registration) => (registration, None),
        Err(why) => (None, Some(format!("switchovers do not wait for this router: {why}"))),
    };
    let listener = TrafficListener::new(context, traffic, place, registration, caller.is_local());
    let mut response = event_stream_response(traffic::events(listener));
    let exemption =
        if is_trusted { ExemptFromEviction::Trusted } else { ExemptFromEviction::Stranger };
    response.extensions_mut().insert(exemption);
    response::add_warnings(&mut response, warning.as_slice());
    response
}

fn too_many_listeners() -> Response {
    response::text(StatusCode::SERVICE_UNAVAILABLE, "too many listen already")
}

fn event_stream_response(
    events: impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync + 'static,
) -> Response {
    let mut response = warp::reply::stream(events).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response.extensions_mut().insert(response::WithConfiguredHeaders);
    response
}

/// Registers a router for which a switchover waits. It has to be allowed to switch over, because it can delay a
/// switchover.
///
/// # Errors
/// The reason why no switchover waits for it. It gets the events all the same.
fn register_router(
    context: &ApiContext,
    name: &str,
    access: Result<(), AccessDenied>,
) -> Result<Registration, &'static str> {
    access.map_err(AccessDenied::text)?;
    if name.len() > MAX_ROUTER_NAME_BYTES || name.chars().any(char::is_control) {
        return Err("its name is too long, or has control characters");
    }
    Ok(context.responses.at(boottime()).snapshot.pausing_routers.register(name))
}

/// One client, and what was last sent to it.
struct Listener {
    responses: Arc<ResponseCache>,
    published: watch::Receiver<Arc<Snapshot>>,
    closing: watch::Receiver<bool>,
    last_sent: Option<LastSent>,
    completed: Option<Arc<CompletedHandover>>,
    _permit: OwnedSemaphorePermit,
}

#[derive(PartialEq)]
struct LastSent {
    cluster: Option<Bytes>,
    status: String,
    /// Number of the last cycle that was sent.
    cycle: u64,
}

impl Listener {
    fn new(context: &ApiContext, permit: OwnedSemaphorePermit) -> Self {
        let published = context.responses.published();
        let completed = published.borrow().completed_handover.clone();
        Self {
            responses: Arc::clone(&context.responses),
            published,
            closing: context.closing.clone(),
            last_sent: None,
            completed,
            _permit: permit,
        }
    }

    /// Waits until something may have changed or a keep-alive is due. False: the shutdown has
    /// begun.
    async fn wait(&mut self) -> bool {
        if self.last_sent.is_none() {
            return true;
        }
        tokio::time::sleep(MIN_MESSAGE_INTERVAL).await;
        tokio::select! {
            changed = self.published.changed() => changed.is_ok(),
            _ = self.closing.changed() => false,
            () = tokio::time::sleep(KEEP_ALIVE_INTERVAL) => true,
        }
    }

    /// Returns the events since the last call; a comment if there are none.
    fn render_new_events(&mut self) -> Bytes {
        let now = boottime();
        let rendered = self.responses.at(now);
        let decisions = rendered.snapshot.decision_log.last(MAX_DECISIONS);
        let current = LastSent {
            cluster: rendered.cluster(),
            status: python_json::text(&status_summary(&rendered, now)),
            cycle: decisions.first().map_or(0, |newest| newest.number),
        };
        let mut out = String::new();
        if self.last_sent.as_ref().is_none_or(|last_sent| last_sent.cluster != current.cluster) {
            let document = current.cluster.as_deref().unwrap_or(b"null");
            event(&mut out, "cluster", &String::from_utf8_lossy(document));
        }
        if self.last_sent.as_ref().is_none_or(|last_sent| last_sent.status != current.status) {
            event(&mut out, "status", &current.status);
        }
        // A new client can read earlier decisions from /decisions. A cycle that repeats the
        // decision of one that was already sent is not sent again.
        if let Some(last_sent) = &self.last_sent {
            for decision in decisions.iter().rev().filter(|entry| entry.first() > last_sent.cycle) {
                event(&mut out, "decision", &python_json::text(&decision_summary(decision)));
            }
        }
        let completed = rendered.snapshot.completed_handover.clone();
        out.push_str(&traffic::render_completed_switchover(&mut self.completed, completed));
        if out.is_empty() {
            out.push_str(":\n\n");
        }
        self.last_sent = Some(current);
        Bytes::from(out)
    }
}

fn events(listener: Listener) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync {
    stream::unfold(listener, |mut listener| async move {
        listener.wait().await.then(|| (Ok(listener.render_new_events()), listener))
    })
}

fn status_summary(rendered: &RenderedResponses, now: Millis) -> serde_json::Value {
    let (snapshot, pg_status) = (&rendered.snapshot, &rendered.pg_status);
    json!({
        "name": snapshot.settings.me.as_str(),
        "scope": snapshot.settings.scope,
        "state": pg_status.state_text(),
        "role": pg_status.role.as_str(),
        "timeline": Timeline::to_wire(pg_status.timeline),
        "leads": snapshot.holds_lease(now) && !snapshot.is_isolated,
        "demoting": snapshot.status.demoting,
        "pause": snapshot.shows_pause(now),
        "failsafe_mode_is_active": snapshot.failsafe_active(now),
        "store_answers": snapshot.valid_view(now).is_some(),
        "task": snapshot.status.task,
        "problems": snapshot.problems,
        "pending_restart": !snapshot.postgres.pending_restart.is_empty(),
        "survival": rendered.survival(),
    })
}

fn decision_summary(decision: &DecisionEntry) -> serde_json::Value {
    json!({
        "number": decision.number,
        "at": decision.at,
        "line": decision.line,
        "lock": decision.describe_lock(),
        "role": decision.role,
        "reasons": decision.reasons,
        "started": decision.started,
        "ended": decision.ended.as_ref().map(ToString::to_string),
    })
}
