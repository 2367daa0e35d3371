//! Keeps Citus's table `pg_dist_node` in step with the DCS, and holds the writes to a worker group while its primary
//! changes.
//!
//! ```text
//!  timer ──► monitor ── reads the DCS and the table ──► problems
//!               ├── plan::upkeep ──► one call at a time: rows are added and removed
//!               ▼
//!  events ──► router, one for each group ── pause::decide, plan::move_primary ──► the pause, the primary's row
//!  timer, NOTIFY ──► recovery, on each primary ── a confirmed commit ──► Citus finishes the group's prepared transactions
//!  timer ──► restore_points, on the coordinator ──► one name in the WAL of all groups
//! ```
//! The monitor takes no lock that Citus's calls conflict with, and each router has a session of its own. So a call that
//! waits delays neither the report of it nor the task of another group. `plan` and `pause` are pure functions.
//!
//! Never in here: a write to the DCS, and anything for which the HA loop or the lease waits.
//! Only the owner of a group's leader lock counts as its primary, also in a pause of the cluster.
//! A group is an ordinary cluster, one level deeper in the DCS; only a planned stop waits for the coordinator.
//! Detachment does not fence a group's primary, so that primary stops early, and its successor waits.

mod announcements;
mod context;
mod findings;
mod members;
mod monitor;
mod pause;
mod plan;
mod ports;
mod recovery;
mod restore_points;
mod router;
mod sql;

pub use announcements::Announcements;
pub use context::{CitusHost, LocalState};

use context::Context;
use hathi_dcs::{CitusGroup, Dcs};
use monitor::Monitor;
use std::sync::Arc;
use tokio::sync::watch;

/// Returns the queue for the events of the workers, and the task of a member of this group.
///
/// The task ends when the sender of `state` is dropped. Its sessions, and with them all pauses, end with it.
pub fn service(
    group: CitusGroup,
    dcs: Arc<dyn Dcs>,
    host: Arc<dyn CitusHost>,
    mut state: watch::Receiver<LocalState>,
) -> (Announcements, impl Future<Output = ()> + Send + 'static) {
    let announcements = Announcements::default();
    let queues = announcements.clone();
    let task = async move {
        loop {
            // Nothing outlasts a change of the role.
            let is_primary = state.borrow().is_primary;
            let context = Arc::new(Context::new(dcs.clone(), host.clone(), state.clone()));
            let monitor = Monitor::new(context.clone(), queues.clone(), group, is_primary);
            let change = async { state.wait_for(|it| it.is_primary != is_primary).await.is_ok() };
            let has_changed = tokio::select! {
                () = monitor.run() => false,
                () = recovery::run(&context), if is_primary => false,
                () = restore_points::run(&context), if is_primary && group.is_coordinator() => false,
                has_changed = change => has_changed,
            };
            queues.close();
            if !has_changed {
                return;
            }
        }
    };
    (announcements, task)
}
