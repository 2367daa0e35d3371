//! The two traits between the HA loop and the crate that upgrades.

use crate::upgrade::UpgradeWork;
use async_trait::async_trait;
use hathi_dcs::{ClusterView, Dcs, DcsError, Deadline, MemberName};

/// A moment on the wall clock of this machine.
pub type WallTime = chrono::DateTime<chrono::Utc>;

/// The work of a major upgrade, which runs as the one task of the HA loop.
#[async_trait]
pub trait Upgrader: Send + Sync {
    /// Does this work, which [`next_work`](crate::upgrade::next_work) chose by `view`.
    ///
    /// # Errors
    /// One line for the operator. The next cycle asks the rule again.
    async fn run(
        &self,
        work: &UpgradeWork,
        view: &ClusterView,
        host: &dyn UpgradeHost,
    ) -> Result<(), String>;
}

/// The port of a program that upgrades nothing: a replay, or a test.
pub struct NoUpgrader;

#[async_trait]
impl Upgrader for NoUpgrader {
    async fn run(
        &self,
        _: &UpgradeWork,
        _: &ClusterView,
        _: &dyn UpgradeHost,
    ) -> Result<(), String> {
        Err("not supported".into())
    }
}

/// What the HA loop does for an upgrade: everything that concerns the lease, the fence or the routers.
#[async_trait]
pub trait UpgradeHost: Send + Sync {
    fn name(&self) -> MemberName;

    fn dcs(&self) -> &dyn Dcs;

    /// The deadline for operations on the DCS that begin now.
    fn dcs_deadline(&self) -> Deadline;

    async fn sleep(&self, ms: u64);

    fn wall_time(&self) -> WallTime;

    /// True while the lease of the leader lock lasts.
    fn holds_lock(&self) -> bool;

    /// Acquires the leader lock if it is free; the errors are those of [`Dcs::acquire_leader`].
    async fn acquire_lock(&self) -> Result<(), DcsError>;

    /// Releases the leader lock. If the DCS does not answer, the lock expires.
    async fn release_lock(&self);

    /// Makes a checkpoint, lets the routers pause their clients, and stops the primary cleanly. The lock stays.
    async fn stop_primary(&self) -> Result<(), String>;

    /// Stops the server, if one runs: a standby cleanly, a primary without the lock at once.
    async fn stop_server(&self) -> Result<(), String>;

    /// Checks that a primary may start now, and arms the watchdog for it.
    fn prepare_primary(&self) -> Result<(), String>;

    /// Shows the server to the routers, and lets their clients go on.
    async fn resume_routers(&self);
}
