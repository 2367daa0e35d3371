//! Reads all keys, and writes all but the leader key. A write is skipped if nothing changes, and conditional if requested.

use crate::call::CallError;
use crate::lock::{has_written, key_read_by};
use crate::store::{Entry, EtcdStore, entries};
use crate::watcher::run_watch;
use async_trait::async_trait;
use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, GetResponse, PutOptions, ResponseHeader, Txn,
    TxnOp,
};
use hathi_dcs::kv::watch_cache::{cluster_views_of, group_views_of, version, view_of};
use hathi_dcs::kv::{KvStore, OwnWrites, Records, WatchNotifier};
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, Expect, GroupViews, Scope,
    ServerStatus, Timing, Version,
};

/// Limit in bytes for one read. The keys of some hundred clusters exceed gRPC's default of 4 MiB.
const ANSWER_LIMIT: usize = 256 << 20;

impl EtcdStore {
    /// Reads every key with this prefix, as agreed by the majority.
    async fn read_prefix(&self, prefix: String, by: Deadline) -> Result<GetResponse, DcsError> {
        let response = self
            .endpoints
            .call(by, |client| {
                let prefix = prefix.clone();
                let options = GetOptions::new().with_prefix();
                let mut client = client.kv_client().max_decoding_message_size(ANSWER_LIMIT);
                async move { client.get(prefix, Some(options)).await }
            })
            .await?;
        Ok(response.value)
    }

    /// Converts an expectation into conditions of a transaction. An absent key has modification revision 0,
    /// so a version is only compared on a key that exists. (INV-25)
    pub(crate) fn compare(&self, name: &str, expect: Expect) -> Result<Vec<Compare>, DcsError> {
        let key = self.key(name);
        Ok(match expect {
            Expect::Anything => Vec::new(),
            Expect::Absent => vec![Compare::create_revision(key, CompareOp::Equal, 0)],
            Expect::Version(Version(expected)) => {
                let expected = i64::try_from(expected).map_err(|_| DcsError::conflict(name))?;
                vec![
                    Compare::create_revision(key.clone(), CompareOp::Greater, 0),
                    Compare::mod_revision(key, CompareOp::Equal, expected),
                ]
            }
        })
    }
}

#[async_trait]
impl Records for EtcdStore {
    /// Writes the record if the expectation is met. The new version is the revision of the write.
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let txn = Txn::new()
            .when(self.compare(name, expect)?)
            .and_then([TxnOp::put(self.key(name), value.as_str(), None)])
            .or_else([TxnOp::get(self.key(name), None)]);
        self.own_writes.forget(name);
        let response = self.txn(by, txn).await?;
        if response.value.succeeded() {
            let revision = self.record_write(response.value.header());
            self.own_writes.remember(name, Entry { value, version: revision, lease: 0 });
            return Ok(version(revision));
        }
        match key_read_by(&response.value) {
            // The store has the wanted value, and an attempt of this call had no answer: that attempt wrote
            // it, or another client that wanted the same value.
            Some(kv) if response.was_retried && kv.value() == value.as_bytes() => {
                self.record_unconfirmed_write(&kv);
                Ok(version(kv.mod_revision()))
            }
            _ => Err(DcsError::conflict(name)),
        }
    }

    /// Writes this member's record, bound to its lease.
    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let name = format!("members/{}", self.me);
        let mut lease = self.lease_for_member(by).await?;
        if self
            .own_writes
            .cached_entry(&name)
            .is_some_and(|entry| entry.value == value && entry.lease == lease)
        {
            return Ok(());
        }
        self.own_writes.forget(&name);
        for last in [false, true] {
            let (key, data) = (self.key(&name), value.as_str());
            let put = self
                .endpoints
                .call(by, |client| {
                    let (key, data) = (key.clone(), data.to_owned());
                    let options = PutOptions::new().with_lease(lease);
                    async move { client.kv_client().put(key, data, Some(options)).await }
                })
                .await;
            match put {
                Ok(response) => {
                    let revision = self.record_write(response.value.header());
                    self.own_writes.remember(&name, Entry { value, version: revision, lease });
                    return Ok(());
                }
                Err(CallError::LeaseGone) if !last => {
                    self.lease.forget(&lease);
                    lease = self.renew_or_grant_lease(by).await?;
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        Err(DcsError::unreachable("etcd", 0, "the lease was lost twice"))
    }

    /// Takes part in the race for the right to bootstrap. All members write the same empty value, so a lost answer
    /// could not be distinguished from a lost race. Therefore the key is first written on this member's lease, which
    /// no other member has, and then again without a lease. A member that dies in between leaves nothing behind.
    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let name = "initialize";
        let lease = self.renew_or_grant_lease(by).await?;
        let on_my_lease = Some(PutOptions::new().with_lease(lease));
        let race = Txn::new()
            .when(self.compare(name, Expect::Absent)?)
            .and_then([TxnOp::put(self.key(name), "", on_my_lease)])
            .or_else([TxnOp::get(self.key(name), None)]);
        let response = self.txn(by, race).await?;
        let won = response.value.succeeded()
            || key_read_by(&response.value).is_some_and(|kv| kv.lease() == lease);
        if !won {
            return Err(DcsError::conflict(name));
        }
        let detach_lease = Txn::new()
            .when([Compare::lease(self.key(name), CompareOp::Equal, lease)])
            .and_then([TxnOp::put(self.key(name), "", None)])
            .or_else([TxnOp::get(self.key(name), None)]);
        let response = self.txn(by, detach_lease).await?;
        if response.value.succeeded() {
            self.record_write(response.value.header());
            return Ok(());
        }
        match key_read_by(&response.value) {
            Some(kv) if response.was_retried && kv.lease() == 0 && kv.value().is_empty() => {
                self.record_unconfirmed_write(&kv);
                Ok(())
            }
            _ => Err(DcsError::conflict(name)),
        }
    }

    /// Deletes the record if the expectation is met. Deleting an absent record is an error only if a version
    /// is expected.
    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        let txn = Txn::new()
            .when(self.compare(name, expect)?)
            .and_then([TxnOp::delete(self.key(name), None)])
            .or_else([TxnOp::get(self.key(name), None)]);
        self.own_writes.forget(name);
        let response = self.txn(by, txn).await?;
        if has_written(&response.value) {
            self.record_write(response.value.header());
            return Ok(());
        }
        if response.was_retried && key_read_by(&response.value).is_none() {
            self.record_unconfirmed_delete(response.value.header());
            return Ok(());
        }
        // The key was absent. No event will carry the revision of this answer, so the copy must not wait for it.
        if response.value.succeeded() { Ok(()) } else { Err(DcsError::conflict(name)) }
    }

    /// Deletes all keys of the cluster.
    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        let prefix = self.key("");
        self.own_writes.forget_all();
        let response = self
            .endpoints
            .call(by, |client| {
                let prefix = prefix.clone();
                let options = DeleteOptions::new().with_prefix();
                async move { client.kv_client().delete(prefix, Some(options)).await }
            })
            .await?;
        if response.value.deleted() > 0 {
            self.record_write(response.value.header());
        }
        Ok(())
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

    /// Reads every key of the cluster, as agreed by the majority.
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

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let prefix = self.scope.namespace_prefix();
        let response = self.read_prefix(prefix.clone(), by).await?;
        Ok(cluster_views_of(&entries(&prefix, &response)))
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
