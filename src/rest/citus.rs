//! The body of `POST /citus`, by which the leader of a worker group tells the coordinator of a change of its primary.

use hathi_dcs::{CitusGroup, MemberName};
use serde_json::{Map, Value, json};

/// The longest `timeout` and `cooldown` that a client gets, in milliseconds. Writes to a group wait for that long.
const MAX_TIME_MS: u64 = 300_000;
/// Time in milliseconds for which a `before_demote` without a `timeout` is waited for.
const DEFAULT_TIMEOUT_MS: u64 = 30_000;
/// Time in milliseconds for which any other event is waited for. Its sender gives up after two seconds.
const SHORT_WAIT_MS: u64 = 1_000;

/// What happens to the primary of a worker group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CitusEventKind {
    /// It stops as planned, once the coordinator holds the writes to its group.
    BeforeDemote,
    /// The new leader promotes its standby.
    BeforePromote,
    /// The leader's server accepts writes.
    AfterPromote,
    /// The planned stop is given up. Patroni does not know this event.
    CancelDemote,
}

impl CitusEventKind {
    const ALL: [Self; 4] =
        [Self::BeforeDemote, Self::BeforePromote, Self::AfterPromote, Self::CancelDemote];

    /// Returns the spelling in a request.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::BeforeDemote => "before_demote",
            Self::BeforePromote => "before_promote",
            Self::AfterPromote => "after_promote",
            Self::CancelDemote => "cancel_demote",
        }
    }
}

/// One announcement. Only the store shows whether its sender leads that group.
#[derive(Clone, Debug, PartialEq)]
pub struct CitusEvent {
    pub kind: CitusEventKind,
    pub group: CitusGroup,
    /// The sender.
    pub leader: MemberName,
    /// How long the coordinator may hold the writes to the group, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// How long the coordinator waits for the sessions in its way before it ends them, in milliseconds.
    pub cooldown_ms: Option<u64>,
}

impl CitusEvent {
    /// Reads the body of a request. A time of zero counts as none, and one above five minutes as five minutes.
    ///
    /// # Errors
    /// One line for the client, without any of its text.
    pub fn parse(document: &Map<String, Value>) -> Result<Self, String> {
        let field = |key: &str| document.get(key).unwrap_or(&Value::Null);
        let name = field("type").as_str();
        let kind = CitusEventKind::ALL.into_iter().find(|it| Some(it.as_str()) == name);
        let Some(kind) = kind else {
            let names = CitusEventKind::ALL.map(CitusEventKind::as_str);
            return Err(format!("type must be one of {}", names.join(", ")));
        };
        let group = field("group").to_string().parse::<CitusGroup>();
        let group = group.map_err(|_| "group must be the number of a Citus group")?;
        let leader = field("leader").as_str().ok_or("leader must be the name of a member")?;
        let time_ms = |key: &str| -> Result<Option<u64>, String> {
            let seconds = if field(key).is_null() { Some(0.0) } else { field(key).as_f64() };
            let seconds = seconds.filter(|seconds| *seconds >= 0.0);
            let seconds = seconds.ok_or_else(|| format!("{key} must be a number of seconds"))?;
            let ms = (seconds * 1000.0).round() as u64;
            Ok((ms > 0).then_some(ms.min(MAX_TIME_MS)))
        };
        let (timeout_ms, cooldown_ms) = (time_ms("timeout")?, time_ms("cooldown")?);
        Ok(Self { kind, group, leader: leader.into(), timeout_ms, cooldown_ms })
    }

    /// Returns the body of a request. Whole seconds are integers, because Patroni passes the cooldown on to a
    /// function of Citus that takes nothing else.
    pub fn to_wire(&self) -> Value {
        let seconds = |ms: u64| match ms % 1000 {
            0 => json!(ms / 1000),
            _ => json!(ms as f64 / 1000.0),
        };
        json!({
            "type": self.kind.as_str(),
            "group": self.group.0,
            "leader": self.leader.as_str(),
            "timeout": self.timeout_ms.map(seconds),
            "cooldown": self.cooldown_ms.map(seconds),
        })
    }

    /// Returns the time in milliseconds for which the answer waits until the event is handled.
    pub fn wait_ms(&self) -> u64 {
        if self.kind == CitusEventKind::BeforeDemote {
            self.timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS)
        } else {
            SHORT_WAIT_MS
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_PATRONI: &str =
        r#"{"type":"before_demote","group":1,"leader":"a0","timeout":20,"cooldown":10}"#;

    fn parse_with(key: &str, value: Value) -> Result<CitusEvent, String> {
        let mut document: Map<String, Value> = serde_json::from_str(OF_PATRONI).unwrap();
        document.insert(key.to_owned(), value);
        CitusEvent::parse(&document)
    }

    #[test]
    fn an_event_is_written_as_it_was_read() {
        for kind in CitusEventKind::ALL {
            let event = parse_with("type", kind.as_str().into()).unwrap();
            assert_eq!((event.kind, event.timeout_ms), (kind, Some(20_000)));
            let expected = OF_PATRONI.replace("before_demote", kind.as_str());
            assert_eq!(event.to_wire().to_string(), expected);
        }
        assert_eq!(parse_with("cooldown", json!(0.1)).unwrap().to_wire()["cooldown"], json!(0.1));
    }

    #[test]
    fn times_are_bounded_and_other_values_are_refused() {
        for (timeout, wait_ms) in [
            (json!(2.5), 2_500),
            (json!(1e300), MAX_TIME_MS),
            (json!(0), DEFAULT_TIMEOUT_MS),
            (Value::Null, DEFAULT_TIMEOUT_MS),
        ] {
            assert_eq!(parse_with("timeout", timeout).unwrap().wait_ms(), wait_ms);
        }
        assert_eq!(parse_with("type", json!("after_promote")).unwrap().wait_ms(), SHORT_WAIT_MS);
        for (key, value) in [
            ("type", json!("demote")),
            ("group", json!(-1)),
            ("group", json!("1")),
            ("leader", json!(7)),
            ("timeout", json!(-1)),
            ("cooldown", json!("10")),
        ] {
            let why = parse_with(key, value).unwrap_err();
            assert!(why.starts_with(key), "{why}");
        }
    }
}
