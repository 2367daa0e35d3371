//! The contract between hathi and the DCS.

use crate::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, Failover, Failsafe, GroupViews,
    History, MemberData, MemberName, Record, ServerStatus, Status, StoreRecord, SyncState, Timing,
    Version, check_config,
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use serde::Serialize;
use serde_json::{Map, Value};

/// The required age of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Freshness {
    /// As of this call, agreed by the majority of the DCS. Required for every decision about
    /// leadership.
    Latest,
    /// May come from the local copy that a living watch keeps up to date, so that an idle cluster
    /// costs the DCS nothing. Never older than the last write of this backend, nor than the last
    /// refusal it received. A backend without such a copy, or without a living watch, reads as for
    /// `Latest`.
    Watched,
}

/// The condition under which a write takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Expect {
    /// No condition.
    Anything,
    /// The key does not exist.
    Absent,
    /// The key has exactly this version. Zero is a version like any other. (INV-25)
    Version(Version),
}

/// A record that changed in the DCS. A change only starts the next cycle early; the HA loop must be
/// correct without it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// `initialize`: a bootstrap began, ended or failed.
    Initialize,
    /// `config` or `operation`: the dynamic configuration, or the state of an operation.
    Config,
    /// The leader lock was taken, changed its owner or was released. A renewal is no change.
    Leader,
    /// `members/<name>`: the record of this member.
    Member(MemberName),
    /// `status`: the leader's WAL position, or the positions of the slots.
    Status,
    /// `sync`: the synchronous standbys.
    Sync,
    /// `failover`: an operator's request.
    Failover,
    /// `history` or `events`: the ended timelines, or the account of what has happened.
    History,
    /// `failsafe`: the members that failsafe mode must ask.
    Failsafe,
    /// `store`: the members of the embedded store.
    Store,
    /// The watch was interrupted; anything may have changed since.
    Everything,
}

impl Change {
    /// The change that a record's transition from `before` to `after` means; `None` for an unknown
    /// key. `key` is the part after the cluster's prefix. If the leader key keeps its owner, the
    /// write was a renewal and no change.
    pub fn of(key: &str, before: Option<&str>, after: Option<&str>) -> Option<Self> {
        match key {
            "initialize" => Some(Self::Initialize),
            "config" | "operation" => Some(Self::Config),
            "leader" => (before != after).then_some(Self::Leader),
            "status" => Some(Self::Status),
            "sync" => Some(Self::Sync),
            "failover" => Some(Self::Failover),
            "history" | "events" => Some(Self::History),
            "failsafe" => Some(Self::Failsafe),
            StoreRecord::KEY => Some(Self::Store),
            other => {
                let member = other.strip_prefix("members/")?;
                let direct = !member.is_empty() && !member.contains('/');
                direct.then(|| Self::Member(member.into()))
            }
        }
    }
}

/// One cluster in one DCS, as seen by one member (or by an operator's tool, which never writes
/// member or leader keys).
///
/// For every method:
/// * `by` is the moment after which the answer is of no use. The call returns by then, whatever the
///   DCS, name resolution, authentication or discovery do.
/// * `Unreachable` after a write means that the outcome is unknown: load before relying on
///   anything.
/// * Dropping the future leaves the outcome unknown in the same way; nothing leaks.
/// * If an earlier attempt of the same call may have succeeded, a refused compare-and-set is read
///   again before the call reports it as lost.
/// * Only an answer of the DCS about the key is `NotOwner` or `Conflict`; a local copy is not enough. A DCS that is
///   frozen, slow, full or without a majority, or that refuses the credentials, yields another error. (INV-31)
/// * A failed request is repeated until `by`, on other servers if there are any. The servers may be added, removed
///   and renamed meanwhile.
/// * An error about one record says nothing about the leader lock.
/// * No answer depends on the wall clock of this machine.
///
/// The module `conformance` checks this contract on each real store.
#[async_trait]
pub trait Dcs: Send + std::marker::Sync {
    /// The name of the configuration section that selected this backend: `etcd3`, `raft`.
    fn kind(&self) -> &'static str;

    /// Sets the interval of the cycles and the length of the lease. The lease in use is replaced
    /// without losing the leader lock.
    fn set_timing(&self, timing: Timing);

    /// The shortest lease that this DCS supports, in seconds.
    fn shortest_ttl(&self) -> u32 {
        Timing::SHORTEST_TTL
    }

    /// The longest lease that this DCS supports, in seconds; known once it refused a longer one.
    /// Until the timing asks for no more than that, the DCS grants no leader lock.
    fn longest_ttl(&self) -> Option<u32> {
        None
    }

    /// Why this member has long failed to keep its entry in the service catalogue of the DCS, if it has. No decision
    /// depends on that entry. On Kubernetes the entry is the leader's label.
    fn registration_failure(&self) -> Option<String> {
        None
    }

    /// Tells the DCS that the agent of this member has been silent for at least so many milliseconds. A DCS that runs
    /// in the agents may then replace its own leader early. The call returns at once, and is repeated while the silence
    /// lasts. A wrong report does no harm.
    fn report_silent(&self, _member: &MemberName, _silent_ms: u64) {}

    /// Reads the whole cluster. A cluster without keys is the empty view. ZooKeeper and Kubernetes do not show all
    /// records at one moment.
    ///
    /// # Errors
    /// Only `Unreachable`, `Refused` and `NotRetriable`. None of them says anything about the leader lock.
    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError>;

    /// Reads all Citus groups of the scope, or `only` this one, whichever group this client belongs to. The read is as
    /// recent as with [`Freshness::Latest`], and changes neither the copy nor the lease of this client. A group without
    /// records is absent.
    ///
    /// On Kubernetes the leader is the last owner of the lock, even if its lease has ended.
    ///
    /// # Errors
    /// As for [`Dcs::load`]; `NotRetriable` if this DCS has no groups.
    async fn load_groups(
        &self,
        _only: Option<CitusGroup>,
        _by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        Err(DcsError::groups_unsupported(self.kind()))
    }

    /// Lists all clusters in the namespace of this client, whatever its scope is. The list may have names without
    /// records. It is empty if this DCS belongs to one cluster.
    ///
    /// # Errors
    /// As for [`Dcs::load`].
    async fn list_clusters(&self, _by: Deadline) -> Result<ClusterViews, DcsError> {
        Ok(ClusterViews::new())
    }

    /// Takes the leader lock for this member, only if it is free. Of members that race, exactly one gets it.
    ///
    /// Without a renewal the lock is free after the ttl and never earlier; how much later depends on the DCS.
    /// The DCS counts the ttl from the moment it applies the write. On `Ok` the caller counts from
    /// the moment before the call, so that its own idea of the lease never outlives the lease.
    ///
    /// # Errors
    /// * `NotOwner`: another member holds the lock; follow that member. It may be another process
    ///   with the name of this one.
    /// * others: the outcome is unknown; load before the next attempt.
    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError>;

    /// Takes the leader lock after a bootstrap, even if another member holds it.
    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError>;

    /// Renews the lease of the leader lock that this member holds.
    ///
    /// If the old lease is gone, the key is bound to a new one. If the key vanished and no other
    /// member took it, the key is created again, by a separate step that is sent only then: a
    /// renewal that arrives late must not bring back a lock that was released.
    /// Nor may it bind the key to an earlier lease, which would end sooner than the owner assumes. So the step that
    /// binds the key names the version that was read. (INV-28)
    ///
    /// The step that creates the key may itself arrive late. The HA loop releases such a lock as soon as it sees it.
    /// A renewal and a release compare only the member's name, so the HA loop decides which process may send them.
    ///
    /// # Errors
    /// * `NotOwner`: the DCS answers that another member holds the lock. PostgreSQL must stop
    ///   accepting writes.
    /// * others: the lease confirmed last remains valid until it ends by the caller's clock.
    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError>;

    /// Renews the leader lock as [`Dcs::renew_leader`] does, and gives it another version, so that no revocation
    /// succeeds that names an earlier one. This is no [`Change`].
    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError>;

    /// Deletes the leader lock of another member, if the lock still has this version. The lease of that member goes
    /// on, and its next renewal takes the lock back if it is free.
    ///
    /// # Errors
    /// * `Conflict`: the lock has another version, or is free.
    /// * others: the outcome is unknown, or this DCS could not give the lock to a successor now.
    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError>;

    /// Releases the leader lock if this member holds it. `status`, if given, is visible before the
    /// lock is free.
    ///
    /// # Errors
    /// * `NotOwner`: this member did not hold the lock any more; nothing was deleted.
    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError>;

    /// Writes one record if the expectation is met. A backend implements this method; callers use the `write_` method
    /// of the record, which states what else the backend must do for that record.
    ///
    /// Returns the new version if that method does. For the other records the number has no meaning. Records whose
    /// method takes no expectation come with [`Expect::Anything`].
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError>;

    /// Writes this member's record, bound to its lease. If neither has changed, only the lease is
    /// kept alive.
    async fn write_member(&self, data: &MemberData, by: Deadline) -> Result<(), DcsError> {
        self.write(Record::Member(data), Expect::Anything, by).await.map(drop)
    }

    /// Writes `status`, unless it equals the value last written or read. A leader expects the version of
    /// [`ClusterView::status_version`], so that a former leader does not replace its successor's positions. A DCS
    /// that keeps `status` in the record of the leader lock checks the owner of the lock instead.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn write_status(
        &self,
        status: &Status,
        expect: Expect,
        by: Deadline,
    ) -> Result<(), DcsError> {
        self.write(Record::Status(status), expect, by).await.map(drop)
    }

    /// Writes `failsafe`, unless it equals the value last written or read.
    async fn write_failsafe(&self, failsafe: &Failsafe, by: Deadline) -> Result<(), DcsError> {
        self.write(Record::Failsafe(failsafe), Expect::Anything, by).await.map(drop)
    }

    /// Writes `initialize`: empty to begin a bootstrap, the system identifier to end it.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met; another member is bootstrapping.
    async fn write_initialize(
        &self,
        value: &str,
        expect: Expect,
        by: Deadline,
    ) -> Result<(), DcsError> {
        self.write(Record::Initialize(value), expect, by).await.map(drop)
    }

    /// Deletes `initialize` without a condition, so that other members can bootstrap after a failed
    /// attempt.
    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError>;

    /// Writes the dynamic configuration and returns its new version.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    /// * `NotRetriable`: [`check_config`] refuses it.
    async fn write_config(
        &self,
        config: &Map<String, Value>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        if check_config(config, None).is_err() {
            let stored = self.load(Freshness::Latest, by).await?.config;
            check_config(config, stored.as_ref().map(|stored| &*stored.value))
                .map_err(|why| DcsError::NotRetriable { store: self.kind().to_owned(), why })?;
        }
        self.write(Record::Config(config), expect, by).await
    }

    /// Writes the record of the cluster's operations and returns its new version.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn write_operation(
        &self,
        value: &Map<String, Value>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.write(Record::Operation(value), expect, by).await
    }

    /// Writes an operator's request and returns its new version. An empty record is written as
    /// `{}`, never deleted.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn write_failover(
        &self,
        failover: &Failover,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.write(Record::Failover(failover), expect, by).await
    }

    /// Writes the synchronous standbys and returns the new version.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn write_sync(
        &self,
        sync: &SyncState,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.write(Record::Sync(sync), expect, by).await
    }

    /// Deletes `sync`.
    ///
    /// # Errors
    /// * `Conflict`: the expectation was not met.
    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError>;

    /// Writes the history of the timelines without a condition.
    async fn write_history(&self, history: &History, by: Deadline) -> Result<(), DcsError> {
        self.write(Record::History(history), Expect::Anything, by).await.map(drop)
    }

    /// Removes every key of the cluster; in a Citus group, only those of that group.
    ///
    /// # Errors
    /// * `NotRetriable`: this client has no group, and the scope has groups; nothing was deleted.
    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError>;

    /// The changes in the DCS, as long as the caller keeps the stream. The stream neither ends nor
    /// fails: it reconnects by itself and then reports [`Change::Everything`]. It is bounded: a
    /// slow reader gets `Everything` instead of a backlog. In a healthy DCS each change arrives
    /// within 100 ms. A server that keeps the connection open and sends nothing is detected within the ttl, by a
    /// request that its process must answer: the kernel answers TCP keepalives also for a process that hangs.
    fn watch(&self) -> BoxStream<'static, Change>;

    /// Asks each server of the DCS for its state, which needs no majority. The list is empty if this DCS does not
    /// tell. For operators' tools, and now and then for the leader.
    async fn servers(&self, _by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        Ok(Vec::new())
    }

    /// Completes when this member learns that it was removed from the embedded store, with one line for the
    /// operator. From then on every call fails.
    async fn wait_for_removal(&self) -> String {
        std::future::pending().await
    }
}
