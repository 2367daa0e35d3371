//! `GET /openapi.json`: the description of this API. src/api/tests/openapi.rs compares it with the
//! routes, and tests/e2e/rest/schema.rs with a live agent.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::read_request::get;
use bytes::Bytes;
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub const DESCRIPTION: &str = include_str!("../openapi.json");

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get(context, "openapi.json", |_, _| {
        response::json_bytes(StatusCode::OK, Bytes::from_static(DESCRIPTION.as_bytes()))
    })
}
