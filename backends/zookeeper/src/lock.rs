//! The leader key: a node that is bound to this member's session.
//!
//! Patroni renews without a request, and binds the node to a new session in two steps, between which another
//! member may win. Here a renewal is a write through the majority and a read, and binding the node is one
//! step. That step names the version of the node that it replaces, and ZooKeeper counts versions from 0 for
//! each new node. So that a late copy of that step takes no later node for the one that it was to replace,
//! each node is written a few times when it is created, in the same step: in turn when this member replaces
//! its own node, else at random.

use crate::session::Session;
use crate::store::ZooKeeperStore;
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::KeyValue;
use hathi_dcs::kv::{LeaderKey, Records};
use hathi_dcs::{DcsError, Deadline, Expect, MemberName, Status, Timing, Version, boottime};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use zookeeper_client::{CreateMode, Error, MultiWriteError, MultiWriter};

const LEADER_KEY: &str = "leader";
/// Number of attempts if the node changes between the read and the write.
const MAX_ATTEMPTS: u32 = 4;

enum LockOwner {
    Mine,
    Theirs(Option<String>),
    Contended,
    /// The session may end before the agent's lease does. With the reason.
    TooShort(String),
}

/// Number of writes, 1 to 16, after which the version of a new node differs from that of the node that it
/// replaces.
fn version_bumps(replaced: Option<i32>) -> u64 {
    match replaced.and_then(|version| u64::try_from(version).ok()) {
        Some(version) => version % 16 + 1,
        None => boottime().0 % 16 + 1,
    }
}

/// Commits the steps of one transaction.
pub(crate) async fn commit(mut writer: MultiWriter<'_>) -> Result<(), Error> {
    match writer.commit().await {
        Ok(_) => Ok(()),
        Err(MultiWriteError::RequestFailed { source })
        | Err(MultiWriteError::OperationFailed { source, .. }) => Err(source),
    }
}

impl ZooKeeperStore {
    /// Creates the node on this member's session, after deleting the node with the version `replaced` if
    /// there is one.
    async fn bind(&self, session: &Session, replaced: Option<i32>) -> Result<(), Error> {
        let path = self.path(LEADER_KEY);
        let me = self.me.as_str().as_bytes();
        let mut writer = session.client.new_multi_writer();
        if replaced.is_some() {
            writer.add_delete(&path, replaced)?;
        }
        let access = self.acl_list();
        writer.add_create(&path, me, &CreateMode::Ephemeral.with_acls(access))?;
        for _ in 0..version_bumps(replaced) {
            writer.add_set_data(&path, me, None)?;
        }
        let result = commit(writer).await;
        self.record_write();
        result
    }

    /// Like `bind`; false if the node was not as expected. The caller then reads it again.
    async fn try_bind(&self, session: &Session, replaced: Option<i32>) -> Result<bool, Error> {
        match self.bind(session, replaced).await {
            Ok(()) => Ok(true),
            Err(Error::NoNode) if replaced.is_none() => {
                self.create_parents(session, LEADER_KEY).await?;
                Ok(false)
            }
            Err(Error::NoNode | Error::NodeExists | Error::BadVersion) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn acquire_on(&self, session: &Session) -> Result<LockOwner, Error> {
        for _ in 0..MAX_ATTEMPTS {
            if self.try_bind(session, None).await? {
                return Ok(LockOwner::Mine);
            }
            match self.read_node(session, LEADER_KEY).await? {
                // Only this process has this session, so an earlier attempt has won the lock: one of this
                // call, or of a call that was given up.
                Some((_, stat)) if stat.ephemeral_owner == session.id => {
                    return Ok(LockOwner::Mine);
                }
                // This member took the lock in an earlier session, whose connection was lost.
                Some((_, stat)) if self.sessions.is_own(stat.ephemeral_owner) => {
                    let is_bound = self.try_bind(session, Some(stat.version)).await?;
                    if is_bound {
                        return Ok(LockOwner::Mine);
                    }
                }
                Some((holder, _)) => return Ok(LockOwner::Theirs(Some(holder))),
                // The node's parent was missing, or the lock was released after the refusal.
                None => {}
            }
        }
        Ok(LockOwner::Contended)
    }

    async fn bind_lock_to_session(&self, session: &Session) -> Result<LockOwner, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let node = self.read_node(session, LEADER_KEY).await?;
            let version = match node {
                Some((_, stat)) if stat.ephemeral_owner == session.id => {
                    return Ok(LockOwner::Mine);
                }
                Some((_, stat)) => Some(stat.version),
                None => None,
            };
            if self.try_bind(session, version).await? {
                return Ok(LockOwner::Mine);
            }
        }
        Ok(LockOwner::Contended)
    }

    /// `must_write`: a node on this session is replaced, too, and so gets another version.
    async fn renew_on(&self, session: &Session, must_write: bool) -> Result<LockOwner, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let version = match self.read_node(session, LEADER_KEY).await? {
                Some((_, stat)) if stat.ephemeral_owner == session.id && !must_write => {
                    return Ok(LockOwner::Mine);
                }
                Some((holder, stat)) if holder == self.me.as_str() => Some(stat.version),
                Some((holder, _)) => return Ok(LockOwner::Theirs(Some(holder))),
                None => None,
            };
            if self.try_bind(session, version).await? {
                return Ok(LockOwner::Mine);
            }
        }
        Ok(LockOwner::Contended)
    }

    /// `may_be_deleted`: an earlier attempt of this call may have deleted the node.
    async fn release_on(
        &self,
        session: &Session,
        status: Option<&str>,
        may_be_deleted: &AtomicBool,
    ) -> Result<LockOwner, Error> {
        let (leader, record) = (self.path(LEADER_KEY), self.path("status"));
        let mut status_exists = true;
        for _ in 0..MAX_ATTEMPTS {
            let version = match self.read_node(session, LEADER_KEY).await? {
                Some((holder, stat)) if holder == self.me.as_str() => stat.version,
                None if may_be_deleted.load(Ordering::Relaxed) => return Ok(LockOwner::Mine),
                node => return Ok(LockOwner::Theirs(node.map(|(holder, _)| holder))),
            };
            let mut writer = session.client.new_multi_writer();
            if let Some(status) = status {
                let status = status.as_bytes();
                if status_exists {
                    writer.add_set_data(&record, status, None)?
                } else {
                    let persistent = CreateMode::Persistent.with_acls(self.acl_list());
                    writer.add_create(&record, status, &persistent)?;
                }
            }
            writer.add_delete(&leader, Some(version))?;
            may_be_deleted.store(true, Ordering::Relaxed);
            let result = commit(writer).await;
            self.record_write();
            match result {
                Ok(()) => return Ok(LockOwner::Mine),
                Err(Error::NoNode | Error::NodeExists | Error::BadVersion) => {
                    may_be_deleted.store(false, Ordering::Relaxed);
                    status_exists = !status_exists;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(LockOwner::Contended)
    }

    fn to_lock_result(&self, result: Result<LockOwner, Error>) -> Result<(), DcsError> {
        match result {
            Ok(LockOwner::Mine) => Ok(()),
            Ok(LockOwner::Theirs(holder)) => {
                Err(DcsError::NotOwner { holder: holder.map(MemberName) })
            }
            Ok(LockOwner::Contended) => {
                let why = "the leader key changed at every attempt";
                Err(DcsError::unreachable(self.sessions.store(), 0, why))
            }
            // The agent learns the longest ttl and requests a shorter one, if a shorter one is possible.
            Ok(LockOwner::TooShort(why)) => Err(match self.sessions.longest_ttl() {
                Some(longest) if longest < Timing::SHORTEST_TTL => {
                    DcsError::NotRetriable { store: self.sessions.store(), why }
                }
                _ => DcsError::unreachable(self.sessions.store(), 0, why),
            }),
            Err(error) => Err(DcsError::unreachable(self.sessions.store(), 0, error)),
        }
    }

    /// Runs the steps that take or confirm the lock, but only on a session that outlives the lease. Each
    /// attempt may have another session.
    async fn run_lock_steps<'a, F>(
        &'a self,
        by: Deadline,
        steps: impl Fn(Arc<Session>) -> F + Send,
    ) -> Result<(), DcsError>
    where
        F: Future<Output = Result<LockOwner, Error>> + Send + 'a,
    {
        let on_a_long_session = move |session: Arc<Session>| {
            let steps = steps(session.clone());
            async move {
                match session.too_short.clone() {
                    Some(why) => Ok(LockOwner::TooShort(why)),
                    None => self.renew_if_owner(&session, steps.await?),
                }
            }
        };
        let result = self.call(by, on_a_long_session).await?;
        self.to_lock_result(result)
    }

    fn renew_if_owner(&self, session: &Session, owner: LockOwner) -> Result<LockOwner, Error> {
        if let LockOwner::Mine = owner {
            self.sessions.record_renewal(session)?;
        }
        Ok(owner)
    }
}

#[async_trait]
impl LeaderKey for ZooKeeperStore {
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError> {
        let steps = |session: Arc<Session>| async move { self.acquire_on(&session).await };
        self.run_lock_steps(by, steps).await
    }

    async fn take(&self, by: Deadline) -> Result<(), DcsError> {
        let steps =
            |session: Arc<Session>| async move { self.bind_lock_to_session(&session).await };
        self.run_lock_steps(by, steps).await
    }

    async fn renew(&self, by: Deadline) -> Result<(), DcsError> {
        let steps = |session: Arc<Session>| async move { self.renew_on(&session, false).await };
        self.run_lock_steps(by, steps).await
    }

    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError> {
        let steps = |session: Arc<Session>| async move { self.renew_on(&session, true).await };
        self.run_lock_steps(by, steps).await
    }

    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.delete(LEADER_KEY, Expect::Version(version), by).await
    }

    /// Writes the status and deletes the node in one step, so that the lock is never free without the status.
    /// The session stays, and with it this member's record. (Patroni closes the session.)
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let status = status.map(Status::to_wire);
        let (wire, may_be_deleted) = (status.as_deref(), &AtomicBool::new(false));
        if status.is_some() {
            self.own_writes.forget("status");
        }
        let steps = |session: Arc<Session>| async move {
            self.release_on(&session, wire, may_be_deleted).await
        };
        let result = self.call(by, steps).await?;
        self.to_lock_result(result)?;
        if let Some(value) = status {
            self.own_writes.remember("status", KeyValue { value, version: 0, lease: 0 });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a row of nodes that this member replaces one by one, no two neighbours have the same version. So a late
    /// copy of a request binds the key to no earlier session.
    #[test]
    fn a_new_node_has_another_version() {
        let mut version = 0;
        for _ in 0..40 {
            let next = i32::try_from(version_bumps(Some(version))).expect("16 at most");
            assert!(next != version && (1..=16).contains(&next), "{version}, {next}");
            version = next;
        }
        assert!((1..=16).contains(&version_bumps(None)));
    }
}
