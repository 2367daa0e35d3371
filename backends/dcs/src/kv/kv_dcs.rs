//! Implements [`Dcs`] for a flat key-value store: maps each operation to a key.

use crate::kv::watch_task::WatchTask;
use crate::kv::{KvStore, UNKNOWN_REVISION};
use crate::{
    Change, CitusGroup, ClusterView, ClusterViews, Dcs, DcsError, Deadline, Expect, Freshness,
    GroupViews, History, PendingCredentials, Record, Renewable, ServerStatus, Status, Timing,
    Version,
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use std::sync::{Arc, OnceLock};

/// One cluster in a flat store, as seen by one member.
pub struct KvDcs<S: KvStore> {
    store: Arc<S>,
    watch_task: OnceLock<Arc<WatchTask>>,
}

impl<S: KvStore> KvDcs<S> {
    /// Makes a [`Dcs`] of this store. The watch begins when it is first needed.
    pub fn new(store: Arc<S>) -> Arc<Self> {
        Arc::new(Self { store, watch_task: OnceLock::new() })
    }

    /// The store behind this handle.
    pub fn store(&self) -> &Arc<S> {
        &self.store
    }

    /// The watch, started at the first use. It ends with this handle and its streams.
    fn watch_task(&self) -> Arc<WatchTask> {
        self.watch_task.get_or_init(|| WatchTask::start(self.store.clone())).clone()
    }

    /// Notes a refusal: the copy may be outdated.
    fn record_refusal<T>(&self, result: Result<T, DcsError>) -> Result<T, DcsError> {
        if let Err(DcsError::Conflict { .. } | DcsError::NotOwner { .. }) = &result {
            self.store.own_writes().require_fresh_read();
        }
        result
    }

    /// Reads the DCS after it refused something. If the watch shows something else and receives
    /// nothing more, the watch is started again.
    async fn read_after_refusal(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        // This call precedes the read, so that a refusal during the read requires another one.
        self.store.own_writes().begin_fresh_read();
        let read = self.store.read(by).await;
        let view = read.inspect_err(|_| self.store.own_writes().require_fresh_read())?;
        let (store, expected) = (self.store.clone(), view.clone());
        tokio::spawn(async move {
            if !store.own_writes().copy.matches_or_changes(&expected).await {
                store.own_writes().restart_watch();
            }
        });
        Ok(view)
    }
}

/// True if the view shows a cluster. The removal of a cluster leaves its Pods, and the key `history`.
fn has_records(view: &ClusterView) -> bool {
    let records = ClusterView {
        history: History::default(),
        events: None,
        pending_pods: None,
        ..view.clone()
    };
    records != ClusterView::default()
}

impl<S: KvStore + Renewable> Renewable for KvDcs<S> {
    type Config = S::Config;

    fn prepare_credentials(&self, config: &S::Config) -> Result<PendingCredentials, String> {
        self.store.prepare_credentials(config)
    }
}

#[async_trait]
impl<S: KvStore> Dcs for KvDcs<S> {
    fn kind(&self) -> &'static str {
        S::KIND
    }

    fn set_timing(&self, timing: Timing) {
        self.store.apply_timing(timing);
    }

    fn shortest_ttl(&self) -> u32 {
        S::SHORTEST_TTL
    }

    fn longest_ttl(&self) -> Option<u32> {
        self.store.longest_ttl()
    }

    fn registration_failure(&self) -> Option<String> {
        self.store.registration_failure()
    }

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        match freshness {
            Freshness::Latest => {}
            Freshness::Watched => {
                self.watch_task();
                let own_writes = self.store.own_writes();
                if own_writes.needs_fresh_read() {
                    return self.read_after_refusal(by).await;
                }
                let own_revision = own_writes.revision();
                if own_revision != UNKNOWN_REVISION
                    && let Some(view) = own_writes.copy.view(own_revision, by).await
                {
                    return Ok(view);
                }
            }
        }
        self.store.read(by).await
    }

    async fn list_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        self.store.read_clusters(by).await
    }

    async fn load_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let mut groups = self.store.read_groups(only, by).await?;
        groups.retain(|_, view| has_records(view));
        Ok(groups)
    }

    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.record_refusal(self.store.acquire(by).await)
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.store.take(by).await
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.store.renew(by).await
    }

    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.store.rewrite(by).await
    }

    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.record_refusal(self.store.revoke(version, by).await)
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        self.record_refusal(self.store.release(status, by).await)
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let (key, value) = (record.key(), record.to_wire());
        let is_stored =
            || self.store.own_writes().cached_entry(key).is_some_and(|entry| entry.value == value);
        let written = match record {
            Record::Member(_) => {
                return self.store.set_member(value, by).await.map(|()| Version(0));
            }
            // The leader offers these records in every cycle, and an idle cluster must write nothing.
            Record::Status(_) | Record::Failsafe(_) if is_stored() => Ok(Version(0)),
            Record::Initialize("") if expect == Expect::Absent => {
                self.store.begin_bootstrap(by).await.map(|()| Version(0))
            }
            _ => self.store.set(key, value, expect, by).await,
        };
        self.record_refusal(written)
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        self.store.delete("initialize", Expect::Anything, by).await
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.record_refusal(self.store.delete("sync", expect, by).await)
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        // The groups lie below the scope, and the operator has not seen them in its view.
        if self.store.scope().is_some_and(|scope| scope.group().is_none())
            && let Some(group) = self.load_groups(None, by).await?.into_keys().next()
        {
            let why = format!(
                "the Citus group {group} would be removed with its scope; remove each group by itself, with --group"
            );
            return Err(DcsError::NotRetriable { store: S::KIND.to_owned(), why });
        }
        self.store.delete_all(by).await
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        WatchTask::stream(self.watch_task())
    }

    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        self.store.servers(by).await
    }
}
