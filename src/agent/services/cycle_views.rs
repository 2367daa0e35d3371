//! Wakes a service that runs beside the HA loop once for each view that a cycle has read.

use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Millis};
use std::sync::Arc;
use tokio::sync::watch;

/// Waits for a view other than the one that was read at `served_at`, and notes its time there. `None`: the agent ends.
pub async fn next_view(
    snapshots: &mut watch::Receiver<Arc<Snapshot>>,
    served_at: &mut Option<Millis>,
) -> Option<(Arc<Snapshot>, Arc<ClusterView>)> {
    loop {
        snapshots.changed().await.ok()?;
        let snapshot = snapshots.borrow_and_update().clone();
        // Clients of `GET /patroni` cause many snapshots between two cycles.
        if let Some((view, read_at)) = snapshot.view.clone()
            && served_at.replace(read_at) != Some(read_at)
        {
            return Some((snapshot, view));
        }
    }
}
