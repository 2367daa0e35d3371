//! The leader key. Each transaction also reads the key if its condition is not met. So one answer contains
//! both the attempt and the check after it: a call that is sent twice recognizes its own first success.

use crate::call::{CallError, EtcdResponse};
use crate::store::{EtcdStore, text};
use async_trait::async_trait;
use etcd_client::{
    Compare, CompareOp, KeyValue, PutOptions, Txn, TxnOp, TxnOpResponse, TxnResponse,
};
use hathi_dcs::kv::LeaderKey;
use hathi_dcs::{DcsError, Deadline, Expect, MemberName, Status, Version};

const LEADER_KEY: &str = "leader";
/// Number of attempts to bind the key if it changes between the read and the write.
const MAX_ATTEMPTS: u32 = 4;

fn with_lease(lease: i64) -> Option<PutOptions> {
    Some(PutOptions::new().with_lease(lease))
}

/// Returns the key that a transaction read, also in nested transactions.
pub(crate) fn key_read_by(response: &TxnResponse) -> Option<KeyValue> {
    response.op_responses().into_iter().find_map(|response| match response {
        TxnOpResponse::Get(get) => get.kvs().first().cloned(),
        TxnOpResponse::Txn(inner) => key_read_by(&inner),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) => None,
    })
}

/// True if this transaction wrote or deleted a key.
pub(crate) fn has_written(response: &TxnResponse) -> bool {
    response.op_responses().into_iter().any(|response| match response {
        TxnOpResponse::Put(_) => true,
        TxnOpResponse::Txn(inner) => has_written(&inner),
        TxnOpResponse::Delete(delete) => delete.deleted() > 0,
        TxnOpResponse::Get(_) => false,
    })
}

fn not_owner_error(current: Option<&KeyValue>) -> DcsError {
    DcsError::NotOwner { holder: current.map(|kv| MemberName(text(kv.value()))) }
}

impl EtcdStore {
    fn is_owner_condition(&self) -> Compare {
        Compare::value(self.key(LEADER_KEY), CompareOp::Equal, self.me.as_str())
    }

    fn put_leader(&self, lease: i64) -> TxnOp {
        TxnOp::put(self.key(LEADER_KEY), self.me.as_str(), with_lease(lease))
    }

    fn create_leader(&self, lease: i64) -> Txn {
        Txn::new()
            .when([Compare::create_revision(self.key(LEADER_KEY), CompareOp::Equal, 0)])
            .and_then([self.put_leader(lease)])
            .or_else([TxnOp::get(self.key(LEADER_KEY), None)])
    }

    /// Checks that this member owns the key, on this lease. Writes nothing: this request is sent at every
    /// renewal, and may arrive late, after this member released the key or bound it to a later lease.
    fn check_binding_txn(&self, lease: i64) -> Txn {
        let bound = Compare::lease(self.key(LEADER_KEY), CompareOp::Equal, lease);
        Txn::new()
            .when([self.is_owner_condition(), bound])
            .or_else([TxnOp::get(self.key(LEADER_KEY), None)])
    }

    /// Binds the key to this lease if its revision is still `read_revision`; 0: the key did not exist.
    fn bind_if_unchanged(&self, read_revision: i64, lease: i64) -> Txn {
        Txn::new()
            .when([Compare::mod_revision(self.key(LEADER_KEY), CompareOp::Equal, read_revision)])
            .and_then([self.put_leader(lease)])
            .or_else([TxnOp::get(self.key(LEADER_KEY), None)])
    }

    fn is_own_binding(&self, kv: &KeyValue, lease: i64) -> bool {
        kv.lease() == lease && kv.value() == self.me.as_str().as_bytes()
    }

    /// Runs a transaction that binds the leader key to this member's lease. A lease that vanished meanwhile
    /// is replaced once.
    async fn bind_leader(
        &self,
        by: Deadline,
        lease: i64,
        txn: impl Fn(i64) -> Txn,
    ) -> Result<(EtcdResponse<TxnResponse>, i64), DcsError> {
        let mut lease = lease;
        for last in [false, true] {
            // Each of these transactions, if sent twice, recognizes its own first success.
            match self.hedged_txn(by, txn(lease)).await {
                Ok(response) => {
                    if has_written(&response.value) {
                        self.record_write(response.value.header());
                    }
                    return Ok((response, lease));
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

    /// Writes the key on this lease, unless another member owns it. `current`: the key as it was just read.
    async fn write_leader(
        &self,
        mut current: Option<KeyValue>,
        mut lease: i64,
        by: Deadline,
    ) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let read_revision = current.as_ref().map_or(0, KeyValue::mod_revision);
            if let Some(other) = current.filter(|kv| kv.value() != self.me.as_str().as_bytes()) {
                return Err(not_owner_error(Some(&other)));
            }
            let bind = |lease: i64| self.bind_if_unchanged(read_revision, lease);
            let (response, bound) = self.bind_leader(by, lease, bind).await?;
            if response.value.succeeded() {
                return Ok(());
            }
            lease = bound;
            current = key_read_by(&response.value);
            // An earlier attempt of this call has bound the key.
            if let Some(kv) = current.as_ref().filter(|kv| self.is_own_binding(kv, lease)) {
                self.record_unconfirmed_write(kv);
                return Ok(());
            }
        }
        Err(DcsError::unreachable("etcd", 0, "the leader key changed at every attempt"))
    }
}

#[async_trait]
impl LeaderKey for EtcdStore {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        let lease = self.renew_or_grant_lease(by).await?;
        let (response, lease) =
            self.bind_leader(by, lease, |lease| self.create_leader(lease)).await?;
        if response.value.succeeded() {
            return Ok(());
        }
        match key_read_by(&response.value) {
            // Only this process has this lease, so an earlier attempt has won the key: one of this call, or
            // of a call that was given up.
            Some(kv) if self.is_own_binding(&kv, lease) => {
                self.record_unconfirmed_write(&kv);
                Ok(())
            }
            current => Err(not_owner_error(current.as_ref())),
        }
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        let lease = self.renew_or_grant_lease(by).await?;
        self.bind_leader(by, lease, |lease| Txn::new().and_then([self.put_leader(lease)])).await?;
        Ok(())
    }

    /// Sends one keepalive. Writes nothing as long as the key is bound to this member's lease.
    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        let lease = self.renew_or_grant_lease(by).await?;
        if let Some(Some(entry)) =
            self.own_writes.copy.entry(LEADER_KEY, self.own_writes.revision())
            && entry.lease == lease
            && entry.value == self.me.as_str()
        {
            return Ok(());
        }
        let (response, lease) =
            self.bind_leader(by, lease, |lease| self.check_binding_txn(lease)).await?;
        if response.value.succeeded() {
            return Ok(());
        }
        self.write_leader(key_read_by(&response.value), lease, by).await
    }

    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        let lease = self.renew_or_grant_lease(by).await?;
        let read = Txn::new().and_then([TxnOp::get(self.key(LEADER_KEY), None)]);
        let response = self.hedged_txn(by, read).await?;
        self.write_leader(key_read_by(&response.value), lease, by).await
    }

    /// Writes another key in the same transaction. An etcd over its quota would still delete the lock, and then give it
    /// to no member.
    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        let txn = Txn::new().when(self.compare(LEADER_KEY, Expect::Version(version))?).and_then([
            TxnOp::put(self.key("revoked_by"), self.me.as_str(), None),
            TxnOp::delete(self.key(LEADER_KEY), None),
        ]);
        let response = self.hedged_txn(by, txn).await?;
        if !response.value.succeeded() {
            return Err(DcsError::conflict(LEADER_KEY));
        }
        self.record_write(response.value.header());
        Ok(())
    }

    /// Writes the status and deletes the key in one transaction, so that the lock is never free without the
    /// status.
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let mut steps = Vec::with_capacity(2);
        if let Some(status) = status {
            self.own_writes.forget("status");
            steps.push(TxnOp::put(self.key("status"), status.to_wire(), None));
        }
        steps.push(TxnOp::delete(self.key(LEADER_KEY), None));
        let txn = Txn::new()
            .when([self.is_owner_condition()])
            .and_then(steps)
            .or_else([TxnOp::get(self.key(LEADER_KEY), None)]);
        let response = self.txn(by, txn).await?;
        if response.value.succeeded() {
            self.record_write(response.value.header());
            return Ok(());
        }
        match key_read_by(&response.value) {
            // An earlier attempt of this call has deleted the key.
            None if response.was_retried => {
                self.record_unconfirmed_delete(response.value.header());
                Ok(())
            }
            current => Err(not_owner_error(current.as_ref())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Etcd, open};
    use hathi_dcs::conformance::{addresses, soon};
    use hathi_dcs::kv::KvStore;
    use hathi_dcs::sections::EtcdSection;
    use hathi_dcs::{Dcs, Scope, Timing};
    use hathi_test_support::EtcdVersion;
    use std::sync::Arc;

    fn member(etcd: &hathi_test_support::Etcd, me: &str) -> Arc<Etcd> {
        let config = EtcdSection { hosts: addresses(etcd.urls()), ..EtcdSection::default() };
        let timing = Timing { ttl: 15, loop_wait: 1, retry_timeout: 3 };
        open(config, Scope::new("service", "batman"), MemberName::from(me), timing)
    }

    /// The request of a renewal does not bring back a released key, however late it arrives. A new renewal
    /// does, if no other member took the key.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs etcd; scripts/test runs it"]
    async fn a_late_renewal_creates_nothing() {
        let etcd = hathi_test_support::Etcd::start(EtcdVersion::V35, 1).await;
        let (handle, other) = (member(&etcd, "a"), member(&etcd, "b"));
        let a = handle.store();
        handle.acquire_leader(soon()).await.expect("a free lock");
        let lease = a.renew_or_grant_lease(soon()).await.expect("a lease");
        let late = a.check_binding_txn(lease);
        handle.release_leader(None, soon()).await.expect("mine");
        let response = a.txn(soon(), late.clone()).await;
        let response = response.expect("a healthy etcd").value;
        assert!(!response.succeeded() && key_read_by(&response).is_none(), "{response:?}");
        let view = a.read(soon()).await.expect("a healthy etcd");
        assert_eq!(view.leader_name(), None);

        other.acquire_leader(soon()).await.expect("a free lock");
        let response = a.txn(soon(), late).await;
        let response = response.expect("a healthy etcd").value;
        assert!(!response.succeeded() && key_read_by(&response).is_some(), "{response:?}");
        other.release_leader(None, soon()).await.expect("mine");

        handle.renew_leader(soon()).await.expect("nobody took it");
        let view = a.read(soon()).await.expect("a healthy etcd");
        assert_eq!(view.leader_name(), Some(&MemberName::from("a")));

        // After an agent restart the key is on a new lease. The old request names the revision that it saw.
        let read_revision =
            view.leader.map_or(0, |leader| i64::try_from(leader.version.0).unwrap_or(0));
        let late = a.bind_if_unchanged(read_revision, lease);
        let later = member(&etcd, "a");
        later.renew_leader(soon()).await.expect("my name stands there");
        let response = a.txn(soon(), late).await;
        let response = response.expect("a healthy etcd").value;
        let current = key_read_by(&response).expect("the key is there");
        assert!(!response.succeeded() && current.lease() != lease, "{response:?}");
    }
}
