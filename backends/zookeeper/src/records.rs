//! All records except the leader key. A write is conditional if requested, and creates the node and its
//! parents if they are missing.
//!
//! `sync` is never deleted, as in Patroni: the value `{}` replaces it, and is read as an absent record.

use crate::lock::commit;
use crate::session::Session;
use crate::store::{DELETED_VALUE, ZooKeeperStore, is_deleted};
use async_trait::async_trait;
use hathi_dcs::kv::Records;
use hathi_dcs::kv::watch_cache::{KeyValue, version};
use hathi_dcs::{DcsError, Deadline, Expect, Version};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use zookeeper_client::{CreateMode, Error};

/// Number of attempts if the node changes between the read and the write.
const MAX_ATTEMPTS: u32 = 4;

fn too_many_conflicts<T>() -> Result<T, Error> {
    // `call` tries again after a pause.
    Err(Error::ConnectionLoss)
}

impl ZooKeeperStore {
    /// Creates the node; `None` if it exists already.
    async fn create_node(
        &self,
        session: &Session,
        name: &str,
        value: &str,
        mode: CreateMode,
    ) -> Result<Option<i32>, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let options = mode.with_acls(self.acl_list());
            match session.client.create(&self.path(name), value.as_bytes(), &options).await {
                Ok(_) => return Ok(Some(0)),
                Err(Error::NodeExists) => return Ok(None),
                Err(Error::NoNode) => self.create_parents(session, name).await?,
                Err(error) => return Err(error),
            }
        }
        too_many_conflicts()
    }

    /// Writes the record if the expectation is met, and returns the new version; `None` if it was not met.
    /// `is_retry`: an earlier attempt of this call may have written.
    async fn set_on(
        &self,
        session: &Session,
        name: &str,
        value: &str,
        expect: Expect,
        is_retry: bool,
    ) -> Result<Option<i32>, Error> {
        let path = self.path(name);
        let set = |version| session.client.set_data(&path, value.as_bytes(), version);
        let create = || self.create_node(session, name, value, CreateMode::Persistent);
        for _ in 0..MAX_ATTEMPTS {
            match expect {
                Expect::Anything => {
                    match set(None).await {
                        Ok(stat) => return Ok(Some(stat.version)),
                        Err(Error::NoNode) => {}
                        Err(error) => return Err(error),
                    }
                    if let Some(created) = create().await? {
                        return Ok(Some(created));
                    }
                }
                Expect::Absent => {
                    if let Some(created) = create().await? {
                        return Ok(Some(created));
                    }
                    match self.read_node(session, name).await? {
                        Some((stored, stat)) if is_deleted(name, &stored) => {
                            match set(Some(stat.version)).await {
                                Ok(stat) => return Ok(Some(stat.version)),
                                Err(Error::BadVersion | Error::NoNode) => {}
                                Err(error) => return Err(error),
                            }
                        }
                        // An earlier attempt of this call wrote the value, or another client that wanted the
                        // same one.
                        Some((stored, stat)) if is_retry && stored == value => {
                            return Ok(Some(stat.version));
                        }
                        Some(_) => return Ok(None),
                        None => {}
                    }
                }
                Expect::Version(Version(expected_version)) => {
                    let Ok(expected_version) = i32::try_from(expected_version) else {
                        return Ok(None);
                    };
                    match set(Some(expected_version)).await {
                        Ok(stat) => return Ok(Some(stat.version)),
                        Err(Error::NoNode) => return Ok(None),
                        Err(Error::BadVersion) if is_retry => {}
                        Err(Error::BadVersion) => return Ok(None),
                        Err(error) => return Err(error),
                    }
                    let own_write =
                        self.read_node(session, name).await?.filter(|(stored, stat)| {
                            stored == value && Some(stat.version) == expected_version.checked_add(1)
                        });
                    return Ok(own_write.map(|(_, stat)| stat.version));
                }
            }
        }
        too_many_conflicts()
    }

    async fn set_member_on(&self, session: &Session, name: &str, value: &str) -> Result<(), Error> {
        let path = self.path(name);
        for _ in 0..MAX_ATTEMPTS {
            match session.client.set_data(&path, value.as_bytes(), None).await {
                Ok(stat) if stat.ephemeral_owner == session.id => return Ok(()),
                // The node is bound to the session from before an agent restart, or to none.
                Ok(stat) => {
                    let mut writer = session.client.new_multi_writer();
                    writer.add_delete(&path, Some(stat.version))?;
                    let ephemeral = CreateMode::Ephemeral.with_acls(self.acl_list());
                    writer.add_create(&path, value.as_bytes(), &ephemeral)?;
                    match commit(writer).await {
                        Ok(()) => return Ok(()),
                        Err(Error::NoNode | Error::BadVersion | Error::NodeExists) => continue,
                        Err(error) => return Err(error),
                    }
                }
                Err(Error::NoNode) => {}
                Err(error) => return Err(error),
            }
            if self.create_node(session, name, value, CreateMode::Ephemeral).await?.is_some() {
                return Ok(());
            }
        }
        too_many_conflicts()
    }

    /// Creates the node on a session of this member, which no other member has, and then again without a
    /// session. A member that dies in between leaves nothing behind. `won`: an earlier attempt of this call
    /// came that far.
    async fn begin_on(&self, session: &Session, won: &AtomicBool) -> Result<bool, Error> {
        let name = "initialize";
        let created = self.create_node(session, name, "", CreateMode::Ephemeral).await?;
        let version = match created {
            Some(version) => version,
            None => match self.read_node(session, name).await? {
                Some((_, stat)) if self.sessions.is_own(stat.ephemeral_owner) => stat.version,
                Some((value, stat)) => {
                    let is_persistent = stat.ephemeral_owner == 0 && value.is_empty();
                    return Ok(is_persistent && won.load(Ordering::Relaxed));
                }
                None => return too_many_conflicts(),
            },
        };
        won.store(true, Ordering::Relaxed);
        let path = self.path(name);
        let mut writer = session.client.new_multi_writer();
        writer.add_delete(&path, Some(version))?;
        writer.add_create(&path, b"", &CreateMode::Persistent.with_acls(self.acl_list()))?;
        match commit(writer).await {
            Ok(()) => Ok(true),
            Err(Error::NoNode | Error::BadVersion | Error::NodeExists) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes the record; false if the expectation was not met.
    async fn delete_on(
        &self,
        session: &Session,
        name: &str,
        expect: Expect,
        is_retry: bool,
    ) -> Result<bool, Error> {
        let is_never_deleted = name == "sync";
        let exists = |stored: &Option<(String, zookeeper_client::Stat)>| {
            stored.as_ref().is_some_and(|(value, _)| !is_deleted(name, value))
        };
        let expected_version = match expect {
            Expect::Absent => return Ok(!exists(&self.read_node(session, name).await?)),
            Expect::Anything
                if is_never_deleted && !exists(&self.read_node(session, name).await?) =>
            {
                return Ok(true);
            }
            Expect::Anything => None,
            Expect::Version(Version(expected_version)) => match i32::try_from(expected_version) {
                Ok(expected_version) => Some(expected_version),
                Err(_) => return Ok(false),
            },
        };
        let path = self.path(name);
        let result = if is_never_deleted {
            session
                .client
                .set_data(&path, DELETED_VALUE.as_bytes(), expected_version)
                .await
                .map(drop)
        } else {
            session.client.delete(&path, expected_version).await
        };
        match result {
            Ok(()) => Ok(true),
            Err(Error::NoNode) if expected_version.is_none() => Ok(true),
            Err(Error::NoNode | Error::BadVersion) if is_retry => {
                Ok(!exists(&self.read_node(session, name).await?))
            }
            Err(Error::NoNode | Error::BadVersion) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes the cluster's node and everything below it.
    async fn delete_all_on(&self, session: &Session) -> Result<(), Error> {
        let mut paths = vec![self.root.clone()];
        let mut index = 0;
        while let Some(path) = paths.get(index).cloned() {
            match session.client.list_children(&path).await {
                Ok(children) => {
                    paths.extend(children.iter().map(|child| format!("{path}/{child}")));
                }
                Err(Error::NoNode) => {}
                Err(error) => return Err(error),
            }
            index += 1;
        }
        for path in paths.iter().rev() {
            match session.client.delete(path, None).await {
                Ok(()) | Err(Error::NoNode) => {}
                // Another client created a node meanwhile.
                Err(Error::NotEmpty) => return too_many_conflicts(),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Creates the missing parents of a node.
    pub(crate) async fn create_parents(&self, session: &Session, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        let parent = path.rsplit_once('/').map_or("/", |(parent, _)| parent);
        let options = CreateMode::Persistent.with_acls(self.acl_list());
        session.client.mkdir(parent, &options).await
    }

    /// Runs the steps of a write, and counts it whatever its outcome.
    async fn write<T, F>(
        &self,
        by: Deadline,
        steps: impl Fn(Arc<Session>) -> F + Send,
    ) -> Result<T, DcsError>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let result = self.call(by, steps).await;
        self.record_write();
        result?.map_err(|error| DcsError::unreachable(self.sessions.store(), 0, error))
    }
}

#[async_trait]
impl Records for ZooKeeperStore {
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.own_writes.forget(name);
        let (is_retry, new_value) = (&AtomicBool::new(false), value.as_str());
        let steps = |session: Arc<Session>| async move {
            let is_repeated = is_retry.swap(true, Ordering::Relaxed);
            self.set_on(&session, name, new_value, expect, is_repeated).await
        };
        let number = self.write(by, steps).await?.ok_or_else(|| DcsError::conflict(name))?;
        let number = i64::from(number);
        self.own_writes.remember(name, KeyValue { value, version: number, lease: 0 });
        Ok(version(number))
    }

    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let name = format!("members/{}", self.me);
        let session = self.sessions.get(by).await?;
        let same = |entry: KeyValue<i64>| entry.value == value && entry.lease == session.id;
        if self.own_writes.cached_entry(&name).is_some_and(same)
            && self.sessions.record_renewal(&session).is_ok()
        {
            return Ok(());
        }
        drop(session);
        self.own_writes.forget(&name);
        let (path, new_value) = (name.as_str(), value.as_str());
        let steps = |session: Arc<Session>| async move {
            self.set_member_on(&session, path, new_value).await?;
            self.sessions.record_renewal(&session)?;
            Ok(session.id)
        };
        let lease = self.write(by, steps).await?;
        self.own_writes.remember(&name, KeyValue { value, version: 0, lease });
        Ok(())
    }

    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let won = &AtomicBool::new(false);
        let steps = |session: Arc<Session>| async move { self.begin_on(&session, won).await };
        if self.write(by, steps).await? { Ok(()) } else { Err(DcsError::conflict("initialize")) }
    }

    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget(name);
        let is_retry = &AtomicBool::new(false);
        let steps = |session: Arc<Session>| async move {
            let is_repeated = is_retry.swap(true, Ordering::Relaxed);
            self.delete_on(&session, name, expect, is_repeated).await
        };
        if self.write(by, steps).await? { Ok(()) } else { Err(DcsError::conflict(name)) }
    }

    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget_all();
        let steps = |session: Arc<Session>| async move { self.delete_all_on(&session).await };
        self.write(by, steps).await
    }
}
