//! `GET /event-log`: the cluster's account of itself. It comes from the last view, however old, because it is most
//! wanted when the DCS is away.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::caller::Caller;
use crate::routes::cluster::NO_VIEW_MESSAGE;
use crate::routes::read_request::get_for_caller;
use hathi_dcs::boottime;
use hathi_model::event_log::{ClusterEvent, events_of};
use http::StatusCode;
use serde_json::Value;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get_for_caller(context, "event-log", |context, _, caller| respond(context, caller))
}

async fn respond(context: ApiContext, caller: Caller) -> Response {
    // The logins and addresses of operators are not for strangers.
    let is_trusted = caller.is_trusted(&context, "event-log").await;
    let document = |event: ClusterEvent| {
        ClusterEvent { asked_by: event.asked_by.filter(|_| is_trusted), ..event }.document()
    };
    match &context.responses.at(boottime()).snapshot.last_view {
        Some(view) => {
            let events = events_of(view).into_iter().map(document).collect::<Value>();
            response::json(StatusCode::OK, &events)
        }
        None => response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW_MESSAGE),
    }
}
