//! Checks of the local server that need a query or a command of their own. They give their problems to the problem monitor
//! through the snapshot.
//!
//! Each check wakes with the snapshots, so it needs no timer in an idle agent, and neither a cycle nor another check waits
//! for it. Only `opt_outs` has one, with fast failover.

mod archive_recovery;
mod commit_wait;
mod opt_outs;
mod wraparound;

use crate::publisher::Publisher;
use hathi_api::Snapshot;
use hathi_ha::Events;
use hathi_postgres::LocalPostgres;
use std::sync::Arc;
use tokio::sync::watch;

type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// Runs until the task is aborted.
pub async fn run(
    postgres: LocalPostgres,
    publisher: Arc<Publisher>,
    events: Events,
    snapshots: Snapshots,
) {
    tokio::join!(
        commit_wait::run(&postgres, &publisher, snapshots.clone()),
        archive_recovery::run(&postgres, &publisher, snapshots.clone()),
        opt_outs::run(&postgres, &publisher, &events, snapshots.clone()),
        wraparound::run(&postgres, &publisher, snapshots.clone()),
    );
}
