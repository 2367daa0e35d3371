//! `GET /heartbeat`: the question of other members in a fast failover, answered from memory. (REST-570)

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::read_request::{ReadRequest, read_requests_under};
use hathi_dcs::boottime;
use hathi_model::heartbeat::Ping;
use hathi_rest::heartbeat::HeartbeatDocument;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    read_requests_under("heartbeat")
        .map(move |request: ReadRequest| {
            let now = boottime();
            let snapshot = &context.responses.at(now).snapshot;
            let has_missed = request.query.get("missed").is_some();
            let ping = request.query.get("from").map(|name| Ping { from: name.into(), has_missed });
            let document = HeartbeatDocument::new(
                &snapshot.scope,
                &snapshot.me,
                snapshot.heartbeats.answer(ping, now),
            );
            response::for_method(&request.method, response::json(StatusCode::OK, &document))
        })
        .boxed()
}
