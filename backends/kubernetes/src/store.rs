//! [`KvStore`] for Kubernetes: reads of all objects, and the requests that the other modules use.

use crate::cache::ObjectCache;
use crate::layout::{self, Changes, ClusterObject, GROUP_LABEL};
use crate::objects::{Object, ObjectKind, WireList, WireObject, version};
use crate::pod::Labels;
use crate::servers::{ApiRequest, ApiResponse, Servers, call};
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::view_of;
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::sections::KubernetesSection;
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, GroupViews, MemberName,
    PendingCredentials, Renewable, Scope, Timing, boottime,
};
use http::Request;
use kube::core::params::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::request::Request as Requests;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::Notify;

/// State that the calls and the watches share.
pub struct KubernetesStore {
    pub(crate) config: KubernetesSection,
    pub(crate) me: MemberName,
    pub(crate) servers: Servers,
    pub(crate) cache: ObjectCache,
    pub(crate) own_writes: OwnWrites<()>,
    timing: Mutex<Timing>,
    /// `k=v,k=v`, for lists and watches.
    pub(crate) selector: String,
    pub(crate) scope: Scope,
    /// Marks the calls of this process that begin a bootstrap.
    pub(crate) bootstrap_mark: String,
    /// Notified when something was seen, so that the watcher need not wait for its event.
    pub(crate) changed: Notify,
    /// True if a write of this process may have put its name into the leader's object.
    pub(crate) may_own_lock: AtomicBool,
    /// True after the rights were checked.
    pub(crate) are_rights_checked: AtomicBool,
    /// True if the headless Service exists, or if this member cannot create it.
    pub(crate) is_service_ensured: AtomicBool,
    /// Why this leader may not take the leader's label from another Pod, as long as one has it.
    pub(crate) label_refusal: Mutex<Option<String>>,
}

/// One cluster's objects in Kubernetes, as one member uses them. The member's name is that of its Pod.
pub type Kubernetes = KvDcs<KubernetesStore>;

/// Creates the backend. This uses neither the network nor a file; the first call does. A configuration that
/// cannot work is then reported as `NotRetriable`, a missing right as `Refused`, each with one line that explains
/// what to do.
pub fn open(
    config: KubernetesSection,
    scope: Scope,
    me: MemberName,
    timing: Timing,
) -> Arc<Kubernetes> {
    let servers = Servers::new(config.clone());
    servers.set_loop_wait(timing.loop_wait_ms());
    KvDcs::new(Arc::new(KubernetesStore {
        cache: ObjectCache::new(&layout::base(&scope), config.use_endpoints),
        selector: layout::selector(&layout::labels(&config, &scope)),
        scope,
        bootstrap_mark: format!("{me}.{}.{}", std::process::id(), boottime().0),
        own_writes: OwnWrites::new(&me),
        // A tool has no Pod, and never leads.
        are_rights_checked: AtomicBool::new(me.as_str() == MemberName::TOOL),
        me,
        servers,
        timing: Mutex::new(timing),
        changed: Notify::new(),
        may_own_lock: AtomicBool::new(false),
        is_service_ensured: AtomicBool::new(!config.use_endpoints),
        label_refusal: Mutex::default(),
        config,
    }))
}

/// Result of a write.
pub(crate) enum WriteResult {
    Written(Object),
    /// The object has another version, or exists although it should not.
    Conflict {
        was_retried: bool,
    },
    Absent {
        was_retried: bool,
    },
}

impl KubernetesStore {
    pub(crate) fn timing(&self) -> Timing {
        *self.timing.lock()
    }

    pub(crate) fn objects(&self) -> ObjectKind {
        if self.config.use_endpoints { ObjectKind::Endpoints } else { ObjectKind::ConfigMaps }
    }

    pub(crate) fn requests(&self, resource: &str) -> Requests {
        Requests::new(format!("/api/v1/namespaces/{}/{resource}", self.config.namespace))
    }

    pub(crate) fn not_retriable(&self, why: impl ToString) -> DcsError {
        DcsError::NotRetriable { store: self.servers.store(), why: why.to_string() }
    }

    pub(crate) fn check_request(
        &self,
        request: Result<Request<Vec<u8>>, kube::core::request::Error>,
    ) -> Result<Request<Vec<u8>>, DcsError> {
        request.map_err(|why| self.not_retriable(why))
    }

    fn labels(&self) -> BTreeMap<String, String> {
        layout::labels(&self.config, &self.scope)
    }

    /// Takes an object from an answer into the cache.
    fn cache_object(&self, kind: ObjectKind, body: &[u8]) -> Result<Object, DcsError> {
        let received = serde_json::from_slice::<WireObject>(body)
            .map_err(|why| self.unexpected_answer(why))?;
        let (name, object) = Object::of(received).map_err(|why| self.unexpected_answer(why))?;
        self.cache.put(kind, name, object.version, Some(object.clone()));
        self.publish();
        Ok(object)
    }

    pub(crate) fn publish(&self) {
        self.cache.publish(&self.own_writes, self.timing().ttl);
        self.changed.notify_one();
    }

    /// Error for an answer that no API server would give. The request may have been carried out.
    fn unexpected_answer(&self, why: impl ToString) -> DcsError {
        DcsError::unreachable(self.servers.store(), 0, why)
    }

    /// Sends a write, and takes the written object into the cache.
    async fn write(
        &self,
        kind: ObjectKind,
        call: ApiRequest,
        by: Deadline,
    ) -> Result<WriteResult, DcsError> {
        let ApiResponse { status, body, was_retried } = self.servers.call(by, &call).await?;
        match status {
            404 => Ok(WriteResult::Absent { was_retried }),
            409 => Ok(WriteResult::Conflict { was_retried }),
            _ => Ok(WriteResult::Written(self.cache_object(kind, &body)?)),
        }
    }

    /// Reads the current state of one object.
    pub(crate) async fn get(
        &self,
        target: ClusterObject,
        is_for_lock: bool,
        by: Deadline,
    ) -> Result<Option<Object>, DcsError> {
        let kind = self.objects();
        let name = self.cache.name(target);
        let request =
            self.check_request(self.requests(kind.resource()).get(name, &GetParams::default()))?;
        let call = ApiRequest { is_for_lock, ..call("get", kind, request) };
        let newest_at_request = self.cache.newest(kind);
        let response = self.servers.call(by, &call).await?;
        if response.status == 404 {
            self.cache.record_absence(kind, name, newest_at_request);
            self.publish();
            return Ok(None);
        }
        self.cache_object(kind, &response.body).map(Some)
    }

    fn metadata(&self, name: &str, changes: &Changes) -> Value {
        let annotations: Map<String, Value> =
            changes.iter().map(|(name, value)| ((*name).to_owned(), json!(value))).collect();
        json!({
            "namespace": self.config.namespace,
            "name": name,
            "labels": self.labels(),
            "annotations": annotations,
        })
    }

    /// Changes annotations of an existing object, if it has this version. Without one, any version will do.
    ///
    /// This is a plain merge patch. Patroni sends a strategic one, which writes an empty text instead of
    /// removing an annotation if the object has no annotations at all (seen on 1.20).
    pub(crate) async fn patch(
        &self,
        target: ClusterObject,
        changes: &Changes,
        subsets: Option<Value>,
        version: Option<u64>,
        is_for_lock: bool,
        by: Deadline,
    ) -> Result<WriteResult, DcsError> {
        let kind = self.objects();
        let name = self.cache.name(target);
        let mut metadata = self.metadata(name, changes);
        if let Some(version) = version {
            metadata["resourceVersion"] = json!(version.to_string());
        }
        let mut body = json!({"metadata": metadata});
        if let Some(subsets) = subsets {
            body["subsets"] = subsets;
        }
        let params = PatchParams::default();
        let requests = self.requests(kind.resource());
        let request = self.check_request(requests.patch(name, &params, &Patch::Merge(body)))?;
        self.write(kind, ApiRequest { is_for_lock, ..call("patch", kind, request) }, by).await
    }

    /// Creates an object that does not exist.
    pub(crate) async fn create(
        &self,
        target: ClusterObject,
        changes: &Changes,
        subsets: Option<Value>,
        is_for_lock: bool,
        by: Deadline,
    ) -> Result<WriteResult, DcsError> {
        let kind = self.objects();
        let present = changes.iter().filter(|(_, value)| value.is_some()).cloned().collect();
        let mut body = json!({"metadata": self.metadata(self.cache.name(target), &present)});
        if let Some(subsets) = subsets {
            body["subsets"] = subsets;
        }
        let requests = self.requests(kind.resource());
        let body = body.to_string().into_bytes();
        let request = self.check_request(requests.create(&PostParams::default(), body))?;
        self.write(kind, ApiRequest { is_for_lock, ..call("create", kind, request) }, by).await
    }

    /// Writes labels and record of a Pod in one patch.
    pub(crate) async fn patch_pod(
        &self,
        name: &str,
        labels: &Labels,
        status: Option<&str>,
        by: Deadline,
    ) -> Result<WriteResult, DcsError> {
        let changes = json!({"labels": labels, "annotations": {"status": status}});
        self.patch_pod_metadata(name, changes, by).await
    }

    /// Merges this JSON object into the metadata of a Pod.
    pub(crate) async fn patch_pod_metadata(
        &self,
        name: &str,
        mut metadata: Value,
        by: Deadline,
    ) -> Result<WriteResult, DcsError> {
        (metadata["namespace"], metadata["name"]) = (json!(self.config.namespace), json!(name));
        let body = json!({"metadata": metadata});
        let params = PatchParams::default();
        let requests = self.requests("pods");
        let request = self.check_request(requests.patch(name, &params, &Patch::Merge(body)))?;
        self.write(ObjectKind::Pods, call("patch", ObjectKind::Pods, request), by).await
    }

    /// Creates the headless Service that keeps the control plane from deleting these Endpoints. Optional: if
    /// this member has no right to create it, an operator can do so.
    pub(crate) async fn create_service(
        &self,
        object: ClusterObject,
        by: Deadline,
    ) -> Result<(), DcsError> {
        let body = json!({
            "metadata": {
                "namespace": self.config.namespace,
                "name": self.cache.name(object),
                "labels": self.labels(),
            },
            "spec": {"clusterIP": "None"},
        });
        let requests = self.requests("services");
        let body = body.to_string().into_bytes();
        let request = self.check_request(requests.create(&PostParams::default(), body))?;
        let call = ApiRequest { verb: "create", kind: "services", request, is_for_lock: false };
        self.servers.call(by, &call).await.map(drop)
    }

    /// Returns the version of a list, and the objects in it.
    async fn read_list(
        &self,
        kind: ObjectKind,
        selector: &str,
        by: Deadline,
    ) -> Result<(u64, Vec<WireObject>), DcsError> {
        // Without a version the list shows the current state, as agreed by the store's majority.
        let params = ListParams::default().labels(selector);
        let request = self.check_request(self.requests(kind.resource()).list(&params))?;
        let response = self.servers.call(by, &call("list", kind, request)).await?;
        if response.status != 200 {
            let (namespace, resource) = (&self.config.namespace, kind.resource());
            return Err(self.not_retriable(format!("namespace {namespace:?} has no {resource}")));
        }
        let list = serde_json::from_slice::<WireList>(&response.body);
        let list = list.map_err(|why| self.unexpected_answer(why))?;
        let list_version = version(list.metadata.resource_version.as_deref());
        let list_version = list_version.map_err(|why| self.unexpected_answer(why))?;
        Ok((list_version, list.items.unwrap_or_default()))
    }

    /// Takes all objects of one kind into the cache, and returns the version of the list.
    pub(crate) async fn list(&self, kind: ObjectKind, by: Deadline) -> Result<u64, DcsError> {
        let newest_at_request = self.cache.newest(kind);
        let (list_version, items) = self.read_list(kind, &self.selector, by).await?;
        self.cache
            .adopt_list(kind, list_version, newest_at_request, items)
            .map_err(|why| self.unexpected_answer(why))?;
        Ok(list_version)
    }

    /// Reads the lists of objects and of Pods at the same time, and returns their versions.
    ///
    /// The order of the two does not matter:
    /// * Each list shows one moment after the call began.
    /// * Records that have to fit together are in one list: the lock, the status and the failsafe record are even
    ///   one object.
    /// * A member writes its record (its Pod) by requests of its own, before and after it acquires or releases the
    ///   lock, and the record stays when the member dies. So a lock beside an older or a newer member record also
    ///   occurs in a store that is read at one moment. The rules allow for it: they ask the member itself, or
    ///   compare timelines (INV-30).
    /// * A write that decides about the lock names the version of the leader's object.
    ///
    /// Patroni decides by copies of two caches, each of which is fed by a watch of its own.
    pub(crate) async fn list_all(&self, by: Deadline) -> Result<(u64, u64), DcsError> {
        let pods = self.list(ObjectKind::Pods, by);
        let both = tokio::try_join!(self.list(self.objects(), by), pods)?;
        self.publish();
        Ok(both)
    }

    /// Deletes all objects with the cluster's labels.
    pub(crate) async fn delete_objects(&self, by: Deadline) -> Result<(), DcsError> {
        let kind = self.objects();
        let params = ListParams::default().labels(&self.selector);
        let requests = self.requests(kind.resource());
        let request =
            self.check_request(requests.delete_collection(&DeleteParams::default(), &params))?;
        self.servers.call(by, &call("deletecollection", kind, request)).await.map(drop)
    }

    /// Notes that this member wrote, or may have written. Remembered records count again after the next read
    /// of all keys.
    pub(crate) fn record_uncertain_write(&self) {
        self.own_writes.record_write(UNKNOWN_REVISION);
    }
}

impl Renewable for KubernetesStore {
    type Config = KubernetesSection;

    fn prepare_credentials(
        &self,
        config: &KubernetesSection,
    ) -> Result<PendingCredentials, String> {
        self.servers.prepare_credentials(config)
    }
}

#[async_trait]
impl KvStore for KubernetesStore {
    type Lease = ();
    const KIND: &'static str = "kubernetes";

    fn own_writes(&self) -> &OwnWrites<()> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
        self.servers.set_loop_wait(timing.loop_wait_ms());
    }

    fn registration_failure(&self) -> Option<String> {
        self.label_refusal.lock().clone()
    }

    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        let before = self.own_writes.write_mark();
        self.list_all(by).await?;
        let keys = self.cache.keys(self.timing().ttl);
        self.own_writes.record_read(before, 0, &keys);
        Ok(view_of(&keys))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let (label, common) = (&self.config.scope_label, layout::selector(&self.config.labels));
        let selector = format!("{common},{label}");
        let (_, items) =
            self.read_list(self.objects(), selector.trim_start_matches(','), by).await?;
        let names = items
            .into_iter()
            .filter_map(|item| Object::of(item).ok()?.1.labels.get(label).cloned());
        Ok(names.map(|name| ((name, None), None)).collect())
    }

    /// Each group gets a new cache, in which its lock counts as just renewed.
    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let selector = layout::groups_selector(self.labels(), only);
        let objects = self.read_list(self.objects(), &selector, by);
        let pods = self.read_list(ObjectKind::Pods, &selector, by);
        let ((_, objects), (_, pods)) = tokio::try_join!(objects, pods)?;
        let mut caches = BTreeMap::<CitusGroup, ObjectCache>::new();
        for (kind, items) in [(self.objects(), objects), (ObjectKind::Pods, pods)] {
            for item in items {
                let (name, object) = Object::of(item).map_err(|why| self.unexpected_answer(why))?;
                let label = object.labels.get(GROUP_LABEL);
                let Some(Ok(group)) = label.map(|text| text.parse::<CitusGroup>()) else {
                    continue;
                };
                let cache = caches.entry(group).or_insert_with(|| {
                    let base = layout::base(&self.scope.clone().with_group(Some(group)));
                    ObjectCache::new(&base, self.config.use_endpoints)
                });
                cache.put(kind, name, object.version, Some(object));
            }
        }
        let ttl = self.timing().ttl;
        Ok(caches.into_iter().map(|(group, cache)| (group, view_of(&cache.keys(ttl)))).collect())
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        self.run_watch(notifier, was_established).await
    }
}
