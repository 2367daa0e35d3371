//! `GET /settings`: the values in force on this member, each with its origin.
//! `POST /settings`: what this member's PostgreSQL refuses of a dynamic configuration; stores nothing.
//! `GET /profile`: what a standby compares with its leader.
//! `GET /transactions`: the work of clients that a stop of the server would destroy.
//!
//! The local file contains more than `/config` shows, so these requests pass the access checks of those that
//! change something.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::write_request::{BodyPolicy, post, route, send_command};
use http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::oneshot;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time limit in milliseconds for the agent's answer. PostgreSQL's check of a document takes most of it.
const ANSWER_LIMIT_MS: u64 = 7_000;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let refusals = post(context, "settings", |context, document| async move {
        let command = |reply| AgentCommand::CheckConfig { document, reply };
        match send_command(&context, ANSWER_LIMIT_MS, command).await {
            Ok(refused) => response::json(StatusCode::OK, &refused),
            Err(busy) => busy,
        }
    });
    [Method::GET, Method::HEAD, Method::OPTIONS].into_iter().fold(refusals, |tree, method| {
        let settings = read_route(context, method.clone(), "settings", |reply| {
            AgentCommand::ShowSettings { reply }
        });
        let profile = read_route(context, method.clone(), "profile", |reply| {
            AgentCommand::ShowProfile { reply }
        });
        let transactions = read_route(context, method, "transactions", |reply| {
            AgentCommand::ShowTransactions { reply }
        });
        tree.or(settings).unify().or(profile).unify().or(transactions).unify().boxed()
    })
}

fn read_route(
    context: &ApiContext,
    method: Method,
    path: &'static str,
    command: fn(oneshot::Sender<Result<Value, String>>) -> AgentCommand,
) -> BoxedFilter<(Response,)> {
    let route_method = method.clone();
    route(context, method, path, BodyPolicy::Nothing, move |context, _| {
        let method = route_method.clone();
        async move {
            let response = match send_command(&context, ANSWER_LIMIT_MS, command).await {
                Ok(Ok(document)) => response::json(StatusCode::OK, &document),
                Ok(Err(why)) => response::plain(StatusCode::SERVICE_UNAVAILABLE, why),
                Err(busy) => busy,
            };
            response::for_method(&method, response)
        }
    })
}
