//! Answers when `hathi ctl restore` or `hathi ctl upgrade` asks for this member's slots, subscriptions and archive. It
//! runs beside the HA loop, and needs no timer.

use crate::services::cycle_views::next_view;
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Dcs, Deadline};
use hathi_model::operation::{self, OperationRecord, Operations, UpdateError};
use hathi_model::restore::Restore;
use hathi_model::upgrade::Upgrade;
use hathi_postgres::LocalPostgres;
use std::sync::Arc;
use tokio::sync::watch;

/// Time limit in milliseconds for reading the server, and again for writing the report.
const LIMIT_MS: u64 = 5_000;

/// Runs until the agent ends. The next cycle repeats an answer that was not written.
pub async fn run(
    postgres: LocalPostgres,
    dcs: Arc<dyn Dcs>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
) {
    let mut served_at = None;
    while let Some((_, view)) = next_view(&mut snapshots, &mut served_at).await {
        let restore = answer::<Restore>(&postgres, &*dcs, &view).await;
        let upgrade = answer::<Upgrade>(&postgres, &*dcs, &view).await;
        if let Err(why) = restore.and(upgrade) {
            tracing::debug!("the report on slots and subscriptions was not written: {why}");
        }
    }
}

/// Adds a report to the record of this kind that asks for one.
async fn answer<R: OperationRecord>(
    postgres: &LocalPostgres,
    dcs: &dyn Dcs,
    view: &ClusterView,
) -> Result<(), UpdateError> {
    let me = postgres.settings().name.clone();
    for field in [R::KIND.name(), R::KIND.decided_field()] {
        // An idle cluster does not pay for parsing the records.
        let asking = view.operation_value(field).filter(|it| it["replication"]["asked"].is_array());
        let Some(id) = asking.and_then(|it| it["id"].as_str()) else { continue };
        let operations = Operations::of(view);
        let survey = operations.find::<R>(id).map(R::replication);
        let Some(survey) = survey.filter(|it| it.asked.contains(&me)) else { continue };
        let awaited = survey.before.as_ref().filter(|_| !survey.is_confirmed);
        let report = postgres.report_replication(awaited, Deadline::in_ms(LIMIT_MS)).await;
        let report = report.without_members(&me, view);
        let by = Deadline::in_ms(LIMIT_MS);
        let updated = operation::update(dcs, id, by, |record: &mut R, _| {
            let survey = record.replication_mut();
            if survey.asked.remove(&me) {
                survey.reports.insert(me.clone(), report.clone());
            }
            Ok(())
        });
        updated.await?;
    }
    Ok(())
}
