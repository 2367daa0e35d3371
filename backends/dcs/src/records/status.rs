//! The record `status`: the leader's WAL position and its slots.

use crate::{Lsn, MemberName, Timeline, json};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The commits of the primary that wait for its synchronous standbys, by the values in force there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SynchronousCommits {
    /// No stored setting opts out, and the standbys have the commits from a time when one did.
    All,
    /// The server's `synchronous_commit` waits. A subscription, a role or a database opts out, or that is not ruled out.
    Partial,
    /// The server's `synchronous_commit` is `local` or `off`.
    Off,
}

/// The value of `status`: the leader's WAL position and the positions of the slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The leader's flushed WAL position.
    pub optime: Lsn,
    /// The position of each replication slot, by its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<String, Lsn>,
    /// The names of member slots to keep: each until `member_slots_ttl` after its member was last seen.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retain_slots: Vec<String>,
    /// The site of the leader that wrote this record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_site: Option<String>,
    /// Only hathi writes this, and only with archiving: each segment that ends before this position is archived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived: Option<Lsn>,
    /// Only hathi writes this, and only with synchronous replication. It describes the commits up to `optime`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub synchronous_commits: Option<SynchronousCommits>,
    /// Only hathi writes this, and only until `history` has reached that timeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservation: Option<Reservation>,
    /// Only hathi writes this: the position at which a leader has released the lock because its agent was stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Lsn>,
}

/// The number of a timeline that the owner of the leader lock has taken before its promotion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The number.
    pub timeline: Timeline,
    /// The timeline of the member that has taken the number. It passes over those in between.
    pub parent: Timeline,
    /// The member that may use the number. `None`: another leader has followed, so the number is only not used again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<MemberName>,
    /// The promotions that `history` does not show yet are at this position or later. `None`: there are none, or the member
    /// cannot tell that its data are the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Lsn>,
}

impl Status {
    /// True if the leader has said that all its commits wait. Otherwise `/sync` does not show what a failover loses.
    pub fn do_commits_wait(&self) -> bool {
        self.synchronous_commits == Some(SynchronousCommits::All)
    }

    /// True if the last leader has released the lock because its agent was stopped. Other programs may keep the field
    /// when they write a later position.
    pub fn is_leader_stopped(&self) -> bool {
        self.stopped_at == Some(self.optime)
    }

    /// False if the leader has said that a missing standby holds up none of its ordinary commits.
    pub fn may_commits_wait(&self) -> bool {
        self.synchronous_commits != Some(SynchronousCommits::Off)
    }

    /// Parses an object, or the bare integer of old members. The inner maps may be JSON text
    /// themselves.
    pub fn parse(text: &str) -> Self {
        let unpack = |value: Option<&Value>| match value {
            Some(Value::String(inner)) => serde_json::from_str(inner).ok(),
            other => other.cloned(),
        };
        let map = match serde_json::from_str(text) {
            Ok(Value::Object(map)) => map,
            Ok(Value::Number(number)) => {
                return Self { optime: Lsn(number.as_u64().unwrap_or(0)), ..Self::default() };
            }
            _ => return Self::default(),
        };
        let field = |key| unpack(map.get(key)).unwrap_or_default();
        let (slots, retain_slots) = (field("slots"), field("retain_slots"));
        let slots = slots.as_object().into_iter().flatten();
        let retain_slots = retain_slots.as_array().into_iter().flatten();
        let site = map.get("current_site").and_then(Value::as_str);
        let commits = map.get("synchronous_commits");
        Self {
            optime: Lsn(super::number_or_zero(map.get("optime"))),
            slots: slots
                .filter_map(|(name, lsn)| Some((name.clone(), Lsn(lsn.as_u64()?))))
                .collect(),
            retain_slots: retain_slots.filter_map(Value::as_str).map(str::to_owned).collect(),
            current_site: site.filter(|site| !site.is_empty()).map(str::to_owned),
            archived: field("archived").as_u64().map(Lsn),
            synchronous_commits: commits.and_then(|it| Deserialize::deserialize(it).ok()),
            reservation: serde_json::from_value(field("reservation")).ok(),
            stopped_at: field("stopped_at").as_u64().map(Lsn),
        }
    }

    /// The value as it is written to the DCS.
    pub fn to_wire(&self) -> String {
        json::compact(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_value_says_whether_commits_wait() {
        for (value, expected) in [
            (r#""all""#, (true, true)),
            (r#""partial""#, (false, true)),
            (r#""off""#, (false, false)),
            (r#""of a later version""#, (false, true)),
            ("null", (false, true)),
        ] {
            let status = Status::parse(&format!(r#"{{"optime":7,"synchronous_commits":{value}}}"#));
            assert_eq!((status.do_commits_wait(), status.may_commits_wait()), expected, "{value}");
            assert_eq!((status.optime, Status::parse(&status.to_wire())), (Lsn(7), status));
        }
    }

    #[test]
    fn status_is_read_in_all_its_forms() {
        let wire = r#"{"optime":50331744,"slots":{"pg1":1,"pg2":2},"retain_slots":["pg1","pg2"],"current_site":"dc1"}"#;
        assert_eq!(Status::parse(wire).to_wire(), wire);
        assert_eq!(Status::parse(r#"{"archived":"7"}"#).to_wire(), r#"{"optime":0,"archived":7}"#);
        let reserved =
            r#"{"optime":1,"reservation":{"timeline":3,"parent":1,"leader":"a","from":9}}"#;
        assert_eq!(Status::parse(reserved).to_wire(), reserved);
        assert_eq!(Status::parse(r#"{"optime":1,"reservation":[]}"#).to_wire(), r#"{"optime":1}"#);
        assert_eq!(Status::parse("42").optime, Lsn(42));
        assert_eq!(Status::parse("garbage"), Status::default());
        let nested = r#"{"optime":"7","slots":"{\"a\":3}","retain_slots":"[\"a\"]"}"#;
        assert_eq!(
            Status::parse(nested).to_wire(),
            r#"{"optime":7,"slots":{"a":3},"retain_slots":["a"]}"#
        );
        assert_eq!(Status { optime: Lsn(5), ..Status::default() }.to_wire(), r#"{"optime":5}"#);
    }
}
