//! The single lease of this process. It carries the leader key and this member's record.
//!
//! A second lease for the leader key would double the requests of an idle leader. It would only protect from a lease
//! that is revoked by hand, which the next renewal repairs. Each election of etcd restarts all leases in full.

use crate::call::{CallError, KeepAliveResponse};
use crate::store::EtcdStore;
use etcd_client::Client;
use hathi_dcs::{DcsError, Deadline, boottime};

impl EtcdStore {
    /// Renews the lease by a request of this very call, or grants a new lease if the old one is gone. A
    /// caller that counts the ttl from before this call therefore never counts too long.
    pub(crate) async fn renew_or_grant_lease(&self, by: Deadline) -> Result<i64, DcsError> {
        if let Some(id) = self.lease.current() {
            let sent_at = boottime();
            let renewal = self
                .endpoints
                .hedged(by, |client| async move {
                    // Opening the stream sends one keepalive and waits for its answer.
                    client.lease_client().keep_alive(id).await.map(|_stream| KeepAliveResponse)
                })
                .await;
            match renewal {
                Ok(_) => {
                    self.lease.record_renewal(&id, sent_at);
                    return Ok(id);
                }
                Err(CallError::LeaseGone) => self.lease.forget(&id),
                Err(CallError::Failed(error)) => return Err(error),
            }
        }
        self.grant_lease(by).await
    }

    /// Returns a lease that exists, renewing it at most once per loop_wait.
    pub(crate) async fn lease_for_member(&self, by: Deadline) -> Result<i64, DcsError> {
        match self.lease.recently_renewed() {
            Some(id) => Ok(id),
            None => self.renew_or_grant_lease(by).await,
        }
    }

    async fn grant_lease(&self, by: Deadline) -> Result<i64, DcsError> {
        let _creation_lock = self.lease.lock_for_creation("etcd", by).await?;
        loop {
            if let Some(id) = self.lease.current() {
                return Ok(id);
            }
            let ttl = self.lease.timing().ttl;
            let sent_at = boottime();
            let grant = |client: Client| async move {
                client.lease_client().grant(i64::from(ttl), None).await
            };
            let granted = self.endpoints.call(by, grant).await?.value;
            let id = granted.id();
            if let Some(warning) = long_lease_warning(ttl, granted.ttl()) {
                tracing::warn!("{warning}");
            }
            if self.lease.adopt(id, ttl, sent_at) {
                return Ok(id);
            }
        }
    }
}

/// Returns a warning if leases are longer than requested. etcd has a minimum of one and a half election
/// timeouts, which also applies to existing leases after a restart. It never grants a lease that is shorter
/// than requested.
fn long_lease_warning(ttl: u32, granted: i64) -> Option<String> {
    (granted > i64::from(ttl)).then(|| {
        format!(
            "etcd ends leases after {granted} s at the earliest (its --election-timeout): a dead leader's lock is \
             free after that, not after {ttl} s"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_lease_is_reported() {
        assert_eq!(long_lease_warning(20, 20), None);
        let warning = long_lease_warning(20, 75).expect("longer than requested");
        assert!(warning.contains("after 75 s") && warning.contains("not after 20 s"), "{warning}");
    }
}
