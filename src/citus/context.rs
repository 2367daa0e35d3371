//! What the tasks of this crate get from the agent, and what they share.

use crate::findings::Finding;
use async_trait::async_trait;
use hathi_dcs::{Address, CitusGroup, Dcs, Deadline, GroupViews};
use hathi_model::problem::Problem;
use hathi_pgclient::session::Session;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// The state of this member, and its timing in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalState {
    /// PostgreSQL runs and is out of recovery, and this member has the leader lock.
    pub is_primary: bool,
    pub loop_wait_ms: u64,
    pub ttl_ms: u64,
    pub retry_timeout_ms: u64,
}

/// The agent, as this crate needs it.
#[async_trait]
pub trait CitusHost: Send + Sync {
    /// Opens a session of the superuser on a server and in a database, by default the local Citus database. Its commits
    /// wait for standbys as those of clients do, because they decide distributed transactions. The error is one line.
    async fn open_session(
        &self,
        server: Option<&Address>,
        database: Option<&str>,
        by: Deadline,
    ) -> Result<Session, String>;

    /// Returns the address at which the other groups reach the local server.
    fn address(&self) -> Option<Address>;

    /// True if `backup.repository` is set.
    fn has_repository(&self) -> bool;

    /// Takes the result of each successful read of all groups.
    fn show_groups(&self, groups: &GroupViews);

    /// Takes all present problems of Citus.
    fn show_problems(&self, problems: Vec<Problem>);
}

/// What the monitor and the routers share, as long as this member keeps its role.
pub(crate) struct Context {
    pub dcs: Arc<dyn Dcs>,
    pub host: Arc<dyn CitusHost>,
    state: watch::Receiver<LocalState>,
    /// The groups whose writes are held, or are about to be.
    pub paused: Mutex<BTreeSet<CitusGroup>>,
    /// The last failure, for the text of the problem.
    pub last_error: Mutex<Option<String>>,
    /// Present while no restore point can be made.
    pub restore_point_finding: Mutex<Option<Finding>>,
    /// Notified when a group has a new backup, which is of no use before the next restore point.
    pub new_backup: Notify,
}

impl Context {
    pub fn new(
        dcs: Arc<dyn Dcs>,
        host: Arc<dyn CitusHost>,
        state: watch::Receiver<LocalState>,
    ) -> Self {
        Self {
            dcs,
            host,
            state,
            paused: Mutex::default(),
            last_error: Mutex::default(),
            restore_point_finding: Mutex::default(),
            new_backup: Notify::new(),
        }
    }

    pub fn state(&self) -> LocalState {
        self.state.borrow().clone()
    }

    /// Returns the deadline of a read or a login that begins now.
    pub fn deadline(&self) -> Deadline {
        Deadline::in_ms(self.state().retry_timeout_ms)
    }

    /// Notes a failure, and logs it unless it is the last one again.
    pub fn report(&self, error: String) {
        let previous = self.last_error.lock().replace(error.clone());
        if previous.as_ref() != Some(&error) {
            tracing::warn!("Citus: {error}");
        }
    }
}
