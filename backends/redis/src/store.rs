//! [`KvStore`] for Redis: reads of all keys, and the state that calls and the watch share.

use crate::config::Credentials;
use crate::server::{ScriptReply, Servers, number, text};
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::{self, group_views_of, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, WatchNotifier};
use hathi_dcs::sections::RedisSection;
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, GroupViews, MemberName, Millis,
    PendingCredentials, Renewable, Scope, ServerStatus, Timing, boottime,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// A key's value, with the name of its lease; empty: no lease.
pub(crate) type Entry = watch_cache::KeyValue<String>;
pub(crate) type Keys = BTreeMap<String, Entry>;

/// State that the calls and the watch share.
pub struct RedisStore {
    pub(crate) servers: Servers,
    scope: Scope,
    pub(crate) me: MemberName,
    /// Names this process, not only this member, as the owner of the leader key and of the member record.
    pub(crate) lease: String,
    /// End of this member's lock by the last answer, in milliseconds of boottime; 0: it does not hold the
    /// lock.
    pub(crate) held_until: AtomicU64,
    /// The revision of the leader key when this member last bound it.
    pub(crate) leader_revision: AtomicI64,
    pub(crate) own_writes: OwnWrites<String>,
    timing: Mutex<Timing>,
    /// Time of the member record's last renewal, and its ttl in seconds.
    pub(crate) member_renewal: Mutex<Option<(Millis, u32)>>,
    calls: AtomicU64,
}

/// Result of one read of all keys.
pub(crate) struct StoreSnapshot {
    pub revision: i64,
    pub keys: Keys,
    /// Time until the next key expires unless it is renewed, milliseconds.
    pub next_end_ms: Option<u64>,
}

impl RedisStore {
    pub(crate) fn timing(&self) -> Timing {
        *self.timing.lock()
    }

    /// Returns a name that no other call of any member has.
    pub(crate) fn unique_call_id(&self) -> String {
        format!("{}-{}", self.lease, self.calls.fetch_add(1, Ordering::Relaxed))
    }

    /// Notes a write of the key `name`, and returns its revision. Any other reply is a conflict.
    pub(crate) fn record_reply(&self, name: &str, reply: &ScriptReply) -> Result<i64, DcsError> {
        let &ScriptReply::Done(revision) = reply else { return Err(DcsError::conflict(name)) };
        self.own_writes.record_write(revision);
        Ok(revision)
    }

    /// Reads all keys with one script.
    pub(crate) async fn read_all(&self, by: Deadline) -> Result<StoreSnapshot, DcsError> {
        self.load(&["load"], by).await
    }

    async fn load(&self, args: &[&str], by: Deadline) -> Result<StoreSnapshot, DcsError> {
        let ScriptReply::All(parts) = self.servers.call(by, args).await?.reply else {
            return Err(self.servers.unreachable(0, "an invalid answer to a read"));
        };
        let revision = parts.first().map_or(0, number);
        let mut snapshot = StoreSnapshot { revision, keys: Keys::new(), next_end_ms: None };
        for [name, value, version, lease, left] in parts.get(1..).unwrap_or_default().as_chunks().0
        {
            if let Ok(left) = u64::try_from(number(left)) {
                snapshot.next_end_ms =
                    Some(snapshot.next_end_ms.map_or(left, |least| least.min(left)));
            }
            let entry = Entry { value: text(value), version: number(version), lease: text(lease) };
            snapshot.keys.insert(text(name), entry);
        }
        Ok(snapshot)
    }
}

/// One cluster in Redis, as one member uses it.
pub type Redis = KvDcs<RedisStore>;

/// Creates the backend. This uses neither the network nor a file; the first call does. A wrong password is
/// then reported as `Refused`, an unreadable certificate as `NotRetriable`.
pub fn open(config: RedisSection, scope: Scope, me: MemberName, timing: Timing) -> Arc<Redis> {
    // The group follows the hash tag, so that one script can read all groups.
    let group = scope.group().map(|group| format!("/{group}")).unwrap_or_default();
    let prefix = format!("{{{}}}{group}", scope.prefix_of(None).trim_end_matches('/'));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let nanos = now.map_or(0, |since| since.as_nanos());
    static HANDLES: AtomicU64 = AtomicU64::new(0);
    let handle = HANDLES.fetch_add(1, Ordering::Relaxed);
    let lease = format!("{me}-{:x}-{:x}-{nanos:x}-{handle:x}", std::process::id(), boottime().0);
    KvDcs::new(Arc::new(RedisStore {
        servers: Servers::new(config, prefix),
        scope,
        own_writes: OwnWrites::new(&me),
        me,
        lease,
        held_until: AtomicU64::new(0),
        leader_revision: AtomicI64::new(0),
        timing: Mutex::new(timing),
        member_renewal: Mutex::new(None),
        calls: AtomicU64::new(0),
    }))
}

impl Renewable for RedisStore {
    type Config = RedisSection;

    fn prepare_credentials(&self, config: &RedisSection) -> Result<PendingCredentials, String> {
        Ok(self.servers.credentials.prepare(Credentials::read(config)?))
    }
}

#[async_trait]
impl KvStore for RedisStore {
    type Lease = String;
    const KIND: &'static str = "redis";

    fn own_writes(&self) -> &OwnWrites<String> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
    }

    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        let before = self.own_writes.write_mark();
        let snapshot = self.read_all(by).await?;
        self.own_writes.record_read(before, snapshot.revision, &snapshot.keys);
        Ok(view_of(&snapshot.keys))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let (prefix, mut cursor) = (format!("{{{}", self.scope.namespace_prefix()), "0".to_owned());
        let mut clusters = ClusterViews::new();
        loop {
            let ScriptReply::All(parts) =
                self.servers.call(by, &["load", "scan", &cursor]).await?.reply
            else {
                return Err(self.servers.unreachable(0, "an invalid answer to a read"));
            };
            let name =
                |key: String| Some(key.strip_prefix(&prefix)?.rsplit_once('}')?.0.to_owned());
            clusters
                .extend(parts.iter().map(text).filter_map(name).map(|name| ((name, None), None)));
            match parts.first().map(text) {
                Some(next) if next != "0" => cursor = next,
                _ => return Ok(clusters),
            }
        }
    }

    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let wanted = only.map_or_else(|| "all".to_owned(), |group| group.to_string());
        Ok(group_views_of(&self.load(&["load", wanted.as_str()], by).await?.keys))
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        let ended = self.follow_keys(notifier, was_established).await;
        ended.err().unwrap_or_else(|| "the subscription ended".to_owned())
    }

    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        self.servers.list(by).await
    }
}
