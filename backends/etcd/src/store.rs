//! Opens the backend, and holds the state that its calls and its watch share.

use crate::call::{CallError, EtcdResponse};
use crate::endpoints::Endpoints;
use crate::srv;
use crate::tls::Credentials;
use etcd_client::{GetResponse, KeyValue, ResponseHeader, Txn, TxnResponse};
use hathi_dcs::kv::watch_cache;
use hathi_dcs::kv::{KvDcs, OwnWrites, StoreLease};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{DcsError, Deadline, MemberName, PendingCredentials, Renewable, Scope, Timing};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A key's value, with its lease as etcd numbers it.
pub(crate) type Entry = watch_cache::KeyValue<i64>;

/// State that the calls and the watch share.
pub struct EtcdStore {
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) scope: Scope,
    pub(crate) prefix: String,
    pub(crate) me: MemberName,
    pub(crate) lease: StoreLease<i64>,
    pub(crate) own_writes: OwnWrites<i64>,
}

/// Converts bytes of the store to text. Invalid UTF-8 is unusable anyway, and is read as such.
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

impl From<CallError> for DcsError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::LeaseGone => Self::unreachable("etcd", 0, "the lease was lost twice"),
            CallError::Failed(error) => error,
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
