//! `/failsafe`: shows the record of the DCS, and answers a primary that lost the DCS and asks for a
//! promise. [`hathi_ha::PromiseGuard`] decides whether the promise is given and what it binds
//! this member to.

use crate::context::ApiContext;
use crate::render::response;
use crate::render::status_document::Positions;
use crate::routes::read_request::get;
use crate::routes::write_request::{BodyPolicy, JsonObject, route};
use crate::snapshot::Snapshot;
use hathi_dcs::{Lsn, Millis, boottime};
use hathi_model::peers::FailsafeRequest;
use http::header::HeaderValue;
use http::{Method, StatusCode};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let read = get(context, "failsafe", |context, _| {
        match &context.responses.at(boottime()).snapshot.failsafe {
            Some(record) => response::json(StatusCode::OK, record),
            None => response::error_page(StatusCode::BAD_GATEWAY),
        }
    });
    // With failsafe mode off, the body is not parsed.
    let body_policy = BodyPolicy::DocumentUnless(|now| {
        (!now.settings.failsafe_mode).then_some(StatusCode::BAD_GATEWAY)
    });
    let write =
        route(context, Method::POST, "failsafe", body_policy, |context, document| async move {
            answer_failsafe_request(&context, &document, boottime())
        });
    read.or(write).unify().boxed()
}

/// Answers a primary that asks for a failsafe promise.
fn answer_failsafe_request(context: &ApiContext, document: &JsonObject, now: Millis) -> Response {
    let rendered = context.responses.at(now);
    let (snapshot, pg_status) = (&rendered.snapshot, &rendered.pg_status);
    let mut identity = serde_json::json!({"scope": snapshot.settings.scope, "name": snapshot.settings.me.as_str()});
    if let Some(group) = snapshot.citus_group {
        identity["group"] = group.0.into(); // All groups have one scope, and may have the same names.
    }
    // The answer does not name its sender, so another agent at the member's address must refuse. Patroni sends no `to`.
    if document.get("to").is_some_and(|to| *to != identity) {
        return response::text(StatusCode::INTERNAL_SERVER_ERROR, "Not the member that is meant");
    }
    if snapshot.postgres.is_primary || matches!(pg_status.positions, Positions::Primary { .. }) {
        return response::text(StatusCode::INTERNAL_SERVER_ERROR, "Running as a leader");
    }
    if snapshot.holds_lease(now) {
        return response::text(StatusCode::INTERNAL_SERVER_ERROR, "Holding the leader key");
    }
    let Some(failsafe_request) = FailsafeRequest::parse(document) else {
        return response::text(StatusCode::BAD_REQUEST, "name, conn_url and api_url are required");
    };
    let failsafe_request = match verify_request(failsafe_request, snapshot) {
        Ok(verified) => verified,
        Err(why) => {
            tracing::warn!("REST API: POST /failsafe is refused: {why}");
            return response::text(StatusCode::INTERNAL_SERVER_ERROR, why);
        }
    };
    match snapshot.promise_guard.accept(failsafe_request, snapshot.settings.timing.ttl_ms(), now) {
        Ok(()) => {
            let mut response = response::text(StatusCode::OK, "Accepted");
            let lsn = match pg_status.positions {
                Positions::Standby { received, replayed, .. } => received.max(replayed),
                Positions::Primary { .. } | Positions::Unknown => Lsn(0),
            };
            if lsn > Lsn(0) {
                response.headers_mut().insert("lsn", HeaderValue::from(lsn.0));
            }
            response
        }
        Err(why) => response::text(StatusCode::INTERNAL_SERVER_ERROR, why),
    }
}

/// Returns the request with the addresses that the DCS has of its sender, empty where it has none.
///
/// # Errors
/// Why no promise is given. A `ttl` is never shortened instead, because the sender would rely on the whole of it.
fn verify_request(
    request: FailsafeRequest,
    snapshot: &Snapshot,
) -> Result<FailsafeRequest, String> {
    let sender = snapshot
        .known_members
        .0
        .get(&request.name)
        .filter(|_| request.name != snapshot.settings.me);
    let sender = sender.ok_or("The sender is no other member that is known here")?;
    let longest_ttl = snapshot.longest_ttl;
    if request.ttl.is_some_and(|ttl| ttl > longest_ttl) {
        return Err(format!(
            "The sender's ttl is above {longest_ttl}, the longest that is known here"
        ));
    }
    Ok(FailsafeRequest {
        api_url: sender.api_url.clone().unwrap_or_default(),
        conn_url: sender.conn_url.clone().unwrap_or_default(),
        ..request
    })
}
