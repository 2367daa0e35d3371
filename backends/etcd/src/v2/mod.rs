//! etcd's v2 API: Patroni's keys below `/v2/keys`, over HTTP.
//!
//! The API has neither leases nor transactions. A key has a time to live of its own, and a write compares only the key
//! that it writes. The keys of v2 and of v3 are separate, also on the same servers.

mod call;
mod lock;
mod records;
mod request;
mod watcher;

use crate::endpoints::Endpoints;
use crate::tls::Credentials;
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::{KeyValue, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, GroupViews, MemberName,
    PendingCredentials, Renewable, Scope, Timing,
};
use parking_lot::Mutex;
use request::{Answer, KeyRequest, Node};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The records by the part of their key after the cluster's prefix.
type Keys = BTreeMap<String, KeyValue<()>>;

/// State that the calls and the watch share.
pub struct EtcdV2Store {
    endpoints: Arc<Endpoints>,
    scope: Scope,
    prefix: String,
    me: MemberName,
    timing: Mutex<Timing>,
    ownership: Mutex<lock::Ownership>,
    own_writes: OwnWrites<()>,
}

/// One cluster in etcd's v2 API, as one member uses it.
pub type EtcdV2 = KvDcs<EtcdV2Store>;

/// Like [`open`](crate::open), for the v2 API.
pub fn open_v2(config: EtcdSection, scope: Scope, me: MemberName, timing: Timing) -> Arc<EtcdV2> {
    KvDcs::new(Arc::new(EtcdV2Store {
        endpoints: Endpoints::for_member(config, &me, timing),
        prefix: request::clean_directory(&scope.prefix()),
        scope,
        own_writes: OwnWrites::new(&me),
        me,
        timing: Mutex::new(timing),
        ownership: Mutex::new(lock::Ownership::None),
    }))
}

impl EtcdV2Store {
    /// The whole key of a record; `key("")` is the cluster's directory.
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn ttl(&self) -> u32 {
        self.timing.lock().ttl
    }

    /// Reads one key, as agreed by the majority.
    async fn get(&self, name: &str, by: Deadline) -> Result<Option<Node>, DcsError> {
        Ok(self.endpoints.call_v2(&KeyRequest::read(&self.key(name)), by).await?.node)
    }

    /// Sends a write or a deletion, and notes its index if it took effect.
    async fn write(&self, request: KeyRequest, by: Deadline) -> Result<Answer, DcsError> {
        let answer = self.endpoints.call_v2(&request, by).await?;
        if let Some(node) = &answer.node {
            self.own_writes.record_write(node.modified_index);
        }
        Ok(answer)
    }

    /// Reads every key of the cluster, as agreed by the majority.
    async fn read_all(&self, by: Deadline) -> Result<(Keys, Answer), DcsError> {
        let before = self.own_writes.write_mark();
        let answer = self.endpoints.call_v2(&KeyRequest::read(&self.key("")), by).await?;
        let mut keys = Keys::new();
        if let Some(directory) = &answer.node {
            apply(&self.prefix, directory, &mut keys);
        }
        self.own_writes.record_read(before, answer.index, &keys);
        if before.are_missing_at(answer.index) {
            // etcd was restored to an older state, so no watch will show the index of the last write.
            self.own_writes.record_write(UNKNOWN_REVISION);
        }
        Ok((keys, answer))
    }
}

/// Enters a key, its deletion, or all keys of a directory, by the part after `prefix`.
fn apply(prefix: &str, node: &Node, keys: &mut Keys) {
    node.nodes.iter().for_each(|child| apply(prefix, child, keys));
    let Some(name) = node.key.strip_prefix(prefix) else { return };
    let Some(value) = &node.value else {
        keys.remove(name);
        return;
    };
    // A record is kept alive by writing it again, which must not look like a change. The leader key needs its true
    // version for a revocation, and changes only with its owner.
    let version = if name.starts_with("members/") { 0 } else { node.modified_index };
    let is_claim = name == records::INITIALIZE_KEY && value.starts_with(records::CLAIM);
    let value = if is_claim { String::new() } else { value.clone() };
    keys.insert(name.to_owned(), KeyValue { value, version, lease: () });
}

impl Renewable for EtcdV2Store {
    type Config = EtcdSection;

    fn prepare_credentials(&self, config: &EtcdSection) -> Result<PendingCredentials, String> {
        Ok(self.endpoints.credentials.prepare(Credentials::read(config)?))
    }
}

#[async_trait]
impl KvStore for EtcdV2Store {
    type Lease = ();
    const KIND: &'static str = "etcd";

    fn own_writes(&self) -> &OwnWrites<()> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
    }

    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        Ok(view_of(&self.read_all(by).await?.0))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let (prefix, mut keys) =
            (request::clean_directory(&self.scope.namespace_prefix()), Keys::new());
        let answer = self.endpoints.call_v2(&KeyRequest::read(&prefix), by).await?;
        answer.node.iter().for_each(|node| apply(&prefix, node, &mut keys));
        Ok(hathi_dcs::kv::watch_cache::cluster_views_of(&keys))
    }

    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let request = KeyRequest::read(&request::clean_directory(&self.scope.prefix_of(only)));
        let directories = match self.endpoints.call_v2(&request, by).await?.node {
            Some(group) if only.is_some() => vec![group],
            Some(scope) => scope.nodes,
            None => Vec::new(),
        };
        let views = directories.iter().filter_map(|directory| {
            let group = directory.key.rsplit('/').next()?.parse::<CitusGroup>().ok()?;
            let mut keys = Keys::new();
            apply(&format!("{}/", directory.key), directory, &mut keys);
            Some((group, view_of(&keys)))
        });
        Ok(views.collect())
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        let Err(error) = self.follow_keys(notifier, was_established).await;
        error.to_string()
    }
}
