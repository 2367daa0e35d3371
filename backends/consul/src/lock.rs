//! The leader key. Each change is one transaction, and after a refusal the key is read before the answer is
//! given.
//!
//! Patroni binds the key to a new session in two requests. Another member may win the lock between them,
//! which Patroni would not notice. Here both are one step.

use crate::store::{ConsulStore, Entry};
use crate::txn::{TxnOperation, TxnResult};
use async_trait::async_trait;
use hathi_dcs::kv::{LeaderKey, Records};
use hathi_dcs::{DcsError, Deadline, Expect, MemberName, Status, Version};

const LEADER_KEY: &str = "leader";
/// Number of attempts if the key changes between the read and the write.
const MAX_ATTEMPTS: u32 = 4;

fn not_owner_error(current: Option<&Entry>) -> DcsError {
    let holder = current.map(|entry| MemberName(entry.value.clone()));
    DcsError::NotOwner { holder }
}

fn too_many_conflicts() -> DcsError {
    DcsError::unreachable("consul", 0, "the leader key changed at every attempt")
}

impl ConsulStore {
    fn create_leader(&self, session: &str) -> [TxnOperation; 2] {
        let key = self.key(LEADER_KEY);
        [TxnOperation::absent(key.clone()), TxnOperation::lock(key, self.me.as_str(), session)]
    }

    fn is_mine(&self, entry: &Entry) -> bool {
        entry.value == self.me.as_str()
    }

    /// Renews the session first, then reads the key. A key that is bound to the session at that time lives at
    /// least as long as the renewal promises. `must_write`: the key is created again even then, because Consul keeps
    /// the index of a key that gets the same value.
    async fn renew_lock(&self, must_write: bool, by: Deadline) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let session = self.sessions.renew_or_create(&self.agents, by).await?;
            let result = match self.read_entry(LEADER_KEY, by).await? {
                Some(entry) if !self.is_mine(&entry) => return Err(not_owner_error(Some(&entry))),
                Some(entry) if entry.lease == session && !must_write => {
                    self.record_unconfirmed_write(&entry);
                    return Ok(());
                }
                Some(entry) => {
                    let key = self.key(LEADER_KEY);
                    let index = u64::try_from(entry.version).unwrap_or(0);
                    let rebind = [
                        TxnOperation::unchanged(key.clone(), index),
                        TxnOperation::delete(key.clone()),
                        TxnOperation::lock(key, self.me.as_str(), &session),
                    ];
                    self.txn(by, &rebind).await?
                }
                None => self.txn(by, &self.create_leader(&session)).await?,
            };
            match result {
                TxnResult::Committed { .. } => return Ok(()),
                TxnResult::SessionGone => self.sessions.lease.forget(&session),
                TxnResult::Refused { .. } => {}
            }
        }
        Err(too_many_conflicts())
    }
}

#[async_trait]
impl LeaderKey for ConsulStore {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let session = self.sessions.renew_or_create(&self.agents, by).await?;
            match self.txn(by, &self.create_leader(&session)).await? {
                TxnResult::Committed { .. } => return Ok(()),
                TxnResult::SessionGone => self.sessions.lease.forget(&session),
                TxnResult::Refused { .. } => match self.read_entry(LEADER_KEY, by).await? {
                    // Only this process has this session, so an earlier attempt has won the key: one of this
                    // call, or of a call that was given up.
                    Some(entry) if self.is_mine(&entry) && entry.lease == session => {
                        self.record_unconfirmed_write(&entry);
                        return Ok(());
                    }
                    Some(entry) => return Err(not_owner_error(Some(&entry))),
                    // The key was released after the refusal.
                    None => {}
                },
            }
        }
        Err(not_owner_error(None))
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let session = self.sessions.renew_or_create(&self.agents, by).await?;
            let key = self.key(LEADER_KEY);
            let ops = [
                TxnOperation::delete(key.clone()),
                TxnOperation::lock(key, self.me.as_str(), &session),
            ];
            match self.txn(by, &ops).await? {
                TxnResult::Committed { .. } => return Ok(()),
                TxnResult::SessionGone => self.sessions.lease.forget(&session),
                TxnResult::Refused { .. } => {}
            }
        }
        Err(too_many_conflicts())
    }

    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew_lock(false, by).await
    }

    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew_lock(true, by).await
    }

    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.delete(LEADER_KEY, Expect::Version(version), by).await
    }

    /// Writes the status and deletes the key in one step, so that the lock is never free without the status.
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let mut sent_before = false;
        for _ in 0..MAX_ATTEMPTS {
            let entry = match self.read_entry(LEADER_KEY, by).await? {
                Some(entry) if self.is_mine(&entry) => entry,
                // An earlier attempt of this call has deleted the key.
                None if sent_before => {
                    self.record_write(0);
                    return Ok(());
                }
                current => return Err(not_owner_error(current.as_ref())),
            };
            let key = self.key(LEADER_KEY);
            let index = u64::try_from(entry.version).unwrap_or(0);
            let mut ops = vec![TxnOperation::unchanged(key.clone(), index)];
            if let Some(status) = status {
                self.own_writes.forget("status");
                ops.push(TxnOperation::set(self.key("status"), &status.to_wire()));
            }
            ops.push(TxnOperation::delete(key));
            match self.txn(by, &ops).await? {
                TxnResult::Committed { .. } => {
                    self.record_write(0);
                    return Ok(());
                }
                TxnResult::Refused { was_retried } => sent_before |= was_retried,
                TxnResult::SessionGone => {}
            }
        }
        Err(too_many_conflicts())
    }
}
