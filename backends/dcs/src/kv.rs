//! Shared parts of the backends for flat key-value stores: the operations of [`Dcs`](crate::Dcs) as
//! writes of keys, what a member remembers of the DCS, and the task that watches it.
//!
//! A backend provides three things: the leader key ([`LeaderKey`]), the other records
//! ([`Records`]), and reading and watching ([`KvStore`]). Never in here: code for one
//! particular DCS.

mod hedge;
mod kv_dcs;
mod own_writes;
mod retry_backoff;
mod store_lease;
pub mod watch_cache;
mod watch_task;

pub use crate::kv::hedge::{MAX_ATTEMPTS, hedged};
pub use crate::kv::kv_dcs::KvDcs;
pub use crate::kv::own_writes::{OwnWrites, UNKNOWN_REVISION, WriteMark};
pub use crate::kv::retry_backoff::RetryBackoff;
pub use crate::kv::store_lease::StoreLease;
pub use crate::kv::watch_task::WatchNotifier;

use crate::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, Expect, GroupViews, Scope,
    ServerStatus, Status, Timing, Version,
};
use async_trait::async_trait;

/// The leader key. Each method behaves as the corresponding method of [`Dcs`](crate::Dcs).
#[async_trait]
pub trait LeaderKey: Send + Sync + 'static {
    /// See [`Dcs::acquire_leader`](crate::Dcs::acquire_leader).
    async fn acquire(&self, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::take_leader`](crate::Dcs::take_leader).
    async fn take(&self, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::renew_leader`](crate::Dcs::renew_leader).
    async fn renew(&self, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::rewrite_leader`](crate::Dcs::rewrite_leader).
    async fn rewrite(&self, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::revoke_leader`](crate::Dcs::revoke_leader).
    async fn revoke(&self, version: Version, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::release_leader`](crate::Dcs::release_leader).
    async fn release(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError>;
}

/// Every key but the leader key; `name` is the part after the cluster's prefix.
#[async_trait]
pub trait Records: Send + Sync + 'static {
    /// Writes the key if the expectation is met, and returns the new version.
    ///
    /// # Errors
    /// `Conflict`: the expectation was not met.
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError>;

    /// Writes this member's record, bound to its lease, unless neither has changed. See
    /// [`Dcs::write_member`](crate::Dcs::write_member).
    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError>;

    /// Takes part in the race for the bootstrap: writes `initialize` with the empty value, only if
    /// the key is absent. All contenders write the same bytes, so a lost answer must not be taken
    /// for a lost race, nor a lost race for a lost answer.
    ///
    /// # Errors
    /// `Conflict`: another member bootstraps.
    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError>;

    /// Deletes the key if the expectation is met. Deleting an absent key is an error only if a
    /// version was expected.
    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError>;

    /// See [`Dcs::delete_cluster`](crate::Dcs::delete_cluster).
    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError>;
}

/// A flat key-value store; [`KvDcs`] makes a [`Dcs`](crate::Dcs) of it.
#[async_trait]
pub trait KvStore: LeaderKey + Records {
    /// The type of the store's lease or session identifiers.
    type Lease: Clone + Send + Sync + 'static;

    /// See [`Dcs::kind`](crate::Dcs::kind).
    const KIND: &'static str;

    /// See [`Dcs::shortest_ttl`](crate::Dcs::shortest_ttl).
    const SHORTEST_TTL: u32 = Timing::SHORTEST_TTL;

    /// See [`Dcs::longest_ttl`](crate::Dcs::longest_ttl).
    fn longest_ttl(&self) -> Option<u32> {
        None
    }

    /// See [`Dcs::registration_failure`](crate::Dcs::registration_failure).
    fn registration_failure(&self) -> Option<String> {
        None
    }

    /// The state of the DCS that this member remembers.
    fn own_writes(&self) -> &OwnWrites<Self::Lease>;

    /// See [`Dcs::set_timing`](crate::Dcs::set_timing).
    fn apply_timing(&self, timing: Timing);

    /// Reads every key of the cluster, as agreed by the majority of the DCS.
    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError>;

    /// The place of the cluster; `None` if this DCS has no Citus groups.
    fn scope(&self) -> Option<&Scope> {
        None
    }

    /// See [`Dcs::list_clusters`](crate::Dcs::list_clusters).
    async fn read_clusters(&self, _by: Deadline) -> Result<ClusterViews, DcsError> {
        Ok(ClusterViews::new())
    }

    /// See [`Dcs::load_groups`](crate::Dcs::load_groups). The answer may include groups without records.
    async fn read_groups(
        &self,
        _only: Option<CitusGroup>,
        _by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        Err(DcsError::groups_unsupported(Self::KIND))
    }

    /// Reads all keys into the copy, follows the DCS from there, and reports each change. Ends with
    /// the first error. It need not report what it missed: the caller then discards the copy and
    /// starts a new watch.
    ///
    /// Sets `was_established` when the copy is usable. Returns the reason for the end, for the log.
    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String;

    /// See [`Dcs::servers`](crate::Dcs::servers).
    async fn servers(&self, _by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        Ok(Vec::new())
    }
}
