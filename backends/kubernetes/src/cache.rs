//! The objects and Pods as last seen, and since when the leader's record is unchanged.
//!
//! Every answer and both watches update this cache. A version never goes back, unless the store itself was
//! restored to an older state. The flat copy that [`hathi_dcs::Freshness::Watched`] reads is made from it.

use crate::layout::{ClusterObject, LeaderRecord, read, version_of};
use crate::objects::{Object, ObjectKind, WireObject};
use hathi_dcs::kv::OwnWrites;
use hathi_dcs::kv::watch_cache::KeyValue;
use hathi_dcs::{ClusterView, Millis, boottime};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The records as a flat store has them. In Kubernetes no key is bound to a lease.
pub(crate) type Keys = BTreeMap<String, KeyValue<()>>;

/// One object or Pod, or its absence, as of a version.
#[derive(Clone, Debug)]
struct CachedObject {
    version: u64,
    object: Option<Object>,
}

#[derive(Default)]
struct CachedObjects {
    slots: BTreeMap<String, CachedObject>,
    /// The newest version that was ever seen.
    newest: u64,
    /// Version of the last list. Objects that were not in it did not exist at that version.
    list_version: u64,
}

impl CachedObjects {
    fn get(&self, name: &str) -> Option<&Object> {
        self.slots.get(name)?.object.as_ref()
    }

    fn put(&mut self, name: String, version: u64, object: Option<Object>) {
        self.newest = self.newest.max(version);
        let cached_version = self.slots.get(&name).map_or(self.list_version, |slot| slot.version);
        let newer = cached_version < version;
        if newer {
            self.slots.insert(name, CachedObject { version, object });
        }
    }
}

#[derive(Default)]
struct Inner {
    objects: CachedObjects,
    pods: CachedObjects,
    /// The leader's record, and when it was first seen in this state, by this machine's clock.
    observed: Option<(LeaderRecord, Millis)>,
    /// True while both watches are established.
    alive: bool,
}

impl Inner {
    fn of(&mut self, kind: ObjectKind) -> &mut CachedObjects {
        match kind {
            ObjectKind::Endpoints | ObjectKind::ConfigMaps => &mut self.objects,
            ObjectKind::Pods => &mut self.pods,
        }
    }

    fn lock_holder(&self, ttl: u32) -> Option<LockHolder> {
        let (record, since) = self.observed.as_ref()?;
        let name = record.leader.clone()?;
        Some(LockHolder { name, expired: boottime().since(*since) > record.ttl_ms(ttl) })
    }
}

pub(crate) struct ObjectCache {
    inner: Mutex<Inner>,
    /// The names of the four objects.
    names: [(ClusterObject, String); 4],
}

/// The owner of the lock, as far as it was seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LockHolder {
    pub name: String,
    /// True if the lock was not renewed for its ttl, by this machine's clock.
    pub expired: bool,
}

impl ObjectCache {
    pub fn new(base: &str, endpoints: bool) -> Self {
        let names = ClusterObject::ALL.map(|target| (target, target.object(base, endpoints)));
        Self { inner: Mutex::default(), names }
    }

    pub fn name(&self, target: ClusterObject) -> &str {
        let entry = self.names.iter().find(|(known, _)| *known == target);
        entry.map_or("", |(_, name)| name)
    }

    pub fn object(&self, target: ClusterObject) -> Option<Object> {
        self.inner.lock().objects.get(self.name(target)).cloned()
    }

    pub fn pod(&self, name: &str) -> Option<Object> {
        self.inner.lock().pods.get(name).cloned()
    }

    /// Returns what `select` finds in the Pods, each of which it gets with its name.
    pub fn select_pods<T>(&self, select: impl Fn(&str, &Object) -> Option<T>) -> Vec<T> {
        let inner = self.inner.lock();
        let slots = inner.pods.slots.iter();
        slots.filter_map(|(name, slot)| select(name, slot.object.as_ref()?)).collect()
    }

    /// The Pods that have a member record.
    pub fn members(&self) -> Vec<String> {
        self.select_pods(|name, pod| {
            pod.annotations.contains_key("status").then(|| name.to_owned())
        })
    }

    /// Forgets this Pod's record, because its current value is unknown. The next record is then always
    /// written.
    pub fn forget_pod(&self, name: &str) {
        if let Some(slot) = self.inner.lock().pods.slots.get_mut(name)
            && let Some(pod) = &mut slot.object
            && pod.annotations.remove("status").is_some()
        {
            // A patch that changes nothing returns the Pod at the same version, which has to count as newer.
            slot.version = slot.version.saturating_sub(1);
        }
    }

    /// Returns the newest version that was seen. A read that begins now cannot be older, unless the store
    /// itself was restored to an older state.
    pub fn newest(&self, kind: ObjectKind) -> u64 {
        self.inner.lock().of(kind).newest
    }

    /// Takes an object from an answer or a watch; `None` is a deletion.
    pub fn put(&self, kind: ObjectKind, name: String, version: u64, object: Option<Object>) {
        let mut inner = self.inner.lock();
        inner.of(kind).put(name, version, object);
        self.observe(&mut inner);
    }

    /// Notes that an object does not exist. `newest_at_request` is the newest version at the time of the request.
    pub fn record_absence(&self, kind: ObjectKind, name: &str, newest_at_request: u64) {
        let mut inner = self.inner.lock();
        let known = inner.of(kind);
        if known.slots.get(name).is_none_or(|slot| slot.version <= newest_at_request) {
            known
                .slots
                .insert(name.to_owned(), CachedObject { version: newest_at_request, object: None });
        }
        self.observe(&mut inner);
    }

    /// Takes a list of all objects as of `version`. Objects that are not in the list are gone. `newest_at_request` is the
    /// newest version at the time of the request.
    ///
    /// # Errors
    /// An object in the list has no version that can be compared.
    pub fn adopt_list(
        &self,
        kind: ObjectKind,
        version: u64,
        newest_at_request: u64,
        items: Vec<WireObject>,
    ) -> Result<(), String> {
        let items: Result<Vec<_>, _> = items.into_iter().map(Object::of).collect();
        let items = items?;
        let mut inner = self.inner.lock();
        let cached = inner.of(kind);
        if version < newest_at_request {
            // The store was restored from a backup, or is another one: earlier versions say nothing about it.
            *cached = CachedObjects::default();
        }
        let is_listed = |name: &String| items.iter().any(|(listed_name, _)| listed_name == name);
        cached.slots.retain(|name, slot| slot.version > version || is_listed(name));
        for (name, object) in items {
            let newer = cached.slots.get(&name).is_none_or(|slot| slot.version < object.version);
            if newer {
                cached
                    .slots
                    .insert(name, CachedObject { version: object.version, object: Some(object) });
            }
        }
        cached.list_version = cached.list_version.max(version);
        cached.newest = cached.newest.max(version);
        self.observe(&mut inner);
        Ok(())
    }

    /// Notes when the leader's record changed. A changed record counts as renewed now, because this member
    /// cannot know the exact time.
    fn observe(&self, inner: &mut Inner) {
        let object = inner.objects.get(self.name(ClusterObject::Leader));
        let record = object.map(|object| LeaderRecord::read(&object.annotations));
        if inner.observed.as_ref().map(|(known, _)| known) != record.as_ref() {
            inner.observed = record.map(|record| (record, boottime()));
        }
    }

    /// Returns the owner of the lock, by the clock of this machine. `ttl` (seconds) applies if the record has
    /// none.
    pub fn lock_holder(&self, ttl: u32) -> Option<LockHolder> {
        self.inner.lock().lock_holder(ttl)
    }

    /// Returns when the lock ends unless it is renewed; `None` if the lock is free.
    pub fn lock_expires_at(&self, ttl: u32) -> Option<Millis> {
        let inner = self.inner.lock();
        let (record, since) = inner.observed.as_ref()?;
        let ends = since.plus(record.ttl_ms(ttl) + 1);
        (record.leader.is_some() && boottime() < ends).then_some(ends)
    }

    /// Returns the records as a flat store would have them.
    pub fn keys(&self, ttl: u32) -> Keys {
        self.keys_of(&self.inner.lock(), ttl)
    }

    fn keys_of(&self, inner: &Inner, ttl: u32) -> Keys {
        let holder = inner.lock_holder(ttl);
        let mut keys = Keys::new();
        let mut add = |name: String, value: String, version: u64| {
            let version = i64::try_from(version).unwrap_or(i64::MAX);
            keys.insert(name, KeyValue { value, version, lease: () });
        };
        for (target, name) in &self.names {
            let Some(object) = inner.objects.get(name) else { continue };
            if let (ClusterObject::Leader, Some(holder)) = (target, &holder)
                && !holder.expired
            {
                add("leader".to_owned(), holder.name.clone(), object.version);
            }
            for record in target.records() {
                if let Some(value) = read(record, &object.annotations) {
                    let version = version_of(record, &value, object.version);
                    add((*record).to_owned(), value, version);
                }
            }
        }
        let mut pending_pods = Vec::new();
        for (name, slot) in &inner.pods.slots {
            match slot.object.as_ref().map(|pod| pod.annotations.get("status")) {
                Some(Some(status)) => add(format!("members/{name}"), status.clone(), slot.version),
                // A Pod without a record is no member yet.
                Some(None) => pending_pods.push(name.as_str()),
                None => {}
            }
        }
        add(ClusterView::PENDING_PODS_KEY.to_owned(), pending_pods.join(","), 0);
        keys
    }

    /// Notes whether both watches are established.
    pub fn mark_usable(&self, yes: bool) {
        self.inner.lock().alive = yes;
    }

    /// Replaces the flat copy by the current state.
    pub fn publish(&self, own_writes: &OwnWrites<()>, ttl: u32) {
        // Holds the mutex, so that two calls cannot overtake each other.
        let inner = self.inner.lock();
        own_writes.copy.replace(0, self.keys_of(&inner, ttl));
        if inner.alive {
            own_writes.copy.mark_usable();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Annotations;

    fn sent(name: &str, version: u64, annotations: &[(&str, &str)]) -> WireObject {
        let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();
        let object = serde_json::json!({"metadata": {
            "name": name, "resourceVersion": version.to_string(), "annotations": annotations,
        }});
        serde_json::from_value(object).expect("an object")
    }

    fn put(cache: &ObjectCache, version: u64, annotations: &[(&str, &str)]) {
        let (name, object) = Object::of(sent("golden", version, annotations)).expect("right");
        cache.put(ObjectKind::ConfigMaps, name, version, Some(object));
    }

    /// A renewal keeps the lock. Without one the lock ends a ttl after the last change that this member
    /// saw; a status that is written meanwhile is no renewal.
    #[tokio::test]
    async fn a_lock_ends_a_ttl_after_its_last_change() {
        let cache = ObjectCache::new("golden", true);
        assert_eq!((cache.lock_holder(30), cache.lock_expires_at(30)), (None, None));
        let record = |renewed| [("leader", "a"), ("ttl", "5"), ("renewTime", renewed)];
        put(&cache, 1, &record("1"));
        let held = |expired| Some(LockHolder { name: "a".into(), expired });
        let first = cache.lock_expires_at(30).expect("it ends");
        assert_eq!(cache.lock_holder(30), held(false));
        tokio::time::sleep(std::time::Duration::from_millis(600)).await;
        put(&cache, 2, &[record("1").as_slice(), &[("optime", "5")]].concat());
        assert_eq!(cache.lock_expires_at(30), Some(first), "the status is no renewal");
        put(&cache, 3, &record("2"));
        assert!(cache.lock_expires_at(30).expect("it ends") >= first.plus(500), "renewed");
        put(&cache, 2, &record("1"));
        assert!(
            cache.lock_expires_at(30).expect("it ends") >= first.plus(500),
            "an old event is dropped"
        );
        tokio::time::sleep(std::time::Duration::from_millis(5_100)).await;
        assert_eq!((cache.lock_holder(30), cache.lock_expires_at(30)), (held(true), None));
        assert!(!cache.keys(30).contains_key("leader"), "nobody holds it");
        put(&cache, 4, &record("3"));
        assert_eq!(cache.keys(30).get("leader").map(|e| e.value.as_str()), Some("a"));
        put(&cache, 5, &[("optime", "5"), ("transitions", "0")]);
        assert_eq!(cache.lock_holder(30), None, "released");
    }

    /// The patch was applied and its answer was lost; the repeated patch changes nothing.
    #[test]
    fn a_forgotten_record_returns_at_the_same_version() {
        let cache = ObjectCache::new("golden", true);
        for _ in 0..2 {
            let (name, pod) = Object::of(sent("alpha", 11, &[("status", "{}")])).expect("right");
            cache.put(ObjectKind::Pods, name, 11, Some(pod));
            assert_eq!(cache.members(), ["alpha"]);
            cache.forget_pod("alpha");
            assert!(cache.members().is_empty());
        }
    }

    /// A list counts as of its version, older events do not count, and a store that was restored to an
    /// older state is accepted.
    #[test]
    fn versions_never_go_back_unless_the_store_did() {
        let cache = ObjectCache::new("golden", true);
        put(&cache, 5, &[("leader", "a")]);
        let newest_at_request = cache.newest(ObjectKind::ConfigMaps);
        cache.adopt_list(ObjectKind::ConfigMaps, 9, newest_at_request, vec![]).expect("a list");
        assert_eq!(cache.object(ClusterObject::Leader), None, "the list does not have it");
        put(&cache, 7, &[("leader", "a")]);
        assert_eq!(cache.object(ClusterObject::Leader), None, "a late answer from before the list");
        put(&cache, 12, &[("leader", "b")]);
        cache
            .adopt_list(ObjectKind::ConfigMaps, 10, 9, vec![sent("golden", 8, &[])])
            .expect("a list");
        let listed_name = cache.object(ClusterObject::Leader).expect("there");
        assert_eq!(
            listed_name.annotations.get("leader").map(String::as_str),
            Some("b"),
            "mine is newer"
        );
        cache
            .adopt_list(ObjectKind::ConfigMaps, 3, 12, vec![sent("golden", 2, &[])])
            .expect("a list");
        let listed_name = cache.object(ClusterObject::Leader).expect("there");
        assert_eq!(
            (listed_name.version, listed_name.annotations),
            (2, Annotations::new()),
            "restored"
        );
        let bad = serde_json::json!({"metadata": {"name": "x", "resourceVersion": "abc"}});
        let bad = serde_json::from_value(bad).expect("an object");
        assert!(cache.adopt_list(ObjectKind::ConfigMaps, 13, 3, vec![bad]).is_err());
        put(&cache, 20, &[("leader", "c")]);
        cache.record_absence(ObjectKind::ConfigMaps, "golden", 19);
        assert!(cache.object(ClusterObject::Leader).is_some(), "seen after the question");
        cache.record_absence(ObjectKind::ConfigMaps, "golden", 20);
        assert_eq!(cache.object(ClusterObject::Leader), None);
        put(&cache, 21, &[("leader", "c")]);
        assert!(cache.object(ClusterObject::Leader).is_some(), "made again");
    }
}
