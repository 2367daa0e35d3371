//! `GET /history`: the end of each timeline, from the last view.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::cluster::NO_VIEW_MESSAGE;
use crate::routes::read_request::get;
use hathi_dcs::boottime;
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get(context, "history", |context, _| {
        let now = boottime();
        match context.responses.at(now).snapshot.valid_view(now) {
            Some(view) => response::json(StatusCode::OK, &view.history.to_value()),
            None => response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW_MESSAGE),
        }
    })
}
