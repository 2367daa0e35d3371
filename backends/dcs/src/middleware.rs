//! Middleware for [`Dcs`]: runs code before and after each call, for example to measure or to check
//! it. Every method that a backend may implement is forwarded to the wrapped one.

use crate::{
    Change, CitusGroup, ClusterView, ClusterViews, Dcs, DcsError, Deadline, Expect, Freshness,
    GroupViews, MemberName, Record, ServerStatus, Status, Timing, Version,
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use std::sync::Arc;

/// Code that runs around each call.
pub trait DcsMiddleware: Send + std::marker::Sync + 'static {
    /// Runs `work`, the call itself, which has not begun. `what` names the call; `by` is its
    /// deadline.
    fn call<T: Send>(
        &self,
        what: &'static str,
        by: Deadline,
        work: impl Future<Output = Result<T, DcsError>> + Send,
    ) -> impl Future<Output = Result<T, DcsError>> + Send;

    /// As [`DcsMiddleware::call`], for the calls whose answer is a statement about the leader lock.
    fn verdict(
        &self,
        what: &'static str,
        by: Deadline,
        work: impl Future<Output = Result<(), DcsError>> + Send,
    ) -> impl Future<Output = Result<(), DcsError>> + Send {
        self.call(what, by, work)
    }
}

/// Wraps this backend in the middleware.
pub fn with(middleware: impl DcsMiddleware, store: Arc<dyn Dcs>) -> Arc<dyn Dcs> {
    Arc::new(WithMiddleware { middleware, store })
}

struct WithMiddleware<A> {
    middleware: A,
    store: Arc<dyn Dcs>,
}

#[async_trait]
impl<A: DcsMiddleware> Dcs for WithMiddleware<A> {
    fn kind(&self) -> &'static str {
        self.store.kind()
    }

    fn set_timing(&self, timing: Timing) {
        self.store.set_timing(timing);
    }

    fn shortest_ttl(&self) -> u32 {
        self.store.shortest_ttl()
    }

    fn longest_ttl(&self) -> Option<u32> {
        self.store.longest_ttl()
    }

    fn registration_failure(&self) -> Option<String> {
        self.store.registration_failure()
    }

    fn report_silent(&self, member: &MemberName, silent_ms: u64) {
        self.store.report_silent(member, silent_ms);
    }

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        let what = match freshness {
            Freshness::Latest => "load",
            Freshness::Watched => "load watched",
        };
        self.middleware.call(what, by, self.store.load(freshness, by)).await
    }

    async fn list_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        self.middleware.call("list clusters", by, self.store.list_clusters(by)).await
    }

    async fn load_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        self.middleware.call("load groups", by, self.store.load_groups(only, by)).await
    }

    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.verdict("acquire leader", by, self.store.acquire_leader(by)).await
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.verdict("take leader", by, self.store.take_leader(by)).await
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.verdict("renew leader", by, self.store.renew_leader(by)).await
    }

    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.verdict("rewrite leader", by, self.store.rewrite_leader(by)).await
    }

    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.middleware.call("revoke leader", by, self.store.revoke_leader(version, by)).await
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        self.middleware.verdict("release leader", by, self.store.release_leader(status, by)).await
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let what = match record {
            Record::Member(_) => "write member",
            Record::Status(_) => "write status",
            Record::Failsafe(_) => "write failsafe",
            Record::Initialize(_) => "write initialize",
            Record::Config(_) => "write config",
            Record::Operation(_) => "write operation",
            Record::Failover(_) => "write failover",
            Record::Sync(_) => "write sync",
            Record::History(_) => "write history",
            Record::Events(_) => "write events",
        };
        self.middleware.call(what, by, self.store.write(record, expect, by)).await
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.call("delete initialize", by, self.store.delete_initialize(by)).await
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.middleware.call("delete sync", by, self.store.delete_sync(expect, by)).await
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        self.middleware.call("delete cluster", by, self.store.delete_cluster(by)).await
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        self.store.watch()
    }

    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        // A token may lack the right for this, which is no failure of the store.
        self.store.servers(by).await
    }

    async fn wait_for_removal(&self) -> String {
        self.store.wait_for_removal().await
    }
}
