//! The record `failover`: an operator's request for another leader.

use crate::timestamp::{self, ParsedTimestamp};
use crate::{MemberName, json};
use chrono::{DateTime, FixedOffset};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The value of `failover`: an operator's request. With `leader` it is a switchover, with only a
/// candidate a manual failover, with neither it asks for nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The leader that should hand over.
    pub leader: Option<MemberName>,
    /// The member that should become leader; `None` for any eligible one.
    pub candidate: Option<MemberName>,
    /// The site in which the next leader should be. It does not count beside a candidate.
    pub site: Option<String>,
    /// Time at which the request takes effect; `None`: at once. An unreadable time is read as one long past,
    /// which is removed as stale.
    pub scheduled_at: Option<DateTime<FixedOffset>>,
}

impl Failover {
    /// Parses an object, or the old text `leader:candidate`; garbage asks for nothing.
    pub fn parse(text: &str) -> Self {
        let name_of =
            |text: &str| Some(text.trim()).filter(|n| !n.is_empty()).map(MemberName::from);
        match serde_json::from_str(text) {
            Ok(Value::Object(map)) => {
                let field = |key: &str| map.get(key).and_then(Value::as_str);
                let candidate = field("member").or(field("candidate")).and_then(name_of);
                let site = field("site").filter(|site| !site.is_empty() && candidate.is_none());
                Self {
                    leader: field("leader").and_then(name_of),
                    candidate,
                    site: site.map(str::to_owned),
                    scheduled_at: map.get("scheduled_at").and_then(parse_scheduled_at),
                }
            }
            Ok(_) => Self::default(),
            Err(_) => match text.split_once(':') {
                Some((leader, candidate)) => Self {
                    leader: name_of(leader),
                    candidate: name_of(candidate),
                    ..Self::default()
                },
                None => Self { leader: name_of(text), ..Self::default() },
            },
        }
    }

    /// True if the record asks for nothing: it has no leader, candidate or site.
    pub fn is_empty(&self) -> bool {
        self.leader.is_none() && self.candidate.is_none() && self.site.is_none()
    }

    /// The value as it is written to the DCS; `{}` if it asks for nothing.
    pub fn to_wire(&self) -> String {
        let mut map = Map::new();
        if let Some(leader) = &self.leader {
            map.insert("leader".into(), leader.as_str().into());
        }
        if let Some(candidate) = &self.candidate {
            map.insert("member".into(), candidate.as_str().into());
        }
        if let Some(at) = &self.scheduled_at {
            map.insert("scheduled_at".into(), timestamp::iso(at).into());
        }
        if let (Some(site), None) = (&self.site, &self.candidate) {
            map.insert("site".into(), site.as_str().into());
        }
        json::compact(&map)
    }
}

/// Reads an unreadable time as one long past, which is removed as stale: it must not mean "now".
fn parse_scheduled_at(value: &Value) -> Option<DateTime<FixedOffset>> {
    match value {
        Value::Null => None,
        Value::String(text) if text.is_empty() => None,
        Value::String(text) => match timestamp::read(text) {
            ParsedTimestamp::At(at) => Some(at),
            ParsedTimestamp::WithoutZone | ParsedTimestamp::Unreadable => Some(long_past()),
        },
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => Some(long_past()),
    }
}

fn long_past() -> DateTime<FixedOffset> {
    DateTime::UNIX_EPOCH.fixed_offset()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_is_read_and_written() {
        let wire = r#"{"leader":"pg2","member":"pg1","scheduled_at":"2026-11-23T20:42:16+00:00"}"#;
        assert_eq!(Failover::parse(wire).to_wire(), wire);
        assert_eq!(Failover::default().to_wire(), "{}");
        assert!(Failover::parse("{}").is_empty());
        assert!(Failover::parse("").is_empty());
        let to_site = r#"{"leader":"pg2","site":"dc2"}"#;
        assert_eq!(Failover::parse(to_site).to_wire(), to_site);
        assert_eq!(Failover::parse(r#"{"member":"pg1","site":"dc2"}"#).site, None);
        let old = Failover::parse("pg1:pg2");
        assert_eq!((old.leader, old.candidate), (Some("pg1".into()), Some("pg2".into())));
    }

    #[test]
    fn an_unreadable_schedule_is_long_past() {
        for (wire, at) in [
            (r#"{"leader":"a","scheduled_at":"soon"}"#, Some(0)),
            (r#"{"leader":"a","scheduled_at":"2026-11-23T20:42:16"}"#, Some(0)),
            (r#"{"leader":"a","scheduled_at":12}"#, Some(0)),
            (r#"{"leader":"a","scheduled_at":"1970-01-01 00:01 UTC"}"#, Some(60)),
            (r#"{"leader":"a","scheduled_at":null}"#, None),
            (r#"{"leader":"a","scheduled_at":""}"#, None),
        ] {
            let read = Failover::parse(wire).scheduled_at;
            assert_eq!(read.map(|at| at.timestamp()), at, "{wire}");
        }
    }
}
