//! The record `failsafe`: the members that a leader asks while the DCS is down.

use crate::{MemberName, json};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The value of `failsafe`: the REST address of each member, by its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Failsafe(pub BTreeMap<String, String>);

impl Failsafe {
    /// Parses the value of the key; `None` if it is no object, and failsafe mode cannot use it.
    pub fn parse(text: &str) -> Option<Self> {
        let Ok(Value::Object(map)) = serde_json::from_str(text) else { return None };
        Some(Self(
            map.into_iter()
                .filter_map(|(name, url)| Some((name, url.as_str()?.to_owned())))
                .collect(),
        ))
    }

    /// True if the map keeps this member out of elections. An empty map excludes no member.
    pub fn excludes(&self, member: &MemberName) -> bool {
        !self.0.is_empty() && !self.0.contains_key(member.as_str())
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
    fn failsafe_must_be_an_object() {
        let wire = r#"{"pg1":"http://h:1/patroni","pg2":"http://h:2/patroni"}"#;
        assert_eq!(Failsafe::parse(wire).map(|map| map.to_wire()).as_deref(), Some(wire));
        assert_eq!(Failsafe::parse("[]"), None);
    }
}
