//! `POST /upgrade_bundle`: a piece of the bundle of a major upgrade, for another member.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::{post, send_command};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue};
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time limit in milliseconds for the agent's answer.
const ANSWER_LIMIT_MS: u64 = 10_000;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    post(context, "upgrade_bundle", |context, request| async move {
        let command = |reply| AgentCommand::ReadUpgradeBundle { request, reply };
        match send_command(&context, ANSWER_LIMIT_MS, command).await {
            Ok(Ok(piece)) => {
                let mut response = response::json_bytes(StatusCode::OK, piece.into());
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
                response
            }
            Ok(Err(refusal)) => response::command_response(refusal),
            Err(busy) => busy,
        }
    })
}
