//! Gives each new view to the part of a major upgrade that runs beside the HA loop. It needs no timer in an idle agent.

use crate::services::cycle_views::next_view;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Deadline, Freshness, State, boottime};
use hathi_model::operation::OperationKind;
use hathi_upgrade::LocalUpgrader;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Runs until the agent ends.
pub async fn run(
    upgrader: Arc<LocalUpgrader>,
    dcs: Arc<dyn Dcs>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
) {
    if let Err(why) = upgrader.remove_earlier_checks().await {
        tracing::warn!("the files of an earlier check for an upgrade stay: {why}");
    }
    let mut served_at = None;
    while let Some((snapshot, view)) = next_view(&mut snapshots, &mut served_at).await {
        let fields = [OperationKind::Upgrade.name(), OperationKind::Upgrade.decided_field()];
        if fields.into_iter().all(|field| view.operation_value(field).is_none()) {
            continue;
        }
        let pg = &snapshot.postgres;
        let is_serving = snapshot.holds_lease(boottime())
            && pg.is_primary
            && pg.state == State::Running
            && snapshot.status.task.is_none();
        // The cycle's view may be older than this member's last change of the record.
        let by = Deadline::in_ms(snapshot.settings.timing.retry_timeout_ms());
        let Ok(view) = dcs.load(Freshness::Watched, by).await else { continue };
        if let Err(why) = upgrader.serve(&*dcs, &view, is_serving).await {
            tracing::warn!("the upgrade: {why}");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
