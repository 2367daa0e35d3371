//! The key `removed_members` of `/config`: the members that an operator has removed from a cluster with an external store.
//!
//! It is part of `/config`, because every store has that record, and Patroni leaves unknown keys there alone.

use crate::MemberName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The entry of one removed member. (CFG-740)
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
    /// The name of the key in `/config`.
    pub const KEY: &str = "removed_members";

    /// Lists the entries. One that is unreadable removes no member.
    pub fn all(config: &Map<String, Value>) -> impl Iterator<Item = (MemberName, Self)> {
        let entries = config.get(Self::KEY).and_then(Value::as_object).into_iter().flatten();
        entries.filter_map(|(name, entry)| {
            Some((MemberName::from(name.as_str()), Self::deserialize(entry).ok()?))
        })
    }

    /// Adds this entry.
    pub fn insert(&self, config: &mut Map<String, Value>, name: &MemberName) {
        let mut entries =
            config.get(Self::KEY).and_then(Value::as_object).cloned().unwrap_or_default();
        entries.insert(name.to_string(), json!(self));
        config.insert(Self::KEY.to_owned(), entries.into());
    }

    /// Deletes the entry of this member, and the key with its last entry. Returns whether there was one.
    pub fn delete(config: &mut Map<String, Value>, name: &MemberName) -> bool {
        let Some(Value::Object(entries)) = config.get_mut(Self::KEY) else { return false };
        let before = entries.len();
        entries.retain(|other, _| MemberName::from(other.as_str()).slot_name() != name.slot_name());
        let left = entries.len();
        if left == 0 {
            config.shift_remove(Self::KEY);
        }
        left < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterView, Version, ViewBuilder};

    const OF_HATHI: &str = r#"{"agent":{"volume":"v","mount":"m"}}"#;

    fn view(config: &Map<String, Value>, leader: &str, record: &str) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("config", &json!(config).to_string(), Version(1));
        builder.put("leader", leader, Version(1)).put("members/db-2", record, Version(1));
        builder.build()
    }

    /// Proves CFG-740, HA-710.
    #[test]
    fn a_removed_member_is_left_out_unless_it_leads_or_runs_patroni() {
        let (mut config, name) = (Map::new(), MemberName::from("db-2"));
        // Of a member without a record, an operator may know only the name of its slot.
        Removal::default().insert(&mut config, &"db_2".into());
        for (leader, record, is_out) in
            [("db-1", OF_HATHI, true), ("db-2", OF_HATHI, false), ("db-1", "{}", false)]
        {
            let view = view(&config, leader, record);
            assert_eq!(view.member(&name).is_none(), is_out, "{leader} {record}");
            assert_eq!(view.is_removed("db_2"), is_out, "{leader} {record}");
            assert_eq!(view.removal(&name).is_some(), leader != "db-2");
        }
        assert!(!Removal::delete(&mut config, &"db-3".into()));
        assert!(Removal::delete(&mut config, &name) && config.is_empty());
        config.insert(Removal::KEY.to_owned(), json!({"db-2": null}));
        assert!(view(&config, "db-1", OF_HATHI).member(&name).is_some());
    }
}
