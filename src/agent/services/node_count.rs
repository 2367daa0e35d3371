//! Adjusts `synchronous_node_count` and the limits of replication after nodes have joined or left. (CFG-606, CFG-807)

use hathi_api::Snapshot;
use hathi_config::node_count::{adjusted_config, config_with_limits};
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
        let Some(stored) = &view.config else { continue };
        let (config, change) = if let Some(config) = adjusted_config(view) {
            let count = ClusterSettings::of(&config).synchronous.node_count;
            (config, format!("set synchronous_node_count to {count}"))
        } else if let Some(config) = config_with_limits(view) {
            (
                config,
                "set max_wal_senders and max_replication_slots, which need a restart".to_owned(),
            )
        } else {
            continue;
        };
        // The version protects an edit by an operator. After a failure, the next view decides again.
        let (expect, by) = (Expect::Version(stored.version), Deadline::in_ms(WRITE_LIMIT_MS));
        match dcs.write_config(&config, expect, by).await {
            Ok(_) => tracing::info!("{change}, for the present number of nodes"),
            Err(why) => tracing::debug!("could not {change}: {why}"),
        }
    }
}
