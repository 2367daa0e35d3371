//! The cluster as a living watch shows it, so that an idle member costs the DCS no reads.
//!
//! The copy is used only while the watch lives, and only once it has every write of this process.
//! In every other case the DCS is asked. See [`crate::Freshness::Watched`].

use crate::{
    Change, CitusGroup, ClusterView, ClusterViews, Deadline, GroupViews, Version, ViewBuilder,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// One key as the DCS stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue<L> {
    /// The text under the key.
    pub value: String,
    /// The revision of the last write.
    pub version: i64,
    /// The lease or session to which the key is bound.
    pub lease: L,
}

struct Inner<L> {
    alive: bool,
    revision: i64,
    /// By the part of the key after the cluster's prefix.
    keys: BTreeMap<String, KeyValue<L>>,
}

/// The copy that a watch keeps up to date; `L` is the type of the store's lease identifiers.
pub struct WatchCache<L> {
    inner: Mutex<Inner<L>>,
    /// Changes whenever `inner` does.
    changes: watch::Sender<()>,
}

/// The time that this member's own write may take to come back through the watch before the DCS is
/// asked.
const OWN_WRITE_LIMIT: Duration = Duration::from_millis(300);

impl<L> Default for WatchCache<L> {
    fn default() -> Self {
        let empty = Inner { alive: false, revision: 0, keys: BTreeMap::new() };
        Self { inner: Mutex::new(empty), changes: watch::Sender::new(()) }
    }
}

impl<L: Clone> WatchCache<L> {
    /// Takes a new read of all keys. The copy is not used before [`WatchCache::mark_usable`].
    pub fn replace(&self, revision: i64, keys: BTreeMap<String, KeyValue<L>>) {
        *self.inner.lock() = Inner { alive: false, revision, keys };
    }

    /// Declares the copy usable: the watch that continues the read is established.
    pub fn mark_usable(&self) {
        self.inner.lock().alive = true;
        self.changes.send_modify(|()| {});
    }

    /// Declares the copy unusable: the watch ended.
    pub fn mark_unusable(&self) {
        self.inner.lock().alive = false;
        self.changes.send_modify(|()| {});
    }

    /// Applies a change that the watch reported; `None` is a deletion. Returns the previous entry.
    pub fn apply(&self, key: &str, entry: Option<KeyValue<L>>) -> Option<KeyValue<L>> {
        let mut inner = self.inner.lock();
        match entry {
            Some(entry) => inner.keys.insert(key.to_owned(), entry),
            None => inner.keys.remove(key),
        }
    }

    /// Notes that every change up to this revision was applied.
    pub fn mark_applied(&self, revision: i64) {
        let mut inner = self.inner.lock();
        inner.revision = inner.revision.max(revision);
        drop(inner);
        self.changes.send_modify(|()| {});
    }

    /// The entry of a key, if the copy is usable and has revision `own_revision`. The inner `None` is an
    /// absent key.
    pub fn entry(&self, key: &str, own_revision: i64) -> Option<Option<KeyValue<L>>> {
        let inner = self.inner.lock();
        (inner.alive && inner.revision >= own_revision).then(|| inner.keys.get(key).cloned())
    }

    /// The view, if the copy is usable and has revision `own_revision`, or receives it within 300 ms.
    pub async fn view(&self, own_revision: i64, by: Deadline) -> Option<ClusterView> {
        let mut changes = self.changes.subscribe();
        let wait = async {
            loop {
                {
                    let inner = self.inner.lock();
                    if !inner.alive {
                        return None;
                    }
                    if inner.revision >= own_revision {
                        return Some(view_of(&inner.keys));
                    }
                }
                changes.changed().await.ok()?;
            }
        };
        timeout(by.left().min(OWN_WRITE_LIMIT), wait).await.ok().flatten()
    }

    /// True if the copy equals this view, or changes within 300 ms. If it does neither, its watch
    /// does not deliver any more. An unusable copy shows nothing, so it counts as true.
    pub(in crate::kv) async fn matches_or_changes(&self, expected: &ClusterView) -> bool {
        let mut changes = self.changes.subscribe();
        {
            let inner = self.inner.lock();
            if !inner.alive || view_of(&inner.keys) == *expected {
                return true;
            }
        }
        timeout(OWN_WRITE_LIMIT, changes.changed()).await.is_ok()
    }
}

/// Builds the view of these keys.
pub fn view_of<L>(keys: &BTreeMap<String, KeyValue<L>>) -> ClusterView {
    let mut builder = ViewBuilder::default();
    for (key, entry) in keys {
        builder.put(key, &entry.value, version(entry.version));
    }
    builder.build()
}

/// Builds the view of each Citus group from keys such as `1/leader`. Other keys are ignored.
pub fn group_views_of<L>(keys: &BTreeMap<String, KeyValue<L>>) -> GroupViews {
    let mut builders = BTreeMap::<CitusGroup, ViewBuilder>::new();
    for (key, entry) in keys {
        if let Some((group, name)) = key.split_once('/')
            && let Ok(group) = group.parse::<CitusGroup>()
        {
            builders.entry(group).or_default().put(name, &entry.value, version(entry.version));
        }
    }
    builders.into_iter().map(|(group, builder)| (group, builder.build())).collect()
}

/// Builds the view of each cluster from keys such as `shop/leader` and `demo/1/leader`.
pub fn cluster_views_of<L>(keys: &BTreeMap<String, KeyValue<L>>) -> ClusterViews {
    let mut builders = BTreeMap::<_, ViewBuilder>::new();
    for (key, entry) in keys {
        let Some((scope, rest)) = key.split_once('/') else { continue };
        let in_group =
            rest.split_once('/').and_then(|(group, name)| Some((Some(group.parse().ok()?), name)));
        let (group, name) = in_group.unwrap_or((None, rest));
        builders.entry((scope.to_owned(), group)).or_default().put(
            name,
            &entry.value,
            version(entry.version),
        );
    }
    builders.into_iter().map(|(cluster, builder)| (cluster, Some(builder.build()))).collect()
}

/// The records that differ, each once.
pub fn differences<L: PartialEq>(
    old: &BTreeMap<String, KeyValue<L>>,
    new: &BTreeMap<String, KeyValue<L>>,
) -> Vec<Change> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = names.into_iter().filter_map(|name| {
        let (before, after) = (old.get(name), new.get(name));
        if before == after {
            return None;
        }
        let value = |entry: Option<&KeyValue<L>>| entry.map(|entry| entry.value.clone());
        Change::of(name, value(before).as_deref(), value(after).as_deref())
    });
    changed.collect()
}

/// Converts a revision. Revisions start at 1 and are never negative.
pub fn version(revision: i64) -> Version {
    Version(u64::try_from(revision).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(value: &str, version: i64) -> KeyValue<i64> {
        KeyValue { value: value.to_owned(), version, lease: 0 }
    }

    #[tokio::test]
    async fn only_a_live_copy_with_own_writes_is_used() {
        let copy = WatchCache::default();
        let by = Deadline::in_ms(1_000);
        assert!(copy.view(0, by).await.is_none(), "nothing read yet");
        copy.replace(5, [("leader".to_owned(), entry("a", 5))].into());
        assert!(copy.view(0, by).await.is_none(), "no watch yet");
        copy.mark_usable();
        let view = copy.view(5, by).await.expect("alive and recent");
        assert_eq!(view.leader_name(), Some(&"a".into()));
        assert!(copy.view(6, by).await.is_none(), "revision 6 never came");
        assert!(copy.entry("leader", 6).is_none());
        assert_eq!(copy.apply("leader", None), Some(entry("a", 5)));
        copy.mark_applied(6);
        assert!(copy.view(6, by).await.expect("it came").is_unlocked());
        copy.mark_unusable();
        assert!(copy.view(6, by).await.is_none());
    }

    /// A watch that neither shows the state of the DCS nor changes is detected; a watch that changes is only
    /// late.
    #[tokio::test]
    async fn a_stalled_copy_is_detected() {
        let copy = WatchCache::default();
        let view = |entry| view_of(&[("leader".to_owned(), entry)].into());
        let (old, new) = (view(entry("a", 5)), view(entry("b", 6)));
        copy.replace(5, [("leader".to_owned(), entry("a", 5))].into());
        assert!(copy.matches_or_changes(&new).await, "not alive: it is not believed anyway");
        copy.mark_usable();
        assert!(copy.matches_or_changes(&old).await);
        assert!(!copy.matches_or_changes(&new).await, "it stands still");
        let late = async {
            copy.apply("leader", Some(entry("b", 6)));
            copy.mark_applied(6);
        };
        let (moves, ()) = tokio::join!(copy.matches_or_changes(&new), late);
        assert!(moves && copy.matches_or_changes(&new).await);
    }

    #[test]
    fn each_record_that_differs_wakes_once() {
        let keys = |list: &[(&str, &str, i64)]| -> BTreeMap<String, KeyValue<i64>> {
            let each = list.iter();
            each.map(|(name, value, version)| ((*name).to_owned(), entry(value, *version)))
                .collect()
        };
        let old = keys(&[("leader", "a", 5), ("config", "{}", 1), ("members/a", "x", 3)]);
        assert_eq!(differences(&old, &old), []);
        let renewed = keys(&[("leader", "a", 9), ("config", "{}", 1), ("members/a", "x", 3)]);
        assert_eq!(differences(&old, &renewed), [], "the same owner on another session");
        let new = keys(&[("leader", "b", 9), ("config", "{}", 1), ("sync", "{}", 8)]);
        let changes = [Change::Leader, Change::Member("a".into()), Change::Sync];
        assert_eq!(differences(&old, &new), changes);
    }
}
