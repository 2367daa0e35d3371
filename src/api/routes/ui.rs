//! `GET /ui`: one page that shows the cluster to people, on a telephone, too. The page only reads,
//! and needs nothing from other hosts.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::read_request::get;
use bytes::Bytes;
use http::StatusCode;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub const PAGE: &str = include_str!("../ui.html");

/// Content policy: nothing is loaded from other hosts or sent to them, and no other page may embed
/// this one.
const CONTENT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
                      connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get(context, "ui", |_, _| {
        let mut response = response::text(StatusCode::OK, Bytes::from_static(PAGE.as_bytes()));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html;charset=utf-8"));
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_POLICY));
        response
    })
}
