//! `POST /namesake`: an agent whose name is taken makes itself known. Only a problem follows from it.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::post;
use hathi_dcs::boottime;
use hathi_model::namesake::NamesakeNotice;
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    post(context, "namesake", |context, body| async move {
        let Ok(notice) = serde_json::from_value::<NamesakeNotice>(body.into()) else {
            return response::text(StatusCode::BAD_REQUEST, "scope, name and api_url are required");
        };
        let now = boottime();
        let rendered = context.responses.at(now);
        if notice.scope != rendered.snapshot.settings.scope {
            return response::text(StatusCode::OK, "Ignored: this is another cluster");
        }
        *rendered.snapshot.namesake_notice.lock() = Some((notice.problem(), now));
        response::text(StatusCode::OK, "Accepted")
    })
}
