//! [`KvStore`] for etcd: reads of all keys, and the state that calls and the watch share.

use crate::call::{CallError, EtcdResponse};
use crate::endpoints::Endpoints;
use crate::srv;
use crate::tls::Credentials;
use crate::watcher::run_watch;
use async_trait::async_trait;
use etcd_client::{GetOptions, GetResponse, KeyValue, ResponseHeader, Txn, TxnResponse};
use hathi_dcs::kv::watch_cache::{self, group_views_of, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, StoreLease, WatchNotifier};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{
    CitusGroup, ClusterView, DcsError, Deadline, GroupViews, MemberName, PendingCredentials,
    Renewable, Scope, ServerStatus, Timing,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A key's value, with its lease as etcd numbers it.
pub(crate) type Entry = watch_cache::KeyValue<i64>;

/// State that the calls and the watch share.
pub struct EtcdStore {
    pub(crate) endpoints: Arc<Endpoints>,
    scope: Scope,
    pub(crate) prefix: String,
    pub(crate) me: MemberName,
    pub(crate) lease: StoreLease<i64>,
    pub(crate) own_writes: OwnWrites<i64>,
}

/// Converts bytes of the store to text. Invalid UTF-8 is unusable anyway, and is read as such. (DCS-050)
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the keys of an answer, by the part after `prefix`.
pub(crate) fn entries(prefix: &str, response: &GetResponse) -> BTreeMap<String, Entry> {
    let entries = response.kvs().iter().filter_map(|kv| {
        let key = text(kv.key());
        let name = key.strip_prefix(prefix)?;
        let (version, lease) = (kv.mod_revision(), kv.lease());
        Some((name.to_owned(), Entry { value: text(kv.value()), version, lease }))
    });
    entries.collect()
}

impl CallError {
    pub(crate) fn into_error(self) -> DcsError {
        match self {
            Self::LeaseGone => DcsError::unreachable("etcd", 0, "the lease was lost twice"),
            Self::Failed(error) => error,
        }
    }
}

impl EtcdStore {
    /// The whole key of a record; `key("")` is the cluster's prefix.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    pub(crate) async fn txn(
        &self,
        by: Deadline,
        txn: Txn,
    ) -> Result<EtcdResponse<TxnResponse>, CallError> {
        self.endpoints
            .call(by, |client| {
                let txn = txn.clone();
                async move { client.kv_client().txn(txn).await }
            })
            .await
    }

    /// Like `txn`, for a transaction on which the leader lock depends, and that may run several times at
    /// once.
    pub(crate) async fn hedged_txn(
        &self,
        by: Deadline,
        txn: Txn,
    ) -> Result<EtcdResponse<TxnResponse>, CallError> {
        self.endpoints
            .hedged(by, |client| {
                let txn = txn.clone();
                async move { client.kv_client().txn(txn).await }
            })
            .await
    }

    /// Reads every key with this prefix, as agreed by the majority.
    async fn read_prefix(&self, prefix: String, by: Deadline) -> Result<GetResponse, DcsError> {
        let response = self
            .endpoints
            .call(by, |client| {
                let prefix = prefix.clone();
                let options = GetOptions::new().with_prefix();
                async move { client.kv_client().get(prefix, Some(options)).await }
            })
            .await
            .map_err(CallError::into_error)?;
        Ok(response.value)
    }

    /// Notes the revision of a write of this member, and returns it.
    pub(crate) fn record_write(&self, header: Option<&ResponseHeader>) -> i64 {
        let revision = header.map_or(0, ResponseHeader::revision);
        self.own_writes.record_write(revision);
        revision
    }

    /// Notes a key that an attempt without an answer has written.
    pub(crate) fn record_unconfirmed_write(&self, kv: &KeyValue) {
        self.own_writes.record_write(kv.mod_revision());
    }

    /// Notes that an attempt without an answer has deleted a key, at the revision in `header` or before it.
    /// Another cluster may have caused that revision, so only a new watch is certain to reach it.
    pub(crate) fn record_unconfirmed_delete(&self, header: Option<&ResponseHeader>) {
        self.record_write(header);
        self.own_writes.restart_watch();
    }
}

/// One cluster in etcd, as one member uses it.
pub type Etcd = KvDcs<EtcdStore>;

/// Creates the backend. This uses neither the network nor a file; the first call does. Wrong credentials are
/// then reported as `Refused`, an unreadable certificate as `NotRetriable`.
pub fn open(config: EtcdSection, scope: Scope, me: MemberName, timing: Timing) -> Arc<Etcd> {
    KvDcs::new(Arc::new(EtcdStore {
        endpoints: Endpoints::for_member(config, &me, timing),
        prefix: scope.prefix(),
        scope,
        own_writes: OwnWrites::new(&me),
        me,
        lease: StoreLease::new(timing),
    }))
}

/// Returns the servers that DNS names below `config.srv`, as URLs: those that the backend would begin with.
/// Empty without `srv`.
///
/// # Errors
/// One line: which name servers were asked for which names, and the answer of each.
pub async fn named_by_dns(config: &EtcdSection, by: Deadline) -> Result<Vec<String>, String> {
    match &config.srv {
        Some(records) => srv::find(config, records, by).await,
        None => Ok(Vec::new()),
    }
}

impl Renewable for EtcdStore {
    type Config = EtcdSection;

    fn prepare_credentials(&self, config: &EtcdSection) -> Result<PendingCredentials, String> {
        Ok(self.endpoints.credentials.prepare(Credentials::read(config)?))
    }
}

#[async_trait]
impl KvStore for EtcdStore {
    type Lease = i64;
    const KIND: &'static str = "etcd3";

    fn own_writes(&self) -> &OwnWrites<i64> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        self.lease.set_timing(timing);
    }

    /// Reads every key of the cluster, as agreed by the majority. (DCS-001)
    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        let before = self.own_writes.write_mark();
        let response = self.read_prefix(self.key(""), by).await?;
        let keys = entries(&self.prefix, &response);
        let revision = response.header().map_or(0, ResponseHeader::revision);
        self.own_writes.record_read(before, revision, &keys);
        Ok(view_of(&keys))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let response = self.read_prefix(self.scope.prefix_of(only), by).await?;
        Ok(group_views_of(&entries(&self.scope.prefix_of(None), &response)))
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        run_watch(self, notifier, was_established).await
    }

    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        self.endpoints.servers(&self.key("leader"), by).await
    }
}
