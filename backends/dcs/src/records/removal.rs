//! The field `removed_members` of the key `operation`: the members that an operator has removed from a cluster with an
//! external store.
//!
//! A view omits the record of such a member, as after a removal from the embedded store, and the member's agent exits.

use crate::MemberName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The entry of one removed member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The time of the removal, for the operator.
    pub at: String,
    /// [`crate::AgentId::volume`] of a member that had no data yet. An empty data directory would not tell it from a new
    /// node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
}

impl Removal {
    /// The name of the field. Its value has the entries, by the name of the member.
    pub const KEY: &str = "removed_members";

    /// Lists the entries. One that is unreadable removes no member.
    pub fn all(entries: &Map<String, Value>) -> impl Iterator<Item = (MemberName, Self)> {
        entries.iter().filter_map(|(name, entry)| {
            Some((MemberName::from(name.as_str()), Self::deserialize(entry).ok()?))
        })
    }

    /// Adds this entry.
    pub fn insert(&self, entries: &mut Map<String, Value>, name: &MemberName) {
        entries.insert(name.to_string(), json!(self));
    }

    /// Deletes the entry of this member. Returns whether there was one.
    pub fn delete(entries: &mut Map<String, Value>, name: &MemberName) -> bool {
        let before = entries.len();
        entries.retain(|other, _| MemberName::from(other.as_str()).slot_name() != name.slot_name());
        entries.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterView, Version, ViewBuilder};

    const OF_HATHI: &str = r#"{"agent":{"volume":"v","mount":"m"}}"#;

    fn view(entries: &Map<String, Value>, leader: &str, record: &str) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("operation", &json!({"removed_members": entries}).to_string(), Version(1));
        builder.put("leader", leader, Version(1)).put("members/db-2", record, Version(1));
        builder.build()
    }

    #[test]
    fn a_removed_member_is_left_out_unless_it_leads_or_runs_patroni() {
        let (mut entries, name) = (Map::new(), MemberName::from("db-2"));
        // Of a member without a record, an operator may know only the name of its slot.
        Removal::default().insert(&mut entries, &"db_2".into());
        for (leader, record, is_out) in
            [("db-1", OF_HATHI, true), ("db-2", OF_HATHI, false), ("db-1", "{}", false)]
        {
            let view = view(&entries, leader, record);
            assert_eq!(view.member(&name).is_none(), is_out, "{leader} {record}");
            assert_eq!(view.is_removed("db_2"), is_out, "{leader} {record}");
            assert_eq!(view.removal(&name).is_some(), leader != "db-2");
        }
        assert!(!Removal::delete(&mut entries, &"db-3".into()));
        assert!(Removal::delete(&mut entries, &name) && entries.is_empty());
        entries.insert("db-2".to_owned(), Value::Null);
        assert!(view(&entries, "db-1", OF_HATHI).member(&name).is_some());
    }
}
