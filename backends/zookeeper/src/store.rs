//! [`KvStore`] for ZooKeeper: reads of all records, and the state that calls and the watch share.

use crate::config::{Credentials, acl_list};
use crate::session::{Session, Sessions};
use async_trait::async_trait;
use futures::future::try_join_all;
use hathi_dcs::kv::watch_cache::{self, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, WatchNotifier};
use hathi_dcs::sections::ZooKeeperSection;
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, GroupViews, MemberName,
    PendingCredentials, Renewable, Scope, Timing,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use tokio::sync::Notify;
use zookeeper_client::{Acl, Acls, Error};

/// A key's value, with the number of its session; 0: no session.
pub(crate) type Entry = watch_cache::KeyValue<i64>;
pub(crate) type Keys = BTreeMap<String, Entry>;

/// The leader comes first: a client that reads that the lock is free then also reads what was written before
/// that.
const RECORD_NAMES: [&str; 10] = [
    "leader",
    "status",
    "config",
    "initialize",
    "sync",
    "failover",
    "history",
    "failsafe",
    "operation",
    "events",
];

/// Converts bytes of the store to text. Invalid UTF-8 is unusable anyway, and is read as such.
pub(crate) fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes)
        .unwrap_or_else(|bad| String::from_utf8_lossy(bad.as_bytes()).into_owned())
}

/// Value that means that there is no `sync` record.
pub(crate) const DELETED_VALUE: &str = "{}";

/// True if this value means that the record was deleted.
pub(crate) fn is_deleted(name: &str, value: &str) -> bool {
    name == "sync" && value.trim() == DELETED_VALUE
}

/// Returns the node of a Citus group, or that of the scope.
fn root_of(scope: &Scope, group: Option<CitusGroup>) -> String {
    scope.prefix_of(group).trim_end_matches('/').to_owned()
}

/// State that the calls and the watch share.
pub struct ZooKeeperStore {
    scope: Scope,
    /// `/service/batman`, without a slash at the end.
    pub(crate) root: String,
    pub(crate) me: MemberName,
    pub(crate) sessions: Sessions,
    /// Its revisions count this member's own writes: a read that began after the n-th write has number n.
    pub(crate) own_writes: OwnWrites<i64>,
    writes: AtomicI64,
    /// Notified after a write of this member, so that the watch need not wait for the event.
    pub(crate) changed: Notify,
    acls: Vec<Acl>,
}

impl ZooKeeperStore {
    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    pub(crate) fn acl_list(&self) -> Acls<'_> {
        if self.acls.is_empty() { Acls::anyone_all() } else { Acls::new(&self.acls) }
    }

    /// Notes that this member wrote something, or may have written.
    pub(crate) fn record_write(&self) {
        self.own_writes.record_write(self.writes.fetch_add(1, Ordering::AcqRel) + 1);
        self.changed.notify_one();
    }

    /// Reads every record below `root`, node after node, in two rounds. The result is not the state of one moment.
    pub(crate) async fn read_on(
        &self,
        session: &Session,
        root: &str,
        linearizable: bool,
    ) -> Result<Keys, Error> {
        let client = &session.client;
        let path = |name: &str| format!("{root}/{name}");
        let barrier = if linearizable { Some(self.barrier(session)?) } else { None };
        let fixed: Vec<_> =
            RECORD_NAMES.iter().map(|name| (*name, client.get_data(&path(name)))).collect();
        let members = path("members");
        let members = client.list_children(&members);
        if let Some(barrier) = barrier {
            barrier.await?;
        }
        let mut keys = Keys::new();
        let mut take =
            |name: String, read: Result<(Vec<u8>, zookeeper_client::Stat), Error>| match read {
                // A node with children of other clients is a directory and no record.
                Ok((_, stat)) if stat.num_children > 0 => Ok(()),
                Ok((data, stat)) => {
                    let value = text(data);
                    let (version, lease) = (i64::from(stat.version), stat.ephemeral_owner);
                    if !is_deleted(&name, &value) {
                        keys.insert(name, Entry { value, version, lease });
                    }
                    Ok(())
                }
                Err(Error::NoNode) => Ok(()),
                Err(error) => Err(error),
            };
        for (name, read) in fixed {
            take(name.to_owned(), read.await)?;
        }
        let members = match members.await {
            Ok(members) => members,
            Err(Error::NoNode) => Vec::new(),
            Err(error) => return Err(error),
        };
        let members = members.into_iter().map(|member| format!("members/{member}"));
        let members: Vec<_> = members.map(|name| (client.get_data(&path(&name)), name)).collect();
        for (read, name) in members {
            take(name, read.await)?;
        }
        Ok(keys)
    }

    /// Reads all Citus groups at the same time, or one of them, behind one barrier.
    async fn read_groups_on(
        &self,
        session: &Session,
        only: Option<CitusGroup>,
    ) -> Result<GroupViews, Error> {
        self.barrier(session)?.await?;
        let parent = root_of(&self.scope, None);
        let groups: Vec<CitusGroup> = match only {
            Some(group) => vec![group],
            None => match session.client.list_children(&parent).await {
                Ok(names) => names.iter().filter_map(|name| name.parse().ok()).collect(),
                Err(Error::NoNode) => Vec::new(),
                Err(error) => return Err(error),
            },
        };
        let mut reads = Vec::new();
        for group in groups {
            reads.push(async move {
                let keys = self.read_on(session, &root_of(&self.scope, Some(group)), false).await;
                keys.map(|keys| (group, view_of(&keys)))
            });
        }
        Ok(try_join_all(reads).await?.into_iter().collect())
    }
}

/// One cluster in ZooKeeper, as one member uses it.
pub type ZooKeeper = KvDcs<ZooKeeperStore>;

/// Creates the backend. This uses neither the network nor a file; the first call does. Refused credentials
/// are then reported as `Refused`, an unreadable certificate as `NotRetriable`.
pub fn open(
    config: ZooKeeperSection,
    scope: Scope,
    me: MemberName,
    timing: Timing,
) -> Arc<ZooKeeper> {
    KvDcs::new(Arc::new(ZooKeeperStore {
        root: root_of(&scope, scope.group()),
        scope,
        own_writes: OwnWrites::new(&me),
        me,
        acls: acl_list(&config),
        sessions: Sessions::new(config, timing),
        writes: AtomicI64::new(0),
        changed: Notify::new(),
    }))
}

impl Renewable for ZooKeeperStore {
    type Config = ZooKeeperSection;

    fn prepare_credentials(&self, config: &ZooKeeperSection) -> Result<PendingCredentials, String> {
        Ok(self.sessions.credentials.prepare(Credentials::read(config)?))
    }
}

#[async_trait]
impl KvStore for ZooKeeperStore {
    type Lease = i64;
    const KIND: &'static str = "zookeeper";

    fn own_writes(&self) -> &OwnWrites<i64> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        self.sessions.set_timing(timing);
    }

    fn longest_ttl(&self) -> Option<u32> {
        self.sessions.longest_ttl()
    }

    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        let (before, revision) = (self.own_writes.write_mark(), self.own_writes.revision());
        let root = self.root.as_str();
        let steps = |session: Arc<Session>| async move { self.read_on(&session, root, true).await };
        let keys = self.call(by, steps).await?;
        let keys = keys.map_err(|error| DcsError::unreachable(self.sessions.store(), 0, error))?;
        // The revisions here count this member's writes, so a read has all that were counted before it.
        self.own_writes.record_read(before, revision, &keys);
        Ok(view_of(&keys))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let parent = &format!("/{}", self.scope.namespace_prefix().trim_matches('/'));
        let list =
            |session: Arc<Session>| async move { session.client.list_children(parent).await };
        match self.call(by, list).await? {
            Ok(names) => Ok(names.into_iter().map(|name| ((name, None), None)).collect()),
            Err(Error::NoNode) => Ok(ClusterViews::new()),
            Err(error) => Err(DcsError::unreachable(self.sessions.store(), 0, error)),
        }
    }

    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let steps =
            |session: Arc<Session>| async move { self.read_groups_on(&session, only).await };
        let groups = self.call(by, steps).await?;
        groups.map_err(|error| DcsError::unreachable(self.sessions.store(), 0, error))
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        let ended = self.follow_nodes(notifier, was_established).await;
        ended.err().unwrap_or_else(|| "the connection is lost".to_owned())
    }
}
