//! The cluster as one read of the DCS returned it.

use crate::{
    CitusGroup, Failover, Failsafe, History, MemberData, MemberName, Removal, Status, StoreRecord,
    SyncState, SystemId, Version,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A record, and its version for a compare-and-set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stored<T> {
    /// The record.
    pub value: T,
    /// The version at which the record was read.
    pub version: Version,
}

/// The owner of the leader lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    /// The member that holds the lock.
    pub name: MemberName,
    /// The version of the leader key.
    pub version: Version,
}

/// One member and its record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The last part of the member's key.
    pub name: MemberName,
    /// The record; empty if unreadable.
    pub data: MemberData,
}

/// The whole cluster as one read of the DCS returned it. If the DCS has no key of the cluster, the
/// view is empty; that is no error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterView {
    /// `None`: the key is absent. Empty: a member is bootstrapping. Otherwise the system
    /// identifier.
    pub initialize: Option<String>,
    /// The version of `initialize`. `None`: the key is absent, or this DCS keeps no version of its
    /// own for it.
    pub initialize_version: Option<Version>,
    /// The dynamic configuration; `None` when absent or not an object.
    pub config: Option<Stored<Arc<Map<String, Value>>>>,
    /// The version of a `config` that exists and is neither empty nor an object. `config` is `None`
    /// then, which does not mean that the cluster has no configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable_config: Option<Version>,
    /// The state of the cluster's operations, which this crate does not interpret; `None` when absent. A value that
    /// is no object is read as an empty one, so that a compare-and-set can replace it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Stored<Map<String, Value>>>,
    /// The owner of the leader lock; `None` if the lock is free.
    pub leader: Option<Leader>,
    /// The leader's WAL position and the positions of the slots.
    pub status: Status,
    /// The version of `status`; `None` if the key is absent.
    pub status_version: Option<Version>,
    /// Sorted by name.
    pub members: Vec<Member>,
    /// The key `failover`, also if it asks for nothing; see [`ClusterView::pending_failover`].
    pub failover: Option<Stored<Failover>>,
    /// The synchronous standbys; `None` when absent.
    pub sync: Option<Stored<SyncState>>,
    /// The ended timelines.
    pub history: History,
    /// The cluster's account of itself, which this crate does not interpret. No decision reads it, so the recording of
    /// a cycle leaves it out.
    #[serde(skip)]
    pub events: Option<Stored<Arc<str>>>,
    /// `None` when absent or unreadable.
    pub failsafe: Option<Failsafe>,
    /// The members of the embedded store; `None` with any other DCS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreRecord>,
    /// The Pods of the cluster that have no record yet; `None` with any DCS but Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_pods: Option<Vec<MemberName>>,
}

/// The Citus groups of one scope, each as a cluster of its own.
pub type GroupViews = BTreeMap<CitusGroup, ClusterView>;

/// The clusters of one namespace, by name and Citus group. `None`: the store has told only the name.
pub type ClusterViews = BTreeMap<(String, Option<CitusGroup>), Option<ClusterView>>;

impl ClusterView {
    /// The key under which the backend for Kubernetes passes on `pending_pods`, separated by commas. No store has it.
    pub const PENDING_PODS_KEY: &str = "hathi/pending-pods";

    /// True if the member with this slot, which has no record, was removed on purpose. On Kubernetes a record lasts as
    /// long as its Pod, and a Pod that fails or is deleted is made again.
    pub fn is_removed(&self, slot: &str) -> bool {
        let has_slot = |name: &MemberName| name.slot_name() == slot;
        self.removed_members().iter().any(has_slot)
            || self.pending_pods.as_ref().is_some_and(|pods| !pods.iter().any(has_slot))
    }

    /// The members that `hathi ctl dcs remove` has removed, with any store.
    pub fn removed_members(&self) -> Vec<MemberName> {
        let has_record = |name: &MemberName| {
            self.members.iter().any(|member| member.name.slot_name() == name.slot_name())
        };
        let of_key = self.removals().map(|(name, _)| name).filter(|name| !has_record(name));
        self.store.iter().flat_map(|store| store.removed.clone()).chain(of_key).collect()
    }

    /// The entry that removes the member of this name.
    pub fn removal(&self, name: &MemberName) -> Option<Removal> {
        let mut removals = self.removals();
        removals
            .find(|(other, _)| other.slot_name() == name.slot_name())
            .map(|(_, removal)| removal)
    }

    /// The entries that are in force. That of the leader waits, so that no removal stops the primary.
    fn removals(&self) -> impl Iterator<Item = (MemberName, Removal)> {
        let entries = self.operation_value(Removal::KEY).and_then(Value::as_object);
        let all = entries.into_iter().flat_map(Removal::all);
        all.filter(|(name, _)| {
            self.leader_name().is_none_or(|leader| leader.slot_name() != name.slot_name())
        })
    }

    /// True if the key `operation` exists and is readable.
    pub fn has_operation_key(&self) -> bool {
        self.operation.as_ref().is_some_and(|stored| !stored.value.is_empty())
    }

    /// A field of the key `operation`.
    pub fn operation_value(&self, field: &str) -> Option<&Value> {
        self.operation.as_ref()?.value.get(field)
    }

    /// The member of this name, if it has a record.
    pub fn member(&self, name: &MemberName) -> Option<&Member> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// The name of the leader lock's owner when the DCS was read.
    pub fn leader_name(&self) -> Option<&MemberName> {
        self.leader.as_ref().map(|leader| &leader.name)
    }

    /// The leader's own member record. `None` if the lock is free, or if its owner has no member
    /// record.
    pub fn leader_member(&self) -> Option<&Member> {
        self.leader_name().and_then(|name| self.member(name))
    }

    /// True if this standby neither streams from its upstream nor answers it, although its record lasts.
    pub fn is_silent(&self, name: &MemberName) -> bool {
        let tag = self.member(name).and_then(|member| member.data.replicatefrom());
        let upstreams = [self.leader_member(), tag.and_then(|from| self.member(&from))];
        self.leader_name() != Some(name)
            && upstreams.into_iter().flatten().any(|it| it.data.silent_members.contains(name))
    }

    /// True if the embedded store or its upstream knows that this member is gone. No tool has another opinion.
    pub fn is_gone(&self, name: &MemberName) -> bool {
        self.store.as_ref().is_some_and(|store| store.is_lost(name)) || self.is_silent(name)
    }

    /// True if no member held the leader lock when the DCS was read.
    pub fn is_unlocked(&self) -> bool {
        self.leader.is_none()
    }

    /// The cluster's system identifier, if `initialize` holds a valid one.
    pub fn system_id(&self) -> Option<SystemId> {
        self.initialize.as_deref().and_then(SystemId::parse)
    }

    /// True if a member is bootstrapping, or died while it did.
    pub fn is_bootstrapping(&self) -> bool {
        self.initialize.as_deref() == Some("")
    }

    /// The pending request of an operator, if there is one.
    pub fn pending_failover(&self) -> Option<&Stored<Failover>> {
        self.failover.as_ref().filter(|stored| !stored.value.is_empty())
    }
}

/// Builds a view from the keys of a flat store (etcd, Raft, Consul, ZooKeeper, Redis).
#[derive(Debug, Default)]
pub struct ViewBuilder {
    view: ClusterView,
}

impl ViewBuilder {
    /// Adds one key. `key` is the part after the cluster's prefix: `leader`, `members/pg1`. Unknown
    /// and deeper keys are ignored.
    pub fn put(&mut self, key: &str, value: &str, version: Version) -> &mut Self {
        let view = &mut self.view;
        match key {
            "initialize" => {
                view.initialize = Some(value.to_owned());
                view.initialize_version = Some(version);
            }
            "config" => {
                view.config =
                    LAST_CONFIG.parse(value, parse_config).map(|value| Stored { value, version });
                let is_empty = matches!(value.trim(), "" | "null");
                let unreadable = view.config.is_none() && !is_empty;
                view.unreadable_config = unreadable.then_some(version);
            }
            "operation" => {
                let value = serde_json::from_str(value).unwrap_or_default();
                view.operation = Some(Stored { value, version });
            }
            "leader" => view.leader = Some(Leader { name: MemberName::from(value), version }),
            "status" => {
                view.status = Status::parse(value);
                view.status_version = Some(version);
            }
            "failover" => view.failover = Some(Stored { value: Failover::parse(value), version }),
            "sync" => view.sync = Some(Stored { value: SyncState::parse(value), version }),
            "history" => view.history = LAST_HISTORY.parse(value, History::parse),
            "events" => {
                view.events =
                    Some(Stored { value: LAST_EVENTS.parse(value, |it| it.into()), version })
            }
            "failsafe" => view.failsafe = Failsafe::parse(value),
            StoreRecord::KEY => view.store = StoreRecord::parse(value),
            ClusterView::PENDING_PODS_KEY => {
                view.pending_pods =
                    Some(value.split_terminator(',').map(MemberName::from).collect());
            }
            other => {
                if let Some(name) = other.strip_prefix("members/")
                    && !name.is_empty()
                    && !name.contains('/')
                {
                    let member =
                        Member { name: MemberName::from(name), data: MemberData::parse(value) };
                    view.members.push(member);
                }
            }
        }
        self
    }

    /// Finishes the view: sorts the members, and leaves out those that are removed.
    pub fn build(mut self) -> ClusterView {
        let mut members = std::mem::take(&mut self.view.members);
        // A record outlasts its agent by up to a ttl. Patroni ignores a removal, so its record stays visible.
        members.retain(|it| it.data.agent.is_none() || self.view.removal(&it.name).is_none());
        members.sort_by(|a, b| a.name.cmp(&b.name));
        self.view.members = members;
        self.view
    }
}

/// The text of a record that this process has parsed last, and the result. These records change seldom, and may have
/// thousands of rows, which the views then share.
struct LastParsed<T>(Mutex<Option<(String, T)>>);

static LAST_CONFIG: LastParsed<Option<Arc<Map<String, Value>>>> = LastParsed(Mutex::new(None));
static LAST_HISTORY: LastParsed<History> = LastParsed(Mutex::new(None));
static LAST_EVENTS: LastParsed<Arc<str>> = LastParsed(Mutex::new(None));

impl<T: Clone> LastParsed<T> {
    fn parse(&self, text: &str, parse: fn(&str) -> T) -> T {
        let mut last = self.0.lock();
        last.take_if(|(known, _)| known != text);
        last.get_or_insert_with(|| (text.to_owned(), parse(text))).1.clone()
    }
}

/// Parses the dynamic configuration from `config`; `None` for anything but an object.
fn parse_config(text: &str) -> Option<Arc<Map<String, Value>>> {
    match serde_json::from_str(text) {
        Ok(Value::Object(map)) => Some(map.into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;

    #[test]
    fn a_view_is_built_from_flat_keys() {
        assert_eq!(ViewBuilder::default().build(), ClusterView::default());
        let mut builder = ViewBuilder::default();
        builder
            .put("leader", "ghost", Version(9))
            .put("members/b", "{}", Version(1))
            .put("members/a", r#"{"state":"running"}"#, Version(2))
            .put("members/a/deeper", "{}", Version(2))
            .put("members/", "{}", Version(2))
            .put("optime/leader", "77", Version(3))
            .put("config", "[]", Version(4))
            .put("unknown", "x", Version(5))
            .put("initialize", "", Version(6));
        let view = builder.build();
        let names: Vec<_> = view.members.iter().map(|m| m.name.as_str()).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(view.leader_name(), Some(&MemberName::from("ghost")));
        assert!(view.leader_member().is_none());
        assert!(view.config.is_none());
        assert_eq!(view.unreadable_config, Some(Version(4)));
        assert_eq!(view.status, Status::default());
        assert!(view.is_bootstrapping());
    }

    /// An unreadable configuration differs from an absent one.
    #[test]
    fn a_configuration_is_there_absent_or_unreadable() {
        for (value, is_there, unreadable) in [
            (r#"{"ttl":30}"#, true, false),
            ("{}", true, false),
            ("", false, false),
            (" null ", false, false),
            ("ttl: 30", false, true),
            (r#"{"ttl":30"#, false, true),
            (r#"["ttl"]"#, false, true),
            ("30", false, true),
        ] {
            let mut builder = ViewBuilder::default();
            builder.put("config", value, Version(7));
            let view = builder.build();
            assert_eq!(view.config.is_some(), is_there, "{value}");
            assert_eq!(view.unreadable_config.is_some(), unreadable, "{value}");
        }
    }

    /// Every value has a version, and only an object has content.
    #[test]
    fn an_unreadable_operation_keeps_its_version() {
        for (value, keys) in
            [(r#"{"a":1}"#, 1), ("{}", 0), ("", 0), ("null", 0), ("[1]", 0), ("{", 0)]
        {
            let mut builder = ViewBuilder::default();
            builder.put("operation", value, Version(7));
            let stored = builder.build().operation.expect("the key is there");
            assert_eq!((stored.value.len(), stored.version), (keys, Version(7)), "{value}");
        }
    }

    #[test]
    fn status_wins_over_the_old_optime_key() {
        let mut builder = ViewBuilder::default();
        builder.put("status", r#"{"optime":5}"#, Version(1)).put("optime/leader", "3", Version(2));
        assert_eq!(builder.build().status.optime, Lsn(5));
    }

    #[test]
    fn a_record_is_parsed_again_only_after_a_change() {
        let last = LastParsed(Mutex::new(None));
        let [first, same, other] =
            ["[[1,5]]", "[[1,5]]", "[[1,6]]"].map(|text| last.parse(text, History::parse).entries);
        assert!(Arc::ptr_eq(&first, &same));
        assert_eq!(other[0].switch_lsn, Lsn(6));
    }
}
