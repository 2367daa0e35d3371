//! `GET /openapi.json`: the description of this API. src/api/tests/openapi.rs compares it with the
//! routes, and tests/e2e/rest/schema.rs with a live agent.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::read_request::{ReadRequest, read_requests_under};
use bytes::Bytes;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub const DESCRIPTION: &str = include_str!("../openapi.json");

pub fn routes(_: &ApiContext) -> BoxedFilter<(Response,)> {
    read_requests_under("openapi.json")
        .map(|request: ReadRequest| {
            let body = Bytes::from_static(DESCRIPTION.as_bytes());
            response::for_method(&request.method, response::json_bytes(StatusCode::OK, body))
        })
        .boxed()
}
