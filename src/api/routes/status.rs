//! `GET /patroni`: the status document. Other members ask for it in a leader race, so they get a
//! new observation. All other clients get one from a moment ago, which costs PostgreSQL nothing.
//! (REST-346, REST-452)

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::read_request::{ReadRequest, read_requests_under};
use http::{HeaderValue, StatusCode};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    read_requests_under("patroni")
        .and(from_member())
        .then(move |request: ReadRequest, from_member: bool| {
            let context = context.clone();
            async move {
                let rendered = match from_member {
                    true => context.responses.after_new_observation().await,
                    false => context.responses.after_recent_observation().await,
                };
                let response = response::json_bytes(StatusCode::OK, rendered.document.clone());
                response::for_method(&request.method, response)
            }
        })
        .boxed()
}

/// True if a member sent the request: Patroni's members and ours say so in `User-Agent`. (REST-349)
fn from_member() -> BoxedFilter<(bool,)> {
    warp::header::value("user-agent")
        .map(|agent: HeaderValue| {
            ["Patroni/", "hathi/"].iter().any(|name| agent.as_bytes().starts_with(name.as_bytes()))
        })
        .or(warp::any().map(|| false))
        .unify()
        .boxed()
}
