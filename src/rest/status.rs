//! The status document of a member, as the other members read it.

use hathi_dcs::{Lsn, MemberData, Timeline};
use hathi_model::peers::{PeerIdentity, PeerStatus, Probe};
use serde_json::{Map, Value};

/// Reads a status document; the status code does not matter. A member without WAL positions cannot
/// take part in the race. (REST-346)
pub fn read(body: &[u8]) -> Probe {
    let Ok(Value::Object(document)) = serde_json::from_slice(body) else {
        return Probe::Unreachable("the answer is no status document".to_owned());
    };
    let wal = ["wal", "xlog"].iter().find_map(|key| {
        document.get(*key).and_then(Value::as_object).filter(|wal| !wal.is_empty())
    });
    // Only hathi tells the end of the WAL of a server that does not run.
    let stopped = document.get("wal_end").and_then(Value::as_object).filter(|_| wal.is_none());
    let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
    let ineligible = text(document.get("ineligible")).map(|why| format!("{why:.300}"));
    let nothing = Map::new();
    let Some(wal) = wal.or(stopped).or(ineligible.as_ref().map(|_| &nothing)) else {
        let state = document.get("state").and_then(Value::as_str).unwrap_or("unknown");
        return Probe::Unreachable(format!("its PostgreSQL has no position (state: {state})"));
    };
    let runs = stopped.is_none() && !wal.is_empty();
    let lsn = |key: &str| wal.get(key).and_then(Value::as_u64).map_or(Lsn(0), Lsn);
    let location = lsn("location");
    let says_primary = document
        .get("role")
        .and_then(Value::as_str)
        .is_some_and(|role| role == "primary" || role == "master");
    let in_recovery = match runs {
        true => location == Lsn(0) && !says_primary,
        false => document.get("role").is_some_and(|role| role == "replica"),
    };
    let timeline = stopped.unwrap_or(&document).get("timeline").and_then(Value::as_u64);
    let tags = document.get("tags").and_then(Value::as_object).cloned().unwrap_or_default();
    let tags = MemberData { tags, ..MemberData::default() };
    let agent = |key: &str| text(document.get("patroni").and_then(|agent| agent.get(key)));
    let status = PeerStatus {
        in_recovery,
        lsn: location.max(lsn("received_location")).max(lsn("replayed_location")),
        timeline: Timeline(timeline.and_then(|n| u32::try_from(n).ok()).unwrap_or(0)),
        nofailover: tags.nofailover(),
        failover_priority: tags.failover_priority(),
        watchdog_failed: document.get("watchdog_failed").and_then(Value::as_bool).unwrap_or(false),
        ineligible,
        is_diverged: document.get("diverged").and_then(Value::as_bool).unwrap_or(false),
        identity: PeerIdentity {
            scope: agent("scope"),
            name: agent("name"),
            system_id: text(document.get("database_system_identifier")),
        },
    };
    if runs { Probe::Answered(status) } else { Probe::Stopped(status) }
}
