//! All records except the leader key. The version of a record is the index of its last write.

use super::EtcdV2Store;
use super::request::{Condition, KeyRequest};
use async_trait::async_trait;
use hathi_dcs::kv::Records;
use hathi_dcs::kv::watch_cache::{KeyValue, version};
use hathi_dcs::{DcsError, Deadline, Expect, Version, boottime};

pub(super) const INITIALIZE_KEY: &str = "initialize";
/// The beginning of the value with which a member wins `initialize`. Readers take it for the empty value.
pub(super) const CLAIM: &str = "claimed by ";

fn condition(name: &str, expect: Expect) -> Result<Condition, DcsError> {
    match expect {
        Expect::Anything => Ok(Condition::None),
        Expect::Absent => Ok(Condition::Absent),
        // No key has this version, and etcd would not compare it. (INV-25)
        Expect::Version(Version(0)) => Err(DcsError::conflict(name)),
        Expect::Version(Version(index)) => Ok(Condition::Index(index)),
    }
}

#[async_trait]
impl Records for EtcdV2Store {
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let put = KeyRequest::put(&self.key(name), &value, None, &condition(name, expect)?);
        self.own_writes.forget(name);
        let answer = self.write(put, by).await?;
        let node = match answer.node {
            // If the key has the wanted value, another attempt of this call wrote it, or another client that wanted
            // the same value.
            None if answer.was_retried => {
                self.get(name, by).await?.filter(|node| node.has_value(&value))
            }
            node => node,
        };
        let index = node.ok_or_else(|| DcsError::conflict(name))?.modified_index;
        self.own_writes.record_write(index);
        self.own_writes.remember(name, KeyValue { value, version: index, lease: () });
        Ok(version(index))
    }

    /// Always writes, because only that keeps the key alive.
    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let key = self.key(&format!("members/{}", self.me));
        let put = KeyRequest::put(&key, &value, Some(self.ttl()), &Condition::None);
        self.write(put, by).await.map(drop)
    }

    /// Creates the key with a value that no other call writes, and then empties it. So a lost answer can be told from a
    /// lost race. The first value expires, so a member that dies in between leaves nothing behind.
    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let (key, lost) = (self.key(INITIALIZE_KEY), || DcsError::conflict(INITIALIZE_KEY));
        let claim = format!("{CLAIM}{} at {}", self.me, boottime().0);
        let create = KeyRequest::put(&key, &claim, Some(self.ttl()), &Condition::Absent);
        let answer = self.write(create, by).await?;
        let created = match answer.node {
            None if answer.was_retried => self.get(INITIALIZE_KEY, by).await?,
            node => node,
        };
        let created = created.filter(|node| node.has_value(&claim)).ok_or_else(lost)?;
        let answer = self.write(KeyRequest::put(&key, "", None, &created.unchanged()), by).await?;
        let emptied = match answer.node {
            None if answer.was_retried => self.get(INITIALIZE_KEY, by).await?,
            node => node,
        };
        let emptied = emptied
            .filter(|node| node.has_value("") && node.created_index == created.created_index);
        self.own_writes.record_write(emptied.ok_or_else(lost)?.modified_index);
        Ok(())
    }

    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget(name);
        // etcd ignores `prevExist` in a deletion, and an absent key needs none.
        if expect != Expect::Absent {
            let delete = KeyRequest::delete(&self.key(name), &condition(name, expect)?);
            let answer = self.write(delete, by).await?;
            if answer.was_retried {
                self.own_writes.record_write(answer.index);
            }
            if answer.node.is_some() || expect == Expect::Anything {
                return Ok(());
            }
            if !answer.was_retried {
                return Err(DcsError::conflict(name));
            }
        }
        self.get(name, by).await?.map_or(Ok(()), |_| Err(DcsError::conflict(name)))
    }

    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget_all();
        let answer = self.write(KeyRequest::delete_directory(&self.key("")), by).await?;
        if answer.was_retried {
            self.own_writes.record_write(answer.index);
        }
        Ok(())
    }
}
