//! `POST /page_lsns`: the LSNs of pages on this member, for the audit of another member's delta copy.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::{post, send_command};
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time limit in milliseconds for the agent's answer: a minute for other audits, and one for the disk.
const ANSWER_LIMIT_MS: u64 = 125_000;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    post(context, "page_lsns", |context, request| async move {
        let command = |reply| AgentCommand::ReadPageLsns { request, reply };
        match send_command(&context, ANSWER_LIMIT_MS, command).await {
            Ok(Ok(lsns)) => response::json(StatusCode::OK, &lsns),
            Ok(Err(refusal)) => response::command_response(refusal),
            Err(busy) => busy,
        }
    })
}
