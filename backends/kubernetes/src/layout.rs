//! Converts records to annotations of an object and back, in the same bytes as Patroni.
//!
//! The rest of the crate uses records as a flat store has them (`status`, `sync`). Reading never fails, as
//! with every store.

use hathi_dcs::sections::KubernetesSection;
use hathi_dcs::{CitusGroup, Failover, Scope, Status, SyncState, json};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

pub(crate) type Annotations = BTreeMap<String, String>;
/// Changes that a patch makes to annotations; `None` removes one.
pub(crate) type Changes = Vec<(&'static str, Option<String>)>;

/// Annotation that marks the call that began the bootstrap, until the system identifier is written. It is
/// needed because all members write the same empty value. Patroni ignores it.
pub(crate) const BOOTSTRAP_ANNOTATION: &str = "hathi-bootstrap";
/// Annotation with the record `operation`. It belongs to the object of `config`, because the control plane may delete
/// the Endpoints that have no Service. Patroni ignores it.
const OPERATION_ANNOTATION: &str = "hathi-operation";
/// Annotation with the record `events`, on the same object for the same reason.
const EVENTS_ANNOTATION: &str = "hathi-events";
/// Label with the Citus group of an object or a Pod.
pub(crate) const GROUP_LABEL: &str = "citus-group";

/// The objects of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClusterObject {
    Leader,
    Config,
    Failover,
    Sync,
}

impl ClusterObject {
    pub const ALL: [Self; 4] = [Self::Leader, Self::Config, Self::Failover, Self::Sync];

    /// Returns the object that holds a record.
    pub fn of(record: &str) -> Option<Self> {
        match record {
            "leader" | "status" | "failsafe" => Some(Self::Leader),
            "config" | "initialize" | "history" | "operation" | "events" => Some(Self::Config),
            "failover" => Some(Self::Failover),
            "sync" => Some(Self::Sync),
            _ => None,
        }
    }

    /// The records in this object. `leader` is not one of them, because it ends by the clock.
    pub fn records(self) -> &'static [&'static str] {
        match self {
            Self::Leader => &["status", "failsafe"],
            Self::Config => &["config", "initialize", "history", "operation", "events"],
            Self::Failover => &["failover"],
            Self::Sync => &["sync"],
        }
    }

    pub fn object(self, base: &str, endpoints: bool) -> String {
        match self {
            Self::Leader if endpoints => base.to_owned(),
            Self::Leader => format!("{base}-leader"),
            Self::Config => format!("{base}-config"),
            Self::Failover => format!("{base}-failover"),
            Self::Sync => format!("{base}-sync"),
        }
    }
}

/// Patroni changes `optime` and leaves unknown annotations alone. So this one has the form `VALUE@OPTIME`, and counts
/// only beside that position.
const COMMITS_ANNOTATION: &str = "synchronous_commits";
const STATUS_ANNOTATIONS: &[&str] = &[
    "optime",
    "slots",
    "retain_slots",
    "current_site",
    "archived",
    "reservation",
    "stopped_at",
    COMMITS_ANNOTATION,
];

/// Converts the scope and its Citus group to the beginning of the objects' names.
pub(crate) fn base(scope: &Scope) -> String {
    let group = scope.group().map(|group| format!("-{group}")).unwrap_or_default();
    format!("{}{group}", scope.scope().replace('/', "-"))
}

/// Returns the labels of the cluster's objects and Pods.
pub(crate) fn labels(config: &KubernetesSection, scope: &Scope) -> BTreeMap<String, String> {
    let mut labels = config.labels.clone();
    labels.insert(config.scope_label.clone(), scope.scope().to_owned());
    if let Some(group) = scope.group() {
        labels.insert(GROUP_LABEL.to_owned(), group.to_string());
    }
    labels
}

/// Returns the selector `k=v,k=v` of these labels.
pub(crate) fn selector(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(label, value)| format!("{label}={value}")).collect::<Vec<_>>().join(",")
}

/// Returns the selector of all Citus groups of the cluster with these labels, or of one group.
pub(crate) fn groups_selector(
    mut labels: BTreeMap<String, String>,
    only: Option<CitusGroup>,
) -> String {
    labels.remove(GROUP_LABEL);
    let value = only.map(|group| format!("={group}")).unwrap_or_default();
    format!("{},{GROUP_LABEL}{value}", selector(&labels))
}

fn text_of<T: ToString>(value: Option<T>) -> Option<String> {
    value.map(|value| value.to_string())
}

/// Returns the annotations that hold a record's value.
pub(crate) fn changes_to_write(record: &str, value: &str) -> Changes {
    match record {
        "status" => status(&Status::parse(value)),
        "sync" | "failover" => {
            let fields: Value = serde_json::from_str(value).unwrap_or_default();
            let field = |name| match name {
                "quorum" => text_of(fields[name].as_u64()),
                _ => text_of(fields[name].as_str()),
            };
            annotations_of(record).iter().map(|name| (*name, field(*name))).collect()
        }
        "initialize" => vec![("initialize", Some(value.to_owned())), (BOOTSTRAP_ANNOTATION, None)],
        _ => annotations_of(record).iter().map(|name| (*name, Some(value.to_owned()))).collect(),
    }
}

/// Returns the changes that remove all annotations of a record.
pub(crate) fn changes_to_remove(record: &str) -> Changes {
    annotations_of(record).iter().map(|name| (*name, None)).collect()
}

/// The annotations that hold a record.
fn annotations_of(record: &str) -> &'static [&'static str] {
    match record {
        "status" => STATUS_ANNOTATIONS,
        "sync" => &["leader", "quorum", "sync_standby"],
        "failover" => &["leader", "member", "scheduled_at", "site"],
        "initialize" => &["initialize", BOOTSTRAP_ANNOTATION],
        "config" => &["config"],
        "operation" => &[OPERATION_ANNOTATION],
        "events" => &[EVENTS_ANNOTATION],
        "history" => &["history"],
        "failsafe" => &["failsafe"],
        _ => &[],
    }
}

pub(crate) fn status(status: &Status) -> Changes {
    let slots = (!status.slots.is_empty()).then(|| json::compact(&status.slots));
    // In the format of a Python list: with a space after each comma.
    let names: Vec<String> = status.retain_slots.iter().map(json::compact).collect();
    let retained = (!names.is_empty()).then(|| format!("[{}]", names.join(", ")));
    let commits = serde_json::json!(status.synchronous_commits);
    vec![
        ("optime", Some(status.optime.0.to_string())),
        ("slots", slots),
        ("retain_slots", retained),
        ("current_site", status.current_site.clone()),
        ("archived", text_of(status.archived.map(|lsn| lsn.0))),
        ("stopped_at", text_of(status.stopped_at.map(|lsn| lsn.0))),
        ("reservation", status.reservation.as_ref().map(json::compact)),
        (COMMITS_ANNOTATION, commits.as_str().map(|value| format!("{value}@{}", status.optime.0))),
    ]
}

/// Reads a record's value from its object's annotations; `None` if there is no such record.
pub(crate) fn read(record: &str, annotations: &Annotations) -> Option<String> {
    let pick = || {
        let stored =
            |name: &&str| Some(((*name).to_owned(), annotations.get(*name)?.as_str().into()));
        annotations_of(record).iter().filter_map(stored).collect::<Map<String, Value>>()
    };
    match record {
        "status" => {
            let mut map = pick();
            if let Some((value, at)) =
                annotations.get(COMMITS_ANNOTATION).and_then(|text| text.split_once('@'))
                && annotations.get("optime").is_some_and(|optime| optime == at)
            {
                map.insert(COMMITS_ANNOTATION.to_owned(), value.into());
            }
            (!map.is_empty()).then(|| Status::parse(&json::compact(&map)).to_wire())
        }
        "sync" => {
            let map = pick();
            (!map.is_empty()).then(|| SyncState::parse(&json::compact(&map)).to_wire())
        }
        // This record exists as long as its object does.
        "failover" => {
            let map = pick();
            Some(Failover::parse(&json::compact(&map)).to_wire())
        }
        "operation" => annotations.get(OPERATION_ANNOTATION).cloned(),
        "events" => annotations.get(EVENTS_ANNOTATION).cloned(),
        other => annotations.get(other).cloned(),
    }
}

/// True if the version of a record is a digest of its value. These records share an object, and a write of one must not
/// refuse a write of another.
pub(crate) fn has_digest(record: &str) -> bool {
    matches!(record, "config" | "operation" | "events")
}

/// Returns the version of a record: its digest, or else the version of its object.
pub(crate) fn version_of(record: &str, value: &str, object_version: u64) -> u64 {
    if !has_digest(record) {
        return object_version;
    }
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    // The copy of the watch holds a version as a positive `i64`.
    hasher.finish() >> 1
}

/// The annotations that describe the owner of the lock. Two equal values mean the same renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderRecord {
    pub leader: Option<String>,
    pub ttl: Option<String>,
    pub renewed: Option<String>,
    pub acquired: Option<String>,
    pub transitions: Option<String>,
}

impl LeaderRecord {
    pub fn read(annotations: &Annotations) -> Self {
        let text = |name: &str| annotations.get(name).filter(|text| !text.is_empty()).cloned();
        Self {
            leader: text("leader"),
            ttl: text("ttl"),
            renewed: text("renewTime"),
            acquired: text("acquireTime"),
            transitions: text("transitions"),
        }
    }

    pub fn ttl_ms(&self, default: u32) -> u64 {
        let seconds = self.ttl.as_deref().and_then(|text| text.trim().parse::<u32>().ok());
        u64::from(seconds.filter(|seconds| *seconds > 0).unwrap_or(default)) * 1_000
    }

    /// Returns the changes with which `me` takes or keeps the lock. A new owner gets a new time of
    /// acquisition, and the change of the owner is counted; a renewal changes neither.
    pub fn claim_changes(&self, me: &str, ttl: u32, now: String) -> Changes {
        let is_mine = self.leader.as_deref() == Some(me);
        let before = self.transitions.as_deref().and_then(|text| text.parse::<u64>().ok());
        // The count continues from the recorded value, also after a release.
        let changes = match (before, &self.leader) {
            (None, _) => 0,
            (Some(count), _) if is_mine => count,
            (Some(count), _) => count.saturating_add(1),
        };
        let acquired = self.acquired.clone().filter(|_| is_mine).unwrap_or_else(|| now.clone());
        vec![
            ("leader", Some(me.to_owned())),
            ("ttl", Some(ttl.to_string())),
            ("renewTime", Some(now)),
            ("acquireTime", Some(acquired)),
            ("transitions", Some(changes.to_string())),
        ]
    }
}

/// The current time in the format of the records. For information only: no decision reads it.
pub(crate) fn now() -> String {
    chrono::Utc::now().format("%Y-%m-%dT%H:%M:%S%.6f+00:00").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;

    fn stored(changes: &Changes) -> Annotations {
        let stored = changes.iter().filter_map(|(name, value)| {
            value.as_ref().map(|value| ((*name).to_owned(), value.clone()))
        });
        stored.collect()
    }

    fn present(changes: &Changes) -> Vec<(&str, &str)> {
        let stored = changes.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?)));
        stored.collect()
    }

    /// The annotations are those that Patroni 4.1.5 was recorded to write.
    #[test]
    fn records_are_patronis_annotations() {
        let status = r#"{"optime":67108960,"slots":{"alpha":67108960,"beta":67108960},"retain_slots":["alpha","beta"]}"#;
        for (record, value, expected) in [
            (
                "status",
                status,
                vec![
                    ("optime", "67108960"),
                    ("slots", r#"{"alpha":67108960,"beta":67108960}"#),
                    ("retain_slots", r#"["alpha", "beta"]"#),
                ],
            ),
            ("status", r#"{"optime":83886520}"#, vec![("optime", "83886520")]),
            (
                "sync",
                r#"{"leader":"alpha","quorum":0,"sync_standby":null}"#,
                vec![("leader", "alpha"), ("quorum", "0")],
            ),
            (
                "sync",
                r#"{"leader":"alpha","quorum":1,"sync_standby":"beta,gamma"}"#,
                vec![("leader", "alpha"), ("quorum", "1"), ("sync_standby", "beta,gamma")],
            ),
            (
                "failover",
                r#"{"leader":"alpha","member":"beta","scheduled_at":"2026-11-24T00:43:22+00:00"}"#,
                vec![
                    ("leader", "alpha"),
                    ("member", "beta"),
                    ("scheduled_at", "2026-11-24T00:43:22+00:00"),
                ],
            ),
            ("failover", "{}", vec![]),
            ("initialize", "", vec![("initialize", "")]),
            ("initialize", "7711483843506703379", vec![("initialize", "7711483843506703379")]),
            ("config", r#"{"ttl":20}"#, vec![("config", r#"{"ttl":20}"#)]),
            ("operation", r#"{"a":1}"#, vec![("hathi-operation", r#"{"a":1}"#)]),
            ("events", "[]", vec![("hathi-events", "[]")]),
            (
                "status",
                r#"{"optime":7,"stopped_at":7}"#,
                vec![("optime", "7"), ("stopped_at", "7")],
            ),
            ("history", "[]", vec![("history", "[]")]),
            ("failsafe", r#"{"a":"b"}"#, vec![("failsafe", r#"{"a":"b"}"#)]),
        ] {
            let changes = changes_to_write(record, value);
            assert_eq!(present(&changes), expected, "{record}");
            assert_eq!(read(record, &stored(&changes)).as_deref(), Some(value), "{record} read");
            let removed = changes_to_remove(record);
            for (name, _) in &expected {
                assert!(removed.contains(&(*name, None)), "{record}: {name} is removed");
            }
        }
        let empty = Annotations::new();
        for record in ["status", "sync", "config", "operation", "initialize", "history", "failsafe"]
        {
            assert_eq!(read(record, &empty), None, "{record}");
        }
    }

    #[test]
    fn patroni_inherits_no_promise_about_commits() {
        let wire = r#"{"optime":7,"synchronous_commits":"all"}"#;
        let mut annotations = stored(&changes_to_write("status", wire));
        assert_eq!(read("status", &annotations).as_deref(), Some(wire));
        annotations.insert("optime".to_owned(), "8".to_owned());
        assert_eq!(read("status", &annotations).as_deref(), Some(r#"{"optime":8}"#));
    }

    /// An unreadable annotation does not affect the others.
    #[test]
    fn garbage_is_read_as_nothing_of_its_kind() {
        let odd = |pairs: &[(&str, &str)]| -> Annotations {
            pairs.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect()
        };
        let status = read("status", &odd(&[("optime", "{ not"), ("slots", "[]")]));
        assert_eq!(Status::parse(&status.expect("there")), Status::default());
        let status = read("status", &odd(&[("slots", r#"{"a":5}"#)])).expect("there");
        assert_eq!(Status::parse(&status).slots.get("a"), Some(&Lsn(5)));
        let sync = read("sync", &odd(&[("quorum", "x")])).expect("there");
        assert_eq!(SyncState::parse(&sync), SyncState::default());
    }

    #[test]
    fn a_change_of_hands_is_counted_and_dated() {
        let now = || "2026-11-23T21:49:37.921083+00:00".to_owned();
        let fresh = LeaderRecord::default().claim_changes("alpha", 20, now());
        assert_eq!(
            present(&fresh),
            [
                ("leader", "alpha"),
                ("ttl", "20"),
                ("renewTime", "2026-11-23T21:49:37.921083+00:00"),
                ("acquireTime", "2026-11-23T21:49:37.921083+00:00"),
                ("transitions", "0"),
            ]
        );
        let first = LeaderRecord::read(&stored(&fresh));
        assert_eq!((first.ttl_ms(30), first.leader.as_deref()), (20_000, Some("alpha")));
        let again = LeaderRecord::read(&stored(&first.claim_changes("alpha", 30, "later".into())));
        assert_eq!(again.acquired, first.acquired, "renewed, not acquired");
        assert_eq!(again.transitions.as_deref(), Some("0"));
        assert_ne!(again, first, "a renewal is another moment");
        let other = LeaderRecord::read(&stored(&again.claim_changes("beta", 30, "then".into())));
        assert_eq!(other.transitions.as_deref(), Some("1"));
        assert_eq!(other.acquired.as_deref(), Some("then"));
        let broken = LeaderRecord { ttl: Some("soon".into()), ..other };
        assert_eq!(broken.ttl_ms(30), 30_000);
    }

    #[test]
    fn a_group_is_in_the_names_and_in_the_selectors() {
        let config = KubernetesSection::default();
        let scope = Scope::new("service", "demo");
        assert_eq!(selector(&labels(&config, &scope)), "cluster-name=demo");
        let scope = scope.with_group(Some(CitusGroup(1)));
        assert_eq!(base(&scope), "demo-1");
        let own = labels(&config, &scope);
        assert_eq!(selector(&own), "citus-group=1,cluster-name=demo");
        assert_eq!(groups_selector(own.clone(), None), "cluster-name=demo,citus-group");
        assert_eq!(groups_selector(own, Some(CitusGroup(0))), "cluster-name=demo,citus-group=0");
    }

    #[test]
    fn objects_are_named_after_the_scope() {
        assert_eq!(ClusterObject::Leader.object(&base(&Scope::new("", "a/b")), true), "a-b");
        assert_eq!(ClusterObject::Leader.object("golden", false), "golden-leader");
        assert_eq!(ClusterObject::of("members/x"), None);
        for target in ClusterObject::ALL {
            for record in target.records() {
                assert_eq!(ClusterObject::of(record), Some(target));
            }
            assert!(target == ClusterObject::Leader || target.object("g", true).starts_with("g-"));
        }
    }
}
