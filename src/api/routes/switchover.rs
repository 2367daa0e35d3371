//! Commands of operators: switchover, failover, reload. The body is checked here; everything that
//! needs the DCS is up to the agent.

use crate::command::AgentCommand;
use crate::context::ApiContext;
use crate::pausing_routers::Acknowledgement;
use crate::render::response;
use crate::routes::read_request::PAUSED_ENDPOINT;
use crate::routes::write_request::{BodyPolicy, JsonObject, post, route, send_command};
use chrono::{DateTime, FixedOffset, Utc};
use hathi_dcs::timestamp::{self, ParsedTimestamp};
use hathi_dcs::{Failover, MemberName, boottime, is_truthy};
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_rest::traffic::ClientsPaused;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let switchover = post(context, "switchover", |context, body| async move {
        change_leader(&context, true, &body).await
    });
    let failover = post(context, "failover", |context, body| async move {
        change_leader(&context, false, &body).await
    });
    let deletion = route(
        context,
        Method::DELETE,
        "switchover",
        BodyPolicy::Nothing,
        |context, _| async move { delete_schedule(&context).await },
    );
    let reload =
        route(context, Method::POST, "reload", BodyPolicy::Nothing, |context, _| async move {
            reload(&context).await
        });
    // Exists for Patroni's test suite on Windows; it has no effect anywhere else.
    let sigterm = route(context, Method::POST, "sigterm", BodyPolicy::Nothing, |_, _| async move {
        response::text(StatusCode::ACCEPTED, "shutdown scheduled")
    });
    let paused = post(context, PAUSED_ENDPOINT, |context, body| async move {
        response::command_response(acknowledge_pause(&context, &body))
    });
    let manual = switchover.or(failover).unify().or(deletion).unify().or(paused).unify();
    manual.or(reload).unify().or(sigterm).unify().boxed()
}

/// Notes that a router has paused its clients.
fn acknowledge_pause(context: &ApiContext, body: &JsonObject) -> OperatorReply {
    let Ok(ClientsPaused { switchover: id, router }) = ClientsPaused::deserialize(body) else {
        let text = "expected: {\"switchover\": its id, \"router\": the name that is registered}";
        return OperatorReply::new(400, text);
    };
    let snapshot = context.responses.at(boottime()).snapshot.clone();
    let is_announced = snapshot.handover.as_ref().is_some_and(|handover| handover.id == id);
    let result = if is_announced {
        snapshot.pausing_routers.acknowledge(&id, &router)
    } else {
        Acknowledgement::NotAnnounced
    };
    match result {
        Acknowledgement::Counted => OperatorReply::new(200, "paused"),
        Acknowledgement::NotAnnounced => {
            OperatorReply::new(409, format!("no switchover {id} waits for routers here"))
        }
        Acknowledgement::NotRegistered => {
            let text = format!("no router {router} is registered here");
            OperatorReply::new(404, text)
        }
    }
}

async fn change_leader(context: &ApiContext, switchover: bool, document: &JsonObject) -> Response {
    let now = boottime();
    let snapshot = context.responses.at(now).snapshot.clone();
    let request = match parse(switchover, document, snapshot.shows_pause(now), Utc::now()) {
        Ok(request) => request,
        Err(refusal) => return response::command_response(refusal),
    };
    let timing = snapshot.settings.timing;
    // The longest time that the agent needs (`AgentCommand::Manual`), and five seconds for the
    // transport.
    let wait_ms = 2 * timing.loop_wait_ms().max(10_000)
        + hathi_ha::longest_preparation_ms(&snapshot.settings);
    let timeout_ms = wait_ms + timing.retry_timeout_ms() + 5000;
    match send_command(context, timeout_ms, |reply| AgentCommand::Manual { request, reply }).await {
        Ok(reply) => response::command_response(reply),
        Err(busy) => busy,
    }
}

/// Reads the body of a switchover or failover. The checks are in Patroni's order, so that a request with several faults
/// gets the same answer.
///
/// # Errors
/// The refusal for the client.
pub fn parse(
    switchover: bool,
    body: &Map<String, Value>,
    paused: bool,
    now: DateTime<Utc>,
) -> Result<SwitchoverRequest, OperatorReply> {
    let refuse = |status: u16, text: &str| Err(OperatorReply::new(status, text));
    let leader = parse_member_name(body.get("leader"))?;
    let candidate = match parse_member_name(body.get("candidate"))? {
        Some(candidate) => Some(candidate),
        None => parse_member_name(body.get("member"))?,
    };
    // A candidate makes the site needless.
    let site = parse_name("site", body.get("site").filter(|_| candidate.is_none()))?;
    let scheduled = body.get("scheduled_at").filter(|value| is_truthy(value));
    if !switchover && candidate.is_none() {
        return refuse(400, "Failover could be performed only to a specific candidate");
    }
    if switchover && leader.is_none() {
        return refuse(400, "Switchover could be performed only from a specific leader");
    }
    let scheduled_at = match scheduled {
        None => None,
        Some(_) if !switchover => return refuse(400, "Failover can't be scheduled"),
        Some(_) if paused => {
            return refuse(400, "Can't schedule switchover in the paused state");
        }
        Some(value) => Some(parse_schedule("switchover", value, now)?),
    };
    let failover = Failover { leader, candidate, site, scheduled_at };
    Ok(SwitchoverRequest { switchover, failover })
}

/// Reads the time of a scheduled action, which must have a time zone and lie in the future.
///
/// # Errors
/// The refusal for the client.
pub(crate) fn parse_schedule(
    action: &str,
    value: &Value,
    now: DateTime<Utc>,
) -> Result<DateTime<FixedOffset>, OperatorReply> {
    match value.as_str().map_or(ParsedTimestamp::Unreadable, timestamp::read) {
        ParsedTimestamp::Unreadable => Err(OperatorReply::new(
            422,
            "Unable to parse scheduled timestamp. It should be in an unambiguous format, \
             e.g. ISO 8601",
        )),
        ParsedTimestamp::WithoutZone => Err(OperatorReply::new(
            400,
            format!("Timezone information is mandatory for the scheduled {action}"),
        )),
        ParsedTimestamp::At(at) if at < now => {
            Err(OperatorReply::new(422, format!("Cannot schedule {action} in the past")))
        }
        ParsedTimestamp::At(at) => Ok(at),
    }
}

/// Reads a member's name; anything but text is refused instead of guessed at.
fn parse_member_name(value: Option<&Value>) -> Result<Option<MemberName>, OperatorReply> {
    Ok(parse_name("member", value)?.map(MemberName))
}

fn parse_name(of: &str, value: Option<&Value>) -> Result<Option<String>, OperatorReply> {
    match value.filter(|value| is_truthy(value)) {
        None => Ok(None),
        Some(Value::String(name)) => Ok(Some(name.clone())),
        Some(other) => Err(OperatorReply::new(400, format!("a {of}'s name is text, not {other}"))),
    }
}

/// Deletes a scheduled switchover.
async fn delete_schedule(context: &ApiContext) -> Response {
    let timing = context.responses.at(boottime()).snapshot.settings.timing;
    let timeout_ms = 2 * timing.retry_timeout_ms() + 2000;
    match send_command(context, timeout_ms, |reply| AgentCommand::DeleteSchedule { reply }).await {
        Ok(OperatorReply { status: 409, .. }) => response::error_page(StatusCode::CONFLICT),
        Ok(reply) => response::command_response(reply),
        Err(busy) => busy,
    }
}

/// Reloads the configuration. Always accepted; the outcome is in the log.
async fn reload(context: &ApiContext) -> Response {
    match send_command(context, 2000, |reply| AgentCommand::Reload { reply }).await {
        Ok(()) => response::text(StatusCode::ACCEPTED, "reload scheduled"),
        Err(busy) => busy,
    }
}
