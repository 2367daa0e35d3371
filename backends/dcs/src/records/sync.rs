//! The record `sync`: the synchronous standbys.

use crate::{MemberName, json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The value of `sync`: the members that have every acknowledged commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncState {
    /// The primary that wrote this record; `None` if synchronous replication is off.
    pub leader: Option<MemberName>,
    /// Number of voters that an election must reach besides the candidate; 0 in priority mode.
    pub quorum: u64,
    /// The synchronous standbys; in quorum mode, the standbys that count for the quorum.
    pub voters: Vec<MemberName>,
}

impl SyncState {
    /// Parses the value of the key; garbage is the empty record.
    pub fn parse(text: &str) -> Self {
        let Ok(Value::Object(map)) = serde_json::from_str(text) else { return Self::default() };
        let leader = map
            .get("leader")
            .and_then(Value::as_str)
            .filter(|name| !name.is_empty())
            .map(MemberName::from);

        let voters = map
            .get("sync_standby")
            .and_then(Value::as_str)
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .map(MemberName::from)
            .collect();
        let quorum = if leader.is_some() { super::number_or_zero(map.get("quorum")) } else { 0 };
        Self { leader, quorum, voters }
    }

    /// The value as it is written to the DCS: `{"leader":"a","quorum":0,"sync_standby":"b,c"}`;
    /// names sorted, `null` without any.
    pub fn to_wire(&self) -> String {
        let mut names: Vec<&str> = self.voters.iter().map(MemberName::as_str).collect();
        names.sort_unstable();
        let voters = if names.is_empty() { Value::Null } else { Value::from(names.join(",")) };
        json::compact(
            &json!({"leader": self.leader, "quorum": self.quorum, "sync_standby": voters}),
        )
    }

    /// True if the voters that are selected form a *blocking set*: without them the leader confirms no commit. That is
    /// one voter in priority mode, and `quorum` + 1 voters in quorum mode. Patroni can leave a `quorum` that is not
    /// below the number of voters; no set is blocking then.
    pub fn is_blocking_set(&self, is_selected: impl Fn(&MemberName) -> bool) -> bool {
        self.voters.iter().filter(|voter| is_selected(voter)).count() as u64 > self.quorum
    }

    /// True if the record names this member as leader or voter. Upper and lower case are the same.
    pub fn names(&self, member: &MemberName) -> bool {
        let same = |name: &MemberName| name.as_str().eq_ignore_ascii_case(member.as_str());
        self.leader.as_ref().is_some_and(same) || self.voters.iter().any(same)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_is_read_and_written() {
        let wire = r#"{"leader":"pg1","quorum":0,"sync_standby":"pg2,pg3"}"#;
        assert_eq!(SyncState::parse(wire).to_wire(), wire);
        assert!(SyncState::parse(wire).names(&MemberName::from("PG3")));
        assert_eq!(SyncState::parse(r#"{"leader":"a","quorum":"2"}"#).quorum, 2);
        assert_eq!(SyncState::parse(r#"{"leader":null,"quorum":2}"#).quorum, 0);
        assert_eq!(
            SyncState { leader: Some("a".into()), ..SyncState::default() }.to_wire(),
            r#"{"leader":"a","quorum":0,"sync_standby":null}"#
        );
        assert_eq!(SyncState::parse("oops"), SyncState::default());
    }
}
