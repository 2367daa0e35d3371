//! Restart, scheduled restart, and reinitialize: the body is checked here, and the member's HA loop
//! does the rest.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::render::response;
use crate::routes::switchover::parse_schedule;
use crate::routes::write_request::{BodyPolicy, JsonObject, route, send_command};
use chrono::{DateTime, Utc};
use hathi_dcs::{Role, boottime, is_on, timestamp};
use hathi_model::command::{MemberCommand, OperatorReply, RestartConditions};
use hathi_rest::restart::{parse_timeout, parse_version};
use http::Method;
use serde_json::{Map, Value};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time limit for a restart in milliseconds: the checkpoint before a stop may take long. The response
/// contains the outcome, or after this time the message that the outcome is unknown.
const RESTART_LIMIT_MS: u64 = 3_600_000;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let restart =
        route(context, Method::POST, "restart", BodyPolicy::Optional, |context, body| async move {
            let now = boottime();
            let paused = context.responses.at(now).snapshot.shows_pause(now);
            match parse_restart(&body, paused, Utc::now()) {
                Ok(command) => send_member_command(&context, command, RESTART_LIMIT_MS).await,
                Err(refusal) => response::command_response(refusal),
            }
        });
    let deletion =
        route(context, Method::DELETE, "restart", BodyPolicy::Nothing, |context, _| async move {
            let timeout_ms = command_timeout_ms(&context);
            send_member_command(&context, MemberCommand::CancelRestart, timeout_ms).await
        });
    let reinitialize = route(
        context,
        Method::POST,
        "reinitialize",
        BodyPolicy::Optional,
        |context, body| async move {
            let timeout_ms = command_timeout_ms(&context);
            send_member_command(&context, parse_reinitialize(&body), timeout_ms).await
        },
    );
    restart.or(deletion).unify().or(reinitialize).unify().boxed()
}

/// Time limit for the other commands, in milliseconds: a cycle may be running, or a task may have
/// to be cancelled first.
fn command_timeout_ms(context: &ApiContext) -> u64 {
    2 * context.responses.at(boottime()).snapshot.settings.timing.retry_timeout_ms() + 20_000
}

async fn send_member_command(
    context: &ApiContext,
    command: MemberCommand,
    timeout_ms: u64,
) -> Response {
    match send_command(context, timeout_ms, |reply| AgentCommand::Member { command, reply }).await {
        Ok(reply) => response::command_response(reply),
        Err(busy) => busy,
    }
}

/// Reads the body of a restart. As in Patroni, the first bad key, in the order in which the client sent them,
/// determines the answer.
///
/// # Errors
/// The refusal for the client.
pub fn parse_restart(
    body: &JsonObject,
    paused: bool,
    now: DateTime<Utc>,
) -> Result<MemberCommand, OperatorReply> {
    if body.contains_key("schedule") && paused {
        return Err(OperatorReply::new(500, "Can't schedule restart in the paused state"));
    }
    let mut conditions = RestartConditions::default();
    let mut request = Map::new();
    let mut at = None;
    for (key, value) in body {
        let mut normalized = value.clone();
        match key.as_str() {
            "schedule" => {
                let scheduled_at = parse_schedule("restart", value, now)?;
                normalized = timestamp::iso(&scheduled_at).into();
                at = Some(scheduled_at);
            }
            "role" => conditions.role = Some(parse_role(value)?),
            "postgres_version" => conditions.older_than = Some(parse_version(value)?),
            "timeout" => {
                let timeout = parse_timeout(value).ok_or_else(|| {
                    OperatorReply::new(400, "Timeout should be a positive number of seconds")
                })?;
                conditions.timeout = Some(timeout);
                normalized = timeout.into();
            }
            "restart_pending" => conditions.pending = is_on(Some(value)),
            other => {
                let text = format!("Unknown filter for the scheduled restart: {other}");
                return Err(OperatorReply::new(400, text));
            }
        }
        request.insert(key.clone(), normalized);
    }
    Ok(match at {
        Some(at) => MemberCommand::ScheduleRestart { at, conditions, request },
        None => MemberCommand::Restart(conditions),
    })
}

/// Reads the body of a reinitialize request. Patroni's documentation spells the key `from-leader`, so that is
/// accepted too.
fn parse_reinitialize(body: &JsonObject) -> MemberCommand {
    let from_leader = ["from_leader", "from-leader"].iter().any(|key| is_on(body.get(*key)));
    MemberCommand::Reinitialize {
        // A value that is not understood forces nothing.
        force: body.get("force").and_then(hathi_config::boolean) == Some(true),
        from_leader,
        full: is_on(body.get("full")),
    }
}

fn parse_role(value: &Value) -> Result<Role, OperatorReply> {
    match value.as_str() {
        Some("primary") => Ok(Role::Primary),
        Some("standby_leader") => Ok(Role::StandbyLeader),
        Some("replica") => Ok(Role::Replica),
        Some(_) | None => {
            let text = "PostgreSQL role should be either primary, standby_leader, or replica";
            Err(OperatorReply::new(400, text))
        }
    }
}
