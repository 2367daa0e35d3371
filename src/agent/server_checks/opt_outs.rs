//! Looks for stored settings that opt out of synchronous commit, on the primary of a synchronous cluster. (PG-497)
//!
//! The result is a problem, and part of the next observation, from which the leader derives `/status`. (HA-570)

use super::Snapshots;
use crate::publisher::Publisher;
use hathi_ha::Events;
use hathi_model::event::Event;
use hathi_model::fast_failover::FastFailoverMode;
use hathi_model::observation::ServerStatus;
use hathi_model::opt_out;
use hathi_model::problem::ProblemKind;
use hathi_postgres::LocalPostgres;
use std::time::Duration;

/// Shortest time between two checks.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(
    postgres: &LocalPostgres,
    publisher: &Publisher,
    events: &Events,
    mut snapshots: Snapshots,
) {
    // The position and the server's value at the last check. A change of a catalog writes WAL.
    let mut checked = None;
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let (pg, settings) = (&snapshot.postgres, &snapshot.settings);
        // Heartbeats keep such an agent awake anyway, and a finding may disarm the cluster, so it does not wait for a cycle.
        let polls = settings.fast_failover != FastFailoverMode::Off;
        if !pg.is_primary || !hathi_ha::is_synchronous_requested(settings) {
            checked = None;
            postgres.monitor.record_opt_outs(None);
            publisher.set_checked_problem(ProblemKind::AsynchronousCommit, None);
        } else if let ServerStatus::Primary { lsn, .. } = pg.server
            && (polls || checked != Some((lsn, pg.replication.commit)))
        {
            let is_promised =
                snapshot.last_view.as_ref().is_some_and(|it| it.status.do_commits_wait());
            if checked.is_none() && is_promised {
                // The predecessor has found nothing, and the first cycles of a new primary need the session.
                tokio::time::sleep(INTERVAL).await;
            }
            if let Some(found) = postgres.monitor.find_opt_outs().await {
                checked = Some((lsn, pg.replication.commit));
                if postgres.monitor.record_opt_outs(Some(&found)) {
                    events.post(Event::Poke("a check of synchronous_commit"));
                }
                publisher
                    .set_checked_problem(ProblemKind::AsynchronousCommit, opt_out::problem(&found));
            }
            tokio::time::sleep(INTERVAL).await;
            continue;
        }
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}
