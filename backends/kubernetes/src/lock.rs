//! The leader's object: the owner of the lock, and its renewals.
//!
//! `NotOwner` is never answered from memory. It comes from an object that was just read, or from a write that
//! named the object's version and was refused.

use crate::layout::{Changes, ClusterObject, LeaderRecord, now, status as status_changes};
use crate::objects::Object;
use crate::pod;
use crate::store::{KubernetesStore, WriteResult};
use async_trait::async_trait;
use hathi_dcs::kv::LeaderKey;
use hathi_dcs::kv::watch_cache::KeyValue;
use hathi_dcs::{DcsError, Deadline, MemberName, Status, Version};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause between two attempts on an object that changed meanwhile. Some controllers change Endpoints often.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Number of attempts if the object changes between the read and the write.
const MAX_ATTEMPTS: u32 = 20;

fn not_owner(holder: Option<String>) -> DcsError {
    DcsError::NotOwner { holder: holder.map(MemberName) }
}

fn record(object: Option<&Object>) -> LeaderRecord {
    object.map(|object| LeaderRecord::read(&object.annotations)).unwrap_or_default()
}

impl KubernetesStore {
    fn too_many_conflicts(&self) -> DcsError {
        let why = "the leader's object changed at every attempt";
        DcsError::unreachable(self.servers.store(), 0, why)
    }

    /// Returns the address to write with the record, if the Endpoints do not have it yet.
    fn subsets(&self, stored: Option<&Object>) -> Option<Value> {
        if !self.config.use_endpoints {
            return None;
        }
        let pod = self.cache.pod(self.me.as_str());
        let desired = pod::subsets(&self.config, self.me.as_str(), pod.as_ref())?;
        let is_current = stored.is_some_and(|stored| pod::points_at(&desired, stored));
        (!is_current).then_some(desired)
    }

    /// Changes the leader's object only while it names this member. `None`: it does not.
    pub(crate) async fn patch_as_owner(
        &self,
        changes: &Changes,
        by: Deadline,
    ) -> Result<Option<Object>, DcsError> {
        let is_mine =
            |object: &Object| record(Some(object)).leader.as_deref() == Some(self.me.as_str());
        let mut remembered = self.cache.object(ClusterObject::Leader).filter(is_mine);
        for _ in 0..MAX_ATTEMPTS {
            let stored = match remembered.take() {
                Some(object) => Some(object),
                None => self.read_leader(by).await?,
            };
            let Some(object) = stored.filter(is_mine) else { return Ok(None) };
            let unchanged = Some(object.version);
            if let WriteResult::Written(object) =
                self.patch(ClusterObject::Leader, changes, None, unchanged, false, by).await?
            {
                return Ok(Some(object));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(self.too_many_conflicts())
    }

    /// Writes this member's claim over the object that was read, or creates the object.
    async fn claim(&self, current: Option<&Object>, by: Deadline) -> Result<WriteResult, DcsError> {
        if self.config.use_endpoints && self.cache.pod(self.me.as_str()).is_none() {
            // This member's address is in its Pod. Without the address the Endpoints would lead nowhere.
            self.list_all(by).await?;
        }
        let ttl = self.timing().ttl;
        let changes = record(current).claim_changes(self.me.as_str(), ttl, now());
        let subsets = self.subsets(current);
        let may_have_owned = self.may_own_lock.swap(true, Ordering::AcqRel);
        let result = match current {
            Some(object) => {
                let current = Some(object.version);
                self.patch(ClusterObject::Leader, &changes, subsets, current, true, by).await
            }
            None => self.create(ClusterObject::Leader, &changes, subsets, true, by).await,
        }?;
        if let WriteResult::Conflict { was_retried: false }
        | WriteResult::Absent { was_retried: false } = result
        {
            self.may_own_lock.store(may_have_owned, Ordering::Release);
        }
        Ok(result)
    }

    async fn read_leader(&self, by: Deadline) -> Result<Option<Object>, DcsError> {
        self.get(ClusterObject::Leader, true, by).await
    }
}

#[async_trait]
impl LeaderKey for KubernetesStore {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.read_leader(by).await?;
            // Based on the object just read, or on a newer one. The claim names the version that was read.
            let holder = self.cache.lock_holder(self.timing().ttl).filter(|holder| !holder.expired);
            if holder.as_ref().is_none_or(|holder| holder.name != self.me.as_str()) {
                self.may_own_lock.store(false, Ordering::Release);
            }
            if let Some(holder) = holder
                && !self.may_own_lock.load(Ordering::Acquire)
            {
                return Err(not_owner(Some(holder.name)));
            }
            if let WriteResult::Written(_) = self.claim(stored.as_ref(), by).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(self.too_many_conflicts())
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.read_leader(by).await?;
            if let WriteResult::Written(_) = self.claim(stored.as_ref(), by).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(self.too_many_conflicts())
    }

    /// Needs one write in the good case. The remembered object only decides whether that write is tried
    /// before a read.
    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        let is_mine = |record: &LeaderRecord| record.leader.as_deref() == Some(self.me.as_str());
        let remembered = self.cache.object(ClusterObject::Leader);
        let mut stored = remembered.filter(|object| is_mine(&record(Some(object))));
        for _ in 0..MAX_ATTEMPTS {
            let object = match stored.take() {
                Some(remembered) => Some(remembered),
                None => self.read_leader(by).await?,
            };
            let record = record(object.as_ref());
            if record.leader.is_some() && !is_mine(&record) {
                return Err(not_owner(record.leader));
            }
            if let WriteResult::Written(_) = self.claim(object.as_ref(), by).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(self.too_many_conflicts())
    }

    /// Every renewal writes the object.
    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew(by).await
    }

    /// Empties the Endpoints in the same write, so that the Service leads to the former leader no more.
    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        let subsets = self.config.use_endpoints.then(|| json!([]));
        let (changes, unchanged) = (vec![("leader", None)], Some(version.0));
        match self.patch(ClusterObject::Leader, &changes, subsets, unchanged, true, by).await? {
            WriteResult::Written(_) => Ok(()),
            WriteResult::Conflict { .. } | WriteResult::Absent { .. } => {
                Err(DcsError::conflict("leader"))
            }
        }
    }

    /// Writes the status and releases the lock in one write, so that the lock is never free without it.
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let mut changes = vec![("leader", None)];
        if let Some(status) = status {
            self.own_writes.forget("status");
            changes.extend(status_changes(status));
        }
        let subsets = self.config.use_endpoints.then(|| json!([]));
        let mut sent_before = false;
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.read_leader(by).await?;
            let object = match (record(stored.as_ref()).leader, stored) {
                (Some(leader), Some(object)) if leader == self.me.as_str() => object,
                // An earlier attempt of this call has released the lock.
                (None, _) if sent_before => return Ok(()),
                (leader, _) => return Err(not_owner(leader)),
            };
            let (subsets, unchanged) = (subsets.clone(), Some(object.version));
            match self.patch(ClusterObject::Leader, &changes, subsets, unchanged, true, by).await? {
                WriteResult::Written(_) => {
                    self.may_own_lock.store(false, Ordering::Release);
                    if let Some(status) = status {
                        let value = status.to_wire();
                        self.own_writes
                            .remember("status", KeyValue { value, version: 0, lease: () });
                    }
                    return Ok(());
                }
                WriteResult::Conflict { was_retried } | WriteResult::Absent { was_retried } => {
                    sent_before |= was_retried;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(self.too_many_conflicts())
    }
}
