//! `/config`: shows the dynamic configuration of the last view, and changes it by commands to the
//! agent.

use crate::command::{AgentCommand, ConfigOutcome};
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::caller::Caller;
use crate::routes::cluster::NO_VIEW_MESSAGE;
use crate::routes::read_request::{Query, get_for_caller};
use crate::routes::write_request::{BodyPolicy, route, send_command};
use hathi_dcs::boottime;
use hathi_rest::config_hash;
use hathi_rest::masking::masked_config;
use http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::oneshot;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let read = get_for_caller(context, "config", |context, _, caller| read_config(context, caller));
    let forced_writes = with_force().and(write_routes(context, true)).boxed();
    read.or(forced_writes).unify().or(write_routes(context, false)).unify().boxed()
}

/// The requests that change the configuration.
fn write_routes(context: &ApiContext, force: bool) -> BoxedFilter<(Response,)> {
    let patch = route(
        context,
        Method::PATCH,
        "config",
        BodyPolicy::Document,
        move |context, document| async move {
            let make_command = |reply| AgentCommand::PatchConfig { document, force, reply };
            change_config(&context, true, make_command).await
        },
    );
    let put = route(
        context,
        Method::PUT,
        "config",
        BodyPolicy::Document,
        move |context, document| async move {
            let make_command = |reply| AgentCommand::PutConfig { document, force, reply };
            change_config(&context, false, make_command).await
        },
    );
    patch.or(put).unify().boxed()
}

/// Accepts requests with `?force=true`.
fn with_force() -> BoxedFilter<()> {
    warp::query::raw()
        .and_then(|query: String| {
            let force = Query::parse(&query).get("force").map(Value::from);
            let is_forced = force.as_ref().and_then(hathi_config::boolean) == Some(true);
            std::future::ready(if is_forced { Ok(()) } else { Err(warp::reject::not_found()) })
        })
        .untuple_one()
        .boxed()
}

/// Answers `GET /config`.
async fn read_config(context: ApiContext, caller: Caller) -> Response {
    let access = caller.may_read_secrets(&context, "config").await;
    let now = boottime();
    let rendered = context.responses.at(now);
    let Some(view) = rendered.snapshot.valid_view(now) else {
        return response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW_MESSAGE);
    };
    let Some(config) = &view.config else { return response::error_page(StatusCode::BAD_GATEWAY) };
    let Err(denial) = access else { return response::json(StatusCode::OK, &config.value) };
    let shown = masked_config(&config.value);
    let mut response = response::json(StatusCode::OK, &shown);
    if shown != *config.value {
        response::add_warnings(&mut response, &[format!("values are masked: {}", denial.text())]);
        let hash = config_hash::compute(&config.value);
        response.headers_mut().insert(config_hash::HEADER_NAME, hash.into());
    }
    response
}

async fn change_config(
    context: &ApiContext,
    merge: bool,
    make_command: impl FnOnce(oneshot::Sender<ConfigOutcome>) -> AgentCommand,
) -> Response {
    let timing = context.responses.at(boottime()).snapshot.settings.timing;
    // A fresh read and a write, each within the DCS's `retry_timeout`, PostgreSQL's check of the
    // parameters between them, here and on the other members, and another read.
    let timeout_ms = 2 * timing.retry_timeout_ms() + 15_000;
    match send_command(context, timeout_ms, make_command).await {
        Err(busy) => busy,
        Ok(ConfigOutcome::Stored { document, objections }) => {
            let mut response = response::json(StatusCode::OK, &document);
            response::add_warnings(&mut response, &objections);
            response
        }
        Ok(ConfigOutcome::Refused(objections)) => response::text(
            StatusCode::UNPROCESSABLE_ENTITY,
            format!("not stored (restapi.strict_config): {}", objections.join("; ")),
        ),
        Ok(ConfigOutcome::RefusedByAll(reasons)) => response::text(
            StatusCode::UNPROCESSABLE_ENTITY,
            format!(
                "not stored: no member can use it (?force=true stores it): {}",
                reasons.join("; ")
            ),
        ),
        Ok(ConfigOutcome::Dangerous(why)) => response::text(
            StatusCode::UNPROCESSABLE_ENTITY,
            format!("not stored (?force=true stores it): {why}"),
        ),
        Ok(ConfigOutcome::Unstorable(why)) => {
            response::text(StatusCode::UNPROCESSABLE_ENTITY, format!("not stored: {why}"))
        }
        Ok(ConfigOutcome::Missing) => response::error_page(StatusCode::SERVICE_UNAVAILABLE),
        Ok(ConfigOutcome::Conflict) => response::error_page(StatusCode::CONFLICT),
        Ok(ConfigOutcome::Failed(why)) if merge => response::text(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the configuration was not changed as far as we know: {why}"),
        ),
        Ok(ConfigOutcome::Failed(why)) => {
            tracing::warn!(why, "PUT /config: the store did not store the configuration");
            response::error_page(StatusCode::BAD_GATEWAY)
        }
    }
}
