//! Planned changes of the leader as JSON: the announced one, and the one that has ended. (REST-500, REST-504)

use hathi_ha::switchover::completed::{CompletedHandover, HandoverMember};
use hathi_model::handover::{AnnouncedHandover, HandoverTimes};
use hathi_rest::cluster::host_and_port;
use serde_json::{Map, Value, json};

/// `switchover` of the event `traffic` and of `/cluster`.
pub fn announced(handover: &AnnouncedHandover) -> Value {
    json!({
        "id": handover.id,
        "at": handover.at,
        "reason": handover.reason,
        "from": handover.from.as_str(),
        "to": handover.to.as_ref().map(|to| to.as_str()),
    })
}

/// The event `switchover`.
pub fn completed(done: &CompletedHandover) -> Value {
    json!({
        "id": done.id,
        "at": done.at,
        "reason": done.reason,
        "from": member(&done.from),
        "to": member(&done.to),
        "steps_ms": steps(done.times),
        "without_writes_ms": done.times.without_writes_ms(),
    })
}

/// The steps with their durations in milliseconds.
pub fn steps(times: HandoverTimes) -> Map<String, Value> {
    times.steps().map(|(step, ms)| (step.as_str().to_owned(), ms.into())).collect()
}

fn member(member: &HandoverMember) -> Value {
    let address = member.conn_url.as_deref().and_then(host_and_port);
    let (host, port) = address.unzip();
    json!({ "name": member.name.as_str(), "host": host, "port": port })
}
