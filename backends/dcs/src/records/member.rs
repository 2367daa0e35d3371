//! The record `members/<name>`: what a member publishes about itself.

use crate::{Fitness, Lsn, MemberName, Role, State, Timeline, Unfit, is_truthy, json};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The change of one parameter for which a restart is pending.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// The value in force.
    pub old_value: String,
    /// The value after a restart; `?` if unknown.
    pub new_value: String,
}

/// How far a member is with the copy of another server's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The size of the databases' files that are there, in bytes.
    pub copied_bytes: u64,
    /// The size of these files on the source, in bytes; `None`: the source did not tell it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
    /// The time until the rest is copied, at the speed of the last minute; `None`: unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_seconds: Option<u64>,
    /// The step of a delta copy to which the numbers belong; `None`: it is a full copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<CopyStep>,
}

/// A step of a delta copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CopyStep {
    /// The changed pages arrive.
    Fetch,
    /// The other pages are compared with the source's.
    Audit,
    /// The data directory is changed.
    Apply,
}

/// The part of a member in the last planned change of the leader, as it measured it itself: what the old
/// leader did before it released the lock, or what the next leader did afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoverPart {
    /// Written by the old leader only: its announcement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announced: Option<HandoverAnnouncement>,
    /// The WAL position in `/status` when the lock was released. Both parts of one change have the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub optime: Option<Lsn>,
    /// The steps that are done, each with the milliseconds since the step before it.
    pub steps_ms: BTreeMap<String, u64>,
}

/// The announcement of a planned change of the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverAnnouncement {
    /// Unique among the changes of this cluster.
    pub id: String,
    /// `switchover`, `failover` or `shutdown`.
    pub reason: String,
    /// The old leader's wall clock, in ISO 8601.
    pub at: String,
}

/// What a member does before a planned stop, while its PostgreSQL still serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Preparation {
    /// On the leader: what it waits for, in words for an operator.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub behind: Vec<String>,
    /// On the leader: the standbys whose replay it waits for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<MemberName>,
    /// On the leader: why it has given up a switchover a moment ago.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// On a standby: it asks the leader for a checkpoint after this position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_after: Option<Lsn>,
}

/// The part of a member in fast failover. A member writes it unless `fast_failover` is off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FastFailoverRecord {
    /// The name of the condition under which this member does not take part now, such as `pause`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// A voter of an external store, as the leader has last seen it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalVoter {
    /// The name of the member whose machine it shares, or else its own.
    pub machine: MemberName,
    /// It does not count for the majority now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_down: bool,
}

/// The members to whose ports another one cannot connect, although they live.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClosedPorts {
    /// Those whose PostgreSQL accepts no connection.
    pub postgres: Vec<MemberName>,
    /// Those whose server of the embedded store accepts none, witnesses included.
    pub store: Vec<MemberName>,
}

impl ClosedPorts {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Tells an agent from another one with the same name. A restarted agent has the same value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentId {
    /// The place of the data directory. It outlasts a reboot and a new copy of the data, and a copy of the files has another.
    pub volume: String,
    /// The running kernel, and the device as which it knows the volume. A snapshot of the disk has another.
    pub mount: String,
}

/// The value of `members/<name>`, its fields in the order in which they are written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberData {
    /// The address at which other members reach this PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conn_url: Option<String>,
    /// The URL of the member's REST API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_url: Option<String>,
    /// The state of the member's PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,
    /// The role of the member's PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The member's Patroni version: dotted integers, at least 4.0.0 for hathi. Patroni takes a leader with a lower
    /// one for a leader that keeps no slots for absent members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The place where the member runs, such as a data centre.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The address of a connection pool or proxy in front of this PostgreSQL, if configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_url: Option<String>,
    /// `Some(false)` from a promotion until its checkpoint is complete, and always on a standby
    /// leader; never written as true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_after_promote: Option<bool>,
    /// The member's tags, from its configuration.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub tags: Map<String, Value>,
    /// A changed parameter takes effect only after a restart.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pending_restart: bool,
    /// The parameters that need the restart, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_restart_reason: BTreeMap<String, PendingChange>,
    /// The WAL position: on a primary the written one, on a standby the last one received or
    /// replayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xlog_location: Option<Lsn>,
    /// On a standby: the position up to which WAL was replayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_lsn: Option<Lsn>,
    /// On a standby: the position up to which WAL was received.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive_lsn: Option<Lsn>,
    /// On a standby: `streaming` or `in archive recovery`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_state: Option<String>,
    /// The timeline of the member's PostgreSQL; absent if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// The accepted restart request, as Patroni stores it. This crate only reads and shows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled_restart: Option<Value>,
    /// Only hathi writes this: the member has seen newer records than the DCS has now.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub outdated_records: bool,
    /// The member has observed that the cluster is paused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pause: bool,
    /// Only hathi writes this: the member supports a `ttl` below Patroni's minimum. Written if the
    /// dynamic configuration asks for such a `ttl`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub short_ttl: bool,
    /// Only hathi writes this: what the agent has found against this member. Readers use [`Self::fitness`], which adds
    /// the tags.
    #[serde(skip_serializing_if = "Fitness::is_fit")]
    pub unfit: Fitness,
    /// Only hathi writes this: the hash of `GET /profile`. A standby without it has not been compared with a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<u32>,
    /// Only hathi writes this: the replay of this standby is paused, so it connects to no other primary.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replay_paused: bool,
    /// Only hathi writes this: the standby has a `recovery_min_apply_delay`, so it connects to another primary only after
    /// that time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replay_delayed: bool,
    /// Only hathi writes this: the `recovery_min_apply_delay` of a standby that does not stream, because it has yet to
    /// replay the WAL that it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awaited_delay: Option<String>,
    /// Only hathi writes this: the members that should stream from this one, and neither do nor answer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent_members: Vec<MemberName>,
    /// Only hathi writes this, on the leader: the voters of an external store that tells them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub store_voters: Vec<ExternalVoter>,
    /// Only hathi writes this: the floating address in the member's configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<IpAddr>,
    /// Only hathi writes this: an interface of the member's machine has that address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub holds_floating_address: bool,
    /// Only hathi writes this, on a primary: members whose name another standby uses as well. These
    /// members stream from the primary under an alias.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namesakes: Vec<MemberName>,
    /// Only hathi writes this: the members with a record whose REST API this member has repeatedly failed to use
    /// as an election would, or on the leader as failsafe mode would.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_members: Vec<MemberName>,
    /// Only hathi writes this: the same for the other ports.
    #[serde(skip_serializing_if = "ClosedPorts::is_empty")]
    pub closed_ports: ClosedPorts,
    /// Only hathi writes this: the round trip in milliseconds to each member that is too distant for the rounds of
    /// `fast_failover_timeout`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub round_trips: BTreeMap<MemberName, u64>,
    /// Only hathi writes this: the process for which the stop of this member's PostgreSQL is
    /// waiting, or what keeps PostgreSQL from starting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// Only hathi writes this: the failover slots with which consumers can continue on this member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failover_slots: Vec<String>,
    /// Only hathi writes this: the member is about to restart, or restarts, to copy logical slots.
    /// The others wait.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copies_slots: bool,
    /// Only hathi writes this, while the member copies the data of another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_progress: Option<CopyProgress>,
    /// Only hathi writes this: its part in the last planned change of the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<HandoverPart>,
    /// Only hathi writes this, while the member prepares a planned stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Preparation>,
    /// Only hathi writes this: the member takes part in fast failover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast_failover: Option<FastFailoverRecord>,
    /// Only hathi writes this: the agent that has written the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentId>,
    /// Only hathi writes this, on Kubernetes: the revision of the StatefulSet from which the Pod was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
}

impl MemberData {
    /// Parses the value of the key; a field of the wrong type counts as absent.
    pub fn parse(text: &str) -> Self {
        let Ok(Value::Object(mut map)) = serde_json::from_str(text) else { return Self::default() };
        let role = map.get("role").and_then(Value::as_str).and_then(Role::from_wire);
        let mut data = Self::deserialize(&map).unwrap_or_else(|_| {
            map.retain(|key, value| {
                Self::deserialize(&Map::from_iter([(key.clone(), value.clone())])).is_ok()
            });
            Self::deserialize(&map).unwrap_or_default()
        });
        data.site.take_if(|site| site.is_empty());
        data.scheduled_restart.take_if(|restart| !restart.is_object());
        Self { role, ..data }
    }

    /// The value as it is written to the DCS.
    pub fn to_wire(&self) -> String {
        json::compact(self)
    }

    /// True if Python would treat the tag's value as true: `"false"` is true, `0` and `""` are not.
    pub fn tag_is_truthy(&self, name: &str) -> bool {
        self.tags.get(name).is_some_and(is_truthy)
    }

    /// Returns what this member is fit for, by its agent's word and by the operator's tags.
    pub fn fitness(&self) -> Fitness {
        // Patroni does not mark its withdrawal, so the two tags that it writes for one are taken for one.
        let is_stopping = self.unfit.has(Unfit::Stopping)
            || self.agent.is_none() && self.tag_is_truthy("nosync") && self.sync_priority() == 0;
        let nosync = if is_stopping { Unfit::Stopping } else { Unfit::Nosync };
        self.unfit
            .with(self.nofailover().then_some(Unfit::Nofailover))
            .with(self.is_excluded("nosync", self.sync_priority()).then_some(nosync))
    }

    /// True if this standby receives WAL from its upstream.
    pub fn is_streaming(&self) -> bool {
        self.replication_state.as_deref() == Some("streaming")
    }

    /// True if the operator does not want this member to lead. [`Self::fitness`] tells whether it can. The boolean tag
    /// takes precedence over the priority.
    pub fn nofailover(&self) -> bool {
        self.is_excluded("nofailover", self.failover_priority())
    }

    /// The `failover_priority` tag; 1 when unset or unreadable.
    pub fn failover_priority(&self) -> i64 {
        self.priority("failover_priority")
    }

    /// The `sync_priority` tag; 1 when unset or unreadable. It orders the members that may be
    /// synchronous.
    pub fn sync_priority(&self) -> i64 {
        self.priority("sync_priority")
    }

    /// The boolean tag decides if it is there, else the priority.
    fn is_excluded(&self, tag: &str, priority: i64) -> bool {
        match self.tags.get(tag) {
            Some(value) if !value.is_null() => is_truthy(value),
            _ => priority <= 0,
        }
    }

    fn priority(&self, tag: &str) -> i64 {
        match self.tags.get(tag) {
            Some(Value::Number(number)) => number.as_i64().unwrap_or(1),
            Some(Value::String(text)) => text.trim().parse().unwrap_or(1),
            _ => 1,
        }
    }

    /// The member from which this one should stream instead of the leader.
    pub fn replicatefrom(&self) -> Option<MemberName> {
        self.tags
            .get("replicatefrom")
            .and_then(Value::as_str)
            .filter(|name| !name.is_empty())
            .map(MemberName::from)
    }

    /// The furthest position that this member reported: written, received or replayed.
    pub fn lsn(&self) -> Option<Lsn> {
        self.xlog_location.into_iter().chain(self.receive_lsn).chain(self.replay_lsn).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_reads_and_writes_the_same_bytes() {
        for wire in [
            r#"{"conn_url":"postgres://127.0.0.1:22433/postgres","api_url":"http://127.0.0.1:22009/patroni","state":"running","role":"replica","version":"4.1.5","xlog_location":67108864,"replay_lsn":67108864,"receive_lsn":67108864,"replication_state":"streaming","timeline":1}"#,
            r#"{"state":"creating replica","copy_progress":{"copied_bytes":7,"total_bytes":20,"remaining_seconds":3}}"#,
            r#"{"state":"creating replica","copy_progress":{"copied_bytes":7}}"#,
            r#"{"state":"running","agent":{"volume":"1f","mount":"2e"}}"#,
            r#"{"state":"running","floating_address":"fd00::9","holds_floating_address":true}"#,
            r#"{"state":"stopping","handover":{"announced":{"id":"1-a","reason":"switchover","at":"2026-12-22T08:30:00+00:00"},"optime":7,"steps_ms":{"writes_stopped":9}}}"#,
            r#"{"conn_url":"postgres://h:1/postgres","api_url":"http://h:2/patroni","state":"stopped","role":"demoted","version":"4.1.5","checkpoint_after_promote":false,"tags":{"datacenter":"dc1","rack":7},"pending_restart":true,"pending_restart_reason":{"max_connections":{"old_value":"40","new_value":"60"}},"pause":true}"#,
        ] {
            assert_eq!(MemberData::parse(wire).to_wire(), wire);
        }
    }

    #[test]
    fn garbage_in_a_member_is_empty_data() {
        for garbage in ["", "[]", "nonsense", "3", "null"] {
            assert_eq!(MemberData::parse(garbage), MemberData::default(), "{garbage}");
        }
        let odd = r#"{"state":7,"xlog_location":"x","role":"master","tags":[],"copy_progress":{},"handover":7}"#;
        let odd = MemberData::parse(odd);
        assert_eq!(odd, MemberData { role: Some(Role::Primary), ..MemberData::default() });
        let odd =
            MemberData::parse(r#"{"timeline":-1,"site":"","scheduled_restart":1,"pause":true}"#);
        assert_eq!(odd, MemberData { pause: true, ..MemberData::default() });
    }

    #[test]
    fn the_findings_of_the_leader_are_read_as_they_are_written() {
        let text = concat!(
            r#"{"unfit":["wraparound"],"silent_members":["b"],"#,
            r#""store_voters":[{"machine":"a"},{"machine":"b","is_down":true}]}"#,
        );
        assert_eq!(MemberData::parse(text).to_wire(), text);
    }

    #[test]
    fn the_boolean_tag_wins_over_the_priority() {
        for (tags, nofailover) in [
            (r#"{}"#, false),
            (r#"{"nofailover":true}"#, true),
            (r#"{"failover_priority":0}"#, true),
            (r#"{"failover_priority":2}"#, false),
            (r#"{"failover_priority":"0"}"#, true),
            (r#"{"nofailover":null,"failover_priority":-1}"#, true),
            (r#"{"nofailover":false,"failover_priority":0}"#, false),
            (r#"{"nofailover":"false"}"#, true),
        ] {
            let data = MemberData::parse(&format!(r#"{{"tags":{tags}}}"#));
            assert_eq!(data.nofailover(), nofailover, "{tags}");
            let tags = tags.replace("nofailover", "nosync").replace("failover_", "sync_");
            let data = MemberData::parse(&format!(r#"{{"tags":{tags}}}"#));
            assert_eq!(data.fitness().to_confirm().is_err(), nofailover, "{tags}");
        }
    }
}
