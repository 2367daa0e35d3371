//! `GET /patroni`: the status document. Other members ask for it in a leader race, so they get a
//! new observation. All other clients get one from a moment ago, which costs PostgreSQL nothing.
//!
//! Any client can call itself a member. Without a login it gets a new observation too, because it may be a member with
//! an old password, but it cannot keep PostgreSQL busy.

use crate::context::ApiContext;
use crate::render::response;
use crate::render::response_cache::RenderedResponses;
use crate::render::status_document::{self, Positions};
use crate::routes::caller::{Caller, caller};
use crate::routes::read_request::{ReadRequest, read_requests_under};
use bytes::Bytes;
use hathi_dcs::{boottime, is_on};
use hathi_model::peers::Standing;
use hathi_rest::python_json;
use http::{HeaderValue, StatusCode};
use serde_json::Value;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// The beginning of Patroni's `User-Agent`.
const PATRONI: &str = "Patroni/";

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    read_requests_under("patroni")
        .and(from_member())
        .then(move |request: ReadRequest, member: Option<Caller>| {
            let context = context.clone();
            let is_patroni = member.as_ref().is_some_and(|it| it.calls_itself(PATRONI));
            async move {
                let rendered = match member {
                    Some(member) => {
                        if member.is_trusted(&context, "patroni").await {
                            context.responses.after_new_observation().await
                        } else {
                            context.responses.after_paced_observation().await
                        }
                    }
                    None => context.responses.after_recent_observation().await,
                };
                let body = if is_on(request.query.get("diagnostics").map(Value::from).as_ref()) {
                    let (snapshot, now) = (&rendered.snapshot, boottime());
                    let mut document = status_document::render(snapshot, &rendered.pg_status, now);
                    document.diagnostics = Some(status_document::diagnostics(snapshot, now));
                    python_json::text(&document).into()
                } else if is_patroni {
                    for_patroni(&rendered)
                } else {
                    rendered.document.clone()
                };
                let response = response::json_bytes(StatusCode::OK, body);
                response::for_method(&request.method, response)
            }
        })
        .boxed()
}

/// Returns the document with the tags by which Patroni learns that this standby will not lead. hathi's members would
/// lose its vote by them, and know its reasons anyway.
fn for_patroni(rendered: &RenderedResponses) -> Bytes {
    let snapshot = &rendered.snapshot;
    let is_standby = matches!(rendered.pg_status.positions, Positions::Standby { .. });
    let (tag, value) = match snapshot.status.standing {
        Standing::Absent if is_standby => ("nofailover", Value::from(true)),
        Standing::Voter if snapshot.settings.failover_priority > 1 => {
            ("failover_priority", Value::from(1))
        }
        Standing::Absent | Standing::Voter | Standing::Candidate => {
            return rendered.document.clone();
        }
    };
    let mut document = status_document::render(snapshot, &rendered.pg_status, boottime());
    document.tags.insert(tag.to_owned(), value);
    python_json::text(&document).into()
}

/// Extracts the client if it calls itself a member: Patroni's members and ours do so in `User-Agent`.
fn from_member() -> BoxedFilter<(Option<Caller>,)> {
    warp::header::value("user-agent")
        .and_then(|agent: HeaderValue| {
            let is_member = [PATRONI, "hathi/"]
                .iter()
                .any(|name| agent.as_bytes().starts_with(name.as_bytes()));
            std::future::ready(if is_member { Ok(()) } else { Err(warp::reject::not_found()) })
        })
        .untuple_one()
        .and(caller())
        .map(Some)
        .or(warp::any().map(|| None))
        .unify()
        .boxed()
}
