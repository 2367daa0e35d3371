//! `GET /history`: the end of each timeline, from the last view. (REST-161)

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::cluster::NO_VIEW;
use crate::routes::read_request::{ReadRequest, readable_under};
use hathi_dcs::boottime;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    readable_under("history")
        .map(move |asked: ReadRequest| {
            let now = boottime();
            let response = match context.responses.at(now).snapshot.valid_view(now) {
                Some(view) => response::json(StatusCode::OK, &view.history.to_value()),
                None => response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW),
            };
            response::for_method(&asked.method, response)
        })
        .boxed()
}
