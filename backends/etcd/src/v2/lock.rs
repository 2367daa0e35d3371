//! The leader key: this member's name, with a time to live.
//!
//! Every write and the deletion name the index of the write before. Comparing the name alone, as Patroni does, is not
//! enough: the server that receives a write computes the moment of expiry. If that server delays a renewal until
//! after a later one, the key ends earlier than the owner assumes.

use super::EtcdV2Store;
use super::request::{Answer, Condition, KeyRequest, Node};
use async_trait::async_trait;
use hathi_dcs::kv::{LeaderKey, Records};
use hathi_dcs::{DcsError, Deadline, Expect, MemberName, Status, Version};

pub(super) const LEADER_KEY: &str = "leader";
/// Number of attempts if the key changes between the read and the write.
const MAX_ATTEMPTS: u32 = 5;

/// What this process knows of its own writes of the leader key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// The key is not from this process, even if it has this member's name.
    None,
    /// A write was sent, and its outcome is not known.
    Unknown,
    /// The index of the last write.
    WrittenAt(i64),
}

fn too_many_conflicts() -> DcsError {
    DcsError::unreachable("etcd", 0, "the leader key changed at every attempt")
}

impl EtcdV2Store {
    fn not_owner(&self, current: Option<Node>) -> DcsError {
        *self.ownership.lock() = Ownership::None;
        DcsError::NotOwner { holder: current.and_then(|node| node.value).map(MemberName) }
    }

    fn is_mine(&self, node: &Node) -> bool {
        node.has_value(self.me.as_str())
    }

    async fn put_leader(&self, condition: &Condition, by: Deadline) -> Result<Answer, DcsError> {
        *self.ownership.lock() = Ownership::Unknown;
        let (key, ttl) = (self.key(LEADER_KEY), Some(self.ttl()));
        let answer =
            self.write(KeyRequest::put(&key, self.me.as_str(), ttl, condition), by).await?;
        if let Some(node) = &answer.node {
            *self.ownership.lock() = Ownership::WrittenAt(node.modified_index);
        }
        Ok(answer)
    }

    /// Reads the key, and writes it if it is absent or `may_replace` agrees. Finding this member's name is not enough,
    /// because only a write of this call gives the key a whole ttl.
    async fn read_and_put_leader(
        &self,
        may_replace: impl Fn(&Node) -> bool,
        by: Deadline,
    ) -> Result<(), DcsError> {
        for _ in 0..MAX_ATTEMPTS {
            let condition = match self.get(LEADER_KEY, by).await? {
                None => Condition::Absent,
                Some(node) if may_replace(&node) => node.unchanged(),
                other => return Err(self.not_owner(other)),
            };
            if self.put_leader(&condition, by).await?.node.is_some() {
                return Ok(());
            }
        }
        Err(too_many_conflicts())
    }
}

#[async_trait]
impl LeaderKey for EtcdV2Store {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        let before = *self.ownership.lock();
        let answer = self.put_leader(&Condition::Absent, by).await?;
        if answer.node.is_some() {
            return Ok(());
        }
        if before == Ownership::None && !answer.was_retried {
            // The winner may be another process with the same name.
            *self.ownership.lock() = Ownership::None;
            return Err(self.not_owner(self.get(LEADER_KEY, by).await?));
        }
        self.read_and_put_leader(|node| self.is_mine(node), by).await
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        self.read_and_put_leader(|_| true, by).await
    }

    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        let before = *self.ownership.lock();
        if let Ownership::WrittenAt(index) = before {
            let condition = Condition::Unchanged(index, self.me.to_string());
            if self.put_leader(&condition, by).await?.node.is_some() {
                return Ok(());
            }
        }
        self.read_and_put_leader(|node| self.is_mine(node), by).await
    }

    /// Every renewal writes the key.
    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew(by).await
    }

    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.delete(LEADER_KEY, Expect::Version(version), by).await
    }

    /// Writes the status first, so that the lock is never free without it, and only after a read has shown the owner.
    async fn release(&self, mut status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let mut unconfirmed_at = None;
        for _ in 0..MAX_ATTEMPTS {
            let node = match (self.get(LEADER_KEY, by).await?, unconfirmed_at) {
                (Some(node), _) if self.is_mine(&node) => node,
                // Another attempt of this call has deleted the key.
                (None, Some(index)) => {
                    self.own_writes.record_write(index);
                    *self.ownership.lock() = Ownership::None;
                    return Ok(());
                }
                (other, _) => return Err(self.not_owner(other)),
            };
            if let Some(status) = status.take() {
                self.set("status", status.to_wire(), Expect::Anything, by).await?;
            }
            let delete = KeyRequest::delete(&self.key(LEADER_KEY), &node.unchanged());
            let answer = self.write(delete, by).await?;
            if answer.node.is_some() {
                *self.ownership.lock() = Ownership::None;
                return Ok(());
            }
            unconfirmed_at = answer.was_retried.then_some(answer.index);
        }
        Err(too_many_conflicts())
    }
}
