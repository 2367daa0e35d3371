//! All records except the leader key. A write is skipped if nothing changes, and conditional if requested.

use crate::store::{ConsulStore, Entry};
use crate::txn::{TxnOperation, TxnResult};
use async_trait::async_trait;
use hathi_dcs::kv::Records;
use hathi_dcs::kv::watch_cache::version;
use hathi_dcs::{DcsError, Deadline, Expect, Version};

fn too_many_conflicts(name: &str) -> DcsError {
    DcsError::unreachable("consul", 0, format!("the session was lost twice while writing {name}"))
}

impl ConsulStore {
    /// Writes this member's record, bound to its session.
    async fn write_member_record(&self, value: &str, by: Deadline) -> Result<(), DcsError> {
        let name = format!("members/{}", self.me);
        for _ in 0..2 {
            let session = self.sessions.session_for_member(&self.agents, by).await?;
            let same = |entry: &Entry| entry.value == value && entry.lease == session;
            if self.own_writes.cached_entry(&name).as_ref().is_some_and(same) {
                return Ok(());
            }
            self.own_writes.forget(&name);
            let lock = TxnOperation::lock(self.key(&name), value, &session);
            let mut result = self.txn(by, std::slice::from_ref(&lock)).await?;
            if let TxnResult::Refused { .. } = result {
                // The record is bound to the session from before an agent restart.
                result = self.txn(by, &[TxnOperation::delete(self.key(&name)), lock]).await?;
            }
            match result {
                TxnResult::Committed { index } => {
                    let index = i64::try_from(index).unwrap_or(0);
                    let value = value.to_owned();
                    self.own_writes
                        .remember(&name, Entry { value, version: index, lease: session });
                    return Ok(());
                }
                TxnResult::SessionGone | TxnResult::Refused { .. } => {
                    self.sessions.lease.forget(&session)
                }
            }
        }
        Err(too_many_conflicts(&name))
    }
}

#[async_trait]
impl Records for ConsulStore {
    /// Writes the record if the expectation is met. The new version is the index of the write.
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let key = self.key(name);
        let op = match expect {
            Expect::Anything => TxnOperation::set(key, &value),
            Expect::Absent => TxnOperation::cas(key, &value, 0),
            // To Consul, an index of 0 means "absent". No key ever has it. (INV-25)
            Expect::Version(Version(0)) => return Err(DcsError::conflict(name)),
            Expect::Version(Version(index)) => TxnOperation::cas(key, &value, index),
        };
        self.own_writes.forget(name);
        match self.txn(by, &[op]).await? {
            TxnResult::Committed { index } => {
                let index = i64::try_from(index).unwrap_or(0);
                let entry = Entry { value, version: index, lease: String::new() };
                self.own_writes.remember(name, entry);
                Ok(version(index))
            }
            // The store has the wanted value, and an attempt of this call had no answer: that attempt wrote
            // it, or another client that wanted the same value.
            TxnResult::Refused { was_retried: true } => match self.read_entry(name, by).await? {
                Some(entry) if entry.value == value => {
                    self.record_unconfirmed_write(&entry);
                    Ok(version(entry.version))
                }
                Some(_) | None => Err(DcsError::conflict(name)),
            },
            TxnResult::Refused { was_retried: false } | TxnResult::SessionGone => {
                Err(DcsError::conflict(name))
            }
        }
    }

    /// Writes the record first, because decisions depend on it. The catalogue is only for clients.
    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let result = self.write_member_record(&value, by).await;
        self.service.register(&self.agents, &self.sessions, &value, by).await;
        result
    }

    /// Takes part in the race for the right to bootstrap. All members write the same empty value, so a lost answer
    /// could not be distinguished from a lost race. Therefore the key is first bound to this member's session, which
    /// no other member has, and then released from it. A member that dies in between leaves nothing behind.
    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let name = "initialize";
        let key = self.key(name);
        let session = self.sessions.renew_or_create(&self.agents, by).await?;
        let race =
            [TxnOperation::absent(key.clone()), TxnOperation::lock(key.clone(), "", &session)];
        match self.txn(by, &race).await? {
            TxnResult::Committed { .. } => {}
            TxnResult::SessionGone => {
                self.sessions.lease.forget(&session);
                return Err(too_many_conflicts(name));
            }
            TxnResult::Refused { .. } => match self.read_entry(name, by).await? {
                Some(entry) if entry.lease == session => {}
                Some(_) | None => return Err(DcsError::conflict(name)),
            },
        }
        match self.txn(by, &[TxnOperation::unlock(key, "", &session)]).await? {
            TxnResult::Committed { .. } => Ok(()),
            TxnResult::Refused { was_retried: true } => match self.read_entry(name, by).await? {
                Some(entry) if entry.lease.is_empty() && entry.value.is_empty() => {
                    self.record_unconfirmed_write(&entry);
                    Ok(())
                }
                Some(_) | None => Err(DcsError::conflict(name)),
            },
            TxnResult::Refused { was_retried: false } | TxnResult::SessionGone => {
                Err(DcsError::conflict(name))
            }
        }
    }

    /// Deletes the record if the expectation is met. Deleting an absent record is an error only if a version
    /// is expected.
    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        let key = self.key(name);
        let ops = match expect {
            Expect::Anything => vec![TxnOperation::delete(key)],
            Expect::Absent => vec![TxnOperation::absent(key)],
            Expect::Version(Version(index)) => {
                vec![TxnOperation::unchanged(key.clone(), index), TxnOperation::delete(key)]
            }
        };
        self.own_writes.forget(name);
        match self.txn(by, &ops).await? {
            TxnResult::Committed { .. } => {
                // The index in the answer is that of the check, not of the deletion.
                self.record_write(0);
                Ok(())
            }
            TxnResult::Refused { was_retried: true } => match self.read_entry(name, by).await? {
                None => {
                    self.record_write(0);
                    Ok(())
                }
                Some(_) => Err(DcsError::conflict(name)),
            },
            TxnResult::Refused { was_retried: false } | TxnResult::SessionGone => {
                Err(DcsError::conflict(name))
            }
        }
    }

    /// Deletes all keys of the cluster.
    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget_all();
        self.txn(by, &[TxnOperation::delete_tree(self.key(""))]).await.map(drop)
    }
}
