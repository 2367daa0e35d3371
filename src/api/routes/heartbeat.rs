//! `GET /heartbeat`: the question of other members in a fast failover, answered from memory. (REST-570)
//!
//! A ping that fails the access checks does not count, and is answered all the same: a standby that got no answer would
//! take a healthy primary for dead. (REST-701)

use crate::context::ApiContext;
use crate::render::response::{self, ExemptFromEviction};
use crate::routes::caller::{Caller, caller};
use crate::routes::read_request::{ReadRequest, read_requests_under};
use hathi_dcs::{CitusGroup, boottime};
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_rest::heartbeat::HeartbeatDocument;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    read_requests_under("heartbeat")
        .and(caller())
        .then(move |request: ReadRequest, caller: Caller| {
            let context = context.clone();
            async move {
                let response = respond(&context, &request, &caller).await;
                response::for_method(&request.method, response)
            }
        })
        .boxed()
}

async fn respond(context: &ApiContext, request: &ReadRequest, caller: &Caller) -> Response {
    // All groups of a Citus cluster have one scope, and may have the same names. (REST-834)
    if let Some(meant) = request.query.get("group")
        && meant.parse::<CitusGroup>().ok() != context.responses.at(boottime()).snapshot.citus_group
    {
        return response::text(StatusCode::NOT_FOUND, "Not the group that is meant");
    }
    let has_missed = request.query.get("missed").is_some();
    let ping = request.query.get("from").map(|name| Ping { from: name.into(), has_missed });
    let refuses_ping = ping.is_some() && caller.authorize(context, "heartbeat").await.is_err();
    let ping = ping.filter(|_| !refuses_ping);
    let exemption = ping.is_some().then_some(ExemptFromEviction::Trusted);
    let now = boottime();
    let snapshot = &context.responses.at(now).snapshot;
    let heartbeat = Heartbeat { refuses_ping, ..snapshot.heartbeats.answer(ping, now) };
    let document =
        HeartbeatDocument::new(&snapshot.settings.scope, &snapshot.settings.me, heartbeat);
    let mut response = response::json(StatusCode::OK, &document);
    if let Some(exemption) = exemption {
        response.extensions_mut().insert(exemption);
    }
    response
}
