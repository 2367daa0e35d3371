//! Adjusts `synchronous_node_count` after nodes have joined or left. (CFG-606)

use hathi_api::Snapshot;
use hathi_config::node_count::adjusted_config;
use hathi_dcs::{Dcs, Deadline, Expect};
use hathi_model::cluster_settings::ClusterSettings;
use std::sync::Arc;
use tokio::sync::watch;

/// Time limit for the write, in milliseconds.
const WRITE_LIMIT_MS: u64 = 5_000;

/// Looks at each view in which this member leads. Runs until the agent ends.
pub async fn adjust(dcs: Arc<dyn Dcs>, mut snapshots: watch::Receiver<Arc<Snapshot>>) {
    let mut last_read = None;
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let Some((view, read_at)) = &snapshot.view else { continue };
        if last_read.replace(*read_at) == Some(*read_at)
            || view.leader_name() != Some(&snapshot.settings.me)
        {
            continue;
        }
        let Some((stored, config)) = view.config.as_ref().zip(adjusted_config(view)) else {
            continue;
        };
        let count = ClusterSettings::of(&config).synchronous.node_count;
        // The version protects an edit by an operator. After a failure, the next view decides again.
        let (expect, by) = (Expect::Version(stored.version), Deadline::in_ms(WRITE_LIMIT_MS));
        match dcs.write_config(&config, expect, by).await {
            Ok(_) => tracing::info!(
                "set synchronous_node_count to {count}, for the present number of nodes"
            ),
            Err(why) => tracing::debug!("synchronous_node_count was not set to {count}: {why}"),
        }
    }
}
