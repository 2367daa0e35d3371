//! `POST /citus` and `POST /mpp`: a worker group of a Citus cluster announces a change of its
//! primary to the coordinator. Any other member accepts and ignores the request. The access checks
//! are those of every other change.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::{JsonObject, post, send_command};
use hathi_dcs::{CitusGroup, boottime};
use hathi_rest::citus::CitusEvent;
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time in milliseconds that the agent has for its answer, after the time for the event.
const ANSWER_MARGIN_MS: u64 = 2_000;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    post(context, "citus", announce).or(post(context, "mpp", announce)).unify().boxed()
}

async fn announce(context: ApiContext, document: JsonObject) -> Response {
    let group = context.responses.at(boottime()).snapshot.citus_group;
    if group == Some(CitusGroup::COORDINATOR) {
        let event = match CitusEvent::parse(&document) {
            Ok(event) => event,
            Err(why) => return response::text(StatusCode::BAD_REQUEST, why),
        };
        let limit_ms = event.wait_ms() + ANSWER_MARGIN_MS;
        let command = |reply| AgentCommand::Citus { event, reply };
        if let Err(busy) = send_command(&context, limit_ms, command).await {
            return busy;
        }
    }
    response::text(StatusCode::OK, "OK")
}
