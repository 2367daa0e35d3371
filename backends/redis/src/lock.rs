//! The leader key. One script compares name and lease before it writes.

use crate::server::ScriptReply;
use crate::store::RedisStore;
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::KeyValue;
use hathi_dcs::kv::{LeaderKey, UNKNOWN_REVISION};
use hathi_dcs::{DcsError, Deadline, MemberName, Status, Version, boottime};
use std::sync::atomic::Ordering;

/// Rights of a call on the key, besides renewing a lock that this process holds.
struct ClaimRights {
    /// Create the key if it does not exist.
    create: bool,
    /// Bind a key with this member's name to the current lease.
    renew: bool,
    /// Take the key from any owner.
    force: bool,
}

impl RedisStore {
    pub(crate) fn untrusted_server_error(&self, untrusted_for_ms: u64) -> DcsError {
        let why = format!(
            "this server was started or promoted lately and may have lost the lock: it is given away \
             in {untrusted_for_ms} ms at the latest"
        );
        self.servers.unreachable(0, why)
    }

    /// Returns false if there is no lock and none was created.
    async fn claim(&self, claim: ClaimRights, by: Deadline) -> Result<bool, DcsError> {
        let ttl = self.timing().ttl_ms();
        let sent_at = boottime();
        let flag = |yes: bool| if yes { "1".to_owned() } else { "0".to_owned() };
        let arguments = |untrusted_ms: &dyn Fn(u64) -> u64| {
            let untrusted_ms = untrusted_ms(ttl);
            let trusted = untrusted_ms == 0;
            // A lock that is back after its release also looks like this member's own.
            if !trusted && boottime().0 >= self.held_until.load(Ordering::Acquire) {
                return Err(self.untrusted_server_error(untrusted_ms));
            }
            Ok(vec![
                "lock".to_owned(),
                self.me.as_str().to_owned(),
                self.lease.clone(),
                ttl.to_string(),
                flag(claim.create && trusted),
                flag(claim.renew && trusted),
                flag(claim.force && trusted),
                sent_at.0.to_string(),
            ])
        };
        match self.servers.call_on(by, arguments).await?.reply {
            ScriptReply::Done(revision) => {
                self.held_until.store(sent_at.plus(ttl).0, Ordering::Release);
                self.own_writes.record_write(revision);
                if self.leader_revision.swap(revision, Ordering::AcqRel) != revision {
                    // The key was created again, so the member record may be gone, too.
                    *self.member_renewal.lock() = None;
                }
                Ok(true)
            }
            ScriptReply::Mismatch(holder, _) => {
                self.held_until.store(0, Ordering::Release);
                Err(DcsError::NotOwner { holder: Some(MemberName(holder)) })
            }
            ScriptReply::Nothing => Ok(false),
            ScriptReply::All(_) => Err(self.untrusted_server_error(ttl)),
        }
    }

    /// Like `claim`, for calls after which the lock must exist. If it does not, this server creates none yet.
    async fn claim_or_fail(&self, claim: ClaimRights, by: Deadline) -> Result<(), DcsError> {
        if self.claim(claim, by).await? {
            Ok(())
        } else {
            Err(self.untrusted_server_error(self.timing().ttl_ms()))
        }
    }
}

#[async_trait]
impl LeaderKey for RedisStore {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        self.claim_or_fail(ClaimRights { create: true, renew: false, force: false }, by).await
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        self.claim_or_fail(ClaimRights { create: true, renew: true, force: true }, by).await
    }

    /// The first request of a renewal creates nothing, because a delayed copy of it may arrive after this
    /// member released the lock. Only if the key has vanished does a second request create it.
    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        if self.claim(ClaimRights { create: false, renew: true, force: false }, by).await? {
            return Ok(());
        }
        self.claim_or_fail(ClaimRights { create: true, renew: true, force: false }, by).await
    }

    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew(by).await?;
        let response = self.servers.call(by, &["rewrite", self.me.as_str(), &self.lease]).await?;
        match response.reply {
            ScriptReply::Done(revision) => {
                self.own_writes.record_write(revision);
                Ok(())
            }
            // The key was revoked meanwhile, so its version is gone as well.
            ScriptReply::Mismatch(..) | ScriptReply::Nothing | ScriptReply::All(_) => {
                self.renew(by).await
            }
        }
    }

    /// A server that gives no lock yet deletes none either.
    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        let ttl = self.timing().ttl_ms();
        let arguments = |untrusted_ms: &dyn Fn(u64) -> u64| match untrusted_ms(ttl) {
            0 => Ok(vec!["delete".to_owned(), "leader".to_owned(), version.0.to_string()]),
            untrusted_ms => Err(self.untrusted_server_error(untrusted_ms)),
        };
        self.record_reply("leader", &self.servers.call_on(by, arguments).await?.reply).map(drop)
    }

    /// Writes the status and deletes the key in one step, so that the lock is never free without the status.
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let wire = status.map(Status::to_wire);
        if wire.is_some() {
            self.own_writes.forget("status");
        }
        let has_status = if wire.is_some() { "1" } else { "0" };
        let value = wire.clone().unwrap_or_default();
        let response =
            self.servers.call(by, &["release", self.me.as_str(), has_status, &value]).await?;
        self.held_until.store(0, Ordering::Release);
        match response.reply {
            ScriptReply::Done(revision) => {
                self.own_writes.record_write(revision);
                if let Some(value) = wire {
                    let entry = KeyValue { value, version: revision, lease: String::new() };
                    self.own_writes.remember("status", entry);
                }
                Ok(())
            }
            // An earlier attempt of this call has deleted the key.
            ScriptReply::Nothing if response.was_retried => {
                self.own_writes.record_write(UNKNOWN_REVISION);
                Ok(())
            }
            ScriptReply::Mismatch(holder, _) => {
                Err(DcsError::NotOwner { holder: Some(MemberName(holder)) })
            }
            ScriptReply::Nothing | ScriptReply::All(_) => Err(DcsError::NotOwner { holder: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open;
    use hathi_dcs::conformance::{addresses, soon, until};
    use hathi_dcs::kv::KvStore;
    use hathi_dcs::sections::RedisSection;
    use hathi_dcs::{Dcs, Scope, Timing};
    use hathi_test_support::{Redis, RedisOptions};

    /// The first request of a renewal does not bring back a released lock, however late it arrives. A new
    /// renewal does, if no other member took the lock.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Redis; scripts/test runs it"]
    async fn a_late_renewal_creates_nothing() {
        let redis = Redis::start(RedisOptions::default()).await;
        let config = RedisSection { hosts: addresses(redis.hosts()), ..RedisSection::default() };
        let timing = Timing { ttl: 10, loop_wait: 1, retry_timeout: 3 };
        let handle = open(config, Scope::new("service", "batman"), "a".into(), timing);
        let a = handle.store();
        until("it is given away", || async { handle.acquire_leader(soon()).await.ok() }).await;
        handle.release_leader(None, soon()).await.expect("mine");
        let late = a.claim(ClaimRights { create: false, renew: true, force: false }, soon()).await;
        assert_eq!(late, Ok(false));
        let view = a.read(soon()).await.expect("a healthy Redis");
        assert_eq!(view.leader_name(), None);
        handle.renew_leader(soon()).await.expect("nobody took it");
        let view = a.read(soon()).await.expect("a healthy Redis");
        assert_eq!(view.leader_name(), Some(&MemberName::from("a")));
    }
}
