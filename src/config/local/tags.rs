//! The section `tags`.

use crate::reader::Reader;
use hathi_dcs::MemberName;
use hathi_model::numbers::switch;
use serde_json::{Map, Value, json};

/// The section `tags`, with typed values.
#[derive(Clone, Debug, PartialEq)]
pub struct Tags {
    /// True also if `failover_priority` is zero or less, unless `nofailover: false` overrides it.
    pub nofailover: bool,
    /// 1 unless given; 0 when `nofailover`.
    pub failover_priority: i64,
    pub nosync: bool,
    /// 1 unless given; 0 when `nosync`.
    pub sync_priority: i64,
    pub nostream: bool,
    pub replicatefrom: Option<MemberName>,
    /// The tags for the member record, already filtered. From there other members and the REST API
    /// read `clonefrom`, `noloadbalance` and the operator's own tags.
    pub published: Map<String, Value>,
}

pub(crate) fn read(section: &Reader<'_>) -> Tags {
    let (nofailover, failover_priority) =
        flag_and_priority(section, "nofailover", "failover_priority");
    let (nosync, sync_priority) = flag_and_priority(section, "nosync", "sync_priority");
    let all = section.map();
    let mut published = Map::new();
    for (name, value) in &all {
        let parsed = match name.as_str() {
            "nofailover" | "nosync" | "clonefrom" | "noloadbalance" | "nostream" => {
                // An unset boolean leaves the decision to its priority.
                let flag = boolean_tag(section, name);
                let has_priority = match name.as_str() {
                    "nofailover" => all.contains_key("failover_priority"),
                    "nosync" => all.contains_key("sync_priority"),
                    _ => false,
                };
                flag.filter(|flag| *flag || has_priority).map(|flag| json!(flag))
            }
            // A priority of 0 is published too, because it excludes the member.
            _ => Some(value.clone()),
        };
        if let Some(value) = parsed {
            published.insert(name.clone(), value);
        }
    }
    Tags {
        nofailover,
        failover_priority,
        nosync,
        sync_priority,
        nostream: section.get("nostream").flag(),
        replicatefrom: section.get("replicatefrom").text().map(MemberName::new),
        published,
    }
}

/// Reads a boolean tag. A value that is no boolean counts as it does in Patroni.
fn boolean_tag(tags: &Reader<'_>, name: &str) -> Option<bool> {
    let tag = tags.get(name);
    if name == "nostream" {
        return tag.boolean();
    }
    let is_on = switch(tag.raw()?).unwrap_or_else(|| tag.switch());
    tag.note_reading(is_on);
    Some(is_on)
}

/// Reads a boolean and a priority that mean the same. If they contradict each other, the boolean
/// takes precedence.
fn flag_and_priority(tags: &Reader<'_>, no: &str, priority: &str) -> (bool, i64) {
    let (flag, number) = (boolean_tag(tags, no), tags.get(priority).number());
    if let (Some(flag), Some(number)) = (flag, number)
        && flag != (number <= 0)
    {
        tags.get(no).warn(format!("contradicts {priority}: {number}; {no}: {flag} is used"));
    }
    match (flag, number) {
        (Some(true), _) => (true, 0),
        (None, Some(number)) if number <= 0 => (true, 0),
        // Beside a boolean the priority only orders the members; the lowest comes last.
        (Some(false) | None, number) => (false, number.unwrap_or(1)),
    }
}
